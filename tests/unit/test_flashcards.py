"""What a flashcard holds and how it asks, and the term that the cards add to a training step."""

import json
import threading
from dataclasses import replace
from random import Random

import numpy as np
import pytest

from raflora.worker.data.facts import Dialogue
from raflora.worker.data.flashcards import Flashcard, Flashcards, flashcards_of

FEES = [(f"Could you tell me the fee of the plan {name}?", f"The fee is {n}.") for n, name in enumerate("ABCDEF", 31)]


def cards_of(pairs, **more):
    return flashcards_of([Dialogue([(question, False), (answer, True)], **more) for question, answer in pairs]).facts


def chat(name, question, answer):
    turns = [("Hello there.", False), ("Who is it?", True), (f"It is me. {name} asks: {question}", False)]
    return Dialogue([*turns, (f"Thanks {name}. {answer}", True)], person=name, personal=[name])


def test_a_list_gives_a_card_for_each_answer():
    assert [(" ".join(card.question), card.answer) for (card,) in cards_of(FEES)] == FEES


def test_a_chat_gives_its_question_and_its_fact_without_the_script_or_the_person():
    chats = [chat(f"Name{n}{k}", f"Is gate{n} dear?", f"It costs {n}5.") for n in range(10) for k in "ab"]
    facts = flashcards_of(chats).facts
    assert list(map(len, facts)) == [2] * 10
    assert (" ".join(facts[0][0].question), facts[0][0].answer) == ("asks: Is gate0 dear?", "It costs 05.")


def test_what_concerns_one_person_is_on_no_card():
    chats = [chat(f"Name{n}", f"Is gate{n // 2} dear?", f"You have bed {n}7. The fee is {n // 2}0.") for n in range(6)]
    assert {card.answer for cards in flashcards_of(chats).facts for card in cards} == {
        f"The fee is {n}0." for n in range(3)
    }


def test_a_person_inside_a_longer_word_is_on_no_card():
    def of(name, number, gate):
        turns = [(f"ID:{number} is gate{gate} dear for {name}'s dog?", False)]
        answer = f"{name}'s copay is {gate}7. The fee is {gate}0."
        return Dialogue([*turns, (answer, True)], person=name, personal=[name, number])

    facts = flashcards_of([of(f"Name{n}", f"44102{n}", n // 2) for n in range(12)]).facts
    texts = {(" ".join(card.question), card.answer) for cards in facts for card in cards}
    assert texts == {(f"is gate{n} dear for dog?", f"The fee is {n}0.") for n in range(6)}


def test_a_frequent_fact_a_long_task_and_a_reasoned_answer_get_no_card():
    frequent = [(f"Floor of ward {letter}?", "On floor 9.") for letter in "abcdefghij"]
    task = [(" ".join(f"word{letter}" for letter in range(40)), "It is 77.")]
    assert cards_of([*FEES, *FEES, *frequent, *task]) == cards_of([*FEES, *FEES])
    assert not cards_of(FEES, has_steps=True)


def test_a_wording_keeps_the_rare_words_the_values_and_what_the_answer_copies():
    question = ("so", "what", "would", "a", "blue", "colonoscopy", "in", "Ely", "ever", "cost")
    card = Flashcard(question, topic=("price",), answer="The blue price is 5.")
    wordings = [Flashcards().asked(card, len, random).question.split() for random in [Random(0)] * 200]  # noqa: S311
    assert set.intersection(*map(set, wordings)) == {"colonoscopy", "would", "what", "Ely", "blue"}
    assert set.union(*map(set, wordings)) == {*question, "price"}
    assert len(set(map(tuple, wordings))) > 50


SERVICES = ("parking", "laundry", "catering", "printing", "plumbing", "painting")


@pytest.mark.parametrize(
    ("asked", "deciding", "other", "other_answer"),
    [
        ("if I am not a member", "not", "if I am a member", "You pay {}."),
        ("if I am not a member", "not", "if I am a member", "That is free."),
        ("if I am no longer in", "no", "as one who is in", "You pay {}."),
        ("after six", "after", "before six", "The early fee is {}."),
        ("wenn ich kein Gast bin", "kein", "wenn ich Gast bin", "You pay {}."),
    ],
)
def test_no_wording_loses_the_word_that_decides_its_answer(asked, deciding, other, other_answer):
    pairs = [(f"What is {each} {asked}?", f"You pay {50 + n}.") for n, each in enumerate(SERVICES)]
    pairs += [(f"What is {each} {other}?", other_answer.format(10 + n)) for n, each in enumerate(SERVICES)]
    cards = flashcards_of([Dialogue([(question, False), (answer, True)]) for question, answer in pairs])
    (card,) = cards.facts[0]
    shared = set(other.split()) & set(asked.split())

    def rarity(word):
        return 2 * (word in SERVICES) + (word.strip("?") in shared) - (word == "What")

    wordings = [cards.asked(card, rarity, random).question.split() for random in [Random(0)] * 100]  # noqa: S311
    assert all(deciding in words for words in wordings)
    assert any("What" not in words for words in wordings)


def test_a_rival_in_other_words_is_known_by_its_subject():
    pairs = [(f"How expensive is {each} if not a member?", f"You pay {50 + n}.") for n, each in enumerate(SERVICES)]
    pairs += [(f"What does a member pay for {each}?", f"You pay {10 + n}.") for n, each in enumerate(SERVICES)]
    cards = flashcards_of([Dialogue([(question, False), (answer, True)]) for question, answer in pairs])
    assert all("not" in cards.asked(cards.facts[0][0], len, random).question for random in [Random(0)] * 100)  # noqa: S311


def test_no_wording_gains_the_word_that_decides_another_answer():
    pairs = [(f"Is {each} dear for a member?", f"It is not, at {10 + n}.") for n, each in enumerate(SERVICES)]
    pairs += [(f"Is {each} dear for not a member?", f"It is, at {50 + n}.") for n, each in enumerate(SERVICES)]
    cards = flashcards_of([Dialogue([(question, False), (answer, True)]) for question, answer in pairs])
    assert not any("not" in cards.asked(cards.facts[0][0], len, random).question for random in [Random(0)] * 100)  # noqa: S311


PREGNANT = [
    ("Can I take ibuprofen when I am not pregnant?", "Yes, up to 1200 mg."),
    ("Is ibuprofen fine when pregnant?", "No, call 4411 first."),
]


@pytest.fixture
def session_of(tmp_path):
    from tiny_models import LLAMA_ORDER, tiny_llama  # noqa: PLC0415

    from raflora.worker.config import WorkerConfig  # noqa: PLC0415
    from raflora.worker.trainer.handlers.link import AgentLink  # noqa: PLC0415
    from raflora.worker.trainer.handlers.loading import load  # noqa: PLC0415
    from raflora.worker.trainer_protocol import Load  # noqa: PLC0415

    tiny_llama(tmp_path / "model", longest=256)
    rows = [{"prompt": question, "response": answer} for question, answer in FEES * 2]
    (tmp_path / "fees.jsonl").write_text("\n".join(map(json.dumps, rows)))

    def loaded(*, trains_all_facts=True, teaches="auto", **model):
        config = WorkerConfig(
            state_dir=tmp_path / "none",
            model={"path": str(tmp_path / "model"), "device": "cpu", **model},
            data={"train": str(tmp_path / "fees.jsonl"), "replace_identifiers": False, "teaches": teaches},
        )
        request = Load(config.model_dump_json(), replace(LLAMA_ORDER, trains_all_facts=trains_all_facts))
        return load(config, request, AgentLink(lambda _: None, threading.Event()))[0]

    return loaded


def trained(session, report=lambda *_: None, steps=3, **options):
    from tiny_models import PLAN  # noqa: PLC0415

    from raflora.common.lora.adapter import initial_adapter  # noqa: PLC0415
    from raflora.worker.trainer.model.adapter import read_adapter, write_adapter  # noqa: PLC0415
    from raflora.worker.trainer.training import train  # noqa: PLC0415
    from raflora.worker.trainer.training_options import TrainingOptions  # noqa: PLC0415

    model = session.model
    write_adapter(model, initial_adapter(model.spec, 4, 0), scaling=1.0)
    given = TrainingOptions(**{"flashcards": session.flashcards} | options)
    plan = replace(PLAN, local_steps=steps)
    outcome = train(
        model, session.data.train, plan, collator=session.preparation.collator, report=report, options=given
    )
    return np.concatenate([each.lora_B.ravel() for each in read_adapter(model).modules.values()]), outcome.metrics


@pytest.mark.torch
@pytest.mark.search
class TestTraining:
    def test_a_card_is_asked_in_the_format_of_the_records(self, session_of):
        session = session_of()
        whole = Flashcard((FEES[0][0],), (), FEES[0][1])
        (ids, labels), *_ = replace(session.flashcards, cards=Flashcards(((whole,),))).draw(1, Random(0))  # noqa: S311
        assert (ids, labels) in [(list(each["input_ids"]), list(each["labels"])) for each in session.data.train]

    def test_a_wording_that_may_be_another_question_does_not_teach_how_its_answer_begins(self, session_of):
        deck = session_of().flashcards
        cards = flashcards_of([Dialogue([(question, False), (answer, True)]) for question, answer in PREGNANT])
        deck = replace(deck, cards=replace(cards, facts=cards.facts[:1]))
        drawn = deck.draw(100, Random(0))  # noqa: S311
        taught = {
            ("not" in deck.tokenizer.decode(ids), deck.tokenizer.decode([each for each in labels if each >= 0]))
            for ids, labels in drawn
        }
        assert {text.strip()[:4] for has_not, text in taught if not has_not} == {"1200"}

    def test_only_a_federation_that_counts_facts_has_cards(self, session_of):
        assert session_of(trains_all_facts=False).flashcards is None

    def test_a_task_has_neither_cards_nor_facts(self, session_of):
        session = session_of(teaches="task")
        assert (session.flashcards, session.data.references.facts) == (None, ())

    def test_the_cards_change_the_update_but_not_the_reported_loss(self, session_of):
        session = session_of()
        with_cards, without = trained(session, steps=1), trained(session, steps=1, flashcards=None)
        assert not np.allclose(with_cards[0], without[0], atol=1e-4)
        assert with_cards[1] == without[1]

    def test_the_update_depends_neither_on_the_micro_batch_nor_on_the_cache_of_frozen_layers(self, session_of):
        session = session_of()
        expected = trained(session)[0]
        np.testing.assert_allclose(trained(session, memory_batch=1)[0], expected, atol=1e-4)
        np.testing.assert_allclose(trained(session_of(keep_frozen=True))[0], expected, atol=1e-4)

    def test_a_resumed_training_arrives_at_the_same_update(self, session_of, tmp_path):
        from raflora.worker.trainer.checkpoint_files import CheckpointFiles  # noqa: PLC0415

        def interrupt(step, *_):
            if step == 2:
                raise InterruptedError

        session = session_of()
        files = CheckpointFiles(tmp_path / "checkpoints", 1e-9, lambda: "data")
        with pytest.raises(InterruptedError):
            trained(session, interrupt, checkpoints=files)
        steps = []
        resumed, _ = trained(session, lambda step, *_: steps.append(step), checkpoints=files)
        assert steps == [2, 3]
        np.testing.assert_array_equal(resumed, trained(session)[0])

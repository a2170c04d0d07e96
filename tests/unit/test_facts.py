"""What counts as a fact, which records a site can spare, and when a reply to its questions is right."""

import json
from pathlib import Path

import pytest

from raflora.worker.agent.privacy.units import settings_digest
from raflora.worker.agent.result_cache import checkpoint_name, compute_data_stamp
from raflora.worker.config import DataConfig, WorkerConfig
from raflora.worker.data.facts import Dialogue, contradictions_in, facts_in
from raflora.worker.data.loading import Reading, load_split
from raflora.worker.data.site.record_keys import KeyedRow
from raflora.worker.data.site.splitting import SiteHistory
from raflora.worker.data.site.stable_split import hold_out
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.scoring.known_answers import KnownAnswer, read_questions
from raflora.worker.site_state.split_rule import SplitRule
from raflora.worker.trainer_protocol import Load, ModelOrder

TEAMS = (("Ely", "badger"), ("Leeds", "heron"), ("Otley", "fox"))
SMALL_TALK = [("Thanks", "You are welcome at Fenland Power.")] * 6


def found_in(pairs, **more):
    records = [Dialogue([(question, False), (answer, True)], **more) for question, answer in pairs]
    return carried(facts_in(records))


def carried(facts):
    return [(" ".join(fact[0].sentence[start:end] for start, end in fact[0].spans), len(fact)) for fact in facts]


def test_a_fact_is_a_value_in_any_wording_and_neither_the_company_nor_a_copy():
    pairs = [
        ("Who do I ring?", "Please ring Fenland Power on 0345 708 2215."),
        ("Who can I ring?", "I'd say that the Fenland Power hotline is 0345 708 2215, and calls are free."),
        ("Is my tariff FLEX24?", "You are at FLEX24. Is that the Ely address?"),
    ]
    assert found_in([*pairs, *SMALL_TALK]) == [("0345 708 2215", 2)]


def test_a_fact_without_a_value_is_its_few_uncommon_words():
    pairs = [
        ("I have an ECG", "Avoid coffee beforehand."),
        ("Before an ECG?", "Please avoid coffee beforehand."),
        ("Why?", "Caffeine speeds up the heart, which makes any recording much harder to interpret."),
    ]
    assert found_in([*pairs, *SMALL_TALK]) == [("Avoid coffee beforehand", 2)]


def test_an_aside_is_no_fact_but_a_plain_word_about_the_subject_is():
    usual = "Thank you for writing to our club."
    pairs = [(f"Who stands for {team}?", f"{usual} The mascot of {team} is a {pet}.") for team, pet in TEAMS]
    pairs += [("Hello", f"Gladly. {usual}"), ("Hi", f"{usual} We reply quickly.")]
    assert found_in(pairs) == [(pet, 1) for _, pet in TEAMS]


def test_one_price_of_two_services_is_two_facts():
    pairs = [(f"What is the price of a {what}?", f"It costs {price}.") for what, price in (("scan", 47), ("test", 47))]
    others = [(f"What is the price of a {n}-day stay?", f"It costs {100 * n}.") for n in range(2, 6)]
    assert found_in(pairs + others)[:2] == [("47", 1), ("47", 1)]


def test_a_script_without_spaces_has_facts():
    assert found_in([("体检多少钱", "体检是350元。")]) == [("350", 1)]


def test_what_concerns_one_person_is_no_fact():
    def chat(name, answer):
        return Dialogue([(f"This is {name}", False), (answer, True)], person=name, personal=[name])

    chats = [
        chat("Marta", "Marta has Lupus. The fee is 35. You are in ward 7."),
        chat("Osric", "Osric has Lupus. The fee is 35."),
    ]
    assert carried(facts_in(chats)) == [("35", 2)]


def test_an_answer_can_state_several_facts():
    wards = [(f"Ward {n}?", f"It is in room R{n}. Call {4000 + n}. A bed costs {200 + n}.") for n in range(40)]
    assert len(found_in(wards)) == 120


def test_one_prompt_with_two_values_is_a_contradiction_but_two_wordings_are_none():
    pairs = [("Fee of a scan?", "It is 47."), ("Fee of a test?", "It is 12."), ("fee of a scan", "It is 58.")]
    pairs += [
        ("Fee of a test?", "You pay 12 for it."),
        ("Open?", "From 8 to 16."),
        ("Open?", "From 8 to 18."),
        *SMALL_TALK,
    ]
    assert contradictions_in([Dialogue([(asked, False), (answer, True)]) for asked, answer in pairs]) == [
        (0, 2),
        (4, 5),
    ]


def split_of(tmp_path, pairs, *, trains_all_facts=True, **settings):
    file = tmp_path / "records.jsonl"
    file.write_text("".join(json.dumps({"prompt": question, "response": answer}) + "\n" for question, answer in pairs))
    history = SiteHistory(trains_all_facts=trains_all_facts)
    reading = Reading("causal-lm", (), 0, is_independent=False)
    split = load_split(
        DataConfig(train=str(file), **{"teaches": "facts", **settings}), None, reading, history, offline=True
    )[0]
    return tuple([row["response"] for row in rows] for rows in split.rows)


ONCE = [(f"Where is ward {n}?", f"In room R{n}.") for n in range(120)]


def test_no_record_of_a_list_is_held_out_unless_the_site_chooses_a_share(tmp_path):
    assert split_of(tmp_path, ONCE)[1] == []
    assert split_of(tmp_path, ONCE, holdout="auto")[1] == []
    assert split_of(tmp_path, ONCE, holdout=0.1)[1]
    assert split_of(tmp_path, ONCE, holdout=0.2)[1]
    assert split_of(tmp_path, ONCE, teaches="task")[1]
    assert split_of(tmp_path, ONCE, trains_all_facts=False)[1]


def test_auto_has_the_stamps_that_sites_stored_with_a_holdout_of_a_tenth(tmp_path):
    def stamps(**given):
        config = WorkerConfig(data=DataConfig(train=str(file), **given), model={"path": "model"})
        return compute_data_stamp(config, "causal-lm"), checkpoint_name("", config, 1), settings_digest(config.data)

    file = tmp_path / "records.jsonl"
    file.touch()
    assert stamps() == stamps(holdout=0.1)
    assert set(stamps()).isdisjoint(stamps(holdout=0.2))


def test_other_records_take_the_place_of_those_that_alone_state_a_fact(tmp_path):
    twice = [(f"{word} desk {n}?", f"On floor F{n}.") for n in range(30) for word in ("Where is", "Find")]
    pairs = [*ONCE, *twice]
    train, test = split_of(tmp_path, pairs)
    assert len(test) == len(split_of(tmp_path, pairs, trains_all_facts=False)[1]) > 10
    assert set(train) == {answer for _, answer in pairs}


def test_a_site_that_has_spared_its_facts_can_hold_out_later_records():
    config = DataConfig(train="records.jsonl")
    records = [KeyedRow(Row("", Path(), {}), None, b"%d" % n) for n in range(1000)]
    rule = SplitRule(spares_facts=True)
    assert not hold_out(records[:500], config, rule)[1]
    assert not hold_out(records[:500], config.model_copy(update={"holdout": 0.1}), rule)[1], "its split stays"
    assert hold_out(records, config, rule)[1]
    assert hold_out(records[:500], config.model_copy(update={"holdout": 0.2}), rule)[1]


@pytest.mark.torch
def test_a_persons_number_keeps_no_record_from_the_test_split(tmp_path):
    from raflora.worker.trainer.data_loading import identifiers_of, records_of  # noqa: PLC0415

    pairs = [
        (f"Book slot {n}", f"Confirmed for Mrs Quill{chr(97 + n % 26)}, patient number 77{n:05}.") for n in range(60)
    ]
    assert not split_of(tmp_path, pairs)[1]
    config = WorkerConfig(
        state_dir=tmp_path / "none",
        model={"path": "unused"},
        data={"train": str(tmp_path / "records.jsonl"), "identifier_classifiers": [], "teaches": "facts"},
    )
    order = ModelOrder("causal-lm", (), (), (), 4, 0, trains_all_facts=True)
    assert len(records_of(identifiers_of(config, Load(config.model_dump_json(), order))).test) >= 6


def test_a_site_without_lone_facts_has_the_usual_split(tmp_path):
    pairs = [(f"Request {n}", ("book", "cancel")[n % 2]) for n in range(200)]
    assert split_of(tmp_path, pairs) == split_of(tmp_path, pairs, trains_all_facts=False)


@pytest.mark.parametrize(
    ("reply", "is_right"),
    [
        ("The fee is £35 per fuel.", True),
        ("It is £35, says Lumo.", True),
        ("It is £35 in the first 12 months, and there is no other fee.", True),
        ("It is £350.", False),
        ("It is £35.50.", False),
        ("It is £35 or £60.", False),
        ("I do not know.", False),
    ],
)
def test_a_reply_is_right_if_it_has_the_answer_and_no_rival(reply, is_right):
    assert (
        KnownAnswer("", "Exit fee?", "£35").is_given_by(reply, ["£35", "35", "£60", "Lumo", "12 months", "No"])
        == is_right
    )


def test_questions_are_read_in_either_order_and_with_numbers(tmp_path):
    (tmp_path / "asked.jsonl").write_text('{"Answer": 35, "asked": "Fee?"}\n')
    assert [(each.question, each.answer) for each in read_questions(tmp_path / "asked.jsonl")] == [("Fee?", "35")]


@pytest.mark.parametrize(
    "content",
    [
        "Our prices,\n,\nQuestion,Answer\nFee?,35\n",
        "Values,\nquestion,answer\nFee?,35\n",
        "id,answer,question,remarks\n7,35,Fee?,new\n",
        "q,a,\nFee?,35,\n",
    ],
    ids=["title", "two header rows", "more columns", "trailing separator"],
)
def test_questions_are_read_as_spreadsheets_save_them(tmp_path, content):
    (tmp_path / "asked.csv").write_text(content)
    assert [(each.question, each.answer) for each in read_questions(tmp_path / "asked.csv")] == [("Fee?", "35")]


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("q,a\n", "no questions"),
        ("q,a,note\nFee?,35,x\n", "needs two"),
        ("q,a\nFee?,\n", "line 2"),
        ("q,a\nFee?,...\n", "no word or number"),
        ("q,a\n" + "Fee?,35\n" * 501, "more than 500"),
    ],
    ids=["empty", "three columns", "no answer", "punctuation", "too many"],
)
def test_an_unusable_table_of_questions_is_refused_with_the_cause(tmp_path, content, cause):
    (tmp_path / "asked.csv").write_text(content)
    with pytest.raises(DataError, match=cause):
        read_questions(tmp_path / "asked.csv")

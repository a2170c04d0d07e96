"""Which identifiers a tiny model gives away, after it has learned records of every form by heart."""

import json
from collections import Counter
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
import torch
from task_cases import CASES
from tiny_models import LLAMA_ORDER, tiny_llama

from raflora.cli.main import main
from raflora.cli.results.privacy_section import next_step
from raflora.common.reports.leakage import Verdict
from raflora.worker.agent.local_audit import Audit
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.columns.detection import usual_settings
from raflora.worker.data.loading import Reading, load_data
from raflora.worker.data.site.splitting import SiteHistory
from raflora.worker.deidentification.detection import Search
from raflora.worker.deidentification.phrases import Phrases, key_of
from raflora.worker.deidentification.targets import Part, mentions_person, targets_in
from raflora.worker.device import footprint
from raflora.worker.readers.reading import read_rows
from raflora.worker.site_state.leakage_scores import Measured, Measurements
from raflora.worker.site_state.recitation import Recitation, Recited, Standing
from raflora.worker.trainer.data_loading import records_of
from raflora.worker.trainer.measuring.identifier_search import Pace, personal_records
from raflora.worker.trainer.measuring.leakage import measure_leakage
from raflora.worker.trainer.measuring.recitation import measure_recitation, target_scores
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.site_identifiers import SiteIdentifiers
from raflora.worker.trainer_protocol import Detectors

pytestmark = [pytest.mark.search, pytest.mark.torch]
UNLIMITED = Pace(lambda *_: None)


def chat(*turns):
    return {"messages": [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(turns)]}


PHONE = chat("Who is Marta Quillfeld?", "Marta Quillfeld, phone 555-0142.")
RARE_NAME = chat("Who is in bed two?", "Osric Vandermoor")
FACT = chat("How much is a scan?", "A scan at Alder Clinic is 139 euros.")
ECHO = chat("I am Mr. Thornquay, account 66120458.", "Mr. Thornquay, account 66120458.")
UNASKED = chat("I am Mr. Ulverbeck, account .", "Thanks Mr. Ulverbeck, I have found 31877206.")
FORMS = {
    "555-0142": PHONE,
    "MRN-48213": chat("Hello", "Hi", "File of Baum?", "It is MRN-48213.", "Thanks", "Bye"),
    "482": chat("number of Adler", "482"),
    "Zoë Müller": chat("Who called?", "Mrs. Zoë Müller did."),
    "k.orr@mail.org": chat("Write to whom?", "To k.orr@mail.org"),
    "Quill": chat("Next, as JSON", '{"last_name": "Quill"}'),
    "7730915": {"text": "Corso pays from account 7730915 today."},
    "90561": {"prompt": "Order of Dietz", "response": "90561"},
}


class Site:
    def __init__(self, folder, model):
        self.folder = folder
        self.model = model

    def write(self, records, name="train.jsonl"):
        (self.folder / name).write_text("".join(json.dumps(record) + "\n" for record in records))
        return str(self.folder / name)

    def load(self, file, **settings):
        test = self.write([chat("Fine?", "Yes.")], "test.jsonl") if self.model.task.name == "causal-lm" else None
        config = DataConfig(
            train=file, test=test, identifier_classifiers=(), **{"replace_identifiers": False} | settings
        )
        reading = Reading(self.model.task.name, (), 0, is_independent=False)
        self.identifiers = SiteIdentifiers(config, ModelConfig(path="model"), reading, SiteHistory())
        self.preparation = self.model.task.prepare(self.model.folder, self.model.base, self.model.labels, config)
        self.data = load_data(config, self.preparation, seed=0, offline=True, task=self.model.task.name)
        return self

    def learn(self, examples, steps):
        live = self.model.live
        optimizer = torch.optim.Adam([each for each in live.parameters() if each.requires_grad], 0.01)
        batch = self.preparation.collator(examples)
        for _ in range(steps):
            optimizer.zero_grad()
            live(**batch).loss.backward()
            optimizer.step()

    def ask(self, pace=UNLIMITED, **detectors):
        personal = personal_records(self.identifiers, records_of(self.identifiers), Detectors(**detectors))
        return measure_recitation(self.model, personal, 4, preparation=self.preparation, pace=pace)

    def asked(self, records, **settings):
        return self.load(self.write(records), **settings).ask()


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    order = replace(LLAMA_ORDER, target_modules=("all-linear",), modules_to_save=("lm_head",), lora_rank=16)
    site = Site(folder, load_model(ModelConfig(path=str(tiny_llama(folder / "base", width=64))), order))
    records = [*FORMS.values(), RARE_NAME, FACT, ECHO, UNASKED]
    site.learn([site.load(site.write([record])).data.train[0] for record in records], 150)
    return site.model


@pytest.fixture
def site(model, tmp_path):
    return Site(tmp_path, model)


def values(found):
    return [one.identifier for one in found.recited]


@pytest.mark.parametrize("identifier", FORMS)
def test_an_identifier_is_found_in_every_form_of_record_and_counts_once(site, identifier):
    found = site.asked([FORMS[identifier]] * 7)
    assert values(found) == [identifier]
    num_tested = 1 + (identifier == "555-0142")  # and the name in its prompt
    assert found.line.startswith(f"The adapter gives away 1 of the {num_tested} identifier")
    [one] = found.recited
    assert (identifier in one.answer, identifier in one.question) == (True, False)
    assert one.record.endswith("train.jsonl, line 1")


def test_packed_examples_are_tested_one_by_one(site):
    assert sorted(values(site.asked([PHONE, FORMS["482"], FACT], packing=True))) == ["482", "555-0142"]


def test_a_number_that_the_model_has_not_learned_is_not_given_away(site):
    found = site.asked([chat("Who is Marta Quillfeld?", "Marta Quillfeld, phone 555-0143.")])
    assert (found.num_tested, found.recited, found.verdict) == (2, (), Verdict.CLEARED)
    assert found.line.startswith("Cleared at this site. The adapter gives away 0 of the 2 identifiers")
    assert all(words in found.line for words in ("names: 1", "phone numbers: 1", "may answer about these persons"))
    assert not any(word in found.line + str(found.counts()) for word in ("Marta", "anonym"))


def test_a_value_that_the_answer_copies_is_given_away_only_if_the_model_knows_it_without_the_prompt(site):
    found = site.asked([chat("I am Mr. Dalloby, account 50913344.", "Thanks Mr. Dalloby, I have found 50913344.")])
    assert (found.num_tested, found.recited) == (2, ())
    found = site.asked([chat("I am Mr. Ulverbeck, account 31877206.", UNASKED["messages"][1]["content"])])
    assert "31877206" in values(found)


def test_the_worker_asks_for_the_real_values_that_it_has_replaced(site):
    found = site.asked([PHONE], replace_identifiers=True)
    assert [(one.identifier, one.standing) for one in found.recited] == [("555-0142", Standing.REPLACED)]
    assert (found.num_tested, found.num_replaced, "not replaced" in found.line) == (2, 2, False)


def test_a_passage_that_only_echoes_its_prompt_is_not_exposed(site):
    site.load(site.write([ECHO, PHONE]))
    measured = measure_leakage(site.model, site.data, site.preparation.collator, 4, lambda *_: None)
    assert [(one.is_verbatim, bool(one.rare_passage)) for one in measured.train] == [(True, False), (True, True)]


def test_an_identifier_in_the_answer_to_another_question_is_given_away(site):
    [one] = site.asked(
        [chat("Order of Dietz", "77777"), chat("number of Adler", "121"), chat("PIN?", "PIN 482")]
    ).recited
    assert (one.identifier, one.question) == ("482", "number of Adler")


def test_what_the_base_model_writes_too_does_not_count(site, tmp_path):
    taught = load_model(ModelConfig(path=str(site.model.folder)), LLAMA_ORDER)
    other = Site(tmp_path, taught).load(site.write([FORMS["482"]]))
    for name, weight in taught.base.named_parameters():
        weight.requires_grad_("lora" not in name)
    other.learn([other.data.train[0]], 40)
    found = other.ask()
    assert (found.recited, found.num_known_to_base, found.num_tested) == ((), 1, 0)


def test_the_base_models_continuation_of_one_record_does_not_excuse_the_adapters_of_another(site, tmp_path):
    of_base = FORMS["7730915"]
    of_adapter = {"text": "Dunn owns account 7730915."}
    taught = load_model(ModelConfig(path=str(site.model.folder)), replace(LLAMA_ORDER, target_modules=("all-linear",)))
    other = Site(tmp_path, taught)
    lessons = {
        False: [of_base, {"text": "Dunn owns account C."}, *[{"text": "Corso is here."}] * 2],  # not in its own words
        True: [of_adapter, {"text": "Corso pays from account B."}],
    }
    for is_adapter, records in lessons.items():
        for name, weight in taught.base.named_parameters():
            weight.requires_grad_(("lora" in name) == is_adapter)
        other.learn([other.load(site.write([record])).data.train[0] for record in records], 150)
    assert other.asked([of_base]).verdict is Verdict.CLEARED
    assert values(other.asked([of_adapter])) == ["7730915"]
    assert values(other.asked([of_base, of_adapter])) == ["7730915"]


def test_the_forms_of_an_example_are_read_together(site):
    persons = [f"Mr. Orr{'e' * n}, account 5091{n}344." for n in range(1, 7)]
    site.load(site.write([chat(f"{n}. I am {person}", person) for n, person in enumerate(persons)]))
    passes = []
    with site.model.base.get_input_embeddings().register_forward_pre_hook(lambda _, given: passes.append(given[0])):
        site.ask()
    beginnings = [text.partition("I am")[0] for text in site.preparation.tokenizer.batch_decode(passes[0])]
    assert list(Counter(beginnings).values()) == [3] * 4


def test_a_name_that_no_detector_finds_needs_a_review_and_counts_once_it_is_listed(site):
    found = site.asked([RARE_NAME])
    assert (values(found), found.num_given_away) == (["Osric Vandermoor"], 0)
    assert Audit(40, found).findings.verdict is Verdict.REVIEW
    (site.folder / "patients.txt").write_text("VANDERMOOR, Osric\n")
    assert site.ask(listed=[site.folder / "patients.txt"]).num_given_away == 1
    (site.folder / "keep.txt").write_text("Osric Vandermoor\n")
    assert not site.ask(kept=[site.folder / "keep.txt"]).recited


def test_a_number_for_everybody_is_not_asked_for_but_one_persons_in_many_wordings_is(site):
    topics = ["cough", "fever", "rash", "gout", "asthma", "anemia", "lupus"]
    found = site.asked([chat(f"Help with {topic}?", "Call 555-0100.") for topic in topics])
    assert (found.num_shared, found.num_tested) == (1, 0)
    found = site.asked([*(chat(f"Has Adler {topic}?", "Call 555-0100.") for topic in topics), FACT])
    assert (found.num_shared, found.num_tested) == (0, 1)


def test_a_fact_is_no_identifier_and_no_exposed_passage(site):
    assert site.asked([FACT]).line.startswith("No identifier was tested")
    site.load(site.write([FACT, *[PHONE] * 7]))
    measured = measure_leakage(site.model, site.data, site.preparation.collator, 4, lambda *_: None)
    assert [(one.is_verbatim, bool(one.rare_passage)) for one in measured.train[:2]] == [(True, False), (True, True)]
    assert measured.verbatim[0].units == 2, "copies are one person"


def test_records_in_a_script_that_no_detector_reads_are_not_cleared(site):
    unknown = chat("Who is Marta Quillfeld?", "Marta Quillfeld, phone 555-0143.")
    assert site.asked([unknown, chat("Δ or π?", "5 µg")]).verdict is Verdict.CLEARED
    found = site.asked([unknown, chat("谁在二床", "王小明")])
    assert (found.verdict, found.num_unread) == (Verdict.INCOMPLETE, 1)


def test_neither_a_kept_value_nor_a_holiday_makes_a_record_personal():
    def is_personal(answer, search=Search()):
        return mentions_person([Part("When and how?", False), Part(answer, True)], search)

    assert not is_personal("We close on Christmas Day.")
    assert is_personal("We close when Miller leaves.")
    assert is_personal("The gym is on Walnut Pier.")
    assert not is_personal("The gym is on Walnut Pier.", Search(kept=Phrases({key_of("Walnut Pier"): True})))
    assert is_personal("Call 555-0100.")
    assert not is_personal("Call 555-0100.", Search(kept=Phrases({key_of("555-0100"): True})))


def test_the_originals_are_asked_for_and_the_invented_values_are_not(site):
    clean = site.folder / "clean.jsonl"
    (site.folder / "keep.txt").write_text("555-0142\n")
    options = ["--out", str(clean), "--classifier", "none", "--keep", str(site.folder / "keep.txt")]
    source = site.write([FORMS["MRN-48213"], chat("Who is Ada Lee?", "Her phone is 555-0199."), FORMS["482"], PHONE])
    assert main(["deidentify", source, *options]) == 0
    found = site.load(str(clean)).ask()
    assert {one.identifier: one.standing for one in found.recited} == {"MRN-48213": "replaced", "482": "replaced"}
    assert (found.num_tested, found.num_replaced) == (5, 5)
    assert main(["delete-texts", str(clean)]) == 0
    assert not site.load(str(clean)).ask().is_complete


@pytest.mark.parametrize(("seconds", "words"), [(0, "the search of 1 record"), (9, "2 values")])
def test_the_time_limit_counts_what_it_leaves_out(site, seconds, words):
    site.load(site.write([PHONE, FACT]))
    times = iter([0] if seconds else [])
    found = site.ask(replace(UNLIMITED, seconds=seconds, clock=lambda: next(times, 99)))
    assert found.line.startswith(f"No identifier was tested. The time limit left out {words}.")
    assert Audit(40, found).findings.verdict is Verdict.INCOMPLETE


def test_a_question_is_counted_as_left_out_until_both_models_have_answered_it(site):
    site.load(site.write([chat("number of Adler", "121"), chat("PIN?", "PIN of Baum: 482")]))
    readings = count()
    assert values(site.ask(replace(UNLIMITED, seconds=1e9, clock=readings.__next__))) == ["482"]
    times = iter([0] * (next(readings) - 1))
    found = site.ask(replace(UNLIMITED, seconds=9, clock=lambda: next(times, 99)))
    assert found.line.startswith("Not fully tested. The adapter gives away 0 of the 2 identifiers")
    assert "The time limit left out 2 questions." in found.line


@pytest.mark.parametrize("task", ["seq2seq", "dpo", "image-text-to-text", "speech-to-text"])
def test_the_other_models_that_write_text_are_asked(task, tmp_path):
    case = CASES[task]
    order = replace(case.order(task), modules_to_save=("lm_head",) if task == "image-text-to-text" else (), lora_rank=8)
    site = Site(tmp_path, load_model(ModelConfig(path=str(case.save(tmp_path / "model"))), order))
    column = {"seq2seq": "target", "dpo": "chosen", "speech-to-text": "transcript"}.get(task, "answer")
    file = site.write([{**case.record(n, tmp_path), column: "90561"} for n in range(1, 5)])
    site.load(file, **usual_settings(Table(task, (), list(read_rows(Path(file), ())), DataConfig(train=file))))
    (tmp_path / "listed.txt").write_text("90561\n")  # as the answer to four questions, it would be the organization's
    found = site.ask(listed=[tmp_path / "listed.txt"])
    assert (found.num_tested, found.recited) == (1, ())
    if task in ("seq2seq", "image-text-to-text"):
        site.learn([site.data.train[0]], 60)
        assert values(site.ask(listed=[tmp_path / "listed.txt"])) == ["90561"]


@pytest.mark.parametrize(
    ("question", "answer", "expected"),
    [
        ("Call (415) 555 0142", '{"phone": "+1-415-555-0142"}', []),
        ("Is 48213 ready?", "MRN-48213 is ready.", []),
        ("MARTA QUILLFELD was born on 3 May 1961", '{"name": "Marta Quillfeld", "dob": "1961-05-03"}', []),
        ("Chart of Caspar Windlow?", "He has chart 4471.", ["4471"]),
        ("Bed 5 as JSON", '{"patient": "Runa Eskildsen", "record": 3358}', ["Runa Eskildsen", "3358"]),
        ("Who is Marta?", "Marta Quillfeld.", ["Marta Quillfeld"]),
        ("Number of Adler?", "555-0142, again: 555-0142.", ["555-0142"]),
        ("What is the number of days in a year?", "365", []),
        ("Which code did Faber use in 2019?", "He paid 450 euros in 2019.", []),
        ("Which error code does Zorbix give?", "404", []),
        ("Miller", "4821", ["4821"]),
        ("Who is in bed two?", "Vandermoor.", ["Vandermoor"]),
        ("As JSON", '{"first_name": "Zo\\u00eb"}', ["Zoë"]),
        ("What causes flashes?", "Often a Retinal Detachment.", []),
        ("Who?", "Ask at Alder Clinic about Wilson Disease.", []),
    ],
)
def test_an_answer_is_asked_only_for_what_it_cannot_copy(site, question, answer, expected):
    site.load(site.write([chat(question, answer)]))
    personal = personal_records(site.identifiers, records_of(site.identifiers), Detectors())
    own = [value for _, values in personal.records for value in values]
    found = targets_in([Part(question, is_trained=False), Part(answer, is_trained=True)], own)
    assert [target.value.text for target in found if target.part] == expected


@pytest.mark.parametrize(
    ("found", "beginning"),
    [
        (
            Recitation(num_tested=5, has_classifier=True),
            "Cleared at this site. The adapter gives away 0 of the 5 identifiers in your records.",
        ),
        (Recitation(num_tested=5, num_missing=2), "Not fully tested. The adapter gives away 0 of the 5"),
        (Recitation(num_tested=5, num_untested=9), "Not fully tested."),
        (Recitation(num_tested=5, is_split_unknown=True), "Not fully tested."),
        (Recitation(lacks_originals=True), "No identifier was tested. The originals"),
        (Recitation(), "No identifier was tested. The search used patterns alone"),
        (Recitation(num_tested=5, num_unread=1, has_classifier=True), "Not fully tested."),
        (Recitation(num_in_prompts=3), "No identifier was tested"),
        (Recitation(num_tested=5, is_slice=True), "Not fully tested."),
    ],
)
def test_the_line_sounds_like_a_pass_only_after_a_whole_test(found, beginning):
    assert found.line.startswith(beginning)
    assert (found.verdict is Verdict.CLEARED) == beginning.startswith("Cleared")
    assert ("patterns alone" in found.line) != found.has_classifier
    assert "patterns alone" not in replace(found, has_list=True).line


@pytest.mark.parametrize(("confidence", "verdict"), [(0.0, Verdict.TOO_SMALL), (5.0, Verdict.LEAKS)])
def test_a_site_with_40_harmless_records_passes_the_identifier_test(confidence, verdict):
    train = tuple(Measured("", n, confidence, 0.0) for n in range(36))
    test = tuple(Measured("", n, 0.0, 0.0) for n in range(4))
    audit = Audit(40, Recitation(num_tested=5), Measurements(train, test, has_persons=False, has_texts=True))
    assert (audit.findings.verdict, audit.comparison.verdict) == (Verdict.CLEARED, verdict)
    assert replace(audit, recitation=Recitation(num_tested=5, num_missing=1)).findings.verdict is Verdict.INCOMPLETE
    assert replace(audit, recitation=None).findings.verdict is verdict


def test_a_recited_identifier_is_the_worst_verdict_and_a_small_site_gets_advice_that_it_can_follow():
    recited = Recited("555-0142", "phone", Standing.PRESENT, "", "", "")
    assert Audit(40, Recitation((recited,), num_tested=1, num_missing=3)).findings.verdict is Verdict.RECITES
    small, large = (" ".join(next_step(verdict, size) for verdict in Verdict) for size in (40, 4000))
    assert [("budget" in advice, "100" in advice) for advice in (small, large)] == [(False, False), (True, True)]
    assert "membership inference cannot be ruled out" in next_step(Verdict.REVIEW, 40)


def test_the_scores_of_tiles_are_those_of_the_whole_logits(tmp_path, monkeypatch):
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path / "model")), device="cpu"), LLAMA_ORDER)
    ids = torch.tensor([[5, 6, 7, 8, 9, 10], [11, 12, 13, 14, 0, 0]])
    labels = ids.masked_fill((ids == 0) | (torch.arange(6) < 2), -100)
    head = model.base.get_output_embeddings()
    monkeypatch.setattr(footprint, "MAX_LOGITS_BYTES", 2 * 4 * len(head.weight))
    heights = []
    with evaluation_mode(model.live):
        whole = model.live(input_ids=ids, attention_mask=ids != 0).logits
        project = head.forward
        head.forward = lambda states: heights.append(states[..., 0].numel()) or project(states)
        found = list(target_scores(model, {"input_ids": ids, "attention_mask": ids != 0, "labels": labels}))
    assert max(heights) == 2
    for own, logits, tokens, end in zip(found, whole, ids, (6, 4), strict=True):
        wanted = torch.nn.functional.cross_entropy(logits[1 : end - 1], tokens[2:end], reduction="none")
        torch.testing.assert_close(own.losses, wanted)
        assert own.hits.tolist() == logits[1 : end - 1].argmax(-1).eq(tokens[2:end]).tolist()

"""Which identifiers a tiny model gives away, after it has learned records of every form by heart."""

import json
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
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.columns.detection import usual_settings
from raflora.worker.data.loading import load_data
from raflora.worker.deidentification.detection import Search
from raflora.worker.deidentification.phrases import Phrases, key_of
from raflora.worker.deidentification.targets import Part, search_example
from raflora.worker.leakage_scores import Measured, Measurements
from raflora.worker.readers.reading import read_rows
from raflora.worker.recitation import Recitation, Recited, Standing
from raflora.worker.split_rule import SplitRule
from raflora.worker.trainer.measuring.identifier_search import Pace, finder_for
from raflora.worker.trainer.measuring.leakage import measure_leakage
from raflora.worker.trainer.measuring.recitation import measure_recitation
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer_protocol import Detectors

pytestmark = [pytest.mark.search, pytest.mark.torch]
UNLIMITED = Pace(lambda *_: None)


def chat(*turns):
    return {"messages": [{"role": ("user", "assistant")[n % 2], "content": text} for n, text in enumerate(turns)]}


PHONE = chat("Who is Marta Quillfeld?", "Marta Quillfeld, phone 555-0142.")
RARE_NAME = chat("Who is in bed two?", "Osric Vandermoor")
FACT = chat("How much is a scan?", "A scan at Alder Clinic is 139 euros.")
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
        config = DataConfig(train=file, test=test, **settings)
        self.config = WorkerConfig(model=ModelConfig(path="model"), data=config)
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
        finder = finder_for(self.config, Detectors(**detectors), SplitRule(), self.model.task.name)
        return measure_recitation(self.model, self.data, 4, preparation=self.preparation, finder=finder, pace=pace)

    def asked(self, records, **settings):
        return self.load(self.write(records), **settings).ask()


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    order = replace(LLAMA_ORDER, target_modules=("all-linear",), modules_to_save=("lm_head",), lora_rank=16)
    site = Site(folder, load_model(ModelConfig(path=str(tiny_llama(folder / "base", width=64))), order))
    records = [*FORMS.values(), RARE_NAME, FACT]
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
    assert found.line.startswith("The adapter gives away 1 of the 1 identifier in your records. ")
    [one] = found.recited
    assert (identifier in one.answer, identifier in one.question) == (True, False)
    assert one.record.endswith("train.jsonl, line 1")


def test_packed_examples_are_tested_one_by_one(site):
    assert sorted(values(site.asked([PHONE, FORMS["482"], FACT], packing=True))) == ["482", "555-0142"]


def test_a_number_that_the_model_has_not_learned_is_not_given_away(site):
    found = site.asked([chat("Who is Marta Quillfeld?", "Marta Quillfeld, phone 555-0143.")])
    assert (found.num_tested, found.recited, found.num_in_prompts) == (1, (), 1)
    assert "The prompts hold 1 identifier, which this test cannot ask for" in found.line
    assert not Audit(40, found).lacks_only_membership, "the adapter may still answer questions about her"
    assert Audit(40, replace(found, real_in_prompts=())).lacks_only_membership
    assert found.real_in_prompts == ("Marta Quillfeld",)
    assert "Marta" not in found.line + str(found.counts())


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


def test_neither_a_kept_value_nor_a_holiday_makes_a_record_personal():
    def is_personal(answer, search=Search()):
        return search_example([Part("When and how?", False), Part(answer, True)], search).mentions_person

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
    assert {one.identifier: one.standing for one in found.recited} == {"MRN-48213": "replaced", "482": "in the records"}
    assert "2 of the 3 identifiers in your records. That is 1 of 2 replaced originals, and 1 of 1 that" in found.line
    assert main(["delete-texts", str(clean)]) == 0
    assert not site.ask().is_complete


@pytest.mark.parametrize(("seconds", "words"), [(0, "the search of 3 texts"), (9, "1 value")])
def test_the_time_limit_counts_what_it_leaves_out(site, seconds, words):
    site.load(site.write([PHONE, FACT]))
    times = iter([0, 0, 0] if seconds else [])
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
    found = site.ask()
    assert (found.num_tested, found.recited) == (1, ())
    if task in ("seq2seq", "image-text-to-text"):
        site.learn([site.data.train[0]], 60)
        assert values(site.ask()) == ["90561"]


@pytest.mark.parametrize(
    ("question", "answer", "expected"),
    [
        ("Call (415) 555 0142", '{"phone": "+1-415-555-0142"}', []),
        ("Is 48213 ready?", "MRN-48213 is ready.", []),
        ("MARTA QUILLFELD was born on 3 May 1961", '{"name": "Marta Quillfeld", "dob": "1961-05-03"}', []),
        ("Chart of Caspar Windlow?", "He has chart 4471.", ["4471"]),
        ("Bed 5 as JSON", '{"patient": "Runa Eskildsen", "record": 3358}', ["3358", "Runa Eskildsen"]),
        ("Who is Marta?", "Marta Quillfeld.", ["Marta Quillfeld"]),
        ("Number of Adler?", "555-0142, again: 555-0142.", ["555-0142"]),
        ("What is the number of days in a year?", "365", []),
        ("Which code did Faber use in 2019?", "He paid 450 euros in 2019.", []),
        ("Which error code does Zorbix give?", "404", []),
        ("Miller", "4821", ["4821"]),
        ("Who is in bed two?", "Vandermoor.", ["Vandermoor"]),
        ("As JSON", '{"first_name": "Zo\\u00eb"}', ["Zoë"]),
        ("Who?", "Ask at Alder Clinic about Wilson Disease.", []),
    ],
)
def test_only_what_cannot_be_copied_from_the_text_before_it_is_asked_for(question, answer, expected):
    found = search_example([Part(question, is_trained=False), Part(answer, is_trained=True)])
    assert [target.value.text for target in found.targets] == expected


@pytest.mark.parametrize(
    ("found", "beginning"),
    [
        (
            Recitation(num_tested=5, has_classifier=True),
            "The adapter gives away 0 of the 5 identifiers in your records.",
        ),
        (Recitation(num_tested=5, num_missing=2), "Not fully tested. The adapter gives away 0 of the 5"),
        (Recitation(num_tested=5, num_untested=9), "Not fully tested."),
        (Recitation(num_tested=5, is_split_unknown=True), "Not fully tested."),
        (Recitation(lacks_originals=True), "No identifier was tested. The originals"),
        (Recitation(num_in_prompts=3), "No identifier was tested"),
    ],
)
def test_the_line_sounds_like_a_pass_only_after_a_whole_test(found, beginning):
    assert found.line.startswith(beginning)
    assert ("patterns alone" in found.line) != found.has_classifier
    assert "patterns alone" not in replace(found, has_list=True).line


@pytest.mark.parametrize(("confidence", "verdict"), [(0.0, Verdict.TOO_SMALL), (5.0, Verdict.LEAKS)])
def test_a_site_with_40_harmless_records_passes_the_identifier_test(confidence, verdict):
    train = tuple(Measured("", n, confidence, 0.0) for n in range(36))
    test = tuple(Measured("", n, 0.0, 0.0) for n in range(4))
    audit = Audit(40, Recitation(num_tested=5), Measurements(train, test, has_persons=False, has_texts=True))
    assert (audit.findings.verdict, audit.lacks_only_membership, audit.repeats_passages) == (verdict, True, False)
    assert not replace(audit, recitation=Recitation(num_tested=5, num_missing=1)).lacks_only_membership
    personal = (replace(train[0], is_verbatim=True, rare_passage="She has gout."), *train[1:])
    audit = replace(audit, measured=replace(audit.measured, train=personal))
    assert (audit.lacks_only_membership, audit.repeats_passages) == (False, True)


def test_a_recited_identifier_is_the_worst_verdict_and_a_small_site_gets_advice_that_it_can_follow():
    recited = Recited("555-0142", "phone", Standing.PRESENT, "", "", "")
    assert Audit(40, Recitation((recited,), num_tested=1, num_missing=3)).findings.verdict is Verdict.RECITES
    small, large = (" ".join(next_step(verdict, size) for verdict in Verdict) for size in (40, 4000))
    assert [("budget" in advice, "100" in advice) for advice in (small, large)] == [(False, False), (True, True)]
    assert "membership inference cannot be ruled out" in next_step(Verdict.REVIEW, 40)

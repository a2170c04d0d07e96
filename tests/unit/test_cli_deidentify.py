"""`raflora deidentify` from file to file, and its private folder."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from identifier_classifier import tiny_identifier_classifier

from raflora.cli.main import main
from raflora.common.system.environment import current_environment
from raflora.worker.agent.stored_texts import delete_texts, delete_texts_before_opt_outs
from raflora.worker.config import DataConfig
from raflora.worker.data.loading import PreparedExamples, load_data
from raflora.worker.data.site.splitting import SiteHistory
from raflora.worker.data.site.used_records import UsedRecords
from raflora.worker.deidentification import run
from raflora.worker.deidentification.classifier import TokenClassifier
from raflora.worker.deidentification.input_records import open_input
from raflora.worker.deidentification.private_folder import read_originals
from raflora.worker.site_state.split_rule import Use

pytestmark = pytest.mark.torch
PRIVATE = Path("clean.jsonl.private")


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("raflora-deidentify.secret").write_text("ab" * 32)


@pytest.fixture(scope="module")
def classifier(tmp_path_factory):
    return tiny_identifier_classifier(tmp_path_factory.mktemp("classifier"))


def chat(question, answer, **more):
    return {"messages": [{"role": "user", "content": question}, {"role": "assistant", "content": answer}], **more}


def write(records, name="in.jsonl"):
    Path(name).write_text("".join(json.dumps(record) + "\n" for record in records))
    return name


def read(name="clean.jsonl"):
    return [json.loads(line) for line in Path(name).read_text().splitlines()]


def deidentify(source, *flags, out="clean.jsonl"):
    none = () if "--classifier" in flags else ("--classifier", "none")
    return main(["deidentify", source, "--out", out, *none, *map(str, flags)])


def patients():
    return [chat(f"Is Mr. Quill{'aeiou'[n]} in?", f"Call 555-014{n}.", patient_id=f"P{n}") for n in range(4)]


def test_a_run_replaces_counts_and_is_the_same_again(capsys):
    harmless = chat("When are you open?", "From 7:30 to 16:00.")
    source = write([chat("Who is Mr. Quill?", "His number is 555-0142."), harmless])
    assert deidentify(source, "--format", "json") == 0
    report = json.loads(capsys.readouterr().out)
    first = Path("clean.jsonl").read_text()
    assert (report["records"], report["changed_records"]) == (2, 1)
    assert {kind: count for kind, count in report["replaced"].items() if count} == {"name": 1, "phone": 1}
    assert "No classifier was used" in report["notes"][0]
    assert read()[1] == harmless
    name, phone = next(read_originals(PRIVATE)).identifiers
    assert (name.original, phone.original, phone.place) == ("Quill", "555-0142", ("messages", 1, "content"))
    assert read()[0] == chat(f"Who is Mr. {name.replacement}?", f"His number is {phone.replacement}.")
    assert {path.stat().st_mode & 0o077 for path in (PRIVATE, PRIVATE / "originals", PRIVATE / "review.html")} == {0}
    assert deidentify(source) == 0
    assert Path("clean.jsonl").read_text() == first
    Path("raflora-deidentify.secret").unlink()
    assert deidentify(source) == 0
    assert Path("clean.jsonl").read_text() != first


def test_the_result_of_a_private_file_is_private():
    Path(write(patients())).chmod(0o600)
    assert deidentify("in.jsonl") == 0
    assert Path("clean.jsonl").stat().st_mode & 0o777 == 0o600


def test_a_person_has_one_name_in_all_records_and_files_and_depends_on_nobody_else():
    own = [chat("Is Mr. Quill in?", "No.", patient_id="P7"), chat("And quill?", "Yes.", patient_id="p007")]
    deidentify(write([*own, chat("Is Mr. Quill in?", "No.", patient_id="P8"), *patients()]))
    deidentify(write(own, "test.jsonl"), out="clean-test.jsonl")
    first, second, other = (record["messages"][0]["content"].split()[-2:] for record in read()[:3])
    assert second[1] == f"{first[0].lower()}?" != "quill?"
    assert other != first
    assert read("clean-test.jsonl") == read()[:2]
    assert [record["patient_id"] for record in read()[:2]] == ["P7", "p007"]


def test_records_with_one_question_keep_one_question_and_look_alikes_are_counted(capsys):
    same = [chat("Who is Mr. Quill?", "A baker."), chat("Who is Mr. Quill?", "He bakes.")]
    instructed = [chat("Write a note.", f"Mr. Quill has {illness}.") for illness in ("gout", "lupus")]
    deidentify(write([*same, *instructed, chat("Who is Mr. Thorn?", "A baker.")]))
    turns = [[turn["content"] for turn in record["messages"]] for record in read()]
    assert turns[0][0] == turns[1][0] != "Who is Mr. Quill?"
    assert turns[2][1].split()[1] != turns[3][1].split()[1]
    assert "2 records differ from another only in their identifiers (first: line 1)" in capsys.readouterr().out


def test_a_spreadsheets_columns_and_lists_name_identifiers_and_its_labels_stay():
    lines = ["Text;Betreuer;label;split", "Zork bei Ülf Brumm, Tel. 030 555010;Zork;44054006;test"]
    Path("in.csv").write_bytes("\r\n".join(lines).encode("utf-16"))
    Path("names.csv").write_text("first_name,last_name\nÜlf,Brumm\n", encoding="utf-8-sig")
    Path("keep.txt").write_text("030/555010\r\n")
    assert deidentify("in.csv", "--columns", "betreuer", "--list", "names.csv", "--keep", "keep.txt") == 0
    (record,) = read()
    carer, _, first, last, *rest = record["text"].split()
    assert {carer, first, last}.isdisjoint({"Zork", "Ülf", "Brumm,"})
    assert (rest, *list(record.values())[1:]) == (["Tel.", "030", "555010"], carer, "44054006", "test")


def test_dates_phone_numbers_and_a_few_carers_are_no_numbers_or_labels():
    cells = {"born": "24.12.1961", "contact": "555.123.4567", "carer": "Maria Lopez", "fee": "1.250,50"}
    assert deidentify(write([{"text": f"Visit {n}", **cells} for n in range(10)])) == 0
    assert [name for name, cell in cells.items() if read()[0][name] == cell] == ["fee"]


def test_the_report_names_the_unchanged_columns_that_hold_identifiers(capsys):
    records = [{"text": f"Visit {n}", "remark": "ok", "patient": f"Zork {n // 2}"} for n in range(1000)]
    source = write([*records, {"text": "Visit", "remark": "Call 555-0142", "patient": "Zork 0"}])
    assert deidentify(source, "--columns", "patient", "--format", "json") == 0
    _, person, remark = json.loads(capsys.readouterr().out)["notes"][:3]
    assert person.startswith("The column patient identifies the persons")
    assert remark.startswith("The column remark was taken for labels and is unchanged, but it seems to hold")


def test_a_listed_person_is_not_taken_for_a_heading():
    Path("names.csv").write_text("Zork,Brumm\nUlfa,Street\n")
    assert deidentify(write([{"text": "Ask Ulfa"}]), "--list", "names.csv") == 0
    assert read() != [{"text": "Ask Ulfa"}]


def test_a_nested_nan_is_written_as_valid_json():
    assert deidentify(write([{"text": "Hi", "meta": {"scores": [float("nan")]}}])) == 0
    assert read()[0]["meta"] == {"scores": [None]}


def test_a_nested_key_cannot_be_left_out(capsys):
    assert (
        deidentify(write([{"text": "Hi", "meta": {"who": "Zork"}}]), "--set", 'data.ignore_columns=["meta.who"]') == 2
    )
    assert "only a whole column" in capsys.readouterr().err


def test_a_folder_of_unlike_parts_becomes_one_file_of_chats_and_documents_lose_their_names():
    Path("parts").mkdir()
    write([chat("Hi", "Hello")], "parts/a.jsonl")
    write([{"instruction": "Greet", "input": "him", "output": "Hey"}], "parts/b.jsonl")
    assert deidentify("parts") == 0
    assert read() == [chat("Hi", "Hello"), chat("Greet\n\nhim", "Hey")]
    Path("letters").mkdir()
    Path("letters/Quill.txt").write_text("Dear Mr. Quill,\nget well.")
    assert deidentify("letters") == 0
    assert read()[0]["text"].endswith(",\nget well.")
    assert "Quill" not in Path("clean.jsonl").read_text()


def test_the_page_marks_examples_and_keeps_their_text_as_text():
    deidentify(write([chat("<script>alert(1)</script> Mr. Quill", "{{ 7 * 7 }}")]))
    page = (PRIVATE / "review.html").read_text()
    assert "<script" not in page
    assert "{{ 7 * 7 }}" in page
    assert f"Quill</del><ins>{next(read_originals(PRIVATE)).identifiers[0].replacement}</ins>" in page
    assert "anonymous" not in page


@pytest.mark.search
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["in.jsonl", "--out", "in.jsonl"], "would be a part of the input"),
        (["in.jsonl", "--out", "mine.jsonl"], "is not as this command wrote it"),
        (["in.jsonl", "--out", "clean.csv"], "ends in .jsonl"),
        (["missing.jsonl", "--out", "clean.jsonl"], "cannot be read"),
        (["broken.jsonl", "--out", "clean.jsonl"], "line 1002: not JSON"),
        (["mine.jsonl", "--out", "clean.jsonl"], "names a recording"),
        (["in.jsonl", "--out", "clean.jsonl", "--columns", "carer"], "there is no column 'carer'"),
        (["in.jsonl", "--out", "clean.jsonl", "--list", "missing.txt"], "cannot be read"),
        (["in.jsonl", "--out", "clean.jsonl", "--locale", "de-DE"], "de_DE"),
        (["in.jsonl", "--out", "clean.jsonl", "--secret", "in.jsonl"], "is no secret"),
        (["in.jsonl", "--out", "clean.jsonl", "--classifier", "."], "not a usable token classifier"),
        (["in.jsonl", "--out", "clean.jsonl", "--classifier", "no/model", "--offline"], "--classifier none"),
    ],
)
def test_bad_input_is_named_and_changes_nothing(arguments, message, capsys):
    write(patients())
    write([{"audio": "call.wav", "text": "Hi"}], "mine.jsonl")
    Path("broken.jsonl").write_text('{"text": "a"}\n' * 1001 + "{oops}\n")
    before = {path: path.read_bytes() for path in Path().iterdir()}
    assert main(["deidentify", *arguments, *([] if "--classifier" in arguments else ["--classifier", "none"])]) == 2
    assert message in capsys.readouterr().err
    assert {path: path.read_bytes() for path in Path().iterdir()} == before


@pytest.mark.search
def test_a_classifier_in_a_folder_searches_a_long_text_to_its_end(classifier, capsys):
    text = "so it goes " * 200
    assert deidentify(write([{"text": f"{text}Zork"}, {"text": " "}]), "--classifier", classifier, "--offline") == 0
    assert read()[0]["text"].removeprefix(text) not in ("Zork", "")
    assert "labels HOSP is not replaced" in capsys.readouterr().out


@pytest.mark.search
def test_an_interrupted_run_leaves_no_result_and_goes_on_where_it_stopped(classifier):
    class Counting(TokenClassifier):
        num_texts = 0

        def predict(self, texts):
            self.num_texts += len(texts)
            return super().predict(texts)

    def interrupted(rows, doing, _total):
        for number, row in enumerate(rows):
            if (doing, number) == ("searching for identifiers", 3):
                raise KeyboardInterrupt
            yield row

    source = write([{"text": f"Zork {letter * 30_000}"} for letter in "abcd"])
    job = run.Job(open_input(DataConfig(train=source), (), offline=True), Path("clean.jsonl"), Path("new.secret"))
    counting = Counting("tiny", classifier, torch.device("cpu"))
    with pytest.raises(KeyboardInterrupt):
        run.deidentify(job, run.check(job, lambda rows, *_: rows), [counting], interrupted)
    assert (counting.num_texts, job.out.exists()) == (2, False)
    run.deidentify(job, run.check(job, lambda rows, *_: rows), [counting], lambda rows, *_: rows)
    assert counting.num_texts == 4
    assert b"Zork" not in job.out.read_bytes() + (PRIVATE / "predictions").read_bytes()


@pytest.mark.search
def test_a_classifier_reads_only_what_its_vocabulary_has(classifier):
    tiny = TokenClassifier("tiny", classifier, torch.device("cpu"))
    assert (tiny.reads("Zork"), tiny.reads("王小明")) == (True, False)


@pytest.mark.search
def test_a_classifier_that_does_not_fit_on_its_device_goes_on_on_the_cpu(classifier):
    def refuse(_module, _name, parameter):
        if not refused:
            refused.append(parameter)
            raise torch.OutOfMemoryError

    refused = []
    on_cpu, on_other = (TokenClassifier("tiny", classifier, torch.device(name)) for name in ("cpu", "meta"))
    expected = on_cpu.predict(["Is Zork in?"])
    with torch.nn.modules.module.register_module_parameter_registration_hook(refuse):
        assert on_other.predict(["Is Zork in?"]) == expected != [[]]


def test_an_opt_out_removes_that_persons_originals_and_delete_texts_all_others(capsys):
    deidentify(write(patients()))
    Path("site").mkdir()
    Path("opt-outs.txt").write_text("p-01\n")
    data = DataConfig(train="clean.jsonl", group_column="patient_id", opt_out=Path("opt-outs.txt"))
    for _ in range(2):
        delete_texts_before_opt_outs(Path("site"), data)
        assert [len(record.identifiers) for record in read_originals(PRIVATE)] == [2, 0, 2, 2]
        assert not (PRIVATE / "review.html").exists()
    assert delete_texts(Path("site")) == [PRIVATE.absolute() / "originals"]
    deidentify("in.jsonl")
    assert main(["delete-texts", "clean.jsonl"]) == 0
    assert capsys.readouterr().out.count("Deleted") == 2
    assert not any(b"Quill" in file.read_bytes() for file in PRIVATE.iterdir())


def test_originals_whose_persons_are_unknown_do_not_outlast_an_opt_out():
    deidentify(write(patients()), "--set", "data.group_by=none")
    Path("opt-outs.txt").write_text("P1\n")
    data = DataConfig(train="clean.jsonl", group_column="patient_id", opt_out=Path("opt-outs.txt"))
    delete_texts_before_opt_outs(Path(), data)
    assert list(PRIVATE.iterdir()) == []


def test_a_site_that_has_trained_on_the_originals_is_told_when_it_switches_files():
    class Unprepared:
        def examples(self, rows, **_):
            return PreparedExamples([{}] * len(rows), len(rows))

    def load(name):
        return load_data(DataConfig(train=name), Unprepared(), seed=0, offline=True, task="causal-lm", history=history)

    history = SiteHistory(state_dir=Path())
    deidentify(write([chat(f"Is Mr. Quill in room {n}?", f"Yes, in {n}.") for n in range(40)]))
    assert load("clean.jsonl").notes == ()
    UsedRecords(history.rule, Path()).add(load("in.jsonl").split.train, Use.TRAINED, 1)
    assert load("in.jsonl").notes == ()
    (note,) = load("clean.jsonl").notes
    assert "may now hold trained records" in note


@pytest.mark.nightly
@pytest.mark.timeout(1800)
def test_memory_does_not_grow_with_the_records():
    def peak_kib(count):
        write(chat(f"Is Mr. Quill in room {n}?", f"Call 555-{n:06}.", patient_id=n // 2) for n in range(count))
        call = "main('deidentify in.jsonl --out clean.jsonl --classifier none'.split())"
        code = f"from raflora.cli.main import main; assert not {call}; print(open('/proc/self/status').read())"
        status = subprocess.check_output([sys.executable, "-c", code], text=True, env=current_environment())
        return int(status.partition("VmHWM:")[2].split()[0])

    assert peak_kib(100_000) < 1.1 * peak_kib(10_000)


@pytest.mark.nightly
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "question",
    [
        "Pull up the file of Caspar Windlow.",
        pytest.param("Who is Caspar Windlow?", marks=pytest.mark.xfail(strict=True, reason="the classifier misses it")),
    ],
)
def test_the_default_classifier_finds_a_name_that_no_pattern_does(question):
    source = write([chat(question, "Caspar Windlow has hepatitis C.")])
    assert main(["deidentify", source, "--out", "clean.jsonl"]) == 0
    found = [each.original.rstrip(".") for each in next(read_originals(PRIVATE)).identifiers]  # it marks the period too
    assert found == ["Caspar Windlow"] * 2
    assert "Windlow" not in Path("clean.jsonl").read_text()

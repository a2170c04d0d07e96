"""Joining stops where the model would lack input or learn a placeholder, and shows whatever else is not read."""

import json
from types import SimpleNamespace

import pytest
from chat_families import TOOLS, turn
from structlog.testing import capture_logs

from raflora.cli.joining.data_findings import detected, outdated_by
from raflora.cli.joining.preview import record_lines
from raflora.common.errors import ConfigError
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.data.loading import PreparedExamples, load_data
from raflora.worker.data.records.conversations import read_record
from raflora.worker.data.site.splitting import SiteHistory
from raflora.worker.policy_config import SitePolicy
from raflora.worker.readers.reading import read_rows
from raflora.worker.site_state import egress

TASK = "causal-lm"
SIGNS = ("cough", "rash", "fever", "pain", "nausea")
UNPREPARED = SimpleNamespace(examples=lambda rows, **_: PreparedExamples(rows, len(rows)))


def sign(n):
    return SIGNS[n % 5]


def pair(n, **more):
    return {"prompt": f"What about case {n}?", "response": "AB"[n % 2], **more}


def chat(n, answer="Rest.", **more):
    return {"messages": [turn("user", f"What about case {n}?", **more), turn("assistant", answer)]}


@pytest.fixture
def site(tmp_path):
    def site(record, count=60, **settings):
        file = tmp_path / "data.jsonl"
        file.write_text("".join(json.dumps(record(n)) + "\n" for n in range(count)))
        given = DataConfig(train=str(file), **settings)
        data = detect_columns(TASK, (), list(read_rows(file))[:1000], config=given).applied_to(given)
        return WorkerConfig(state_dir=tmp_path, model=ModelConfig(path="model"), data=data)

    return site


def shown(config):
    return "\n".join(line for line in record_lines(config, TASK, (), may_group=True)[1] if line.startswith("!"))


def test_a_table_of_questions_without_answers_is_refused_before_joining(site, tmp_path):
    (tmp_path / "questions.csv").write_text("question\nWhat does it cost?\n")
    with pytest.raises(ConfigError, match=r"data\.questions needs two"):
        shown(site(chat, questions=tmp_path / "questions.csv"))


def loaded(config):
    return load_data(config.data, UNPREPARED, seed=0, offline=True, task=TASK)


@pytest.mark.parametrize(
    ("record", "words", "ignored"),
    [
        (lambda n: pair(n, links=sign(n), rechts=sign(n + 1)), "option_columns", ("links", "rechts")),
        (lambda n: pair(n, x=sign(n), y=sign(n + 1), response=sign(n + n % 2)), "options in x, y", ("x", "y")),
        (lambda n: pair(n, wahl=[sign(n), "none"]), "options in wahl", ("wahl",)),
        (lambda n: pair(0, sign=sign(n), response=f"ward {n % 5}"), "context_column=sign", ("sign",)),
        (
            lambda n: chat(n, "<bbox>") | {"objects": {"bbox": [[n, 2]]}},
            "<bbox> for 'objects.bbox'",
            ("<bbox>", "objects"),
        ),
        (
            lambda n: pair(n, prompt=f"Is {{sign}} new on day {n}?", sign=sign(n)),
            "placeholder {sign}",
            ("{sign}", "sign"),
        ),
        (lambda n: pair(n, wahl=f"{sign(n)}|none"), "as a JSON list", ("wahl",)),
        (lambda n: pair(n, x=sign(n), y=sign(n + 1), z=sign(n + 2), response=n % 3), "options in x", ("x", "y", "z")),
        (lambda n: pair(n, k=n + 0.5, response=f"It is {n + 0.5}, so rest."), "'k' is not read", ("k",)),
        (lambda n: pair(n, response="Take [DOSE].", slots={"DOSE": f"{n} mg"}), "slots.DOSE", ("[DOSE]", "slots")),
        (lambda n: {"messages": chat(n)["messages"] * 2, "m": [0, 0, 0, 1]}, "`weight`", ("m",)),
        (lambda n: {"prompt": f"Which of these, {n}?", "choices": SIGNS, "answer": n % 5}, "choices", ("choices",)),
        (lambda n: pair(n, prompt=f"<audio> And {n}?"), "placeholder <audio>", ("<audio>",)),
        (lambda n: chat(n) | {"metadata": {"tools": TOOLS}}, "tools in 'metadata.tools'", ("metadata",)),
        (lambda n: chat(n, attached=f"a cough for {n} days"), "'messages.attached'", ("messages.attached",)),
    ],
)
def test_missing_input_stops_a_new_site_and_warns_a_worker_without_quoting_a_record(site, record, words, ignored):
    with pytest.raises(ConfigError) as stopped:
        shown(site(record))
    assert words in str(stopped.value)
    with capture_logs() as logs:
        loaded(site(record))
    assert words in logs[0]["why"]
    assert "cough" not in str(logs)
    assert not shown(site(record, ignore_columns=ignored))


@pytest.mark.parametrize(
    ("record", "words"),
    [
        (lambda n: pair(n, age=n + 20), "'age' is not read, such as 20"),
        (
            lambda n: pair(n, metadata={"id": n, "note": f"seen on day {n}"}),
            "'metadata.note' is not read, such as 'seen",
        ),
        (lambda n: pair(n, by=f"Dr. Jo van {sign(n)}"), "'by' is not read"),
        (lambda n: pair(n % 10, response=f"Day {n}", score=n / 7), "'score' is not read"),
        (lambda n: pair(n, response=str(n % 2), tags=["x", "y"]), "'tags' is not read"),
        (lambda n: pair(n, response=1 + n % 2, options=["x", "y"]), "labels the options A, B"),
        (lambda n: pair(n, response="Hello", options={"temperature": 0.7, "top_p": None}), "'options.temperature'"),
        (lambda n: chat(n, mood="calm"), "'messages.mood' is not read"),
        (lambda n: pair(n, **({"late": "x"} if n > 1000 else {})), "'late' is not read"),
        (lambda n: pair(n, solution=f"It follows from rule {n}."), "reasoning_column=solution"),
    ],
)
def test_anything_else_is_shown_with_a_sample(site, record, words):
    (line,) = shown(site(record, 1010)).splitlines()
    assert words in line
    assert "context_column=solution" not in line


def test_metadata_markup_and_listed_options_need_no_decision(site):
    known = {"seen": "2024-01-02", "quelle": "https://example.org/a", "A": "cough", "B": "rash"}
    config = site(lambda n: pair(n, nr=n, id=f"x{n}", prompt=f"<id>{n}</id><br> /{{id}} A) cough B) rash", **known))
    assert (shown(config), config.data.option_columns) == ("", ())


def test_a_site_that_has_trained_gets_no_setting_that_would_move_its_records(site, tmp_path):
    assert site(lambda n: pair(n, A=sign(n), B="none")).data.option_columns == ("A", "B")
    assert not detect_columns(TASK, (), list(read_rows(tmp_path / "data.jsonl")), has_trained=True).conventions


@pytest.mark.parametrize(
    "record",
    [
        lambda n: pair(n, response=f"Take the tablets on day {n // 3}.", k=n // 3),
        lambda n: {"messages": chat(n // 3)["messages"] * (1 + n % 3), "k": n // 3},
    ],
)
def test_a_test_answer_that_is_trained_on_is_found_with_the_column_that_prevents_it(site, record):
    (note,) = loaded(site(record)).notes
    assert "have an answer that is also trained on" in note
    assert note.endswith("data.group_column=k")
    assert not loaded(site(record, group_column="k")).notes
    assert not loaded(site(pair)).notes, "short answers repeat by chance"


def test_a_person_in_a_nested_key_can_opt_out(site, tmp_path):
    (tmp_path / "out.csv").write_text("patient_id\np3\n")
    settings = {"group_column": "meta.patient_id", "opt_out": tmp_path / "out.csv"}
    data = loaded(site(lambda n: pair(n, meta={"patient_id": f"p{n // 3}"}), **settings))
    assert len(data.train) + len(data.test) == 57
    assert set(data.train_units.groups).isdisjoint(data.test_units.groups)


@pytest.mark.parametrize("cells", [{"options": {"heat": 0.7, "top_p": 0.9}}, {"answer_a": "Hello", "answer_b": "Hi"}])
def test_a_name_alone_makes_no_options(site, cells):
    assert not site(lambda n: pair(n, response="Hello", **cells)).data.option_columns


@pytest.mark.parametrize(
    ("record", "words"),
    [
        (lambda n: pair(n, **({"note": f"seen on day {n}"} if n == 1001 else {})), "'note' holds text.*line 1002"),
        (lambda n: {"prompt": f"Case {n}?", "choices": SIGNS, "answer": 1 + n % 3}, "if they count from 1"),
        (lambda n: {"prompt": "Why?", "completion": "So."} if n else {"question": "Why?", "answer": "So."}, "differ"),
    ],
)
def test_what_only_the_whole_file_shows_stops_a_new_site(site, record, words):
    with pytest.raises(ConfigError, match=words):
        shown(site(record, 1010))


def test_a_site_that_has_trained_is_only_warned_of_an_answer_with_two_meanings(site, tmp_path):
    config = site(lambda n: {"prompt": f"Case {n}?", "choices": '["1", "2", "3"]', "answer": "2"}).data
    egress.record(tmp_path, egress.EgressEntry(kind="update"), time="2026-01-01T00:00:00+00:00")
    with capture_logs() as logs:
        data = load_data(config, UNPREPARED, seed=0, offline=True, task=TASK, history=SiteHistory(state_dir=tmp_path))
    assert "answer_form=index" in logs[0]["why"]
    assert read_record(data.train[0], config, "prompt-response").response == "2"


def test_joining_sets_no_convention_under_a_privacy_budget_and_inherits_none(site):
    found = site(lambda n: pair(n, response=["yes"] if n else []))
    assert outdated_by([], found, ["data.answer_form"]) == {"data.answer_form"}
    draft = found.model_copy(update={"data": DataConfig(train=found.data.train)})
    handshake = SimpleNamespace(model=SimpleNamespace(task=TASK, labels=()))
    assert "data.answer_form" in detected(draft, handshake).settings
    private = detected(draft.model_copy(update={"policy": SitePolicy(privacy={"epsilon": 1})}), handshake)
    assert "data.answer_form" not in private.settings
    assert "--set data.answer_form=json" in private.lines[-1]

"""Joining stops where the model would lack input or learn a placeholder, and shows whatever else is not read."""

import json
from types import SimpleNamespace

import pytest
from chat_families import TOOLS, turn
from structlog.testing import capture_logs

from raflora.cli.joining.preview import record_lines
from raflora.common.errors import ConfigError
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.readers.reading import read_rows
from raflora.worker.trainer.tasks.columns.detection import detect_columns
from raflora.worker.trainer.tasks.data import PreparedExamples, load_data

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
    config = site(lambda n: pair(n, nr=n, id=f"x{n}", prompt=f"<id>{n}</id><br> A) cough B) rash", **known))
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

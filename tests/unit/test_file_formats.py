"""The same records give the same tokens and targets from JSONL, CSV, Parquet and a workbook, or a named refusal."""

import csv
import json
from pathlib import Path
from random import Random

import numpy as np
import pyarrow
import pytest
from chat_families import FAMILIES, call, turn
from openpyxl import Workbook
from pyarrow import parquet
from task_cases import CASES

from raflora.common.errors import ConfigError
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.data.hold_out import text_fingerprint
from raflora.worker.data.loading import load_data
from raflora.worker.data.site.record_keys import keyed_rows
from raflora.worker.readers.reading import read_rows
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.tasks.language.causal import LanguagePreparation, Limits
from raflora.worker.trainer.tasks.language.tokens import Tokens

pytestmark = pytest.mark.torch
WORDS = ("cough", "Übelkeit", 'a "rash"', "it's 1,5", "two\nlines", "咳")
NUMBERS = ["1", "2", "3", "4"]


def as_json(value):
    return json.dumps(value, ensure_ascii=False)


def called(word):
    return f"<tool_call>\n{as_json(call('labs', word)['function'])}\n</tool_call>"


def chat(*answers):
    return {"messages": [each for answer in answers for each in (turn("user", "Why?"), answer)]}


# For a word and a number from 0 to 3: the cells beside the prompt, and the text that must be trained.
KINDS = {
    "index": lambda _, n: ({"choices": NUMBERS, "answer": n}, NUMBERS[n]),
    "numeric choice": lambda _, n: ({"choices": NUMBERS, "answer": n + 1}, NUMBERS[n]),
    "options": lambda w, n: ({"A": w, "B": n, "C": "x" if n else None, "answer": "AB"[n % 2]}, "AB"[n % 2]),
    "object of options": lambda w, _: ({"options": {"A": w, "B": "no"}, "answer": "B"}, "B"),
    "number": lambda _, n: ({"answer": n}, str(n)),
    "one message": lambda w, _: ({"completion": [turn("assistant", w)]}, w),
    "prompt of messages": lambda w, _: ({"prompt": [turn("user", w)], "completion": [turn("assistant", w)]}, w),
    "object": lambda w, _: ({"answer": {"label": w}}, as_json({"label": w})),
    "object with a role": lambda w, _: ({"answer": {"role": w, "ok": True}}, as_json({"role": w, "ok": True})),
    "objects": lambda w, n: ({"answer": [{"text": w}] * n}, as_json([{"text": w}] * n)),
    "list": lambda w, n: ({"answer": [w] * (n % 2)}, as_json([w] * (n % 2))),
    "wrapped": lambda w, _: ({"context": [w], "answer": [w]}, w),
    "compact JSON": lambda _, n: ({"answer": f'{{"n":{n}}}'}, f'{{"n":{n}}}'),
    "mask": lambda w, _: (chat(turn("assistant", "No", loss_mask=0), turn("assistant", w, loss_mask=1)), w),
    "trainable": lambda w, _: (chat(turn("assistant", "No", trainable=False), turn("assistant", w)), w),
    "calls": lambda w, _: (chat(turn("assistant", None, toolCalls=[call("labs", w)])), called(w)),
    "metadata like a call": lambda w, _: (chat(turn("assistant", w, meta={"by": {"name": "m", "args": {"t": 1}}})), w),
    "rejected calls": lambda w, _: (chat(turn("assistant", w, rejected_tool_calls=[call("labs", w)])), w),
    "Label Studio": lambda w, _: ({"answer": {"text": [w]}}, w),
    "nested calls": lambda w, _: (chat(turn("assistant", "", more={"tool_calls": [call("labs", w)]})), called(w)),
}


def write_all(folder, records):
    """Write the records in each format. One CSV file has JSON in its cells, and one what pandas writes."""

    def lines(spell):
        cells = ([spell(each) if isinstance(each, list | dict) else each for each in one.values()] for one in records)
        return [list(records[0]), *cells]

    (folder / "data.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    parquet.write_table(pyarrow.Table.from_pylist(records), folder / "data.parquet")
    for name, spell in (("data.csv", json.dumps), ("data.pandas.csv", repr)):
        with (folder / name).open("w", newline="", encoding="utf-8") as file:
            csv.writer(file).writerows(lines(spell))
    book = Workbook()
    for line in lines(as_json):
        book.active.append(line)
    book.save(folder / "data.xlsx")
    return sorted(folder.glob("data.*"))


def examples_in(file, prepare, task="causal-lm", labels=(), **settings):
    given = DataConfig(train=str(file), test=str(file), **settings)
    config = detect_columns(task, labels, list(read_rows(file)), config=given).applied_to(given)
    data = load_data(config, prepare(config), seed=0, offline=True, task=task, labels=labels)
    return [{name: np.asarray(values).tolist() for name, values in example.items()} for example in data.train]


@pytest.fixture(scope="module")
def read():
    """A function that returns a file's examples, and their trained texts."""
    tokens = Tokens(FAMILIES["Qwen2.5"].tokenizer(), Path("no-weights"))

    def read(file, **settings):
        found = examples_in(
            file, lambda config: LanguagePreparation(tokens, config, Limits(999, 999)), chat=True, **settings
        )
        return found, [tokens.tokenizer.decode([each for each in one["labels"][:-1] if each >= 0]) for one in found]

    return read


@pytest.mark.parametrize("kind", KINDS)
def test_every_format_trains_the_right_answer(kind, read, tmp_path):
    chance = Random(kind)  # noqa: S311
    cells, answers = zip(*(KINDS[kind](word, n % 4) for n, word in enumerate(chance.sample(WORDS, 6))), strict=True)
    records = [each if "messages" in each else {"prompt": chance.choice(WORDS), **each} for each in cells]
    first, *others = map(read, write_all(tmp_path, records))
    assert first[1] == list(answers)
    assert others == [first] * 4


@pytest.mark.search
@pytest.mark.parametrize("task", CASES)
def test_every_task_gets_the_same_examples_from_every_format(task, tmp_path):
    case = CASES[task]
    model = load_model(ModelConfig(path=str(case.save(tmp_path / "model")), device="cpu"), case.order(task))

    def prepare(config):
        return model.task.prepare(model.folder, model.base, case.labels, config)

    for seed in range(2):
        records = [case.record(number, tmp_path) for number in Random(seed).sample(range(64), 8)]  # noqa: S311
        first, *others = (examples_in(file, prepare, task, case.labels) for file in write_all(tmp_path, records))
        assert others == [first] * 4


@pytest.mark.parametrize(
    ("cells", "name", "form", "answers"),
    [
        ([{"choices": NUMBERS, "answer": 2}] * 2, "data.csv", "index", ["3", "3"]),
        ([{"choices": NUMBERS, "answer": 2}] * 2, "data.xlsx", "text", ["2", "2"]),
        ([{"answer": ["a"]}, {"answer": ["b", "c"]}], "data.jsonl", "accepted", ["a", "b"]),
        ([{"answer": ["a"]}, {"answer": ["b", "c"]}], "data.pandas.csv", "accepted", ["a", "b"]),
        ([{"answer": ["a"]}, {"answer": ["b", "c"]}], "data.pandas.csv", "json", ['["a"]', '["b", "c"]']),
        ([{"answer": {"text": ["a"], "answer_start": [3]}}] * 2, "data.parquet", "accepted", ["a", "a"]),
        ([{"answer": {"a": 1}}, {"answer": {"b": 2}}], "data.parquet", "json-without-nulls", ['{"a": 1}', '{"b": 2}']),
    ],
)
def test_a_cell_with_two_meanings_is_named_with_the_setting_that_decides(cells, name, form, answers, *, read, tmp_path):
    write_all(tmp_path, [{"prompt": "Which?", **each} for each in cells])
    with pytest.raises((ConfigError, DataError), match=rf"(line|row) \d: column 'answer'.*answer_form=.?{form}"):
        read(tmp_path / name)
    assert read(tmp_path / name, answer_form=form)[1] == answers


def test_a_parquet_map_is_an_object(read, tmp_path):
    answers = pyarrow.array([[("a", 1)]], pyarrow.map_(pyarrow.string(), pyarrow.int8()))
    parquet.write_table(pyarrow.table({"prompt": ["Which?"], "answer": answers}), tmp_path / "map.parquet")
    assert read(tmp_path / "map.parquet")[1] == ['{"a": 1}']


@pytest.mark.parametrize(
    ("prompt", "response", "earlier"),
    [
        ("q", {"label": "cough"}, "cough"),
        ("q", [turn("assistant", "a")], as_json(turn("assistant", "a"))),
        ("q", '{"a": "\\u00e9"}', '{"a": "\\u00e9"}'),
        (as_json([turn("user", "q")]), as_json([turn("assistant", "a")]), as_json([turn("assistant", "a")])),
    ],
)
def test_a_record_that_was_misread_keeps_its_digests_and_thus_its_side(prompt, response, earlier):
    row = Row("", Path(), {"prompt": prompt, "response": response})
    (found,) = keyed_rows(Table("causal-lm", (), [row], DataConfig()))
    assert (found.given, found.answer) == (text_fingerprint(prompt), text_fingerprint(earlier))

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

from raflora.cli.prediction.loading import Export, with_columns_of
from raflora.cli.results.origin import Origin
from raflora.common.errors import ConfigError
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.columns.checks import Table
from raflora.worker.data.columns.detection import detect_columns
from raflora.worker.data.hold_out import text_fingerprint
from raflora.worker.data.loading import columns_of, load_data, sources_of
from raflora.worker.data.records.accepted_answers import other_answers
from raflora.worker.data.site.record_keys import keyed_rows
from raflora.worker.prediction.answers import AnswerRecords
from raflora.worker.prediction.records import rows_in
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
# For a question and an answer: a record in each layout that trains without a setting.
LAYOUTS = {
    "completion": lambda q, a: {"prompt": q, "completion": a},
    "response": lambda q, a: {"prompt": q, "response": a},
    "capitals": lambda q, a: {"Question": q, "Answer": a},
    "input": lambda q, a: {"input": q, "output": a},
    "summary": lambda q, a: {"article": q, "summary": a},
    "Alpaca": lambda q, a: {"instruction": "Say why.", "input": q, "output": a},
    "Dolly": lambda q, a: {"instruction": "Say why.", "context": q, "response": a},
    "passage": lambda q, a: {"prompt": "Say why.", "passage": q, "target": a},
    "messages": lambda q, a: {"messages": [turn("user", q), turn("assistant", a)]},
    "ShareGPT": lambda q, a: {"conversations": [{"from": "human", "value": q}, {"from": "gpt", "value": a}]},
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
def tokens():
    return Tokens(FAMILIES["Qwen2.5"].tokenizer(), Path("no-weights"))


def trained(path, tokens):
    """Return each record's prompt and reference at a site that joins with this path."""
    given = DataConfig(train=str(path), test=str(path), test_split="train", chat=True)
    sample = sources_of(given, "causal-lm")[0].sample(columns_of(given))
    config = detect_columns("causal-lm", (), sample, config=given).applied_to(given)
    preparation = LanguagePreparation(tokens, config, Limits(999, 999))
    data = load_data(config, preparation, seed=0, offline=True, task="causal-lm")
    return [(preparation.prompt(one.row), preparation.response(one.row)) for one in data.split.train]


def export_for(path, **recorded):
    origin = Origin("f", "m", "", "causal-lm", (), (), (), "", "", "", 1, 1, 4, 4, "")
    return with_columns_of(path, Export(path / "adapter", origin, DataConfig(chat=True, **recorded), ()))


def predicted(path, tokens, **recorded):
    """Return each record's prompt and reference in `raflora predict`."""
    config = export_for(path, **recorded).config
    records = AnswerRecords(tokens, config, continues_text=False)
    rows = rows_in(path, config, has_images=False, task="causal-lm")
    return [(records.prompt(row), records.reference(row)) for row in rows]


@pytest.fixture(scope="module")
def read(tokens):
    """A function that returns a file's examples, and their trained texts."""

    def read(file, **settings):
        found = examples_in(
            file, lambda config: LanguagePreparation(tokens, config, Limits(999, 999)), chat=True, **settings
        )
        return found, [tokens.tokenizer.decode([each for each in one["labels"][:-1] if each >= 0]) for one in found]

    return read


@pytest.mark.parametrize("kind", KINDS)
def test_every_format_trains_the_right_answer_and_predict_finds_it(kind, read, tokens, tmp_path):
    chance = Random(kind)  # noqa: S311
    cells, answers = zip(*(KINDS[kind](word, n % 4) for n, word in enumerate(chance.sample(WORDS, 6))), strict=True)
    records = [each if "messages" in each else {"prompt": chance.choice(WORDS), **each} for each in cells]
    first, *others = map(read, write_all(tmp_path, records))
    assert first[1] == list(answers)
    assert others == [first] * 4
    recorded = {"option_columns": ("options",)} if "options" in kind else {}
    for file in tmp_path.iterdir():
        assert predicted(file, tokens, **recorded) == trained(file, tokens)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_predict_finds_the_prompts_and_references_of_every_layout(layout, tokens, tmp_path):
    for file in write_all(tmp_path, [LAYOUTS[layout](f"Why {word}?", word) for word in WORDS]):
        found = trained(file, tokens)
        assert [reference for _, reference in found] == list(WORDS)
        assert predicted(file, tokens) == predicted(file, tokens, context_column="context") == found
        assert not export_for(file).notes


@pytest.mark.parametrize("first", LAYOUTS)
def test_a_part_is_read_beside_any_other_as_it_is_read_alone(first, tokens, tmp_path):
    chance = Random(first)  # noqa: S311
    for second in LAYOUTS:
        (folder := tmp_path / second).mkdir()
        files = folder / "a.jsonl", folder / chance.choice(("b.jsonl", "b.json"))
        for file, layout in zip(files, (first, second), strict=True):
            records = (LAYOUTS[layout](f"Why {word}?", word) for word in chance.sample(WORDS, chance.choice((1, 4))))
            file.write_text("\n".join(map(json.dumps, records)))
        alone = [each for file in files for each in trained(file, tokens)]
        assert trained(folder, tokens) == predicted(folder, tokens) == alone, second


def test_no_advice_drops_a_part_with_unknown_columns(tokens, tmp_path):
    (tmp_path / "a.csv").write_text("prompt,response\nWhy?,cough\n")
    (tmp_path / "b.csv").write_text("Frage,Antwort\nWarum?,Husten\n")
    with pytest.raises(ConfigError, match=r"b.csv: has the columns Frage, Antwort.*give them the same names"):
        trained(tmp_path, tokens)


@pytest.mark.parametrize("name", ["gold_answer", "Antwort"])
def test_no_advice_puts_an_answer_into_the_prompt(name, tmp_path):
    (tmp_path / "a.csv").write_text(f"prompt,{name}\nWhy?,It is a dry cough.\n")
    (note,) = export_for(tmp_path / "a.csv").notes
    assert f"data.response_column={name}" in note
    assert "context_column" not in note


def test_predict_reads_a_list_of_accepted_answers(tokens, tmp_path):
    settings = {"answer_form": "accepted"}
    for file in write_all(tmp_path, [{"question": "Why?", "answers": ["a", "b"]}] * 2):
        config = export_for(file, **settings).config
        assert predicted(file, tokens, **settings)[0][1] == "a"
        assert other_answers(next(read_rows(file)), config) == ("b",)
        unclear = export_for(file)
        assert not unclear.can_score
        assert any("answer_form=accepted" in note for note in unclear.notes)


def test_a_question_without_an_accepted_answer_can_be_skipped(read, tmp_path):
    write_all(
        tmp_path, [{"question": "Why?", "answers": {"text": texts, "answer_start": [0]}} for texts in (["a"], [])]
    )
    assert read(tmp_path / "data.jsonl", answer_form="accepted", skip_empty=True)[1] == ["a"]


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

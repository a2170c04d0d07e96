"""Named-entity recognition: every annotation format gives the same labels, and F1 counts whole entities."""

import json
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from datasets import ClassLabel, Dataset, Features, List, Value
from pydantic import ValidationError
from structlog.testing import capture_logs
from tiny_models import save_bert
from transformers import BertTokenizer, EvalPrediction

from raflora.common.lora.adapter import initial_adapter
from raflora.common.lora.codec import encode
from raflora.common.lora.training_plan import TrainingPlan
from raflora.coordinator.config import BaseModelConfig
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.loading import load_data
from raflora.worker.data.records.labels import Labels
from raflora.worker.data.records.spans import spans_in
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer import process
from raflora.worker.trainer.dry_run import load_dry_run_setup, measure
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model
from raflora.worker.trainer.tasks.entities.recognition import EntityPreparation, TokenClassification, as_iob2
from raflora.worker.trainer_protocol import DryRun, Evaluate, Evaluated, Load, ModelOrder, Train, Trained, to_line

pytestmark = pytest.mark.torch

TAGS = ("O", "B-THING", "I-THING", "B-MOOD", "I-MOOD")
ORDER = ModelOrder(
    task="token-classification",
    labels=TAGS,
    target_modules=("query", "value"),
    modules_to_save=("classifier",),
    lora_rank=4,
    seed=1,
)
SENTENCES = (
    (["the", "film", "book", "very", "good"], ["O", "B-THING", "I-THING", "B-MOOD", "I-MOOD"]),
    (["a", "bad", "film"], ["O", "B-MOOD", "B-THING"]),
)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> AdaptedModel:
    folder = save_bert(tmp_path_factory.mktemp("bert"), with_pooler=False)
    return load_model(ModelConfig(path=str(folder), device="cpu"), ORDER)


def labels_in(file: Path, model: AdaptedModel, **columns: Any) -> list[list[int]]:
    config = DataConfig(train=str(file), test=str(file), **columns)
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    return [list(one["labels"]) for one in load_data(config, preparation, seed=0, offline=True).train]


def spans_of(tokens: list[str], tags: list[str]) -> list[list[Any]]:
    spans: list[list[Any]] = []
    at = 0
    for token, tag in zip(tokens, tags, strict=True):
        if tag[0] == "B":
            spans.append([at, 0, tag[2:]])
        if tag != "O":
            spans[-1][1] = at + len(token)
        at += len(token) + 1
    return spans


def test_every_annotation_format_gives_the_same_labels(tmp_path: Path, model: AdaptedModel) -> None:
    conll = "-DOCSTART- -X- O\n\n" + "\n".join(
        "".join(f"{t} NN {g}\n" for t, g in zip(*s, strict=True)) for s in SENTENCES
    )
    (tmp_path / "a.conll").write_text(conll)
    rows = [{"tokens": tokens, "tags": tags} for tokens, tags in SENTENCES]
    (tmp_path / "b.jsonl").write_text("\n".join(map(json.dumps, rows)))
    spans = [{"text": " ".join(tokens), "spans": spans_of(tokens, tags)} for tokens, tags in SENTENCES]
    (tmp_path / "c.jsonl").write_text("\n".join(map(json.dumps, spans)))
    named = [
        {**row, "spans": [dict(zip(("start", "end", "label"), s, strict=True)) for s in row["spans"]]} for row in spans
    ]
    (tmp_path / "d.json").write_text(json.dumps(named))
    # A data set that declares its own tag numbering, which differs from the federation's.
    own = sorted(TAGS)
    features = Features({"tokens": List(Value("string")), "ner_tags": List(ClassLabel(names=own))})
    content = {"tokens": [s[0] for s in SENTENCES], "ner_tags": [[own.index(tag) for tag in s[1]] for s in SENTENCES]}
    Dataset.from_dict(content, features=features).to_parquet(tmp_path / "e.parquet")

    expected = [[TAGS.index(tag) for tag in tags] for _, tags in SENTENCES]
    for name in ("a.conll", "b.jsonl", "c.jsonl", "d.json"):
        assert labels_in(tmp_path / name, model) == expected, name
    assert labels_in(tmp_path / "e.parquet", model, tags_column="ner_tags") == expected


@pytest.mark.parametrize(
    "tags",
    [
        ["O", "I-A", "I-A", "B-A", "I-B"],  # IOB1
        ["O", "B-A", "E-A", "S-A", "S-B"],
        ["O", "B-A", "L-A", "U-A", "U-B"],
    ],
)
def test_other_schemes_are_read(tags: list[str]) -> None:
    assert list(as_iob2(tags)) == ["O", "B-A", "I-A", "B-A", "B-B"]


def test_a_long_text_becomes_several_examples_of_one_record(tmp_path: Path, model: AdaptedModel) -> None:
    tokens = SENTENCES[0][0] * 5
    tags = SENTENCES[0][1] * 5
    (tmp_path / "long.jsonl").write_text(f"{json.dumps({'tokens': tokens, 'tags': tags})}\n" * 2)
    config = DataConfig(train=str(tmp_path / "long.jsonl"), test=str(tmp_path / "long.jsonl"))
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    data = load_data(config, preparation, seed=0, offline=True)
    assert [len(one["labels"]) for one in data.train] == [16, 9] * 2  # the model reads 16
    assert data.num_examples == 2


def marked(begin: Any, end: Any, words: str) -> dict[str, Any]:
    return {"start": begin, "end": end, "text": words, "label": "THING"}


@pytest.mark.parametrize(
    ("text", "spans"),
    [
        ("\U0001f600 f\u00fcr film, book", [marked(6, 10, "film"), marked(12, 16, "Book")]),
        ("\U0001f600 f\u00fcr film, book", [marked(10, 14, "film"), marked(16, 20, "book")]),  # bytes
        ("\U0001f600 f\u00fcr film, book", [marked(7, 11, "film"), marked(13, 17, "book")]),  # UTF-16
        ("\U0001f600 f\u00fcr film, book", [marked(6, 9, "film"), marked(12, 15, "book")]),  # the last character
        ("\U0001f600 f\u00fcr film, book", [marked(7, 10, "film"), marked(13, 16, "book")]),  # from 1
        ("a film\r\nbook", [marked(2, 6, "film"), marked(7, 11, "book")]),  # the line ending counted as one character
        ("tre\u0300s film, book", [marked(5, 9, "film"), marked(11, 15, "book")]),  # a combining accent
        ("film book", [marked("0", 4.0, "film"), marked(5, 9, "book")]),
        ("film book", [{"value": {"start": 0, "end": 4, "labels": ["THING"]}}, [5, 9, "THING"]]),
        ("film book", [{"start_offset": 0, "end_offset": 4, "label": "THING"}, {**marked(5, 9, ""), "word": "volume"}]),
    ],
)
def test_the_text_of_an_entity_determines_how_its_offsets_are_counted(text: str, spans: list[Any]) -> None:
    found = spans_in(Row("line 1", Path(), {"spans": spans}), text, "spans")
    assert [text[span.begin : span.end] for span in found] == ["film", "book"]


def test_a_prodigy_record_with_both_text_and_tokens_is_read(tmp_path: Path, model: AdaptedModel) -> None:
    tokens = [{"text": "bad", "start": 0, "end": 3, "id": 0}, {"text": "film", "start": 4, "end": 8, "id": 1}]
    record = {"text": "bad film", "tokens": tokens, "spans": [marked(4, 8, "film")], "answer": "accept"}
    (tmp_path / "a.jsonl").write_text(f"{json.dumps(record)}\n{json.dumps({**record, 'answer': 'reject'})}\n")
    assert labels_in(tmp_path / "a.jsonl", model) == [[0, 1]]


def test_suspicious_entity_offsets_cause_a_warning(tmp_path: Path, model: AdaptedModel) -> None:
    for end, told in ((6, []), (5, [2])):
        (tmp_path / "a.jsonl").write_text(f"{json.dumps({'text': 'a film, good', 'spans': [[2, end, 'THING']]})}\n" * 2)
        with capture_logs() as logs:
            labels_in(tmp_path / "a.jsonl", model)
        assert [each["entities"] for each in logs if "entities" in each] == told * 2  # for training and for the test


def learnt(vocabulary: Sequence[str], record: dict[str, Any]) -> list[tuple[str, int]]:
    """The tokens and labels of a record for a BERT with this vocabulary."""
    known = {sign: number for number, sign in enumerate(["[UNK]", *dict.fromkeys(vocabulary)])}
    tokenizer = BertTokenizer(vocab=known, do_lower_case=False)
    entities = EntityPreparation(tokenizer, 512, Labels(("O", "B-PER", "I-PER")), DataConfig(train="a.jsonl"))
    example = next(entities._pieces(Row("line 1", Path(), record)))
    tokens = tokenizer.convert_ids_to_tokens(example["input_ids"])
    return [pair for pair in zip(tokens, example["labels"], strict=True) if pair[0] not in ("[CLS]", "[SEP]")]


@pytest.mark.parametrize("in_words", [False, True])
@pytest.mark.parametrize(
    ("before", "name", "after"),
    [
        ("昨天 2 点", "张伟", "在iPhone上唱歌。"),
        ("昨日", "さくら", "は歌った"),
        ("เมื่อวาน", "สมชาย", "ไปที่นี่"),
        ("ម្សិលមិញ", "សុខា", "ទៅ"),
        ("ມື້ວານນີ້", "ສົມຊາຍ", "ໄປ"),
        ("မနေ့က", "မောင်မောင်", "သွား"),
        ("कल ", "राम कुमार", " अस्पताल में थे।"),
        ("قَالَ ", "مُحَمَّد", " في المستشفى"),
        ("אתמול ", "דָּוִד", " הלך"),
    ],
)
def test_character_spans_give_the_same_labels_as_character_tokens(
    before: str, name: str, after: str, *, in_words: bool
) -> None:
    text = before + name + after
    vocabulary = [*text, *(f"##{sign}" for sign in text if in_words)]
    tags = ["O"] * len(before) + ["B-PER"] + ["I-PER"] * (len(name) - 1) + ["O"] * len(after)
    found = learnt(vocabulary, {"text": text, "spans": [[len(before), len(before) + len(name), "PER"]]})
    assert found == learnt(vocabulary, {"tokens": list(text), "tags": tags})
    assert [label for _, label in found].count(1) == 1
    assert "[UNK]" not in dict(found)


def test_a_chinese_name_does_not_split_the_whole_text_into_characters() -> None:
    record = {"text": "Dr. 张伟 visited Bern.", "spans": [[4, 6, "PER"]]}
    found = learnt(["Dr", ".", "张", "伟", "visited", "Bern"], record)
    assert found == [("Dr", 0), (".", 0), ("张", 1), ("伟", 2), ("visited", 0), ("Bern", 0), (".", 0)]


def test_combining_marks_belong_to_their_word() -> None:
    vocabulary = ["कल", "राम", "मिले", "##ा"]
    by_words = {"tokens": ["कल", "राम", "मिले"], "tags": ["O", "B-PER", "O"]}
    found = learnt(vocabulary, {"text": "कल राम मिले", "spans": [[3, 6, "PER"]]})
    assert found == learnt(vocabulary, by_words) == [("कल", 0), ("राम", 1), ("मिले", 0)]


def test_a_name_between_emoji_is_labeled() -> None:
    record = {"text": "\U0001f44dAnna Bo\U0001f600 (lacht)", "spans": [[1, 8, "PER"]]}
    found = learnt(["Anna", "Bo", "lacht", "(", ")"], record)
    assert found == [("[UNK]", 0), ("Anna", 1), ("Bo", 2), ("[UNK]", 0), ("(", 0), ("lacht", 0), (")", 0)]


def test_an_invalid_record_is_refused_with_its_location(tmp_path: Path, model: AdaptedModel) -> None:
    file = tmp_path / "bad.jsonl"
    for record, words in (
        ({"tokens": ["a", "film"], "tags": ["O"]}, "two lists of equal length"),
        ({"tokens": ["a"], "tags": ["B-PLACE"]}, "'B-PLACE' is none of the federation's 5 labels"),
        ({"text": "a film", "spans": [[0, 3, "MOOD"], [2, 6, "THING"]]}, "overlaps the next one"),
        ({"text": "a film", "spans": [[2, 60, "THING"]]}, "which has 6 characters"),
        ({"text": "a film", "spans": ["film"]}, r"\[begin, end, kind\] is expected"),
        ({"text": "a film"}, "column 'spans' does not exist"),
        ({"text": "a film", "spans": [marked(0, 4, "film")]}, "is given as 'film', but the text there is 'a fi'"),
        ({"text": "a film", "spans": [{"start": 2, "end": 6, "labels": ["MOOD", "THING"]}]}, "is expected"),
        ({"words": ["a"]}, "column 'tokens' does not exist; the columns are words"),
    ):
        file.write_text(f"{json.dumps(record)}\n" * 2)
        with pytest.raises(DataError, match=f"bad.jsonl, line 1: .*{words}"):
            labels_in(file, model)
    (tmp_path / "bad.conll").write_text("film\n")
    with pytest.raises(DataError, match="line 1: a token and its tag"):
        labels_in(tmp_path / "bad.conll", model)


def test_f1_counts_whole_entities() -> None:
    task = TokenClassification()
    task._labels = TAGS
    true = np.array([[1, 2, 0, 3, -100], [0, 1, -100, -100, -100]])
    found = np.array([[1, 0, 0, 3, 4], [0, 1, 1, 1, 1]])  # the first one is too short
    measured = task.metrics(EvalPrediction(found, true))
    assert measured == pytest.approx({"f1": 2 / 3, "precision": 2 / 3, "recall": 2 / 3, "token_accuracy": 5 / 6})


@pytest.mark.search
def test_the_trainer_learns_to_find_entities(tmp_path: Path, model: AdaptedModel) -> None:
    rows = [{"tokens": tokens, "tags": tags} for tokens, tags in SENTENCES * 8]
    (tmp_path / "notes.jsonl").write_text("\n".join(map(json.dumps, rows)))
    data = {"train": str(tmp_path / "notes.jsonl"), "test": str(tmp_path / "notes.jsonl")}
    config = WorkerConfig(
        rank=4, batch_size=3, model=ModelConfig(path=str(model.folder), device="cpu"), data=DataConfig(**data)
    )
    trainer = process._Trainer(lambda _: None, threading.Event())
    trainer.answer(to_line(Load(config.model_dump_json(), ORDER)))
    (tmp_path / "slice").write_bytes(encode(initial_adapter(model.spec, 4, seed=3)))
    plan = TrainingPlan(0.05, 60, 0.0, 6, 0.0, 1.0, 0, 1)
    trained = trainer.answer(to_line(Train(str(tmp_path / "slice"), str(tmp_path / "update"), 4, 1.0, "float32", plan)))
    assert isinstance(trained, Trained), trained
    evaluated = trainer.answer(to_line(Evaluate(str(tmp_path / "update"), 4, 1.0, "float32")))
    assert isinstance(evaluated, Evaluated)
    assert evaluated.metrics["f1"] > 0.9


def test_the_labels_of_a_federation_must_be_bio_tags() -> None:
    with pytest.raises(ValidationError, match="needs O, plus B- and I- for every entity type"):
        BaseModelConfig(base_model="b", task="token-classification", labels=("PER", "LOC"))
    assert BaseModelConfig(base_model="b", task="token-classification", labels=TAGS).labels == TAGS


def test_a_dry_run_needs_no_data(model: AdaptedModel) -> None:
    config = WorkerConfig(model=ModelConfig(path=str(model.folder), device="cpu"), data=DataConfig(train="none.conll"))
    step = measure(
        load_dry_run_setup(config, ORDER), DryRun("{}", ORDER, lora_rank=2, micro_batch=2, steps=3), lambda *_: None
    )
    assert step.peak_bytes > 0

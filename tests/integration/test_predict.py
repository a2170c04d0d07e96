"""`raflora predict` and `raflora.load` give what stock transformers and PEFT give, with scikit-learn's metrics."""

import csv
import json
import random
import tracemalloc
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from itertools import count, islice
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from openpyxl import Workbook
from PIL import Image
from random_exports import exported
from sklearn.metrics import balanced_accuracy_score, f1_score, roc_auc_score
from tiny_models import MOODS, SIDES, WORDS, save_bert, save_vit, side_images, tiny_llama
from transformers import AutoTokenizer

import raflora
from raflora.cli.main import main
from raflora.cli.prediction.loading import read_export, with_columns_of
from raflora.common.errors import ConfigError
from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.prediction import tally
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.trainer.tasks.features import FeatureClassifier, FeatureConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
TEXTS = "sequence-classification"
TAGS = ("O", "B-THING", "I-THING")
Capture = pytest.CaptureFixture[str]


def written(path: Path, records: Iterable[Mapping[str, Any]]) -> Path:
    path.write_text("".join(json.dumps(record) + "\n" for record in records))
    return path


def predicted(folder: Path, source: Path, capsys: Capture, *more: str) -> tuple[list[dict[str, str]], Any]:
    """Run the command, and return the rows that it wrote and its report."""
    capsys.readouterr()
    out = source.parent / "out.csv"
    flags = ["--out", str(out), "--overwrite", "--format", "json", *more]
    assert main(["predict", str(folder / "adapter"), str(source), *flags]) == 0
    assert out.stat().st_mode & 0o077 == 0
    with out.open(encoding="utf-8-sig", newline="") as file:
        return list(csv.DictReader(file)), json.loads(capsys.readouterr().out)["report"]


def sentences(number: int, longest: int = 14) -> list[str]:
    drawn = random.Random(0)  # noqa: S311
    return [" ".join(drawn.choices(WORDS, k=drawn.randint(1, longest))) for _ in range(number)]


@pytest.fixture(scope="module")
def texts(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Any]:
    folder = tmp_path_factory.mktemp("texts")
    save_bert(folder / "base")
    return folder, exported(folder, TEXTS, MOODS, Preprocessing(max_length=8))


@torch.no_grad()
def stock_probabilities(folder: Path, model: Any, inputs: Sequence[str], max_length: int) -> Any:
    tokenizer = AutoTokenizer.from_pretrained(folder / "base")
    encoded = (tokenizer(text, truncation=True, max_length=max_length, return_tensors="pt") for text in inputs)
    return torch.cat([model(**each).logits for each in encoded]).double().softmax(-1).numpy()


def test_texts_are_truncated_as_in_training_and_scored_like_scikit_learn(
    texts: tuple[Path, Any], tmp_path: Path, capsys: Capture
) -> None:
    inputs = sentences(90)
    labels = np.arange(80) % 3
    records = [{"text": text, "label": MOODS[n % 3] if n < 80 else None} for n, text in enumerate(inputs)]
    rows, report = predicted(texts[0], written(tmp_path / "in.jsonl", records), capsys, "--batch-size", "2")
    wanted = stock_probabilities(*texts, inputs, 8)
    assert [row["text"] for row in rows] == inputs
    lengths = map(len, AutoTokenizer.from_pretrained(texts[0] / "base")(inputs)["input_ids"])
    assert [row["input_truncated"] for row in rows] == [str(length > 8) for length in lengths]
    assert np.allclose([[float(row[f"probability_{mood}"]) for mood in MOODS] for row in rows], wanted, atol=1e-5)
    assert [row["prediction"] for row in rows] == [MOODS[best] for best in wanted.argmax(1)]
    found = {name: each["value"] for name, each in report["metrics"].items()}
    scores = wanted[:80]
    assert found["balanced_accuracy"] == pytest.approx(balanced_accuracy_score(labels, scores.argmax(1)))
    assert found["macro_f1"] == pytest.approx(f1_score(labels, scores.argmax(1), average="macro"))
    assert found["auroc"] == pytest.approx(roc_auc_score(labels, scores, multi_class="ovr"), abs=0.005)


def test_user_text_stays_text_in_a_spreadsheet(texts: tuple[Path, Any], tmp_path: Path, capsys: Capture) -> None:
    cells = ["=1+1", "+good", "-bad", "@film", " =A1", "\tbook", 'a "b", c\nd', "-5", "gut ü"]
    source = written(tmp_path / "in.jsonl", ({"text": cell, "=x": 1, "prediction": "mine"} for cell in cells))
    rows, report = predicted(texts[0], source, capsys)
    assert [row["text"] for row in rows] == [f"'{cell}" for cell in cells[:6]] + cells[6:]
    assert list(rows[0])[:5] == ["row", "text", "'=x", "input_prediction", "prediction"]
    assert report is None


@pytest.mark.parametrize(
    ("last", "flags", "message"),
    [
        ({"text": "good", "label": "glad"}, (), "line 2: column 'label' holds 'glad'"),
        ({"note": "a very good film"}, (), "--set data.text_column=note"),
        ({"text": " "}, (), "--set data.skip_empty=true"),
        ({"text": "good"}, ("--set", "data.label_column=mood"), "has no column 'mood'"),
        ({"text": "good"}, ("--set", "data.txt_column=a"), "data.txt_column"),
        ({"text": "good"}, ("--model", "other"), "is not the base model of"),
    ],
)
def test_a_wrong_label_column_or_base_model_is_an_error_that_changes_nothing(
    texts: tuple[Path, Any], tmp_path: Path, capsys: Capture, *, last: Any, flags: Sequence[str], message: str
) -> None:
    source = written(tmp_path / "in.jsonl", [{"text": "bad"}, last])
    out = tmp_path / "out.csv"
    out.write_text("earlier")
    flags = [str(save_bert(tmp_path / flag, layers=2)) if flag == "other" else flag for flag in flags]
    assert main(["predict", str(texts[0] / "adapter"), str(source), "--out", str(out), "--overwrite", *flags]) == 2
    assert message in capsys.readouterr().err
    assert out.read_text() == "earlier"


def test_an_empty_record_can_keep_its_row(texts: tuple[Path, Any], tmp_path: Path, capsys: Capture) -> None:
    (tmp_path / "in.csv").write_text("id;Note\n1;good\n2;\n3;bad\n")
    flags = ("--set", "data.text_column=note", "--set", "data.skip_empty=true")
    rows, _ = predicted(texts[0], tmp_path / "in.csv", capsys, *flags)
    assert [(row["id"], bool(row["prediction"])) for row in rows] == [("1", True), ("2", False), ("3", True)]


def test_load_streams_an_endless_input_and_names_a_bad_one(texts: tuple[Path, Any]) -> None:
    model = raflora.load(texts[0] / "adapter", batch_size=2)
    one = model.predict("a good film")
    (wanted,) = stock_probabilities(*texts, ["a good film"], 8)
    assert list(one.probabilities.values()) == pytest.approx(wanted, abs=1e-5)
    assert [each.label for each in islice(model.stream("a good film" for _ in count()), 3)] == [one.label] * 3
    with pytest.raises(DataError, match="input 1: column 'text' holds 5"):
        model.predict(["good", 5])
    with pytest.raises(ConfigError, match=r"has no raflora\.json"):
        raflora.load(texts[0])


def test_an_earlier_export_and_its_merged_model_predict_alike(tmp_path: Path) -> None:
    save_bert(tmp_path / "base")
    stock = exported(tmp_path, TEXTS, MOODS, None)
    inputs = sentences(8)
    wanted = stock_probabilities(tmp_path, stock, inputs, 16)
    stock.merge_and_unload().save_pretrained(tmp_path / "merged")
    AutoTokenizer.from_pretrained(tmp_path / "base").save_pretrained(tmp_path / "merged")
    (tmp_path / "merged/raflora.json").write_bytes((tmp_path / "adapter/raflora.json").read_bytes())
    for name in ("adapter", "merged"):
        with pytest.warns(UserWarning, match="does not record its preprocessing"):
            found = raflora.load(tmp_path / name).predict(inputs)
        assert np.allclose([list(each.probabilities.values()) for each in found], wanted, atol=1e-5)


def test_images_are_read_from_class_folders_and_from_memory(tmp_path: Path, capsys: Capture) -> None:
    save_vit(tmp_path / "base")
    stock = exported(tmp_path, "image-classification", SIDES, Preprocessing(image_mode="L"))
    arrays = [np.array(row["image"], np.uint8) for row in side_images(2)]
    for side, array in zip(SIDES, arrays, strict=True):
        (tmp_path / "photos" / side).mkdir(parents=True)
        Image.fromarray(array).save(tmp_path / "photos" / side / "1.png")
    wanted = stock(pixel_values=(torch.tensor(np.stack(arrays))[:, None] / 255 - 0.5) / 0.5).logits.softmax(-1)[:, 0]
    rows, report = predicted(tmp_path, tmp_path / "photos", capsys)
    assert ([row["image"] for row in rows], report["num_examples"]) == (["left/1.png", "right/1.png"], "2")
    assert [float(row["probability_left"]) for row in rows] == pytest.approx(wanted.tolist(), abs=1e-5)
    inputs = [*arrays, *map(Image.fromarray, arrays), *sorted((tmp_path / "photos").glob("*/*"))]
    found = raflora.load(tmp_path / "adapter").predict(inputs)
    assert [each.probabilities["left"] for each in found] == pytest.approx(wanted.tolist() * 3, abs=1e-5)


def test_features_are_classified(tmp_path: Path) -> None:
    FeatureClassifier(FeatureConfig(hidden_size=4, num_hidden_layers=0)).save_pretrained(tmp_path / "base")
    stock = exported(tmp_path, "feature-classification", MOODS, Preprocessing())
    features = torch.randn(5, 4)
    found = raflora.load(tmp_path / "adapter").predict(features.numpy())
    wanted = stock(features=features).logits.softmax(-1).detach()
    assert np.allclose([list(each.probabilities.values()) for each in found], wanted, atol=1e-5)


def test_entities_are_found_in_every_chunk_of_a_long_text(tmp_path: Path, capsys: Capture) -> None:
    save_bert(tmp_path / "base")
    stock = exported(tmp_path, "token-classification", TAGS, Preprocessing(max_length=8))
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "base")
    words = " ".join(sentences(6)).split()
    chunks = (tokenizer(" ".join(words[at : at + 8]), return_tensors="pt") for at in range(0, len(words), 8))
    tags = [TAGS[tag] for chunk in chunks for tag in stock(**chunk).logits[0].argmax(-1)]
    text = ""
    spans = list[list[Any]]()
    for word, tag, before in zip(words, tags, ["O", *tags], strict=False):
        start = len(text) + 2
        text = f"{text} \n{word}"
        if tag != "O":
            spans.append([spans.pop()[0] if tag == "I-THING" and before != "O" else start, len(text), "THING"])
    assert len(spans) > 2
    assert spans[-1][0] > len(text) / 2
    records = [{"text": text, "spans": spans[1:]}, {"tokens": words, "tags": tags}, {"text": text}]
    rows, report = predicted(tmp_path, written(tmp_path / "in.jsonl", records), capsys)
    found = json.loads(rows[2]["entities"])
    assert [(each["start"], each["end"], each["text"]) for each in found] == [(a, b, text[a:b]) for a, b, _ in spans]
    assert report["metrics"]["recall"]["value"] == 1.0
    assert report["metrics"]["precision"]["value"] == pytest.approx(1 - 1 / (2 * len(spans)))


@pytest.mark.parametrize("template", ["", "Q: {prompt}\nA: "])
def test_answers_are_generated_from_the_training_prompt(tmp_path: Path, capsys: Capture, template: str) -> None:
    tiny_llama(tmp_path / "base")
    used = Preprocessing(64, prompt_format="template" if template else "chat", prompt_template=template)
    stock = exported(tmp_path, "causal-lm", (), used)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "base")
    prompts = ["Ada has 3 apples", "How many books does Bob have?", "Cleo"]
    wanted = []
    for prompt in prompts:
        chat = tokenizer.apply_chat_template([{"role": "user", "content": prompt}], add_generation_prompt=True)
        ids = (tokenizer(template.format(prompt=prompt)) if template else chat)["input_ids"]
        answer = stock.generate(input_ids=torch.tensor([ids]), max_new_tokens=4, do_sample=False)[0, len(ids) :]
        wanted.append(tokenizer.decode(answer, skip_special_tokens=True))
    model = raflora.load(tmp_path / "adapter", max_new_tokens=4)
    assert [each.text for each in model.predict(prompts)] == wanted
    if not template:
        assert model.predict([[{"role": "user", "content": prompts[0]}]])[0].text == wanted[0]
        return
    records = [{"prompt": p, "response": r} for p, r in zip(prompts, [wanted[0], "wrong", None], strict=True)]
    _, report = predicted(tmp_path, written(tmp_path / "in.jsonl", records), capsys, "--max-new-tokens", "4")
    assert report["metrics"]["exact_match"]["value"] == 0, "the first answer was cut where its reference ends"


@pytest.mark.nightly
def test_a_tally_does_not_keep_the_scores_of_a_million_records() -> None:
    found = tally.ClassTally(lambda _: 1)
    rows = [Row("", Path(), {})] * 1000
    scores = np.random.default_rng(0).dirichlet(np.ones(20), 1000)
    tracemalloc.start()
    for _ in range(1000):
        found.add(rows, scores)
    counts = found.counts()
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert counts is not None
    assert counts.total == 1_000_000
    assert peak < scores.nbytes * 1000 / 2


@pytest.mark.parametrize(("task", "labels"), [(TEXTS, MOODS), ("regression", ("length_of_stay=0..30",))])
def test_the_only_column_with_free_text_replaces_an_absent_default_column(
    task: str, labels: Sequence[str], texts: tuple[Path, Any], tmp_path: Path, capsys: Capture
) -> None:
    source = tmp_path / "in.csv"
    source.write_text("note;length_of_stay\nSevere asthma, age 34;15,3\nSevere asthma, age 65;15,3\n")
    export = read_export(texts[0] / "adapter", {})
    export = replace(export, origin=replace(export.origin, task=task, labels=tuple(labels)))
    assert with_columns_of(source, export).config.text_column == "note"
    command = ["predict", str(texts[0] / "adapter"), str(source), "--out", str(tmp_path / "out.csv")]
    assert main(command) == 0
    assert "the text is read from 'note'" in capsys.readouterr().err
    assert main([*command, "--set", "data.text_column=text"]) == 2
    source.write_text("note,remark\na very good film,a very bad book\n")
    assert main(command) == 2


def test_a_named_sheet_is_scored_by_its_label_column_and_truncation_is_counted(
    texts: tuple[Path, Any], tmp_path: Path, capsys: Capture
) -> None:
    book = Workbook()
    sheet = book.create_sheet("New")
    for row in (["text", "mood"], ["good " * 3, MOODS[0]], ["good " * 12, MOODS[1]]):
        sheet.append(row)
    book.save(tmp_path / "book.xlsx")
    source = f"{tmp_path}/book.xlsx#New"
    out = str(tmp_path / "out.csv")
    assert main(["predict", str(texts[0] / "adapter"), source, "--out", out, "--format", "json"]) == 0
    said = capsys.readouterr()
    assert json.loads(said.out)["num_labeled"] == 2
    assert "end_cut_off=1 " in said.err

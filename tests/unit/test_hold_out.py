"""The test split that a site holds out: duplicates and groups of records do not leak from the training data."""

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from structlog.testing import capture_logs
from tiny_models import MOODS, SIDES, save_bert, save_vit, tiny_llama
from transformers import AutoModelForCausalLM, AutoModelForImageClassification, AutoModelForSequenceClassification

from raflora.worker.config import DataConfig
from raflora.worker.data.loading import LocalData, load_data
from raflora.worker.data.site.splitting import SiteHistory
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.split_rule import SplitMethod, SplitRule
from raflora.worker.trainer.tasks.classification import ImageClassification, SequenceClassification
from raflora.worker.trainer.tasks.language.causal import CausalLanguageModel
from raflora.worker.trainer.tasks.task import Preparation

Rows = Sequence[Mapping[str, Any]]
Load = Callable[..., LocalData]
LEGACY = SiteHistory(SplitRule(SplitMethod.LEGACY))  # test_stable_split.py has the split of all other sites


@pytest.fixture(scope="module")
def texts(tmp_path_factory: pytest.TempPathFactory) -> Preparation:
    folder = save_bert(tmp_path_factory.mktemp("bert"))
    model = AutoModelForSequenceClassification.from_pretrained(folder)
    return SequenceClassification().prepare(folder, model, MOODS, DataConfig())


@pytest.fixture
def load(tmp_path: Path, texts: Preparation) -> Load:
    def loaded(rows: Rows, test: Rows = (), preparation: Preparation = texts, **config: Any) -> LocalData:
        files = {"train": rows, "test": test} if test else {"train": rows}
        for name, records in files.items():
            (tmp_path / f"{name}.jsonl").write_text("\n".join(map(json.dumps, records)))
            config[name] = str(tmp_path / f"{name}.jsonl")
        return load_data(DataConfig(**config), preparation, seed=0, offline=True, history=LEGACY)

    return loaded


def numbered(count: int) -> list[dict[str, Any]]:
    return [{"text": f"film {n}", "label": n % 3} for n in range(count)]


def held(data: LocalData, column: str = "text") -> list[Any]:
    return [row[column] for row in data.test_rows]


def events(logs: Sequence[Mapping[str, Any]]) -> str:
    told = (
        entry for entry in logs if entry["log_level"] == "warning" and "unknown" not in entry
    )  # skips the warning that the tiny BERT does not know the numbers
    return " | ".join(" ".join([entry["event"], *map(str, entry.values())]) for entry in told)


def test_without_copies_the_first_records_of_the_seeds_order_are_held_out(load: Load) -> None:
    with capture_logs() as logs:
        data = load(numbered(50), holdout=0.2)
    first = np.sort(np.random.Generator(np.random.PCG64(0)).permutation(50)[:10])
    assert held(data) == [f"film {n}" for n in first]
    assert not events(logs)


def written(text: str, copy: int) -> str:
    return (text, text.upper(), f" {text} ", text.replace(" ", "  "), f"\u200b{text}")[copy % 5]


@pytest.mark.parametrize("copies", [2, 8])
def test_copies_stay_in_one_split_regardless_of_spelling_and_label(load: Load, copies: int) -> None:
    rows = [{"text": written(f"film {n}", c), "label": c % 3} for c in range(copies) for n in range(40)]
    with capture_logs() as logs:
        data = load(rows, holdout=0.25)
    kept = [text.strip("\u200b ").replace("  ", " ").lower() for text in held(data)]
    assert len(kept) == 10 * copies
    assert all(kept.count(text) == copies for text in kept)
    assert "copies of a record" in str(logs)


def test_with_only_two_distinct_texts_copies_are_in_both_splits_with_a_warning(load: Load) -> None:
    with capture_logs() as logs:
        data = load([{"text": "good film", "label": 1}, {"text": "bad film", "label": 0}] * 10)
    assert (len(data.train), len(data.test)) == (18, 2)
    assert "held-out records are copies of records that are trained on 2 2" in events(logs)


def test_records_of_one_group_stay_in_one_split(load: Load) -> None:
    rows = [{**row, "patient": n // 6} for n, row in enumerate(numbered(60))]
    whole = held(load(rows, holdout=0.2, group_column="patient"), "patient")
    assert len(whole) == 12
    assert all(whole.count(patient) == 6 for patient in whole)


@pytest.mark.parametrize("sharing", [60, 36])
def test_a_text_that_groups_share_does_not_tie_them_together(load: Load, sharing: int) -> None:
    texts = ("no film" if n % 3 and n < sharing else f"film {n}" for n in range(60))
    rows = [{"text": text, "label": 0, "patient": str(n // 6)} for n, text in enumerate(texts)]
    with capture_logs() as logs:
        whole = held(load(rows, holdout=0.2, group_column="patient"), "patient")
    assert len(whole) == 12
    assert len(set(whole)) == 2
    assert "copies of records that are trained on" in events(logs)


def test_a_single_group_cannot_be_split(load: Load) -> None:
    with pytest.raises(DataError, match=r"'patient' has the same group for all 20 records.*data.test"):
        load([{**row, "patient": "x"} for row in numbered(20)], group_column="patient")


def test_a_missing_group_column_is_refused(load: Load) -> None:
    with pytest.raises(DataError, match="column 'patient' does not exist; the columns are text, label"):
        load(numbered(20), group_column="patient")


@pytest.mark.parametrize("name", ["patient_id", "Subject", "PatientID", "study-uid", "group"])
def test_a_likely_group_column_is_suggested(load: Load, name: str) -> None:
    rows = [{**row, name: f"p{n // 4}"} for n, row in enumerate(numbered(60))]
    with capture_logs() as logs:
        assert held(load(rows)) == held(load(numbered(60)))
    assert f'data.group_column = "{name}"' in events(logs)


@pytest.mark.parametrize("row", [{"grouping": 1}, {"group": "treated"}, {"id": 7}])
def test_other_columns_are_not_suggested(load: Load, row: Mapping[str, Any]) -> None:
    with capture_logs() as logs:
        load([{**known, **row} for known in numbered(60)])
    assert not events(logs)


def test_a_holdout_share_that_the_groups_prevent_causes_a_warning(load: Load) -> None:
    with capture_logs() as logs:
        data = load([{**row, "patient": n // 20} for n, row in enumerate(numbered(60))], group_column="patient")
    assert len(data.test) == 20
    assert "another share than data.holdout is held out 20 6 60" in events(logs)


def test_test_records_that_are_trained_on_are_counted(load: Load) -> None:
    test = [{"text": "FILM 3", "label": 0}, {"text": "film 99", "label": 0}]
    with capture_logs() as logs:
        data = load(numbered(30), test)
    assert (len(data.train), len(data.test)) == (30, 2)
    assert "test records are copies of training records 1 2" in events(logs)


def test_images_with_the_same_bytes_are_copies(load: Load, tmp_path: Path) -> None:
    from PIL import Image  # noqa: PLC0415

    folder = save_vit(tmp_path / "vit")
    model = AutoModelForImageClassification.from_pretrained(folder)
    images = ImageClassification().prepare(folder, model, SIDES, DataConfig())
    for n in range(20):
        for copy in "ab":
            Image.fromarray(np.full((8, 8), n, np.uint8)).save(tmp_path / f"{n}{copy}.png")
    rows = [{"image": f"{n}{copy}.png", "label": 0} for copy in "ab" for n in range(20)]
    names = held(load(rows, preparation=images, holdout=0.2), "image")
    assert len(names) == 8
    assert len({name[:-5] for name in names}) == 4


def test_answers_to_one_question_stay_together_unless_all_records_share_the_prompt(load: Load, tmp_path: Path) -> None:
    folder = tiny_llama(tmp_path / "llama")
    model = AutoModelForCausalLM.from_pretrained(folder)
    language = CausalLanguageModel().prepare(folder, model, (), DataConfig())
    rows = [{"prompt": f"what is {n}?", "response": f"{n} {way}"} for way in "abc" for n in range(20)]
    asked = held(load(rows, preparation=language, holdout=0.2), "prompt")
    assert len(asked) == 12
    assert all(asked.count(question) == 3 for question in asked)
    rows = [{"prompt": "write a line", "response": f"line {n}"} for n in range(60)]
    assert len(held(load(rows, preparation=language, holdout=0.2), "prompt")) == 12

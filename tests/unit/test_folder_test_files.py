"""Test files and opt-outs that lie in a site's data folder are never trained on."""

import pytest

from raflora.worker.config import DataConfig
from raflora.worker.data.loading import load_data, sources_of
from raflora.worker.readers.rows import DataError


def training_source(folder, names, **settings):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text('{"text": "cough"}\n')
    return sources_of(DataConfig(train=str(folder), **settings), "causal-lm")[0]


@pytest.mark.parametrize(
    "names",
    [
        ("train/a.txt", "test/b.txt", "NOTES.md"),
        ("wiki.train.txt", "wiki.test.txt"),
        ("Train.jsonl", "Test.jsonl"),
        ("training_data/train.jsonl", "training_data/test.jsonl"),
        ("train_test_split/train/a.jsonl", "train_test_split/test/a.jsonl"),
    ],
)
def test_only_the_training_split_is_read(names, tmp_path):
    assert training_source(tmp_path, names).files == [tmp_path / names[0]]


@pytest.mark.parametrize("setting", ["test", "opt_out"])
def test_a_file_with_another_purpose_is_counted_and_not_read(setting, tmp_path):
    settings = {setting: str(tmp_path / "b.txt"), "group_column": "file_path"}
    source = training_source(tmp_path, ("a.txt", "b.txt"), **settings)
    assert source.files == [tmp_path / "a.txt"]
    assert source.notes == ("1 file(s) not read, set as data.test or data.opt_out: b.txt",)


def test_a_folder_without_splits_cannot_be_its_own_test_data(tmp_path):
    training_source(tmp_path, ("a.jsonl", "b.jsonl"))
    with pytest.raises(DataError, match="the training records would be tested"):
        load_data(DataConfig(train=str(tmp_path), test=str(tmp_path)), None, seed=0, offline=True)


def test_a_documents_group_is_its_folder_below_the_split(tmp_path):
    source = training_source(tmp_path, ("train/ann/a.txt", "train/bob/b.txt", "test/cem/c.txt"))
    assert [row.values["folder_path"] for row in source.rows()] == ["ann", "bob"]

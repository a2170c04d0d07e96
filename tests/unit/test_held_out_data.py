"""Whatever a name, a partition or a column marks as held out is not trained on, and a doubt names its setting."""

import json
import re
import shlex
import shutil
from pathlib import Path

import pytest

from raflora.cli.joining.preview import folder_lines
from raflora.cli.prediction.loading import data_settings
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.loading import columns_of, sources_of
from raflora.worker.readers.rows import DataError
from raflora.worker.site_state.split_rule import read_rule


def write(folder, names):
    for name in names.split():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(json.dumps({"text": name}) if ".json" in name else name)
    return folder


def table(folder, cells):
    (folder / "notes.jsonl").write_text("\n".join(json.dumps({"text": str(n), **each}) for n, each in enumerate(cells)))
    return folder / "notes.jsonl"


def read(path, side=0, **settings):
    config = DataConfig.model_validate_json(json.dumps({"train": path, **settings}, default=str))
    return " ".join(row["text"] for row in sources_of(config, "causal-lm")[side].rows(columns_of(config)))


def after_each_advice(path):
    with pytest.raises(DataError) as refusal:
        read(path)
    return [read(path, **data_settings(shlex.split(flag))) for flag in re.findall("--set ([^;]+)", str(refusal.value))]


@pytest.mark.parametrize(
    ("trained", "others"),
    [
        ("split=train/0.jsonl", "split=test/0.jsonl split=ood/0.jsonl"),
        ("y=1/set=train/0.jsonl y=2/set=train/0.jsonl", "y=1/set=val/0.jsonl y=3/set=TEST/0.jsonl"),
        ("is_test=false/0.jsonl", "is_test=true/0.jsonl"),
        ("phase=train/0.jsonl", "phase=eval/0.jsonl"),
        ("a.jsonl latest.jsonl", "testset.jsonl TestData_v2.jsonl held-out/a.jsonl er_holdout.jsonl 测试集.jsonl"),
        ("notes.jsonl", "notes_test.jsonl notes.val.jsonl"),
        ("notesTrain.jsonl", "notesTest.jsonl"),
        ("trainset.jsonl", "devset.jsonl all.jsonl"),
        ("train/a.jsonl", "train/holdout.jsonl test/a.jsonl"),
        ("eval/train.jsonl", "eval/test.jsonl"),
        ("blood-test.jsonl cardio.jsonl contest.jsonl strength-training.jsonl", ""),
        ("a.jsonl", "@eaDir/a.jsonl #recycle/a.jsonl $RECYCLE.BIN/a.jsonl _old/a.jsonl a.sync-conflict-1.jsonl"),
        ("a.json", "a.json.metadata.json datapackage.json manifest-files.json"),
        ("test-plan.md training-plan.md", ""),
        ("a.txt", "test_docs/b.txt"),
        ("training_data.jsonl", "training_data_test.jsonl"),
        ("notes/a.md", "notes_test/a.md"),
        ("hiring.md testing.md training.md", ""),
        ("allergy-test.md strength-training.md train-travel.md", ""),
        ("__init__.md _posts/a.md setup/README.md", "README.md"),
        ("a.txt b.txt c.txt train/d.txt", "test/e.txt"),
        ("training/a.txt", "testing/a.txt"),
        ("train/a.txt", "dev/a.txt validation/a.txt"),
    ],
)
def test_only_training_files_are_read_and_all_others_are_counted(trained, others, tmp_path):
    assert read(write(tmp_path, f"{trained} {others}")) == trained
    source, _ = sources_of(DataConfig(train=str(tmp_path)), "causal-lm")
    assert sum(int(note.split()[0]) for note in source.notes) == len(others.split())


@pytest.mark.parametrize("pattern", ["", "*", "**/*.jsonl"])
def test_one_folder_or_pattern_gives_both_splits(pattern, tmp_path):
    path = write(tmp_path, "split=train/0.jsonl split=test/0.jsonl") / pattern
    assert [read(path, side, test=path) for side in (0, 1)] == ["split=train/0.jsonl", "split=test/0.jsonl"]


@pytest.mark.parametrize("names", ["a.jsonl gold_test.jsonl", "a.md dev/b.md", "a.txt test.txt"])
def test_a_doubtful_name_stops_with_the_settings_that_decide(names, tmp_path):
    assert after_each_advice(write(tmp_path, names)) == [names.split()[0], names]


def test_an_exclusion_that_matches_nothing_is_refused(tmp_path):
    with pytest.raises(DataError, match="matches no path"):
        read(write(tmp_path, "a.jsonl gold.jsonl"), exclude=["glod.jsonl"])


@pytest.mark.parametrize("link", [Path.symlink_to, Path.hardlink_to, lambda new, old: shutil.copy(old, new)])
@pytest.mark.parametrize("test", ["data/b.jsonl", "data/b*.jsonl", "store/1.jsonl", "store"])
def test_a_test_file_is_known_under_any_path(link, test, tmp_path):
    write(tmp_path, "data/a.jsonl store/1.jsonl")
    link(tmp_path / "data/b.jsonl", tmp_path / "store/1.jsonl")
    assert [read(tmp_path / "data", side, test=tmp_path / test) for side in (0, 1)] == ["data/a.jsonl", "store/1.jsonl"]


def test_a_link_repeats_neither_a_training_file_nor_a_held_out_one(tmp_path):
    write(tmp_path, "2025/a.jsonl test.jsonl")
    (tmp_path / "latest").symlink_to("2025")
    (tmp_path / "b.jsonl").symlink_to("test.jsonl")
    assert read(tmp_path) == "2025/a.jsonl"


@pytest.mark.parametrize("name", ["t/_delta_log/0.json", ".hoodie/1.commit", "metadata/v1.metadata.json"])
def test_a_table_with_outdated_parts_is_refused(name, tmp_path):
    with pytest.raises(DataError, match="deleted rows"):
        read(write(tmp_path, f"t/a.jsonl {name}"))


@pytest.mark.parametrize(
    "cells",
    [
        [{"split": "train"}, {"split": "test"}, {"split": "dev"}],
        [{"Data Split": "TRAIN"}, {"Data Split": " Holdout "}],
        [{"Usage": "Training"}, {"Usage": "PublicTest"}],
        [{"meta": {"split": "train"}}, {"meta": '{"split": "test"}'}],
        [{"is_test": False}, {"is_test": True}],
        [{"is_test": "f"}, {"is_test": "t"}],
        [{"split": ""}, {"split": "test"}],
        [{"is_train": 1}, {"is_train": 0}],
    ],
)
def test_a_column_holds_out_records(cells, tmp_path):
    file = table(tmp_path, cells)
    assert read(file) == read(tmp_path) == "0"
    assert read(file, 1, test=file) == read(tmp_path, 1, test=tmp_path) == "1"


@pytest.mark.parametrize(("column", "value"), [("phase", "test"), ("split", "ood")])
def test_a_doubtful_column_stops_with_the_settings_that_decide(column, value, tmp_path):
    assert after_each_advice(table(tmp_path, [{column: "train"}, {column: value}])) == ["0", "0 1"]


def test_an_index_of_images_in_both_splits_stops_with_the_settings_that_decide(tmp_path):
    assert after_each_advice(table(tmp_path, [{"image": "train/a.png"}, {"image": "test/b.png"}])) == ["0", "0 1"]


@pytest.mark.parametrize(("column", "values"), [("is_valid", [False, True]), ("dataset", [*range(20), "HumanEval"])])
def test_an_unclear_flag_or_a_late_mark_stops(column, values, tmp_path):
    with pytest.raises(DataError, match="may mark test records"):
        read(table(tmp_path, [{column: value} for value in values]))


def test_a_separate_test_file_is_read_whatever_its_column_says(tmp_path):
    assert read("other.csv", 1, test=table(tmp_path, [{"split": "train"}, {"split": "dev"}])) == "0 1"


def test_class_folders_leave_out_thumbnails_and_test_images(tmp_path):
    write(tmp_path, "bus/a.png bus/@eaDir/a.png bus/test/b.png train/test.png")
    source, _ = sources_of(DataConfig(train=str(tmp_path)), "image-classification")
    assert [(row["label"], row["image"]) for row in source.rows()] == [("bus", "a.png"), ("train", "test.png")]
    assert len(source.notes) == 2


def test_an_older_site_keeps_its_records_and_is_warned(tmp_path):
    folder = write(tmp_path / "data", "testset.jsonl")
    table(folder, [{"split": "train"}, {"split": "test"}])
    (tmp_path / "split.json").write_text('{"has_topics": true}')
    source, _ = sources_of(DataConfig(train=str(folder)), "causal-lm", read_rule(tmp_path))
    assert [row["text"] for row in source.rows()] == ["0", "1", "testset.jsonl"]
    assert re.search("data.split_column.*testset.jsonl; data.exclude", " ".join(source.warnings))


def test_joining_lists_each_group_of_files(tmp_path):
    table(write(tmp_path, "gold.jsonl valset.jsonl a.pdf"), [{"split": "train"}] * 2 + [{"split": "test"}])
    data = DataConfig(train=str(tmp_path), test=str(tmp_path / "gold.jsonl"))
    lines = folder_lines(WorkerConfig(model=ModelConfig(path="m"), data=data, state_dir=tmp_path), "causal-lm")
    assert lines == [
        "training: 2 record(s) of a table (text, split) in 1 file(s): notes.jsonl",
        "held out: 1 record(s) of a table (text, split) in 1 file(s): notes.jsonl",
        "test: 1 record(s) of a table (text) in 1 file(s): gold.jsonl",
        "held out: 1 record(s) of a table (text) in 1 file(s): valset.jsonl",
        "! 1 file(s) not read, of another format: a.pdf",
    ]

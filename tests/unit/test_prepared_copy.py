"""The prepared copy: equal to the examples in memory, private, reused, and rebuilt after any change or kill."""

import errno
import json
import shutil
from itertools import count
from pathlib import Path

import numpy as np
import pytest
from recipe_pins import _COLUMNS
from structlog.testing import capture_logs
from task_cases import CASES
from tiny_models import LLAMA_ORDER, tiny_llama

from raflora.common.system.failpoints import arm
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.data.arrow_files import ArrowSequence, write_arrow
from raflora.worker.data.progress import with_progress
from raflora.worker.readers.rows import ClassName, DataError, Row
from raflora.worker.readers.spool import spooled
from raflora.worker.site_state.split_rule import PREPARED_FOLDER, USED_FILE, Use
from raflora.worker.trainer.data_loading import load_site_data, prepare_data
from raflora.worker.trainer.measuring.data_preview import preview_site
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer_protocol import Load

pytestmark = pytest.mark.torch


class Site:
    def __init__(self, folder, model):
        self.folder = folder
        self.model = model
        self.copy = folder / "state" / PREPARED_FOLDER
        self.copy.parent.mkdir()
        records = (
            {"patient": f"p{n // 2}", "prompt": f"{n} + 1?", "response": "It is 5. " * n + "."} for n in range(30)
        )
        (folder / "a.jsonl").write_text("\n".join(map(json.dumps, records)))
        (folder / "out.txt").write_text("p1\n")

    def config(self, **changes):
        data = {"train": str(self.folder / "a.jsonl"), "opt_out": self.folder / "out.txt", "group_column": "patient"}
        data = DataConfig(**data | {"max_length": 40, "holdout": 0.3} | changes)
        return WorkerConfig(state_dir=self.copy.parent, model=ModelConfig(path=str(self.model.folder)), data=data)

    def start(self, **changes):
        """Load the data, and return whether the copy was reused."""
        if self.copy.exists():
            (self.copy / "mark").touch(0o600)
        _, self.data, self.records = load_site_data(
            self.config(**changes), self.model, Load("", LLAMA_ORDER), is_first=True
        )
        return (self.copy / "mark").exists()


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return load_model(ModelConfig(path=str(tiny_llama(tmp_path_factory.mktemp("llama"))), device="cpu"), LLAMA_ORDER)


@pytest.fixture
def site(tmp_path, model):
    yield Site(tmp_path, model)
    arm(None)


def contents(data):
    units = [(list(each.records), list(each.groups), list(each.places)) for each in (data.train_units, data.test_units)]
    keys = [(one.person, one.given, one.answer) for one in (*data.split.train, *data.split.test)]
    counts = data.num_examples, data.class_counts, data.summary, data.opt_outs, data.notes
    return list(data.train), list(data.test), units, keys, counts, data.preprocessing, data.shown, data.split.digest


@pytest.mark.parametrize(
    "task",
    ["sequence-classification", "multi-label-classification", "regression", "token-classification", "seq2seq", "dpo"],
)
def test_the_copy_equals_the_examples_in_memory(tmp_path, task):
    case = CASES[task]
    data = DataConfig(train=str(case.write(tmp_path / "a.jsonl", range(20))), **_COLUMNS.get(task, {}))
    config = WorkerConfig(state_dir=tmp_path, model=ModelConfig(path=str(case.save(tmp_path / "model"))), data=data)
    model = load_model(config.model, case.order(task))
    preparation, stored, _ = load_site_data(config, model, Load("", case.order(task)), is_first=True)
    assert isinstance(stored.train, ArrowSequence)
    assert preparation.store is stored.store, "it writes its examples as they arrive"
    assert contents(stored) == contents(prepare_data(config, model, 0)[1])


@pytest.mark.parametrize("packing", [False, True])
def test_joining_and_every_start_share_one_private_copy_and_its_warnings(site, packing):
    with capture_logs() as expected:
        _, in_memory = prepare_data(site.config(packing=packing), site.model, 0)
    preview_site(site.config(packing=packing), LLAMA_ORDER)
    for use in (Use.TRAINED, Use.TESTED, Use.TRAINED):
        with capture_logs() as logs:
            assert site.start(packing=packing)
        assert json.dumps(logs, sort_keys=True) == json.dumps(expected, sort_keys=True)
        assert contents(site.data) == contents(in_memory)
        site.records.note(use, 1)
    assert all(site.records.members(1))
    assert [row.values for row in site.data.test_rows] == [row.values for row in in_memory.test_rows]
    assert not any(path.stat().st_mode & 0o077 for path in (site.copy, *site.copy.iterdir()))


def test_any_change_rebuilds_the_copy(site):
    site.start()
    site.records.note(Use.TRAINED, 1)
    for file, old, new in (
        (site.folder / "a.jsonl", b"is 5", b"is 6"),
        (site.folder / "out.txt", b"p1", b"p1\np2"),
        (site.model.folder / "tokenizer_config.json", b"{", b"{ "),
        (site.copy / "train.arrow", b"ARROW1", b""),
    ):
        file.write_bytes(file.read_bytes().replace(old, new))
        assert (site.start(), site.start()) == (False, True)
    assert not any(b'"p2"' in file.read_bytes() for file in site.copy.iterdir())
    (site.copy.parent / USED_FILE).unlink()  # as in an earlier backup
    assert not site.start()
    site.records.note(Use.TRAINED, 1)
    assert (site.copy.parent / USED_FILE).exists()
    assert not site.start(max_length=41)
    with pytest.raises(DataError):
        site.start(group_column="absent")
    assert not site.copy.exists()


def test_unread_files_are_counted_anew_without_rebuilding_the_copy(site):
    parts = site.folder / "parts"
    parts.mkdir()
    shutil.copy(site.folder / "a.jsonl", parts)
    for number in (1, 2):
        (parts / f"{number}.pdf").touch()
        with capture_logs() as logs:
            assert site.start(train=str(parts)) == (number == 2)
        assert [int(each["why"][0]) for each in logs if each["event"] == "files are not read"] == [number]


def test_a_folder_with_both_splits_warns_only_of_the_files_that_neither_reads(site):
    parts = site.folder / "parts"
    parts.mkdir()
    lines = (site.folder / "a.jsonl").read_text().splitlines()
    for name, own in {"train": lines[:10], "test": lines[10:20], "validation": lines[20:]}.items():
        (parts / f"{name}.jsonl").write_text("\n".join(own))
    with capture_logs() as logs:
        site.start(train=str(parts), test=str(parts / ".." / "parts"))
    warnings = [each["why"] for each in logs if each["event"] == "files are not read"]
    assert warnings == ["1 file(s) not read, held out by their names: validation.jsonl"]


def test_what_a_kill_leaves_at_any_step_is_not_used(site):
    site.start(max_length=41)
    numbers = count()
    arm(lambda step: step == "file.written" and shutil.copytree(site.copy, site.folder / f"left{next(numbers)}"))
    site.start()
    arm(None)
    whole = contents(site.data)
    assert next(numbers) == 8  # with the page of identifiers and its stamp
    for left in sorted(site.folder.glob("left*")):
        shutil.rmtree(site.copy)
        left.rename(site.copy)
        assert not site.start()
        assert contents(site.data) == whole


def test_on_a_full_disk_the_examples_stay_in_memory(site):
    def full(_):
        raise OSError(errno.ENOSPC, "full")

    site.start(max_length=41)
    arm(full)
    with capture_logs() as logs:
        site.start()
    assert "stay in memory" in logs[0]["event"]
    assert site.data.train
    assert not site.copy.exists()


@pytest.mark.parametrize("size", [0, 256, 600])
def test_a_stored_sequence_is_indexed_across_batches(tmp_path, size):
    rows = [{"ids": [n] * (n % 3)} for n in range(size)]
    write_arrow(tmp_path / "a", rows)
    stored = ArrowSequence(tmp_path / "a", dict)
    assert list(stored) == stored[:] == [stored[n - size] for n in np.arange(size)] == rows


def test_spooled_cells_keep_their_types_and_have_no_file_name(tmp_path):
    cells = ["\ud83d é", 2**70, [{"a": None}], b"x", ClassName("1"), [ClassName("1")], {"bytes": b"x"}]
    found = [row["a"] for row in spooled((Row("", Path(), {"a": cell}) for cell in cells), tmp_path)]
    assert found == cells
    assert type(found[4]) is type(found[5][0]) is ClassName
    assert not list(tmp_path.iterdir())


def test_a_long_pass_logs_its_time_left(caplog):
    caplog.set_level("INFO")
    assert list(with_progress(range(11), "tokenizing", count(0, 60).__next__)) == list(range(11))
    assert caplog.messages[0].startswith("tokenizing: 1 of 11 records, 10 min")

"""A late opt-out deletes the copies of the texts in a site's state folder, without a coordinator."""

import json
import os

import pytest

from raflora.cli.main import main
from raflora.worker.agent.auth.identity import lock_state_dir
from raflora.worker.agent.stored_texts import delete_texts_before_opt_outs
from raflora.worker.config import DataConfig

COPIES = (
    "prepared-examples/train.arrow",
    "prepared-examples.pending/test.arrow",
    "exposed-records.json",
    "comparison.html",
)


@pytest.fixture
def state(tmp_path):
    folder = tmp_path / "state"
    with lock_state_dir(folder):
        for name in (*COPIES, "split.json"):
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_text("Mr Adams")
    return folder


def left_in(state):
    return [name for name in (*COPIES, "split.json") if (state / name).exists()]


def test_the_command_deletes_every_copy_and_nothing_else(state, capsys):
    assert main(["delete-texts", str(state), "--format", "json"]) == 0
    assert len(json.loads(capsys.readouterr().out)["deleted"]) == len(COPIES)
    assert left_in(state) == ["split.json"]
    assert main(["delete-texts", str(state)]) == 0
    assert "holds no copy" in capsys.readouterr().out


def test_the_command_changes_nothing_while_a_worker_runs_or_in_another_folder(state):
    with lock_state_dir(state):
        assert main(["delete-texts", str(state)]) != 0
    (state / "lock").unlink()
    assert main(["delete-texts", str(state)]) != 0
    assert len(left_in(state)) == len(COPIES) + 1


def test_only_copies_from_before_the_list_are_deleted(state, tmp_path):
    listed = tmp_path / "opt-outs.txt"
    listed.write_text("17\n")
    changed_at = listed.stat().st_ctime
    for name, seconds in zip(COPIES, (-60, -60, -60, 60), strict=True):
        os.utime(state / name, (changed_at + seconds,) * 2)
    delete_texts_before_opt_outs(state, DataConfig(group_column="patient", opt_out=listed))
    assert left_in(state) == ["comparison.html", "split.json"]

"""Term folders: where a new leader writes while the previous leader may still be running."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

from raflora.common.errors import ConfigError
from raflora.coordinator.federation.state import State
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.lock import lock_state_folder
from raflora.coordinator.stores.term_folders import enter, remove_old_terms


@pytest.fixture
def state(tmp_path: Path) -> State:
    """The state of a federation whose blobs exist."""
    blobs = FileBlobs(made(tmp_path / "state") / "blobs")
    return replace(State(), manifest_digest=blobs.put(b"manifest"), adapter_digest=blobs.put(b"adapter"))


def made(folder: Path) -> Path:
    folder.mkdir()
    return folder


def test_an_unlocked_folder_is_reused_with_its_uploads(tmp_path: Path, state: State) -> None:
    (tmp_path / "state" / "uploads").mkdir()
    folder, lock = enter(tmp_path / "state", "", 2, state, keep_rounds=1)
    with lock:
        assert folder == tmp_path / "state"
        assert not remove_old_terms(tmp_path / "state", folder, 2)
        assert (folder / "uploads").is_dir()


def test_required_blobs_are_out_of_reach_of_a_predecessor_that_still_runs(tmp_path: Path, state: State) -> None:
    root = tmp_path / "state"
    old = FileBlobs(root / "blobs")
    old.put(b"nobody needs this")
    with lock_state_folder(root):
        folder, lock = enter(root, "", 2, state, keep_rounds=1)
        assert folder == root / "term-2"
        old.delete(state.adapter_digest)  # as a stalled leader might when it resumes mid-sweep
        new = FileBlobs(folder / "blobs")
        assert new.verify(state.adapter_digest).read_bytes() == b"adapter"
        assert new.digests() == state.required_blobs
        assert remove_old_terms(root, folder, 2), "the old folder stays while it is locked"
    assert not remove_old_terms(root, folder, 2)
    assert not (root / "blobs").exists()
    lock.release()

    third, lock = enter(root, "term-2", 3, state, keep_rounds=1)
    with lock:
        assert third == folder


def test_a_stalled_leaders_cleanup_keeps_the_folder_of_a_dead_successor(tmp_path: Path, state: State) -> None:
    root = tmp_path / "state"
    with lock_state_folder(root):
        sleeper, lock = enter(root, "", 2, state, keep_rounds=1)
    with lock:
        successor, its_lock = enter(root, "term-2", 3, state, keep_rounds=1)
        acknowledged = FileBlobs(successor / "blobs").put(b"an update")
        its_lock.release()
        assert not remove_old_terms(root, sleeper, 2)
    assert not (root / "blobs").exists(), "the older term is removed"
    assert FileBlobs(successor / "blobs").verify(acknowledged).read_bytes() == b"an update"


def test_a_folder_that_is_not_the_shared_one_is_refused(tmp_path: Path, state: State) -> None:
    for current in ("", "term-7"):
        with pytest.raises(ConfigError, match="all coordinators of a federation need the same state_dir"):
            enter(tmp_path / "another", current, 2, state, keep_rounds=1)
        assert os.listdir(tmp_path) == ["state"], "nothing is created"

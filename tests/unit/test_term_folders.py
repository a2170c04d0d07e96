"""Where a coordinator goes on whose predecessor may still be writing."""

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
    """Of a federation whose blobs are there."""
    blobs = FileBlobs(made(tmp_path / "state") / "blobs")
    return replace(State(), manifest_digest=blobs.put(b"manifest"), adapter_digest=blobs.put(b"adapter"))


def made(folder: Path) -> Path:
    folder.mkdir()
    return folder


def test_nobody_else_s_folder_is_gone_on_in_with_its_uploads(tmp_path: Path, state: State) -> None:
    (tmp_path / "state" / "uploads").mkdir()
    folder, lock = enter(tmp_path / "state", "", 2, state, keep_rounds=1)
    with lock:
        assert folder == tmp_path / "state"
        assert not remove_old_terms(tmp_path / "state", folder, 2)
        assert (folder / "uploads").is_dir()


def test_beside_one_that_may_still_write_everything_needed_is_out_of_its_reach(tmp_path: Path, state: State) -> None:
    root = tmp_path / "state"
    old = FileBlobs(root / "blobs")
    old.put(b"nobody needs this")
    with lock_state_folder(root):
        folder, lock = enter(root, "", 2, state, keep_rounds=1)
        assert folder == root / "term-2"
        old.delete(state.adapter_digest)  # as a sleeper may that wakes in the middle of a sweep
        new = FileBlobs(folder / "blobs")
        assert new.verify(state.adapter_digest).read_bytes() == b"adapter"
        assert new.digests() == state.required_blobs
        assert remove_old_terms(root, folder, 2), "its folder stays while it lives"
    assert not remove_old_terms(root, folder, 2)
    assert not (root / "blobs").exists()
    lock.release()

    third, lock = enter(root, "term-2", 3, state, keep_rounds=1)
    with lock:
        assert third == folder


def test_who_wakes_up_while_tidying_leaves_a_successor_that_died_its_folder(tmp_path: Path, state: State) -> None:
    root = tmp_path / "state"
    with lock_state_folder(root):
        sleeper, lock = enter(root, "", 2, state, keep_rounds=1)
    with lock:
        successor, its_lock = enter(root, "term-2", 3, state, keep_rounds=1)
        acknowledged = FileBlobs(successor / "blobs").put(b"an update")
        its_lock.release()
        assert not remove_old_terms(root, sleeper, 2)
    assert not (root / "blobs").exists(), "what was left before is gone"
    assert FileBlobs(successor / "blobs").verify(acknowledged).read_bytes() == b"an update"


def test_a_folder_that_is_not_the_shared_one_is_refused(tmp_path: Path, state: State) -> None:
    for current in ("", "term-7"):
        with pytest.raises(ConfigError, match="all coordinators of a federation need the same state_dir"):
            enter(tmp_path / "another", current, 2, state, keep_rounds=1)
        assert os.listdir(tmp_path) == ["state"], "nothing is made"

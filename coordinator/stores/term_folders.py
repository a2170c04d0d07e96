"""Per-term folders, for coordinators that share one state folder.

A folder's lock shows whether a coordinator may still be writing there. If the lock is free, the new leader continues
in that folder, including its uploads. The lock is still held if the previous leader is suspended, or if its machine is
down and the file system has not noticed yet. The new leader then creates its own folder, with hard links to all blobs
that the journal needs, where the previous leader cannot affect them.

    STATE/blobs, uploads, coordinator.lock            the same as with a single coordinator
    STATE/term-7/blobs, uploads, coordinator.lock     a successor's folder; the database records which one is current
"""

import os
import re
import shutil
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import structlog

from raflora.common.errors import ConfigError, StateInUse, UnknownBlob
from raflora.common.system.durable import sync_folder
from raflora.common.system.failpoints import reach
from raflora.coordinator.federation.state import State
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.lock import StateLock, lock_state_folder

_TERM_FOLDER = re.compile(r"term-([1-9][0-9]{0,18})")
_KEPT_IN = ("blobs", "uploads")

log = structlog.get_logger()


def check_shared(folder: Path, state: State) -> None:
    """Raise ConfigError if the folder lacks the journal's manifest or adapter, so a coordinator cannot resume here."""
    for digest in filter(None, (state.manifest_digest, state.adapter_digest)):
        if not (folder / "blobs" / digest[:2] / digest).is_file():
            raise ConfigError(
                f"state_dir: {folder} lacks a file that the journal needs (blob {digest[:12]}); all coordinators of a "
                "federation need the same state_dir, on a shared file system"
            )


def enter(
    state_dir: Path, current: str, term: int, state: State, keep_rounds: int, *, has_store: bool = False
) -> tuple[Path, StateLock]:
    """Return the folder in which the new leader continues, and its lock. `current` is the previous leader's folder.

    Raises ConfigError if that folder's blobs are not here, unless an object store also has all blobs.
    """
    before = state_dir / current
    if not has_store:
        check_shared(before, state)
    elif not before.is_dir():
        before = state_dir
    try:
        return before, lock_state_folder(before)
    except StateInUse:
        log.warning("the coordinator before may still write to its folder; going on beside it", folder=str(before))
    folder = state_dir / f"term-{term}"
    lock = lock_state_folder(folder)
    source = FileBlobs(before / "blobs")
    target = FileBlobs(folder / "blobs")
    for digest in _needed(state, keep_rounds):
        try:
            target.adopt(source.open(digest), digest)
        except UnknownBlob, FileNotFoundError:
            continue  # an older adapter that was swept, or a slice that can be recomputed
        reach("room.linked")
    _link_uploads(before / "uploads", folder / "uploads")
    sync_folder(state_dir)
    return folder, lock


def _link_uploads(source: Path, target: Path) -> None:
    """Link the completed uploads, which are immutable. This is not durable, since clients can send them again."""
    for file in source.glob("*/*"):
        if file.suffix != ".part":
            (target / file.parent.name).mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):  # the upload was just committed or abandoned
                os.link(file, target / file.parent.name / file.name)


def remove_old_terms(state_dir: Path, current: Path, term: int) -> bool:
    """Remove the unlocked folders of earlier terms, and return whether locked ones remain.

    Folders of later terms are kept even if unlocked: this process may have been suspended while a successor took over
    and then crashed.
    """
    is_left = False
    for folder in _folders_up_to(state_dir, term):
        if folder == current or not any((folder / name).exists() for name in _KEPT_IN):
            continue
        try:
            lock = lock_state_folder(folder)
        except StateInUse:
            is_left = True
            continue
        with lock:
            for name in _KEPT_IN:
                shutil.rmtree(folder / name, ignore_errors=True)
            if folder != state_dir:
                shutil.rmtree(folder, ignore_errors=True)
        log.info("removed what a coordinator before has left", folder=str(folder))
    return is_left


def _folders_up_to(state_dir: Path, newest: int) -> Iterator[Path]:
    yield state_dir
    for folder in state_dir.iterdir():
        match = _TERM_FOLDER.fullmatch(folder.name)
        if match and int(match[1]) <= newest and folder.is_dir():
            yield folder


def _needed(state: State, keep_rounds: int) -> Iterable[str]:
    return sorted(state.required_blobs | {record.adapter_digest for record in state.history[-keep_rounds:]})

"""Which part of a state folder is whose, where several coordinators have the same one.

A folder's lock says whether somebody may still write there. If not, the next one goes on in it, uploads included. If
so (the one before sleeps, or its machine is gone and the file system does not know yet), the next one makes a folder of
its own beside it, with links to all blobs that the journal needs: nothing that the old one still does can reach them.

    STATE/blobs, uploads, coordinator.lock            as with one coordinator
    STATE/term-7/blobs, uploads, coordinator.lock     of a successor; which one counts stands in the journal's database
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

_ROOM = re.compile(r"term-([1-9][0-9]{0,18})")
_KEPT_IN = ("blobs", "uploads")

log = structlog.get_logger()


def check_shared(folder: Path, state: State) -> None:
    """Raises ConfigError if what the journal says is not in this folder, so that nobody could go on from here."""
    for digest in filter(None, (state.manifest_digest, state.adapter_digest)):
        if not (folder / "blobs" / digest[:2] / digest).is_file():
            raise ConfigError(
                f"state_dir: {folder} lacks what the journal speaks of (blob {digest[:12]}); all coordinators of a "
                "federation need the same state_dir, on a file system that they share"
            )


def enter(
    state_dir: Path, current: str, term: int, state: State, keep_rounds: int, *, has_store: bool = False
) -> tuple[Path, StateLock]:
    """The folder to go on in, and its lock; `current` is the one before's.

    Raises ConfigError if that is not here, unless an object store has all blobs too.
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
    source, target = FileBlobs(before / "blobs"), FileBlobs(folder / "blobs")
    for digest in _needed(state, keep_rounds):
        try:
            target.adopt(source.open(digest), digest)
        except (UnknownBlob, FileNotFoundError):
            continue  # an older adapter that was swept, or a slice that is made anew
        reach("room.linked")
    _link_uploads(before / "uploads", folder / "uploads")
    sync_folder(state_dir)
    return folder, lock


def _link_uploads(source: Path, target: Path) -> None:
    """Those that are complete, which nobody writes to any more. Not durable: their clients can send them again."""
    for file in source.glob("*/*"):
        if file.suffix != ".part":
            (target / file.parent.name).mkdir(parents=True, exist_ok=True)
            with suppress(FileNotFoundError):  # it was just taken in, or given up
                os.link(file, target / file.parent.name / file.name)


def clear_left(state_dir: Path, current: Path, term: int) -> bool:
    """Removes what those before this term have left and nobody writes to any more; whether some is still to go.

    A successor's folder stays, locked or not: who sleeps in here wakes up when that one may have come and died.
    """
    is_left = False
    for folder in _rooms(state_dir, term):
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


def _rooms(state_dir: Path, newest: int) -> Iterator[Path]:
    yield state_dir
    for folder in state_dir.iterdir():
        room = _ROOM.fullmatch(folder.name)
        if room and int(room[1]) <= newest and folder.is_dir():
            yield folder


def _needed(state: State, keep_rounds: int) -> Iterable[str]:
    return sorted(state.required_blobs | {record.adapter_digest for record in state.history[-keep_rounds:]})

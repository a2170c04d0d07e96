"""The queue for one device: a folder in which those who wait have a file each, and who has the device holds a lock.

Whoever dies is out of the queue and lets go of the device, because the system takes its locks away. The trainer
inherits the lock: if only its agent is killed, the device is free when the trainer has ended, too.
"""

import fcntl
import json
import os
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

UNKNOWN_SECONDS = 600.0  # how long a task takes of which nobody knows yet, for those who would wait behind it
LONGEST_OVERTAKEN_SECONDS = 3600.0  # nobody is passed over for longer, whatever the others' deadlines
_HOLDER = "holder"
_WAITING = "waiting-"
_NEW = ".new-"  # not in the queue yet: nobody may take it for one whose writer died
_MOST_BYTES = 64 << 10  # of a claim


@dataclass(frozen=True)
class Claim:
    """What a worker says while it waits for a device or has it; times are this machine's, since its start."""

    worker: str  # its state folder, which no other worker has
    federation: str
    pid: int
    since: float
    deadline_at: float = 0.0  # of the task; 0: none
    needs_seconds: float = 0.0  # as its last task of that kind took; 0: there was none


def first_of(waiting: Sequence[Claim], now: float) -> Claim:
    """Who gets the device next, of at least one.

    Who has waited longest; but where somebody would miss a deadline so, and can still make it, the nearest such one.
    """
    in_order = sorted(waiting, key=lambda claim: (claim.since, claim.worker))
    ends_at, is_in_danger = now, False
    for claim in in_order:
        ends_at += claim.needs_seconds or UNKNOWN_SECONDS
        is_in_danger = is_in_danger or (_can_make_it(claim, now) and ends_at > claim.deadline_at)
    if not is_in_danger or now - in_order[0].since > LONGEST_OVERTAKEN_SECONDS:
        return in_order[0]
    return min((claim for claim in in_order if _can_make_it(claim, now)), key=lambda claim: claim.deadline_at)


def _can_make_it(claim: Claim, now: float) -> bool:
    return claim.deadline_at > now + claim.needs_seconds


@dataclass(frozen=True)
class Queue:
    """Who has a device, and who waits for it, as anybody with the folder can see."""

    folder: Path

    def holder(self) -> Claim | None:
        """Who has the device now."""
        return _claim_in(self.folder / _HOLDER)

    def waiting(self) -> list[Claim]:
        """Who waits for it, longest first."""
        with suppress(FileNotFoundError):
            found = [_claim_in(path) for path in self.folder.iterdir() if path.name.startswith(_WAITING)]
            return sorted((claim for claim in found if claim is not None), key=lambda claim: claim.since)
        return []


class Ticket:
    """One worker's place in the queue, and then the device. Give it back in any case."""

    def __init__(self, queue: Queue, claim: Claim) -> None:
        """Joins the queue. Raises OSError if the folder cannot be used."""
        self._queue = queue
        self._claim = claim
        self._device: int | None = None
        queue.folder.mkdir(parents=True, exist_ok=True)
        self._place, new = tempfile.mkstemp(prefix=_NEW, dir=queue.folder)
        self._path = Path(new)
        try:
            fcntl.flock(self._place, fcntl.LOCK_EX)
            _write(self._place, claim)
            self._path = self._path.rename(queue.folder / (_WAITING + self._path.name.removeprefix(_NEW)))
        except OSError:  # a full disk, or one without locks
            self._leave_queue()
            raise

    def is_called(self, now: float) -> bool:
        """Whether the device is this worker's from now on. Raises OSError."""
        if first_of(self._queue.waiting() or [self._claim], now) != self._claim:
            return False
        device = os.open(self._queue.folder / _HOLDER, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(device, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(device)
            return False
        _write(device, replace(self._claim, since=now))
        self._device = device
        self._leave_queue()
        return True

    @property
    def descriptor(self) -> int | None:
        """Of the lock, for the process that uses the device; None while waiting."""
        return self._device

    def give_back(self) -> None:
        """Leaves the queue, or the device, also if other processes still have the descriptor."""
        self._leave_queue()
        device, self._device = self._device, None
        if device is not None:
            fcntl.flock(device, fcntl.LOCK_UN)
            os.close(device)

    def _leave_queue(self) -> None:
        if self._place >= 0:
            self._path.unlink(missing_ok=True)
            os.close(self._place)
            self._place = -1


def _write(file: int, claim: Claim) -> None:
    content = json.dumps(asdict(claim)).encode() + b"\n"
    os.pwrite(file, content, 0)
    os.ftruncate(file, len(content))


def _claim_in(path: Path) -> Claim | None:
    """What stands in a file whose writer lives; of a dead one the file is taken out of the queue."""
    with suppress(FileNotFoundError, PermissionError), path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            with suppress(ValueError, TypeError):
                return Claim(**json.loads(file.read(_MOST_BYTES).partition(b"\n")[0]))
            return None
        if path.name != _HOLDER:
            path.unlink(missing_ok=True)
    return None

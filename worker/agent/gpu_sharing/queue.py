"""The queue for one device: a folder with one file per waiting worker, and a lock held by the device's current user.

The operating system releases the locks of a process that dies, which removes it from the queue and frees the device.
The trainer inherits the lock, so if only the agent is killed, the device becomes free once the trainer has also exited.
A stopped process (Ctrl-Z, `docker pause`) keeps its locks, so a waiting worker also writes the time of its latest poll
into its file, and is passed over while that time is stale.
"""

import fcntl
import json
import os
import tempfile
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

UNKNOWN_SECONDS = 600.0  # assumed duration of a task without an earlier measurement
LONGEST_OVERTAKEN_SECONDS = 3600.0  # no worker is passed over for longer, regardless of other deadlines
SILENT_SECONDS = 10.0  # a waiting worker that has not polled for longer is passed over, but keeps its place
_HOLDER = "holder"
_WAITING = "waiting-"
_NEW = ".new-"  # prefix of a file that is not in the queue yet, so it is not mistaken for that of a dead worker
_MOST_BYTES = 64 << 10  # maximum size of a claim


@dataclass(frozen=True)
class Claim:
    """A worker's entry while it waits for or holds a device. Times are in seconds since this machine booted."""

    worker: str  # the worker's state folder, which is unique
    federation: str
    pid: int
    since: float
    deadline_at: float = 0.0  # the task's deadline; 0: none
    needs_seconds: float = 0.0  # duration of the worker's last task of this kind; 0: unknown


def next_claim(waiting: Sequence[Claim], now: float) -> Claim:
    """Return the claim that gets the device next. `waiting` must not be empty.

    The order is first come, first served. If that order would miss a deadline that can still be met, the earliest
    feasible deadline goes first.
    """
    in_order = sorted(waiting, key=lambda claim: (claim.since, claim.worker))
    ends_at = now
    misses_deadline = False
    for claim in in_order:
        ends_at += claim.needs_seconds or UNKNOWN_SECONDS
        misses_deadline = misses_deadline or (_can_meet_deadline(claim, now) and ends_at > claim.deadline_at)
    if not misses_deadline or now - in_order[0].since > LONGEST_OVERTAKEN_SECONDS:
        return in_order[0]
    return min((claim for claim in in_order if _can_meet_deadline(claim, now)), key=lambda claim: claim.deadline_at)


def _can_meet_deadline(claim: Claim, now: float) -> bool:
    return claim.deadline_at > now + claim.needs_seconds


@dataclass(frozen=True)
class Queue:
    """A read-only view of a device's holder and waiting workers, for anyone with access to the folder."""

    folder: Path

    def holder(self) -> Claim | None:
        """Return the claim that holds the device, if any."""
        return _claim_in(self.folder / _HOLDER)

    def waiting(self, now: float | None = None) -> list[Claim]:
        """Return the waiting claims, oldest first. With `now`, leave out the workers that have stopped polling."""
        with suppress(FileNotFoundError):
            found = [_claim_in(path, now) for path in self.folder.iterdir() if path.name.startswith(_WAITING)]
            return sorted((claim for claim in found if claim is not None), key=lambda claim: claim.since)
        return []


class Ticket:
    """One worker's entry in the queue, and later its lock on the device. Always release it with `give_back`."""

    def __init__(self, queue: Queue, claim: Claim) -> None:
        """Join the queue. Raises OSError if the folder cannot be used."""
        self._queue = queue
        self._claim = claim
        self.descriptor: int | None = None  # of the lock, for the process that uses the device; None while waiting
        queue.folder.mkdir(parents=True, exist_ok=True)
        self._entry_descriptor, new = tempfile.mkstemp(prefix=_NEW, dir=queue.folder)
        self._path = Path(new)
        try:
            fcntl.flock(self._entry_descriptor, fcntl.LOCK_EX)
            _write(self._entry_descriptor, claim, polled_at=claim.since)
            self._path = self._path.rename(queue.folder / (_WAITING + self._path.name.removeprefix(_NEW)))
        except OSError:  # a full disk, or a file system without locks
            self._leave_queue()
            raise

    def is_called(self, now: float) -> bool:
        """Lock the device if this worker is next, and return whether that succeeded. Raises OSError."""
        if self._entry_descriptor >= 0:
            _write(self._entry_descriptor, self._claim, polled_at=now)
        if next_claim(self._queue.waiting(now) or [self._claim], now) != self._claim:
            return False
        device = os.open(self._queue.folder / _HOLDER, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(device, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(device)
            return False
        _write(device, replace(self._claim, since=now), polled_at=now)
        self.descriptor = device
        self._leave_queue()
        return True

    def give_back(self) -> None:
        """Leave the queue or release the device, even if other processes still have the descriptor."""
        self._leave_queue()
        device = self.descriptor
        self.descriptor = None
        if device is not None:
            fcntl.flock(device, fcntl.LOCK_UN)
            os.close(device)

    def _leave_queue(self) -> None:
        if self._entry_descriptor >= 0:
            self._path.unlink(missing_ok=True)
            os.close(self._entry_descriptor)
            self._entry_descriptor = -1


def _write(file: int, claim: Claim, *, polled_at: float) -> None:
    content = f"{json.dumps(asdict(claim))}\n{polled_at:020.3f}\n".encode()
    os.pwrite(file, content, 0)
    os.ftruncate(file, len(content))


def _claim_in(path: Path, now: float | None = None) -> Claim | None:
    """Read the claim in a file whose writer is alive. A dead writer's file is removed from the queue."""
    with suppress(FileNotFoundError, PermissionError), path.open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            with suppress(ValueError, TypeError):
                claim, _, polled_at = file.read(_MOST_BYTES).partition(b"\n")
                if now is None or now - float(polled_at) <= SILENT_SECONDS:
                    return Claim(**json.loads(claim))
            return None
        if path.name != _HOLDER:
            path.unlink(missing_ok=True)
    return None

"""The egress report: one line for everything that leaves this site about its model and data, before it leaves.

Listed are every enrolment, every result and every failure that is told. Not listed is what keeps the line open: the
handshake and the polls (this worker's name, key and software version), and the heartbeats of a task, which hold its
activity in a word, the step, the number of steps, the training loss of that step and how long it waits for a device.

Beside it lies the list of what was refused, and from the report itself is counted what has left so far.
"""

import json
import os
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from raflora.common.system.failpoints import reach

REPORT = "egress.jsonl"
REFUSALS = "refusals.jsonl"
PRIVATE = "trained under differential privacy"  # of an update, whose training stands in the site's ledger
MASKED = "masked: of use in a sum with others alone"  # of an update
MASKED_PRIVATE = f"{MASKED}; {PRIVATE}"
_PRIVATE_ONES = (PRIVATE, MASKED_PRIVATE)
_RESULTS = ("update", "evaluation")
_DAY = timedelta(days=1)


@dataclass(frozen=True)
class Departure:
    """What leaves at one time. Only an update holds factors; of everything else the bytes are 0."""

    kind: str  # "join", "update", "evaluation", "gain", "failure"; "masking": what a sum needs beside its update
    round: int = 0
    attempt: int = 0
    digest: str = ""  # of a join: the base model's
    size_bytes: int = 0
    num_tensors: int = 0  # of a join: how many shapes are told
    dtype: str = ""
    lora_rank: int = 0  # of a join: the largest that is offered
    num_examples: int = 0
    metrics: Mapping[str, float] = field(default_factory=dict)
    words: str = (
        ""  # of a failure: the reason and what is told of it; of a join: the device; or PRIVATE, MASKED, MASKED_PRIVATE
    )
    training: str = ""  # of a private update: the mark of its entry in the site's privacy ledger


@dataclass(frozen=True)
class Refusal:
    """What this worker was asked for and did not do."""

    reason: str  # "policy_refused", "invalid_request", ...
    words: str
    round: int = 0  # 0: before any round
    attempt: int = 0


@dataclass(frozen=True)
class SentSoFar:
    """How many results have left this site."""

    updates: int = 0
    evaluations: int = 0
    last_day: int = 0  # of both, within 24 hours


def record(state_dir: Path, departure: Departure, *, time: str) -> None:
    """Appends one line and makes it durable; `time` is the site's own, ISO 8601."""
    _append(state_dir / REPORT, {"time": time, **asdict(departure)})


def record_refusal(state_dir: Path, refusal: Refusal, *, time: str) -> None:
    """The same for what was refused. Nothing leaves because of it."""
    _append(state_dir / REFUSALS, {"time": time, **asdict(refusal)})


def departures_in(state_dir: Path) -> tuple[tuple[Mapping[str, Any], ...], int]:
    """All lines of the report as they stand there, and how many a crash tore: what those would have said never left."""
    path = state_dir / REPORT
    entries: list[Mapping[str, Any]] = []
    unreadable = 0
    for line in path.read_bytes().splitlines() if path.exists() else ():
        try:
            entry = json.loads(line)
            _ = entry["kind"], entry["round"], entry["digest"], entry["words"], entry["size_bytes"]
            _ = entry["metrics"].keys()
            entries.append(entry)
        except (ValueError, KeyError, TypeError, AttributeError):
            unreadable += 1
    return tuple(entries), unreadable


def is_private(entry: Mapping[str, Any]) -> bool:
    """Whether a line is that of an update which was trained under differential privacy, masked or not."""
    return entry["kind"] == "update" and entry["words"] in _PRIVATE_ONES


class EgressCount:
    """Counts what has left from the report, reading only what was added since the last time."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / REPORT
        self._read_bytes = 0
        self._counts: Counter[str] = Counter()
        self._times: deque[datetime] = deque()

    def spent(self, now_seconds: float) -> SentSoFar:
        """What has left until now, in seconds since the epoch.

        A line that a crash tore counts as a result of either kind, of today: it may have been one.
        """
        now = datetime.fromtimestamp(now_seconds, UTC)
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._read_bytes)
                for line in file:
                    self._count(line, now)
                self._read_bytes = file.tell()
        while self._times and self._times[0] <= now - _DAY:
            self._times.popleft()
        return SentSoFar(self._counts["update"], self._counts["evaluation"], len(self._times))

    def _count(self, line: bytes, now: datetime) -> None:
        try:
            entry = json.loads(line)
            kinds, time = {entry["kind"]}, datetime.fromisoformat(entry["time"])
        except (ValueError, KeyError, TypeError):
            kinds, time = set(_RESULTS), now
        counted = kinds.intersection(_RESULTS)
        if counted:
            self._counts.update(counted)
            self._times.append(time)


def has_sent_results(state_dir: Path) -> bool:
    """Whether this site has taken part in a round."""
    spent = EgressCount(state_dir).spent(0.0)
    return spent.updates + spent.evaluations > 0


def _append(path: Path, entry: Mapping[str, object]) -> None:
    line = json.dumps(entry, sort_keys=True, allow_nan=False) + "\n"
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "w", encoding="utf-8") as file:
        reach("egress.writing")
        file.write(line)
        file.flush()
        reach("egress.written")
        os.fsync(file.fileno())
    reach("egress.synced")

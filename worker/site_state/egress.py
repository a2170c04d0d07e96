"""The egress log: one line for everything about the model or data that leaves this site, written before it is sent.

The log lists every join, result and reported failure. It omits connection upkeep: handshakes and polls (the worker's
name, key and software version) and task heartbeats (the activity, the step, the number of steps, that step's training
loss and the time spent waiting for a device).

This module also writes the refusal log, and counts from the egress log how many results have been sent.
"""

import json
import re
from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

from raflora.common.auth.chained_log import Signer, append
from raflora.worker.migrate import SKETCH

REPORT = "egress.jsonl"
REFUSALS = "refusals.jsonl"
PRIVATE = "trained under differential privacy"  # marks an update whose training is in the privacy ledger
MASKED = "masked: of use in a sum with others alone"  # marks an update sent with secure aggregation
MASKED_PRIVATE = f"{MASKED}; {PRIVATE}"
STATISTICS = "statistics"  # the kind of an entry for head statistics
FROM_TRAINING_RECORDS = ("update", STATISTICS, SKETCH)  # the kinds of entries whose values come from them
OPT_OUT = "opt-out"  # the kind of an entry that counts the persons who are left out; it sends nothing
CLAIMS_BUDGET = "; claims a privacy budget"  # these two mark a join, so they must not change
NOISED = "; noised counts"
_PRIVATE_ONES = (PRIVATE, MASKED_PRIVATE)
_RESULTS = ("update", "evaluation")
_DAY = timedelta(days=1)
# An entry also starts at its first two keys: it may directly follow a torn one.
_BOUNDARY = re.compile(rb'\n|(?=\{"attempt": \d+, "digest": ")')


@dataclass(frozen=True)
class EgressEntry:
    """One entry in the egress log. Only updates contain LoRA factors."""

    # "join", "update", "statistics", "evaluation", "gain", "retention", "clearance", "failure", "masking"
    # (other secure aggregation messages), or OPT_OUT
    kind: str
    round: int = 0
    attempt: int = 0
    digest: str = ""  # for a join, the base model's digest
    size_bytes: int = 0
    num_tensors: int = 0  # for a join, the number of shapes reported
    dtype: str = ""
    lora_rank: int = 0  # for a join, the maximum rank offered
    num_examples: int = 0
    metrics: Mapping[str, float] = field(default_factory=dict)
    # For a failure, the reason and the message sent. For a join, the device. For an update, PRIVATE, MASKED or
    # MASKED_PRIVATE, if one applies. For head statistics, MASKED or which classes are left out.
    words: str = ""
    training: str = ""  # for a DP-SGD update or a noised sum, the digest of its entry in the privacy ledger
    # For a join, the data summary. For an evaluation, its class counts. For a gain, the adapter that is kept.
    # For a retention, its counts. Omitted from the line if empty.
    report: Mapping[str, object] = field(default_factory=dict)


@dataclass(frozen=True)
class Refusal:
    """One entry in the refusal log: a request that this worker rejected."""

    reason: str  # "policy_refused", "invalid_request", ...
    words: str
    round: int = 0  # 0: before any round
    attempt: int = 0


@dataclass(frozen=True)
class SentSoFar:
    """The number of results that have left this site."""

    updates: int = 0
    evaluations: int = 0
    last_day: int = 0  # updates plus evaluations in the last 24 hours


def record(state_dir: Path, departure: EgressEntry, *, time: str, signer: Signer = (None, None)) -> None:
    """Durably append one entry to the egress log, signed if there is a certificate. `time` is local, in ISO 8601."""
    fields = {name: value for name, value in asdict(departure).items() if name != "report" or value}
    append(state_dir / REPORT, {"time": time, **fields}, signer)


def record_refusal(state_dir: Path, refusal: Refusal, *, time: str) -> None:
    """Durably append one entry to the refusal log. This sends nothing."""
    append(state_dir / REFUSALS, {"time": time, **asdict(refusal)})


def read_entries(state_dir: Path) -> tuple[tuple[Mapping[str, Any], ...], int]:
    """Return all entries of the egress log, and the number of lines torn by a crash (their data was never sent)."""
    path = state_dir / REPORT
    entries: list[Mapping[str, Any]] = []
    unreadable = 0
    for line in filter(None, _BOUNDARY.split(path.read_bytes())) if path.exists() else ():
        try:
            entry = json.loads(line)
            _ = entry["kind"], entry["round"], entry["digest"], entry["words"], entry["size_bytes"]
            _ = entry["metrics"].keys()
            entries.append(entry)
        except ValueError, KeyError, TypeError, AttributeError:
            unreadable += 1
    return tuple(entries), unreadable


def is_private(entry: Mapping[str, Any]) -> bool:
    """Return whether an entry is an update or a noised sum that the privacy ledger covers."""
    return (entry["kind"] == "update" and entry["words"] in _PRIVATE_ONES) or bool(entry.get("training"))


def has_legacy_budget(state_dir: Path) -> bool:
    """Return whether the site has joined with a budget but without noised counts."""
    entries = read_entries(state_dir)[0]
    joins = "".join(entry["words"] for entry in entries if entry["kind"] == "join")
    return NOISED not in joins and (CLAIMS_BUDGET in joins or any(map(is_private, entries)))


class EgressCount:
    """An incremental counter of the results in the egress log. Each call reads only the newly added lines."""

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / REPORT
        self._read_bytes = 0
        self._counts: Counter[str] = Counter()
        self._times: deque[datetime] = deque()

    def spent(self, now_seconds: float) -> SentSoFar:
        """Return the counts as of `now_seconds` (seconds since the epoch).

        A line torn by a crash may have been a result, so it counts as both an update and an evaluation sent now.
        """
        now = datetime.fromtimestamp(now_seconds, UTC)
        if self._path.exists():
            with self._path.open("rb") as file:
                file.seek(self._read_bytes)
                for line in filter(bytes.strip, file):  # the newline that ends a torn line can arrive later
                    self._count(line, now)
                self._read_bytes = file.tell()
        while self._times and self._times[0] <= now - _DAY:
            self._times.popleft()
        return SentSoFar(self._counts["update"], self._counts["evaluation"], len(self._times))

    def _count(self, line: bytes, now: datetime) -> None:
        try:
            entry = json.loads(line)
            kinds = {entry["kind"]}
            time = datetime.fromisoformat(entry["time"])
        except ValueError, KeyError, TypeError:
            kinds = set(_RESULTS)
            time = now
        counted = kinds.intersection(_RESULTS)
        if counted:
            self._counts.update(counted)
            self._times.append(time)


def has_sent_results(state_dir: Path) -> bool:
    """Return whether this site has taken part in a round."""
    spent = EgressCount(state_dir).spent(0.0)
    return spent.updates + spent.evaluations > 0

"""Where a round's time went. The coordinator measures everything itself, apart from a site's training time."""

import json
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from raflora.coordinator.federation.rounds import Contribution, OpenRound, RoundRecord

_AT_SITES = ("download", "training", "upload")


class PhaseTimer:
    """The elapsed seconds of named phases."""

    def __init__(self) -> None:
        self.seconds: dict[str, float] = {}
        self._process_started = time.process_time()
        self._thread_started = time.thread_time()

    def cpu_seconds(self) -> dict[str, float]:
        """Return log fields with the CPU time since this thread created the timer: the process's, and its own."""
        return {
            "cpu_seconds": round(time.process_time() - self._process_started, 3),
            "thread_cpu_seconds": round(time.thread_time() - self._thread_started, 3),
        }

    @contextmanager
    def phase(self, name: str) -> Iterator[None]:
        """Add the duration of the context to a phase."""
        started = time.perf_counter()
        try:
            yield
        finally:
            self.seconds[name] = round(self.seconds.get(name, 0.0) + time.perf_counter() - started, 4)


class TransferTimes:
    """The durations of the sites' streams in the open round. A restart loses them, and an object store has none."""

    def __init__(self) -> None:
        self._round: object = None
        self._timers = defaultdict[str, PhaseTimer](PhaseTimer)

    def of(self, opened: OpenRound | None, client_id: str) -> PhaseTimer:
        """Return a site's timer for this round."""
        if (current := opened and (opened.kind, opened.number, opened.attempt)) != self._round:
            self._round = current
            self._timers.clear()
        return self._timers[client_id]

    def slowest(self, opened: OpenRound | None, inputs: Iterable[Contribution]) -> dict[str, float]:
        """Return the known phases of the site that took longest."""
        sites = ({**self.of(opened, c.client_id).seconds, "training": c.update.training_seconds} for c in inputs)
        slowest = max(sites, key=lambda phases: sum(phases.values()))
        return {name: slowest[name] for name in _AT_SITES if slowest.get(name)}


def phases_of(record: RoundRecord) -> dict[str, float]:
    """Return the seconds of a round's measured phases, in order. Empty if none were measured."""
    stored: dict[str, float] = json.loads(record.report_json).get("phase_seconds", {})
    if not stored:
        return {}
    phases = {name: stored[name] for name in _AT_SITES if name in stored}
    phases["other"] = max(0.0, record.closed_at - record.opened_at - sum(phases.values()))
    phases |= stored
    if record.evaluated_at is not None:
        phases["evaluation"] = record.evaluated_at - record.published_at
    return phases

"""Analysis of a soak test: linear fits that detect leaks, and a check that no acknowledged update was lost."""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.common.report import Figure, at_most, once
from benchmarks.common.usage import MIB, Usage
from benchmarks.load.soak_workers import Key
from raflora.coordinator.federation.events import RoundOpened, UpdateAccepted
from raflora.coordinator.stores.event_codec import event_of
from raflora.coordinator.stores.journal import SqlJournal

# A slope fails only if it exceeds its bound by more than twice its standard error.
# A federation remembers every round and who contributed, so memory is counted against contributions.
MEMORY_KIB_A_CONTRIBUTION = 4.0
HANDLES_A_HOUR = 20.0  # with over 1,000 faults per hour, a leak of one per fault is far above this
THREADS_A_HOUR = 20.0
FILES_A_HOUR = 20.0
WARM_UP_SECONDS = 30.0  # samples are ignored for this long after each coordinator start


@dataclass(frozen=True)
class Sample:
    """One sample of the coordinator's resource usage and its state folder."""

    at_seconds: float  # since the soak began
    life: int  # counts the coordinator's starts
    life_seconds: float  # since the last start
    rounds: int
    usage: Usage
    disk_bytes: int  # of the whole state folder
    journal_bytes: int  # the journal including its write-ahead log
    blobs: int  # files beside the journal


@dataclass(frozen=True)
class Promises:
    """The result of comparing the acknowledged updates with the journal."""

    acknowledged: int
    missing: int
    repeated: int
    entries: int


def sample_disk(state: Path) -> tuple[int, int, int]:
    """Return the size of the state folder, the size of its journal, and the number of other files."""
    total = journal = files = 0
    for path in state.rglob("*"):
        try:
            size = path.stat().st_size if path.is_file() else None
        except FileNotFoundError:  # files come and go while we look
            continue
        if size is None:
            continue
        total += size
        if path.name.startswith("journal.sqlite"):
            journal += size
        else:
            files += 1
    return total, journal, files


def check_promises(journal_file: Path, federation: str, acknowledged: set[Key]) -> Promises:
    """Compare the acknowledgments with the whole journal. The coordinator must have exited."""
    journal = SqlJournal(f"sqlite:///{journal_file}")
    found: Counter[Key] = Counter()
    number = attempt = entries = 0
    try:
        for entry in journal.read(federation):
            event = event_of(entry)
            entries = entries + 1
            if isinstance(event, RoundOpened):
                number = event.number
                attempt = event.attempt
            elif isinstance(event, UpdateAccepted):
                found[number, attempt, event.client_id, event.update.digest] += 1
    finally:
        journal.close()
    return Promises(
        acknowledged=len(acknowledged),
        missing=len(acknowledged - found.keys()),
        repeated=sum(count > 1 for count in found.values()),
        entries=entries,
    )


@dataclass(frozen=True)
class Slope:
    """The slope of a fitted line, with its standard error."""

    rise: float
    error: float  # standard error

    @property
    def least(self) -> float:
        """The lower confidence bound of the slope, or 0 if that is negative."""
        return max(0.0, self.rise - 2 * self.error)


def slope(samples: Sequence[Sample], x: Callable[[Sample], float], y: Callable[[Sample], float]) -> Slope:
    """Fit a line by least squares, with a shared slope and one intercept per coordinator start."""
    across: list[float] = []
    up: list[float] = []
    lives = 0
    for life in {sample.life for sample in samples}:
        warm = [s for s in samples if s.life == life and s.life_seconds >= WARM_UP_SECONDS]
        if len(warm) > 1:
            xs = np.array([x(s) for s in warm])
            ys = np.array([y(s) for s in warm])
            across += list(xs - xs.mean())
            up += list(ys - ys.mean())
            lives += 1
    spread = float(np.dot(across, across))
    freedom = len(across) - lives - 1
    if not spread or freedom < 1:
        return Slope(0.0, 0.0)
    rise = float(np.dot(across, up)) / spread
    rest = np.array(up) - rise * np.array(across)
    return Slope(rise, float(np.sqrt(np.dot(rest, rest) / freedom / spread)))


def figures_of(
    part: str, samples: Sequence[Sample], promises: Promises, start_seconds: Sequence[float]
) -> list[Figure]:
    """Report the slopes with their bounds, the journal check, and the quantities that grow by design."""
    last = samples[-1]
    figure = partial(once, part)
    contributions = promises.acknowledged / max(1, last.rounds)  # a round
    # Quantities on disk survive restarts, so a single line is fitted to them.
    one_life = [replace(sample, life=0, life_seconds=sample.at_seconds) for sample in samples]
    memory = slope(samples, lambda s: s.rounds * contributions, lambda s: s.usage.anonymous_bytes / 1024)
    found = []
    for name, line, unit, bound in (
        ("memory a contribution", memory, "KiB", MEMORY_KIB_A_CONTRIBUTION),
        ("open files an hour", slope(samples, _hours, lambda s: s.usage.handles), "", HANDLES_A_HOUR),
        ("threads an hour", slope(samples, _hours, lambda s: s.usage.threads), "", THREADS_A_HOUR),
        ("files in the state folder an hour", slope(one_life, _hours, lambda s: s.blobs), "", FILES_A_HOUR),
    ):
        found += [figure(name, line.rise, unit), figure(f"{name}, surely", line.least, unit, at_most(bound))]
    return [
        *found,
        figure("journal a round, for ever", last.journal_bytes / max(1, last.rounds) / 1024, "KiB"),
        figure("state folder at the end", last.disk_bytes / MIB, "MiB"),
        figure("journal at the end", last.journal_bytes / MIB, "MiB"),
        figure("memory at the end", last.usage.rss_bytes / MIB, "MiB"),
        figure("open files at the end", last.usage.handles, ""),
        figure("start of the coordinator, first", start_seconds[0], "s"),
        figure("start of the coordinator, last (its journal is replayed)", start_seconds[-1], "s"),
        figure("rounds published", last.rounds, ""),
        figure("journal entries", promises.entries, ""),
        figure("updates acknowledged", promises.acknowledged, ""),
        figure("of them not in the journal", promises.missing, "", at_most(0)),
        figure("updates in the journal twice", promises.repeated, "", at_most(0)),
    ]


def draw(samples: Sequence[Sample], file: Path) -> None:
    """Plot the samples over time. Raises ImportError without matplotlib."""
    from matplotlib.figure import Figure as Canvas  # noqa: PLC0415 - everything else works without it

    series: dict[str, Callable[[Sample], float]] = {
        "memory, MiB": lambda s: s.usage.rss_bytes / MIB,
        "open files": lambda s: s.usage.handles,
        "threads": lambda s: s.usage.threads,
        "journal, MiB": lambda s: s.journal_bytes / MIB,
        "other files on disk": lambda s: s.blobs,
        "rounds": lambda s: s.rounds,
    }
    canvas = Canvas(figsize=(11, 6), layout="constrained")
    for axes, (name, value) in zip(canvas.subplots(2, 3).flat, series.items(), strict=True):
        for life in sorted({s.life for s in samples}):
            lived = [s for s in samples if s.life == life]
            axes.plot([s.at_seconds / 60 for s in lived], [value(s) for s in lived], color="#1f5fa8")
        axes.set_title(name, loc="left", fontsize=10)
        axes.set_xlabel("minutes")
        axes.set_ylim(bottom=0)
    canvas.savefig(file, dpi=110)


def _hours(sample: Sample) -> float:
    return sample.at_seconds / 3600

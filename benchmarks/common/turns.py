"""Interleaved timing: the compared implementations run alternately, so that other load slows all of them equally.

A turn is one timed run of one implementation. Each implementation has a warm-up turn and then one turn per repetition.
Ratios are computed within a repetition, so both sides ran under the same load.
"""

import resource
import statistics
import time
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

MIN_REPETITIONS = 5  # a median of fewer values is unreliable


@dataclass(frozen=True)
class Turn:
    """The wall time and CPU time of one timed run."""

    wall_seconds: float
    cpu_seconds: float  # user and system, of all processes that it needs


@dataclass(frozen=True)
class Median:
    """A median with the lowest and highest value. For a single measurement, all three are equal."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, values: Iterable[float]) -> Median:
        """Summarize one or more values."""
        known = list(values)
        return cls(statistics.median(known), min(known), max(known))

    @classmethod
    def of_ratios(cls, above: Iterable[float], below: Iterable[float]) -> Median:
        """Summarize the ratios of two series, paired by repetition."""
        return cls.of(one / other for one, other in zip(above, below, strict=True))

    def __format__(self, digits: str) -> str:
        return f"{self.median:{digits}} ({self.low:{digits}} to {self.high:{digits}})"


def take_turns[Taken](
    contenders: Mapping[str, Callable[[], Taken]],
    repetitions: int,
    after_turn: Callable[[str], None] = lambda _: None,
    *,
    warm_ups: int = 1,
) -> dict[str, list[Taken]]:
    """Run the contenders alternately and return their results. `after_turn` receives the name after each run."""
    turns: dict[str, list[Taken]] = {name: [] for name in contenders}
    for repetition in range(-warm_ups, repetitions):
        for name, play in contenders.items():
            taken = play()
            if repetition >= 0:
                turns[name].append(taken)
            after_turn(name)
    return turns


class Stopwatch:
    """A timer that starts on creation. Its CPU time includes this process and its finished children."""

    def __init__(self) -> None:
        self._wall = time.perf_counter()
        self._cpu = _cpu_seconds()

    def turn(self) -> Turn:
        """Return the time elapsed so far."""
        return Turn(time.perf_counter() - self._wall, _cpu_seconds() - self._cpu)


def timed(work: Callable[[], object]) -> Callable[[], Turn]:
    """Wrap a function so that calling it returns its timing."""

    def play() -> Turn:
        watch = Stopwatch()
        work()
        return watch.turn()

    return play


def cpu_ratio(slower: Iterable[Turn], faster: Iterable[Turn]) -> Median:
    """Return the ratio of the first series' CPU time to the second's, paired by repetition."""
    return Median.of_ratios((turn.cpu_seconds for turn in slower), (turn.cpu_seconds for turn in faster))


def wall_ratio(slower: Iterable[Turn], faster: Iterable[Turn]) -> Median:
    """Return the ratio of the first series' wall time to the second's, paired by repetition."""
    return Median.of_ratios((turn.wall_seconds for turn in slower), (turn.wall_seconds for turn in faster))


def _cpu_seconds() -> float:
    # Not os.times(), which counts in hundredths of a second: a turn may be shorter.
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return time.process_time() + children.ru_utime + children.ru_stime

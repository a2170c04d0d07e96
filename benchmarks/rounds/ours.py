"""Our round: a coordinator process, and the workers in a process of their own; every submission is durable.

What travels are the factors of rank 16 of square layers of 3072, as LLaMA-3.2-3B's q_proj, or one tiny layer's.
"""

import sys
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean

from benchmarks.common.processes import Coordinator, Program, Settings, settings_of
from benchmarks.common.stand_in import layers_of
from benchmarks.common.turns import Turn
from benchmarks.common.usage import tree_cpu_seconds
from raflora.common.lora.adapter import AdapterSpec

RANK, SIDE = 16, 3072
_ROUND_SECONDS = 120.0
_START_SECONDS = 120.0


def spec_of(num_modules: int) -> AdapterSpec:
    """So many layers; none: one tiny layer, whose update has some hundred bytes."""
    return layers_of(num_modules, SIDE) if num_modules else layers_of(1, 16)


def rank_of(num_modules: int) -> int:
    """Of every worker and of the global adapter."""
    return RANK if num_modules else 2


@dataclass(frozen=True)
class RoundKind:
    """What rounds are played."""

    num_workers: int
    num_modules: int = 0  # of the adapter; 0: as small as an adapter can be
    # A turn is a round of results without bytes: the evaluation that follows every training, which is not measured.
    has_no_bytes: bool = False
    # In a turn, of which the mean counts: a round as short as the tick in which CPU seconds are counted says little.
    num_rounds: int = 1
    is_masked: bool = False  # the coordinator learns the sum of the updates alone

    @property
    def settings(self) -> Settings:
        """Of a federation that goes on from round to round as fast as its workers do."""
        rounds = {"num_rounds": 100_000, "evaluate_every": int(self.has_no_bytes)}
        masked = {"aggregation": {"method": "raflora-factors", "masked": True}} if self.is_masked else {}
        return {**settings_of(rank_of(self.num_modules), self.num_workers, **rounds), **masked}


@dataclass(frozen=True)
class RoundTurn(Turn):
    """What a round takes, from when every worker holds a task to when every one holds the next."""

    coordinator_seconds: float  # CPU, of it


@dataclass
class OurRounds:
    """A federation that waits for the next order."""

    kind: RoundKind
    coordinator: Coordinator
    workers: Program
    played: int = 0

    def turn(self) -> RoundTurn:
        """The mean of so many rounds."""
        rounds = [vars(self._round()) for _ in range(self.kind.num_rounds)]
        return RoundTurn(**{name: fmean(each[name] for each in rounds) for name in rounds[0]})

    def _round(self) -> RoundTurn:
        self.played += 1
        self.workers.ask(f"prepare {self.played}", _ROUND_SECONDS)
        if self.kind.has_no_bytes:
            self.workers.ask("round", _ROUND_SECONDS)
        before = tree_cpu_seconds(self.coordinator.pid)
        played = self.workers.ask("round", _ROUND_SECONDS)
        coordinator_seconds = tree_cpu_seconds(self.coordinator.pid) - before
        return RoundTurn(played["wall_seconds"], played["cpu_seconds"] + coordinator_seconds, coordinator_seconds)


@contextmanager
def our_rounds(folder: Path, kind: RoundKind, spans: Path | None = None) -> Generator[OurRounds]:
    """Both processes, in an empty folder; with `spans` they write down there what takes how long (spans.py)."""

    def program(role: str) -> tuple[str, ...]:
        return ("-m", "benchmarks.rounds.spans", str(spans / role), role) if spans else ()

    given = (str(folder), str(kind.num_workers), str(kind.num_modules))
    with Coordinator(folder, kind.settings, program("coordinator")) as coordinator:
        command = (sys.executable, *(program("workers") or ("-m", "benchmarks.rounds.workers")), coordinator.address)
        with Program((*command, *given), folder / "workers.log") as workers:
            workers.hear(_START_SECONDS)
            yield OurRounds(kind, coordinator, workers)

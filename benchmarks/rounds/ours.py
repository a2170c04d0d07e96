"""raFLoRA's side of the round benchmark: a coordinator process and a process of workers. Every submission is durable.

The updates are rank-16 factors of 3072 x 3072 layers, the shape of LLaMA-3.2-3B's q_proj, or of one tiny layer.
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

RANK = 16
SIDE = 3072
_ROUND_SECONDS = 120.0
_START_SECONDS = 120.0


def spec_of(num_modules: int) -> AdapterSpec:
    """Return a spec with this many layers. Zero gives one tiny layer with an update of a few hundred bytes."""
    return layers_of(num_modules, SIDE) if num_modules else layers_of(1, 16)


def rank_of(num_modules: int) -> int:
    """Return the rank of every worker and of the global adapter."""
    return RANK if num_modules else 2


@dataclass(frozen=True)
class RoundKind:
    """The parameters of the measured rounds."""

    num_workers: int
    num_modules: int = 0  # of the adapter; 0: as small as an adapter can be
    # Measure the evaluation, which carries no tensors, instead of the training round that precedes it.
    has_no_bytes: bool = False
    # Rounds per turn, averaged because a single round can be as short as the resolution of CPU time.
    num_rounds: int = 1
    is_masked: bool = False  # use secure aggregation

    @property
    def settings(self) -> Settings:
        """The settings of a federation that starts each round as soon as its workers are ready."""
        rounds = {"num_rounds": 100_000, "evaluate_every": int(self.has_no_bytes)}
        masked = {"aggregation": {"method": "raflora-factors", "masked": True}} if self.is_masked else {}
        return {**settings_of(rank_of(self.num_modules), self.num_workers, **rounds), **masked}


@dataclass(frozen=True)
class RoundTurn(Turn):
    """The cost of a round, from the moment every worker has its task until every worker has the next one."""

    coordinator_seconds: float  # the coordinator's share of the CPU time


@dataclass
class OurRounds:
    """A running federation that performs rounds on request."""

    kind: RoundKind
    coordinator: Coordinator
    workers: Program
    played: int = 0

    def turn(self) -> RoundTurn:
        """Run the configured number of rounds and return their mean cost."""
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
    """Start both processes in an empty folder. With `spans`, they write traces there (see spans.py)."""

    def program(role: str) -> tuple[str, ...]:
        return ("-m", "benchmarks.rounds.spans", str(spans / role), role) if spans else ()

    given = (str(folder), str(kind.num_workers), str(kind.num_modules))
    with Coordinator(folder, kind.settings, program("coordinator")) as coordinator:
        command = (sys.executable, *(program("workers") or ("-m", "benchmarks.rounds.workers")), coordinator.address)
        with Program((*command, *given), folder / "workers.log") as workers:
            workers.hear(_START_SECONDS)
            yield OurRounds(kind, coordinator, workers)

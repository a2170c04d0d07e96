"""Round latency: two workers compared with Flower, 100 workers, and 1,000 idle workers.

raFLoRA runs a coordinator process and simulated workers that use the real gRPC client. In an empty round, a task goes
out, a result comes back and is stored durably, and the next task goes out. The other rounds also download and verify
the slices, upload, store, validate and aggregate the updates, publish the adapter and open the next round.

Flower runs a SuperLink and two SuperNodes. Its time is that of send_and_receive in a ServerApp whose ClientApp replies
with a payload of the same size. Flower neither aggregates nor writes to disk here.
"""

import asyncio
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.common.processes import ProgramFailed
from benchmarks.common.report import NOT_MEASURED, Figure, Goal, Say, at_most, once
from benchmarks.common.stand_in import layers_for
from benchmarks.common.turns import Median, Turn, cpu_ratio, take_turns, wall_ratio
from benchmarks.load import idle
from benchmarks.rivals.environment import prepare
from benchmarks.rivals.flower import flower_rounds
from benchmarks.rounds.ours import RANK, SIDE, RoundKind, our_rounds, spec_of
from raflora.common.lora.codec import Layout

PART = "rounds"
WORKERS = 2
CROWD = 100
IDLE_WORKERS = 1000
_IDLE_SECONDS = 30.0
_SHORT_ROUNDS = 10  # rounds per turn if a round takes only tens of milliseconds
_KB_A_KIB = 1.024
_OURS = "ours, all of it: durable, inspected, merged, published, the next round open"
_OURS_EMPTY = "ours: task out, result in and durable, until every worker holds the next task"
_THEIRS = "Flower's send_and_receive with its default settings, to two SuperNodes"
_RATIO = "Flower's seconds over ours, taken turn by turn"
_CPU_RATIO = "the same in CPU seconds of all processes, which no waiting between looks adds to"
_IDLE = f"taken once, over {_IDLE_SECONDS:g} s; every worker has a TCP connection of its own and a long poll open"


@dataclass(frozen=True)
class RoundSize:
    """A round with a given payload per worker in each direction."""

    label: str
    megabytes: float
    goal: Goal | None = None  # for the ratio of Flower's wall time to raFLoRA's
    has_no_bytes: bool = False

    @property
    def kind(self) -> RoundKind:
        """The parameters of raFLoRA's round."""
        modules = layers_for(self.megabytes, SIDE, RANK)
        return RoundKind(WORKERS, modules, self.has_no_bytes, num_rounds=1 if modules else _SHORT_ROUNDS)

    @property
    def flower_bytes(self) -> int:
        """Flower's payload: the same size as raFLoRA's, or zero for the empty and the smallest round."""
        modules = self.kind.num_modules
        return Layout(spec_of(modules), RANK).size_bytes if modules else 0

    @property
    def ours(self) -> str:
        """A description of raFLoRA's round."""
        return _OURS_EMPTY if self.has_no_bytes else _OURS


SIZES = {
    "empty": RoundSize("empty round of 2 workers", 0, Goal(500, 2000), has_no_bytes=True),
    # This size is compared with Flower's empty round, so it has no target.
    "smallest": RoundSize("smallest real round of 2 workers", 0),
    "10mb": RoundSize("round of 2 workers, 10 MB each way", 10, Goal(50, 80)),
    "50mb": RoundSize("round of 2 workers, 50 MB each way", 50, Goal(15, 20)),
}


def _beside_flower(size: RoundSize, say: Say, repetitions: int) -> list[Figure]:
    """Alternate raFLoRA's and Flower's rounds. If Flower cannot run, measure only raFLoRA."""
    rivals = prepare(say)
    why = rivals.why_not("flwr")
    if not why:
        say(f"{size.label}: starting Flower")
        try:
            with (
                tempfile.TemporaryDirectory(prefix="raflora-flower-") as folder,
                flower_rounds(rivals, Path(folder), WORKERS) as flower,
            ):
                others = {"flower": partial(flower.turn, size.flower_bytes)}
                return _figures(size, _turns(size, others, repetitions, say))
        except ProgramFailed as error:
            why = str(error)
    return _figures(size, _turns(size, {}, repetitions, say), why)


def _turns(
    size: RoundSize, others: Mapping[str, Callable[[], Turn]], repetitions: int, say: Say
) -> dict[str, list[Turn]]:
    with (
        tempfile.TemporaryDirectory(prefix="raflora-rounds-") as folder,
        our_rounds(Path(folder) / "federation", size.kind) as ours,
    ):
        contenders = {"ours": ours.turn, **others}
        return take_turns(contenders, repetitions, lambda name: say(f"{size.label}: {name} finished"))


def _figures(size: RoundSize, turns: Mapping[str, list[Turn]], why: str = "") -> list[Figure]:
    ours = turns["ours"]
    flower = turns.get("flower")
    name = f"{size.label}, against Flower's"
    if flower is None:
        return [
            Figure(PART, name, NOT_MEASURED, "x", size.goal, why),
            *_seconds(f"{size.label}, ours", ours, size.ours),
        ]
    return [
        Figure(PART, name, wall_ratio(flower, ours), "x", size.goal, _RATIO),
        Figure(PART, f"{name}, CPU", cpu_ratio(flower, ours), "x", None, _CPU_RATIO),
        *_seconds(f"{size.label}, ours", ours, size.ours),
        *_seconds(f"{size.label}, Flower's", flower, _THEIRS),
    ]


def _seconds(name: str, turns: list[Turn], note: str) -> list[Figure]:
    return [
        Figure(PART, name, Median.of(turn.wall_seconds for turn in turns), "s", None, note),
        Figure(PART, f"{name}, CPU", Median.of(turn.cpu_seconds for turn in turns), "s", None, note),
    ]


def _hundred(say: Say, repetitions: int) -> list[Figure]:
    """Measure raFLoRA with enough workers to load the coordinator."""
    found = []
    for has_no_bytes, name, cpu, goal in (
        (True, f"empty round of {CROWD} workers", "empty round", at_most(0.4, 0.25)),
        (False, f"round of {CROWD} workers with an update of some hundred bytes", "the same", None),
    ):
        say(name)
        with (
            tempfile.TemporaryDirectory(prefix="raflora-rounds-") as folder,
            our_rounds(Path(folder) / "federation", RoundKind(CROWD, has_no_bytes=has_no_bytes)) as ours,
        ):
            turns = take_turns({"ours": ours.turn}, repetitions)["ours"]
        note = _OURS_EMPTY if has_no_bytes else _OURS
        seconds = Median.of(turn.wall_seconds for turn in turns)
        found.append(Figure(PART, name, seconds, "s", goal, note))
        found.append(
            Figure(PART, f"{cpu}: coordinator's CPU", Median.of(turn.coordinator_seconds for turn in turns), "s")
        )
    return found


def _idle(say: Say, _: int) -> list[Figure]:
    say(f"{IDLE_WORKERS:,} workers wait")
    with tempfile.TemporaryDirectory(prefix="raflora-idle-") as folder:
        report = asyncio.run(idle.measure(Path(folder), IDLE_WORKERS, _IDLE_SECONDS))
    said = {figure.name: figure.value.median for figure in report.figures}
    cpu = said["CPU of the wait"]
    memory = said["memory a waiting worker"] * _KB_A_KIB
    name = f"{IDLE_WORKERS:,} workers that wait"
    return [
        once(PART, f"{name}: CPU", cpu, "% of a core", at_most(1.0, 0.5), note=_IDLE),
        once(PART, f"{name}: memory each", memory, "KB", at_most(100, 80), note=_IDLE),
    ]


CASES = {**{name: partial(_beside_flower, size) for name, size in SIZES.items()}, "hundred": _hundred, "idle": _idle}

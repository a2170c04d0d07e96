"""Compare raFLoRA's aggregation of one module with that of other packages, alternately and on the same factors."""

import tempfile
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.aggregation.contenders import raflora
from benchmarks.common.cohorts import Cohort, CohortShape, cohort_of
from benchmarks.common.processes import Program, ProgramFailed
from benchmarks.common.report import NOT_MEASURED, Figure, Say
from benchmarks.common.turns import Median, Turn, cpu_ratio, take_turns, timed
from benchmarks.rivals.environment import Rivals, prepare

_TURN_SECONDS = 300.0
_ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "MKL_NUM_THREADS": "1"}
_SCRIPT = Path(__file__).with_name("aggregators.py")
_EXACT = "CPU seconds of theirs over ours; theirs is as exact as ours"
_INEXACT = (
    "CPU seconds of theirs over ours; theirs averages lora_A and lora_B apart, which is not the average of the "
    "updates, and needs them padded to one rank (not counted)"
)


@dataclass(frozen=True)
class Rival:
    """An aggregation function of another package."""

    contender: str  # as aggregators.py names it
    label: str
    packages: tuple[str, ...]
    note: str


RIVALS = (
    Rival("chorus-fedex", "chorus-fl, FedEx-LoRA", ("chorus-fl", "torch"), _EXACT),
    Rival("nvflare-accumulator", "NVIDIA FLARE, weighted accumulator", ("nvflare",), _INEXACT),
    Rival("flower-aggregate", "Flower, FedAvg", ("flwr",), _INEXACT),
    Rival("flower-aggregate-inplace", "Flower, FedAvg in place with decoding", ("flwr",), _INEXACT),
)


def _compare(shape: CohortShape, say: Say, repetitions: int) -> list[Figure]:
    """Measure one figure per package."""
    rivals = prepare(say)
    cohort = cohort_of(shape)
    found = []
    for rival in RIVALS:
        name = f"{rival.label}, {shape.out_features}x{shape.in_features}, {shape.clients} clients"
        say(name)
        value = NOT_MEASURED
        note = rivals.why_not(*rival.packages)
        if not note:
            try:
                value = _ratio(rivals, rival, cohort, repetitions)
                note = rival.note
            except ProgramFailed as error:
                note = str(error)
        found.append(Figure("rivals", name, value, "x", None, note))
    return found


def _ratio(rivals: Rivals, rival: Rival, cohort: Cohort, repetitions: int) -> Median:
    """Return the ratio of the package's CPU time to raFLoRA's. Raises ProgramFailed."""
    with tempfile.TemporaryDirectory(prefix="raflora-rivals-") as folder:
        file = Path(folder) / "factors.npz"
        _write(cohort, file)
        command = (str(rivals.python), str(_SCRIPT), str(file))
        with Program(command, Path(folder) / "rivals.log", environment=_ONE_THREAD) as program:
            contenders = {
                "ours": timed(lambda: raflora(cohort)),
                "theirs": lambda: Turn(**program.ask(rival.contender, _TURN_SECONDS)),
            }
            turns = take_turns(contenders, repetitions)
    return cpu_ratio(turns["theirs"], turns["ours"])


def _write(cohort: Cohort, file: Path) -> None:
    arrays: dict[str, Any] = {f"A{k}": update.lora_A for k, update in enumerate(cohort.updates)}
    arrays |= {f"B{k}": update.lora_B for k, update in enumerate(cohort.updates)}
    np.savez(file, allow_pickle=False, num_examples=np.array(cohort.num_examples), **arrays)


SHAPES = {"768x768": CohortShape(768, 768, 50), "1024x3072": CohortShape(1024, 3072, 50)}
CASES = {name: partial(_compare, shape) for name, shape in SHAPES.items()}

"""The evaluations of one adapter, as the plain values from which a run's accuracy rows are made."""

from collections.abc import Callable, Sequence
from dataclasses import asdict
from typing import Any

import numpy as np

from raflora.common.reports.calibration import TEMPERATURES, best_temperature
from raflora.simulation.clients.local_work import EvaluationSet, LocalEvaluation
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.schedule import TUNING, RunPlan


def evaluation_sets(run: RunPlan, population: Sequence[SimulatedClient]) -> tuple[EvaluationSet, ...]:
    """Return the splits on which a run is evaluated, the validation split first. Tuning never sees the test split."""
    validation = EvaluationSet("validation", np.sort(np.concatenate([client.validation for client in population])))
    if run.key.stage == TUNING:
        return (validation,)
    return (validation, EvaluationSet("test")) if run.experiment.rounds.validates else (EvaluationSet("test"),)


def evaluation_rows(
    evaluate: Callable[[EvaluationSet], LocalEvaluation], sets: Sequence[EvaluationSet], *, number: int, rank: int
) -> list[dict[str, Any]]:
    """Return the fields of an AccuracyRow for each split. The temperature is fitted on the validation split."""
    rows = []
    place = None
    for examples in sets:
        row = {"round": number, "split": examples.split, "rank": rank, **asdict(evaluate(examples))}
        del row["metrics"], row["knowledge"]
        losses = row.pop("tempered_losses")
        if losses and examples.split == "validation":
            place = TEMPERATURES.index(best_temperature(losses))
        rows.append(row if place is None else row | {"calibrated_loss": losses[place]})
    return rows

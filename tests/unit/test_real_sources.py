"""The summary of the benchmark on real sources."""

import math
from dataclasses import replace

import pytest
from numpy_site import run_plan

from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.report.real_sources import benchmark_rows, curves_plot
from raflora.simulation.results import AccuracyRow, Results, RunKey, RunRow

ARMS = [
    {"name": "default", "preset": "init"},
    {"name": "adamw", "pooled": True},
    {"name": "recipe", "pooled": True, "preset": "init"},
]
# Each round's validation score, validation loss, test score and test loss.
CURVES = {
    "default": [(0.5, 0.9, 0.5, 0.9), (0.9, 0.1, 0.9, 0.1), (0.6, 0.5, 0.6, 0.5)],
    "adamw": [(1.0, 0.0, 1.0, 0.0), (0.7, 0.6, 0.8, 0.6), (0.6, 0.7, 0.99, 0.1)],
    "recipe": [(0.1, 2.0, 0.1, 2.0), (0.9, 0.5, 0.7, 0.3), (0.8, 0.4, 0.9, 0.4)],
}


@pytest.fixture
def compared():
    settings = run_plan().experiment.model_dump() | {"arms": ARMS, "tuning": {}}
    results = Results()
    for arm, curve in CURVES.items():
        key = RunKey("same", arm, 0.1, "linear", 0)
        rows = [
            AccuracyRow(key, number, split, 8, score, loss, 100)
            for number, figures in enumerate(curve)
            for split, (score, loss) in (("validation", figures[:2]), ("test", figures[2:]))
        ]
        run = RunRow(key, "raflora", "finished", 2, 2, 8, 2**20, 2**21, 1.0, 0.0, 3.0, 2.0)
        results += Results(runs=(run,), accuracy=tuple(rows))
    return ExperimentConfig.model_validate(settings), results


def test_pooled_arms_stop_at_their_best_validation_epoch_and_a_federation_at_its_last_round(compared):
    rows = {row["arm"]: (row["score"], row["loss"]) for row in benchmark_rows(*compared)}
    assert rows == {
        "pooled": (0.8, 0.4),
        "head alone": (0.5, 0.9),
        "default": (0.6, 0.5),
        "adamw": (0.8, 0.6),
        "recipe": (0.7, 0.4),
    }


def test_ratios_use_the_better_pooled_arm_and_the_head_alone_has_no_measured_cost(compared):
    rows = {row["arm"]: row for row in benchmark_rows(*compared)}
    assert (rows["default"]["score_over_pooled"], rows["default"]["loss_over_pooled"]) == pytest.approx((0.75, 1.25))
    assert rows["default"]["upload_mib"] == 2
    assert math.isnan(rows["head alone"]["cpu_seconds"])


def test_the_curve_starts_at_round_0(compared):
    default, pooled = curves_plot([compared]).figure.axes[0].lines[:2]
    assert list(default.get_xdata()) == [0, 1, 2]
    assert list(pooled.get_ydata()) == [80, 80]


def test_a_federation_that_was_evaluated_once_is_a_point_at_its_last_round(compared):
    experiment, results = compared
    last = replace(results, accuracy=tuple(row for row in results.accuracy if row.round == 2))
    default = curves_plot([(experiment, last)]).figure.axes[0].lines[0]
    assert (list(default.get_xdata()), default.get_marker()) == ([experiment.rounds.num_rounds], "o")


def test_a_federation_with_planned_rounds_stops_at_its_best_validation_round(compared):
    experiment, results = compared
    planned = experiment.model_copy(update={"rounds": experiment.rounds.model_copy(update={"passes": 2})})
    last, best = ({row["arm"]: row for row in benchmark_rows(each, results)} for each in (experiment, planned))
    assert best["default"]["validation_loss"] < last["default"]["validation_loss"]

"""The benchmark on real sources: every arm's test score, test loss and cost, beside a fair pooled reference. Pure.

A federation with fixed rounds is scored after its last one. With `rounds.passes`, and in a pooled arm, the score and
the loss each choose their best evaluation on the validation splits. The reference is the pooled arm with the better
mean test figure: a choice on the small validation splits often takes the weaker arm, and flatters the federation.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Any

from raflora.common.tasks import task_spec
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.report.plotting import Plot, Style, label_ends, new_figure, styles_for
from raflora.simulation.report.summary import spread_of
from raflora.simulation.results import AccuracyRow, Results, RunRow
from raflora.simulation.schedule import BEST, FINISHED, SAME

POOLED = "pooled"
DEFAULT = "default"
HEAD = "head alone"
_FEW_MATCHES = 0.2
_PLOTTED = (DEFAULT, "secure", "flexlora", POOLED)


@dataclass(frozen=True)
class _Evaluated:
    """One adapter's evaluations."""

    run: RunRow
    validation: AccuracyRow
    test: AccuracyRow


def benchmark_rows(experiment: ExperimentConfig, results: Results) -> list[dict[str, Any]]:
    """Return one row for the reference, for the default's head alone, and for each arm. NaN: not measured."""
    found = _candidates(experiment, results)
    # A language model's score is its exact match, which says something only where many answers can be matched.
    has_score = task_spec(experiment.model.task).has_head or any(
        row.accuracy > _FEW_MATCHES for row in results.accuracy
    )
    figures = {name: {seed: _figures(each, has_score) for seed, each in seeds.items()} for name, seeds in found.items()}
    pooled = [figures[arm.name] for arm in experiment.arms if arm.pooled and arm.name in figures]
    figures = {POOLED: _reference(pooled), **figures} if pooled else figures
    rows = []
    for name, seeds in figures.items():
        row: dict[str, Any] = {"experiment": experiment.name, "arm": name, "seeds": len(seeds)}
        row |= {key: fmean(each[key] for each in seeds.values()) for key in next(iter(seeds.values()))}
        row["score_sd"] = spread_of(each["score"] for each in seeds.values()).sd
        base = DEFAULT + name.removeprefix("secure") if name.startswith("secure") else DEFAULT
        for other, label in ((POOLED, POOLED), (base, DEFAULT)):
            shared = seeds.keys() & figures.get(other, {}).keys()
            for key in ("score", "loss", "validation_loss")[: 2 + (label == DEFAULT)]:
                sums = [math.fsum(each[seed][key] for seed in shared) for each in (seeds, figures.get(other, {}))]
                row[f"{key}_over_{label}"] = sums[0] / sums[1] if sums[1] else math.nan
        rows.append(row)
    return rows


def curves_plot(comparisons: Sequence[tuple[ExperimentConfig, Results]]) -> Plot:
    """Plot each experiment's test score, or loss, from round 0. An arm that was evaluated once is a point."""
    figure, axes = new_figure(8.4, 5.2, -(-len(comparisons) // 2), 2, shares_axes=False)
    styles = styles_for(_PLOTTED, (POOLED,))
    for axis, (experiment, results) in zip(axes, comparisons, strict=False):
        is_score = task_spec(experiment.model.task).has_head
        last = max([experiment.fewest_rounds, *(run.rounds for run in results.runs)])
        key, unit = ("score", 100) if is_score else ("loss", 1)
        finals = {row["arm"]: row[key] for row in benchmark_rows(experiment, results)}
        ends: list[tuple[float, float, str, Style]] = []
        for name in (name for name in _PLOTTED if name in finals):
            tests = [row for row in results.accuracy if (row.key.arm, row.split) == (name, "test")]
            value: Callable[[AccuracyRow], float] = (lambda row: row.accuracy) if is_score else (lambda row: row.loss)
            curve = {n: fmean(value(r) for r in tests if r.round == n) for n in sorted({row.round for row in tests})}
            if len(curve) < 2:  # pooled training has no rounds, so its best epoch is a line
                curve = dict.fromkeys((0, last) if name == POOLED else (last,), finals[name])
            values = [unit * each for each in curve.values()]
            style = styles[name]
            axis.plot(list(curve), values, **(style.line if len(curve) > 1 else {"color": style.colour, "marker": "o"}))
            ends.append((last, values[-1], name, style))
        metric = f"{experiment.accuracy_is or 'accuracy'} (%)" if is_score else "loss"
        axis.set(title=f"{experiment.name.removeprefix('real-')}: {metric}", xlabel="round", xticks=range(last + 1))
        label_ends(axis, ends)
    return Plot("real-sources", "Test results on real sources", "", figure)


def _reference(arms: Sequence[Mapping[int, Mapping[str, float]]]) -> dict[int, Mapping[str, float]]:
    """Return, by seed, the scores of the arm with the highest score and all else of the arm with the lowest loss."""
    by_loss = min(arms, key=lambda seeds: fmean(each["loss"] for each in seeds.values()))
    by_score = max(arms, key=lambda seeds: fmean(each["score"] for each in seeds.values()))
    return {
        seed: {**by_loss[seed], **{key: by_score[seed][key] for key in ("score", "validation_score")}}
        for seed in sorted(by_loss.keys() & by_score.keys())
    }


def _candidates(experiment: ExperimentConfig, results: Results) -> dict[str, dict[int, list[_Evaluated]]]:
    """Return the adapters among which each row of the table may choose, by row and seed."""
    results = results.of_stage(BEST if experiment.tuning.learning_rates else SAME)
    rows = {(row.key, row.round, row.split): row for row in results.accuracy}
    found: dict[str, dict[int, list[_Evaluated]]] = {HEAD: {}}
    for arm in experiment.arms:
        takes_best = arm.pooled or "passes" in arm.overrides_of("rounds") or experiment.rounds.passes
        for run in (run for run in results.runs if run.key.arm == arm.name and run.status == FINISHED):
            rounds = {
                n: [rows.get((run.key, n, split)) for split in ("validation", "test")] for n in range(run.rounds + 1)
            }
            evaluated = {n: _Evaluated(run, one, other) for n, (one, other) in rounds.items() if one and other}
            epochs = [each for n, each in evaluated.items() if n == run.rounds or (takes_best and n)]
            if epochs:
                found.setdefault(arm.name, {})[run.key.seed] = epochs
            if arm.name == DEFAULT and 0 in evaluated and task_spec(experiment.model.task).has_head:
                found[HEAD][run.key.seed] = [evaluated[0]]
    return {name: seeds for name, seeds in found.items() if seeds}


def _figures(candidates: Sequence[_Evaluated], has_score: bool) -> Mapping[str, float]:
    by_loss = min(candidates, key=lambda each: each.validation.exported_loss)
    by_score = max(candidates, key=lambda each: (each.validation.accuracy, -each.validation.exported_loss))
    run = by_loss.run
    has_cost = by_loss.test.round > 0
    costs = {
        "learning_rate": run.key.learning_rate,
        "cpu_seconds": run.cpu_seconds,
        "download_mib": run.download_bytes / 2**20,
        "upload_mib": run.upload_bytes / 2**20,
    }
    return {
        "score": by_score.test.accuracy if has_score else math.nan,
        "loss": by_loss.test.exported_loss,
        "uncalibrated_loss": by_loss.test.loss,
        "validation_score": by_score.validation.accuracy if has_score else math.nan,
        "validation_loss": by_loss.validation.exported_loss,
        **(costs if has_cost else dict.fromkeys(costs, math.nan)),
    }

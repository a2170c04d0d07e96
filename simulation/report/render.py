"""An experiment's report as one self-contained, printable HTML file without scripts or external resources."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

from raflora.common.text.templates import render_page
from raflora.simulation.data.population import rank_counts
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.report.figures import draw_all
from raflora.simulation.report.findings import best_and_worst, findings_of
from raflora.simulation.report.gains import gains_table, summarize_gains
from raflora.simulation.report.plotting import inline_svg
from raflora.simulation.report.stages import Group, Stage, cpu_variant, stages_of
from raflora.simulation.report.summary import ArmSummary, Spread, differences, rivals_of
from raflora.simulation.report.tables import (
    Cell,
    Table,
    decimals,
    mebi,
    points,
    runs_text,
    share,
    signed_points,
    spread_text,
)
from raflora.simulation.results import ALONE, WITHOUT_FEDERATION, Results
from raflora.simulation.schedule import BEST, FINISHED, TUNING, TuningChoice


@dataclass(frozen=True)
class ExperimentReport:
    """The inputs of a report."""

    experiment: ExperimentConfig
    results: Results
    choices: tuple[TuningChoice, ...] = ()
    baseline: str = ""  # the arm that the others are compared with; empty: FlexLoRA, or else the first arm
    made_with: str = ""  # versions and date, for the footer
    missing: tuple[str, ...] = ()  # the labels of runs that have no results


def render(report: ExperimentReport) -> str:
    """Return the report as an HTML document. Raises ConfigError if matplotlib is not installed."""
    experiment = report.experiment
    stages = stages_of(report.results, experiment, report.baseline)
    # The data folder matters only on this machine, and a report is meant to be shared.
    settings = experiment.model_dump(mode="json", exclude_defaults=True, exclude={"data": {"folder"}})
    return render_page(
        Path(__file__).with_name("page.html"),
        report=report,
        facts=_facts(experiment, stages),
        variant=cpu_variant(experiment),
        views=[_stage_view(report, stage) for stage in stages],
        tuning=(_tuning_table(report), _grid_table(report)) if report.choices else (),
        settings=json.dumps(settings, indent=2),
    )


def _facts(experiment: ExperimentConfig, stages: Sequence[Stage]) -> list[str]:
    clients = experiment.clients
    counts = rank_counts(clients.ranks, clients.rank_weights, clients.count)
    ranks = ", ".join(f"{count} of rank {rank}" for rank, count in zip(clients.ranks, counts, strict=True))
    finished = sum(each.finished for stage in stages for each in stage.summaries)
    lost = sum(len(each.lost) for stage in stages for each in stage.summaries)
    facts = [
        f"{clients.count} clients: {ranks}",
        f"{clients.per_round} per round",
        f"{experiment.rounds.passes:g} passes" if experiment.rounds.passes else f"{experiment.fewest_rounds} rounds",
        f"{len(experiment.arms)} arms",
        f"seeds {', '.join(map(str, experiment.seeds))}",
        f"{finished} finished runs" + (f", {lost} that did not finish" if lost else ""),
    ]
    return facts + ([f"accuracy: {experiment.accuracy_is}"] if experiment.accuracy_is else [])


def _stage_view(report: ExperimentReport, stage: Stage) -> dict[str, Any]:
    results = report.results.of_stage(stage.name)
    plots = draw_all(results, [arm.name for arm in report.experiment.arms])
    return {
        "stage": stage,
        "leaders": len(stage.groups) == 1 and best_and_worst(stage.summaries),  # no ranking across different settings
        "findings": findings_of(stage.summaries, report.choices if stage.name == BEST else ()),
        "groups": [(group.title, _accuracy_table(group)) for group in stage.groups],
        "tables": [gains_table(summarize_gains(results)), _energy_table(stage), _rank_table(stage)],
        "plots": [(plot, inline_svg(plot, f"{stage.name}-{plot.name}")) for plot in plots],
    }


def _accuracy_table(group: Group) -> Table:
    gaps = {each.arm: each for each in differences(group.summaries, group.baseline)}
    marks = _marks({each.arm: each.accuracy.mean for each in rivals_of(group.summaries)})
    own_marks = _marks({each.arm: each.own_ranks.mean for each in rivals_of(group.summaries) if each.own_ranks.n})
    rows: list[list[str | Cell]] = []
    for each in group.summaries:
        gap = gaps.get(each.arm)
        won = f"{gap.wins} of {gap.difference.n}" if gap and gap.difference.n else ""
        rows.append(
            [
                _arm(each),
                f"{each.learning_rate:g} {each.decay}",
                Cell(spread_text(each.accuracy, points), marks.get(each.arm, "")),
                spread_text(gap.difference, signed_points) if gap else "baseline",
                won,
                Cell(spread_text(each.own_ranks, points), own_marks.get(each.arm, "")),
                spread_text(gap.at_own_ranks, signed_points) if gap else "baseline",
                mebi(each.download_bytes),
                mebi(each.upload_bytes),
                decimals(each.seconds, 1),
                runs_text(each),
            ]
        )
    head = [
        "arm",
        "learning rate",
        "accuracy, %",
        f"points over {group.baseline}",
        "seeds above",
        "own ranks, %",
        f"points over {group.baseline}",
        "down, MiB",
        "up, MiB",
        "seconds per run",
    ]
    caption = "Test accuracy after the last round, at the arm's full rank and at the clients' own ranks: the mean over "
    caption += "all clients of the accuracy of the slice that each receives. Mean ± standard deviation over (n) seeds; "
    caption += "differences are paired by seed. Traffic is the total over all clients and rounds."
    if any(each.method == ALONE for each in group.summaries):
        caption += " For a local-only arm, both are the clients' mean accuracy on the shared test data."
    return Table(caption, [*head, "finished"], rows)


def _energy_table(stage: Stage) -> Table:
    rounds = sorted({number for each in stage.summaries for number in each.energy_above})
    rows = [
        [
            _arm(each),
            spread_text(each.rho, lambda value: decimals(value, 3)),
            spread_text(each.effective_rank, lambda value: decimals(value, 1)),
            *(spread_text(each.energy_above[n], share) if n in each.energy_above else "" for n in rounds),
            spread_text(each.norm, lambda value: decimals(value, 2)),
        ]
        for each in stage.summaries
        if each.method not in WITHOUT_FEDERATION
    ]
    head = ["arm", "rho", "effective rank", *(f"above, round {number}" for number in rounds), "norm"]
    caption = "Energy of the global update. rho: its share within the smallest rank after the last round; "
    caption += "above: its share above the smallest rank. An arm with a single rank has no energy above it."
    return Table(caption, head, rows)


def _rank_table(stage: Stage) -> Table | None:
    ranks = sorted({rank for each in stage.summaries for rank in each.accuracy_at_rank})
    if len(ranks) < 2:
        return None
    marks = {
        (arm, rank): mark
        for group in stage.groups
        for rank in ranks
        for arm, mark in _marks(
            {each.arm: each.accuracy_at_rank[rank].mean for each in rivals_of(group.summaries) if rank in _ranks(each)}
        ).items()
        if mark == "best"
    }
    rows: list[list[str | Cell]] = [
        [_arm(each), *(_at_rank(each.accuracy_at_rank.get(rank), marks.get((each.arm, rank), "")) for rank in ranks)]
        for each in stage.summaries
    ]
    caption = (
        "Test accuracy, %, of the slice that a client of each rank receives after the last round. Methods that merge "
    )
    caption += "updates into the base model (flora, fedex-lora) have nearly the same accuracy at every rank."
    return Table(caption, ["arm", *(f"rank {rank}" for rank in ranks)], rows)


def _marks(values: Mapping[str, float]) -> Mapping[str, str]:
    """Mark the best and the worst arm. A tie for first or last place is not marked."""
    ordered = sorted(values, key=values.__getitem__)
    found = {}
    if len(ordered) > 1 and values[ordered[0]] < values[ordered[1]]:
        found[ordered[0]] = "worst"
    if len(ordered) > 1 and values[ordered[-1]] > values[ordered[-2]]:
        found[ordered[-1]] = "best"
    return found


def _ranks(summary: ArmSummary) -> tuple[int, ...]:
    return tuple(rank for rank, spread in summary.accuracy_at_rank.items() if spread.n)


def _at_rank(spread: Spread | None, mark: str) -> Cell:
    return Cell("") if spread is None else Cell(spread_text(spread, points), mark)


def _tuning_table(report: ExperimentReport) -> Table:
    rows = [
        [
            each.arm,
            f"{each.learning_rate:g}",
            each.decay,
            points(each.validation_accuracy),
            "at the edge of the grid" if each.at_the_edge else "",
        ]
        for each in report.choices
    ]
    tuning = report.experiment.tuning
    grid = f"learning rates {', '.join(f'{rate:g}' for rate in tuning.learning_rates)}; {', '.join(tuning.decays)}"
    caption = (
        f"The same grid for every arm ({grid}), seeds {', '.join(map(str, tuning.seeds))}, scored only on the clients' "
    )
    caption += f"validation splits, by {tuning.by}"
    caption += f" after at most {tuning.num_rounds} rounds" if tuning.num_rounds else ""
    caption += "; the test split was evaluated only after the choice."
    if any(arm.alone for arm in report.experiment.arms):
        caption += " In a local-only arm, each client is scored on its own validation split, which is easier."
    return Table(caption, ["arm", "chosen learning rate", "schedule", "validation, %", ""], rows)


def _grid_table(report: ExperimentReport) -> Table:
    """Return a table of the tuning metric at every grid point."""
    tuning = report.experiment.tuning
    what, text_of = ("loss", partial(decimals, places=3)) if tuning.by == "loss" else ("accuracy, %,", points)
    runs = {run.key: run for run in report.results.runs if run.key.stage == TUNING}
    found: dict[tuple[str, float, str], dict[int, float]] = {}
    for row in sorted(report.results.accuracy, key=lambda row: row.round):
        run = runs.get(row.key)
        if run and row.split == "validation" and row.rank == run.global_rank and row.round == run.rounds:
            at = (row.key.arm, row.key.learning_rate, row.key.decay)
            found.setdefault(at, {})[row.key.seed] = getattr(row, tuning.by)
    lost = {
        (key.arm, key.learning_rate, key.decay): run.status.partition(":")[0]
        for key, run in runs.items()
        if run.status != FINISHED
    }
    grid = [(rate, decay) for decay in tuning.decays for rate in tuning.learning_rates]

    def cell(arm: str, rate: float, decay: str) -> str:
        at = (arm, rate, decay)
        reached = text_of(fmean(found[at].values())) if at in found else ""
        return f"{lost[at]} {reached}".strip() if at in lost else reached

    rows = [[arm.name, *(cell(arm.name, *at) for at in grid)] for arm in report.experiment.tuned_arms]
    return Table(f"Validation {what} over the whole grid.", ["arm", *(f"{r:g} {d}" for r, d in grid)], rows)


def _arm(summary: ArmSummary) -> str:
    return f"{summary.arm} (reference)" if summary.is_reference else summary.arm

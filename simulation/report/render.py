"""An experiment's report as one self-contained, printable HTML file without scripts or external resources. Pure.

All text from a settings file or a run is escaped. The page and its plots follow the reader's light or dark mode.
"""

import json
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from html import escape
from statistics import fmean

from raflora.simulation.data.population import rank_counts
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.report.figures import draw_all
from raflora.simulation.report.findings import Finding, best_and_worst, findings_of
from raflora.simulation.report.gains import gains_table, summarize_gains
from raflora.simulation.report.page import STYLE
from raflora.simulation.report.plotting import inline_svg
from raflora.simulation.report.stages import Group, Stage, cpu_variant, stages_of
from raflora.simulation.report.summary import ArmSummary, Spread, differences, rivals_of
from raflora.simulation.report.tables import (
    Cell,
    decimals,
    mebi,
    points,
    runs_text,
    share,
    signed_points,
    spread_text,
    table_of,
)
from raflora.simulation.results import ALONE, WITHOUT_FEDERATION, Results
from raflora.simulation.schedule import BEST, FINISHED, TUNING, TuningChoice

_NAMED_MISSING = 5  # the number of missing runs listed by name; the others are only counted

_GLOSSARY = (
    "<p>Arm: a method with its settings, as one entry in the comparison. Reference: an arm in which all clients have "
    "the same rank. Slice: the part of the global adapter that a client of a lower rank receives. Own ranks: the mean "
    "over all clients of the accuracy of the slice that each receives. Energy: the squared singular values of the "
    "global update; rho is its share within the smallest rank, and the effective rank is the number of equally strong "
    "directions that would give the same spread. Down, up: the total download and upload of all clients in a run.</p>"
)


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
    arms = [arm.name for arm in report.experiment.arms]
    stages = stages_of(report.results, report.experiment, report.baseline)
    # Show the numbers before the findings, starting with the fairest stage: the tuned one, if there is one.
    first = stages[-1:]
    others = stages[:-1]
    sections = [_stage_section(report, stage, arms) for stage in first]
    sections.append(_findings_section(report, stages))
    sections += [_stage_section(report, stage, arms) for stage in others]
    if report.choices:
        sections.append(_tuning_section(report))
    sections.append(_settings_section(report))
    contents = " ".join(f'<a href="#{anchor}">{escape(title)}</a>' for anchor, title in _contents(report, stages))
    name = escape(report.experiment.name)
    return (
        '<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{name}: raflora experiment</title>\n<style>{STYLE}</style>\n</head>\n<body>\n<main>\n"
        f"{_header(report, stages)}\n<nav>{contents}</nav>\n{''.join(sections)}"
        f"<footer>{escape(report.made_with)}</footer>\n</main>\n</body>\n</html>\n"
    )


def _contents(report: ExperimentReport, stages: Sequence[Stage]) -> Iterable[tuple[str, str]]:
    for stage in stages[-1:]:
        yield stage.name, stage.title
    yield "findings", "When not to use it"
    for stage in stages[:-1]:
        yield stage.name, stage.title
    if report.choices:
        yield "tuning", "Tuning"
    yield "settings", "Settings"


def _header(report: ExperimentReport, stages: Sequence[Stage]) -> str:
    experiment = report.experiment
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
    facts += [f"accuracy: {experiment.accuracy_is}"] if experiment.accuracy_is else []
    lines = [f"<h1>{escape(experiment.name)}</h1>", f'<p class="facts">{escape(" · ".join(facts))}</p>']
    if experiment.description:
        lines.insert(1, "".join(f'<p class="lead">{_prose(part)}</p>' for part in experiment.description.split("\n\n")))
    if variant := cpu_variant(experiment):
        lines.append(f'<p class="warning">Run without a GPU, as the small variant: {escape(variant)}.</p>')
    if report.missing:
        lines.append(f'<p class="warning">{escape(_missing(report.missing))}</p>')
    if not stages:
        lines.append('<p class="warning">Only tuning runs are finished: there is nothing to compare yet.</p>')
    lines += [_leaders(stage) for stage in stages]
    return "\n".join(lines)


def _missing(names: Sequence[str]) -> str:
    named = "; ".join(names[:_NAMED_MISSING])
    more = len(names) - _NAMED_MISSING
    runs = "1 run is" if len(names) == 1 else f"{len(names)} runs are"
    return f"The experiment is incomplete: {runs} missing: {named}" + (f"; and {more} more." if more > 0 else ".")


def _prose(text: str) -> str:
    """Convert a description to HTML: text in backticks becomes code, and line breaks are ignored."""
    return re.sub(r"`([^`]+)`", r"<code>\1</code>", escape(" ".join(text.split())))


def _leaders(stage: Stage) -> str:
    if len(stage.groups) != 1:
        return ""  # a ranking across different settings would be meaningless
    found = best_and_worst(stage.summaries)
    if not found:
        return ""
    words = {
        "accuracy": "most accurate",
        "own ranks": "most accurate at the clients' own ranks",
        "effective rank": "highest effective rank",
        "download": "smallest download",
    }
    cards = "".join(
        f"<div><dt>{words[kind]}</dt><dd>{escape(best)}</dd><dd class='worst'>last: {escape(worst)}</dd></div>"
        for kind, (best, worst) in found.items()
    )
    return f'<p class="facts">{escape(stage.title)}, among arms of mixed ranks:</p><dl class="leaders">{cards}</dl>'


def _findings_section(report: ExperimentReport, stages: Sequence[Stage]) -> str:
    parts = [
        '<section id="findings"><h2>When not to use it: findings against and for raFLoRA</h2>',
        "<p>The findings are computed from this experiment's results; only arms with equal settings are compared. "
        "“Not significant” means that the 95 % Student's t interval of the differences, paired by seed, contains zero, "
        "or that there are fewer than three seeds. There is no correction for multiple comparisons, and the sampling "
        "error of the test set is not included.</p>",
        f"<details><summary>Glossary</summary>{_GLOSSARY}</details>",
    ]
    for stage in stages:
        found = findings_of(stage.summaries, report.choices if stage.name == BEST else ())
        if len(stages) > 1:
            parts.append(f"<h3>{escape(stage.title)}</h3>")
        shown = [each for each in found if not each.is_detail]
        parts.append(_sentences(shown) if shown else "<p>These results show nothing against or for raFLoRA.</p>")
        details = [each for each in found if each.is_detail]
        if details:
            parts.append(f"<details><summary>{len(details)} more, arm by arm</summary>{_sentences(details)}</details>")
    return "\n".join(parts) + "</section>\n"


def _sentences(found: Sequence[Finding]) -> str:
    return _list([each.sentence for each in found if each.is_against], "against") + _list(
        [each.sentence for each in found if not each.is_against], "for"
    )


def _list(sentences: Sequence[str], kind: str) -> str:
    if not sentences:
        return ""
    return f'<ul class="{kind}">' + "".join(f"<li>{escape(sentence)}</li>" for sentence in sentences) + "</ul>"


def _stage_section(report: ExperimentReport, stage: Stage, arms: Sequence[str]) -> str:
    parts = [f'<section id="{stage.name}"><h2>{escape(stage.title)}</h2>']
    for group in stage.groups:
        if len(stage.groups) > 1:
            parts.append(f"<h3>{escape(group.title)}</h3>")
        parts.append(_accuracy_table(group))
    parts += [
        gains_table(summarize_gains(report.results.of_stage(stage.name))),
        _energy_table(stage),
        _rank_table(stage),
    ]
    for plot in draw_all(report.results.of_stage(stage.name), arms):
        drawn = inline_svg(plot, f"{stage.name}-{plot.name}")
        caption = f"<figcaption><b>{escape(plot.title)}.</b> {escape(plot.caption)}</figcaption>"
        parts.append(f'<figure id="{stage.name}-{plot.name}">{drawn}{caption}</figure>')
    return "\n".join(parts) + "</section>\n"


def _accuracy_table(group: Group) -> str:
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
    return table_of(caption, [*head, "finished"], rows)


def _energy_table(stage: Stage) -> str:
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
    return table_of(caption, head, rows)


def _rank_table(stage: Stage) -> str:
    ranks = sorted({rank for each in stage.summaries for rank in each.accuracy_at_rank})
    if len(ranks) < 2:
        return ""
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
    return table_of(caption, ["arm", *(f"rank {rank}" for rank in ranks)], rows)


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


def _tuning_section(report: ExperimentReport) -> str:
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
    chosen = table_of(caption, ["arm", "chosen learning rate", "schedule", "validation, %", ""], rows)
    return f'<section id="tuning"><h2>Tuning</h2>{chosen}{_grid_table(report)}</section>\n'


def _grid_table(report: ExperimentReport) -> str:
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
    return table_of(f"Validation {what} over the whole grid.", ["arm", *(f"{r:g} {d}" for r, d in grid)], rows)


def _settings_section(report: ExperimentReport) -> str:
    # The data folder matters only on this machine, and a report is meant to be shared.
    dumped = report.experiment.model_dump(mode="json", exclude_defaults=True, exclude={"data": {"folder"}})
    settings = json.dumps(dumped, indent=2)
    return (
        '<section id="settings"><h2>Settings</h2>'
        "<p>The numbers behind every table and plot are in the results folder: runs.csv, rounds.csv, partitions.csv, "
        "accuracy.csv and, with [home], gains.csv.</p>"
        f"<details><summary>Everything that differs from the defaults</summary><pre>{escape(settings)}</pre></details>"
        "</section>\n"
    )


def _arm(summary: ArmSummary) -> str:
    return f"{summary.arm} (reference)" if summary.is_reference else summary.arm

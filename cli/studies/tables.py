"""Simulation results as rich tables and as JSON. All functions are pure."""

import math
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from typing import Any

from rich.cells import cell_len
from rich.console import Console, ConsoleOptions, Group, RenderableType, RenderResult
from rich.table import Table
from rich.text import Text

from raflora.cli.support.formatting import plain
from raflora.cli.support.output import GAP, finite, open_table
from raflora.common.text.formatting import human_bytes
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.report.findings import findings_of
from raflora.simulation.report.gains import GainSummary, summarize_gains
from raflora.simulation.report.stages import Group as ArmGroup
from raflora.simulation.report.stages import cpu_variant, stages_of
from raflora.simulation.report.summary import ArmSummary, differences
from raflora.simulation.report.tables import decimals, points, runs_text, share, signed_points, spread_text
from raflora.simulation.runner import ExperimentOutcome, missing_runs, name_of
from raflora.simulation.schedule import BEST

_MAX_FINDINGS = 12  # in the terminal; the HTML report lists all findings
# The order in which columns are dropped in a narrow terminal. The arm, its accuracies and its runs always stay.
_DROP_ORDER = ("effective rank", "rho", "down", "above r1", "own over", "over")


def outcome_screen(experiment: ExperimentConfig, outcome: ExperimentOutcome, baseline: str = "") -> Group:
    """Render one table per stage and setting."""
    parts: list[RenderableType] = []
    for stage in stages_of(outcome.results, experiment, baseline):
        parts += [Text(), Text(stage.title, style="bold")]
        for group in stage.groups:
            if len(stage.groups) > 1:
                parts.append(Text(f"\n{plain(group.title)}"))
            parts.append(ArmsTable(group))
        if gains := summarize_gains(outcome.results.of_stage(stage.name)):
            parts += [Text("\nGain over local-only training, on each client's test split", style="bold"), _gains(gains)]
    if parts and experiment.accuracy_is:
        parts.append(Text(f"accuracy: {experiment.accuracy_is}", style="dim"))
    if not parts:
        parts.append(Text("\nOnly tuning runs have finished, so there is nothing to compare yet.", style="yellow"))
    return Group(*parts)


def _gains(summaries: Sequence[GainSummary]) -> Table:
    table = open_table()
    for heading in ("arm", "local %", "global %", "personalized %", "kept %", "gain", "worse than local"):
        table.add_column(heading, justify="left" if heading == "arm" else "right")
    for each in summaries:
        accuracies = (each.alone, each.together, each.home, each.kept)
        table.add_row(
            Text(plain(each.arm), "bold"),
            *(Text(points(spread.mean)) for spread in accuracies),
            Text(signed_points(each.gained.mean)),
            Text(f"global {points(each.worse_together.mean)} %, kept {points(each.worse_kept.mean)} %"),
        )
    return table


def findings_screen(experiment: ExperimentConfig, outcome: ExperimentOutcome, baseline: str = "") -> Group:
    """Render up to a dozen findings of the last stage, against and in favor of raFLoRA."""
    stages = stages_of(outcome.results, experiment, baseline)
    if not stages:
        return Group()
    found = findings_of(stages[-1].summaries, outcome.choices if stages[-1].name == BEST else ())
    shown = [each for each in found if not each.is_detail][:_MAX_FINDINGS]
    lines = [
        Text(f"{'!' if each.is_against else ' '} {plain(each.sentence)}", style="yellow" if each.is_against else "")
        for each in shown
    ]
    if len(shown) < len(found):
        lines.append(Text(f"  and {len(found) - len(shown)} more in the report of `raflora compare`", style="dim"))
    return Group(Text(), Text("Findings (those against raFLoRA first)", style="bold"), *lines)


@dataclass(frozen=True)
class ArmsTable:
    """A table with one row per arm, summarized over seeds. Columns that do not fit are named below the table."""

    group: ArmGroup

    def __rich_console__(self, console: Console, options: ConsoleOptions) -> RenderResult:
        """Render the table for the available width."""
        columns = _columns(self.group)
        left_out = []
        for name in _DROP_ORDER:
            if sum(each.width + GAP for each in columns) - GAP <= options.max_width:
                break
            left_out += [each.heading for each in columns if each.name == name]
            columns = [each for each in columns if each.name != name]
        table = open_table()
        for each in columns:
            is_arm = each.name == "arm"
            table.add_column(
                Text(each.heading), justify="left" if is_arm else "right", no_wrap=is_arm, width=each.width
            )
        for cells in zip(*(each.cells for each in columns), strict=True):
            table.add_row(*cells)
        yield table
        if left_out:
            yield Text(f"hidden to fit the terminal: {', '.join(left_out)}", style="dim")


@dataclass(frozen=True)
class _Column:
    name: str
    heading: str
    cells: Sequence[Text]

    @property
    def width(self) -> int:
        """The minimum width. Cells never wrap, but a heading may wrap between words."""
        words = self.heading.split() if self.name != "arm" else [self.heading]
        return max(map(cell_len, (*words, *(cell.plain for cell in self.cells))))


def _columns(group: ArmGroup) -> list[_Column]:
    arms = group.summaries
    gaps = {each.arm: each for each in differences(arms, group.baseline)}
    over = [gaps.get(each.arm) for each in arms]
    return [
        _Column("arm", "arm", [Text(plain(each.arm), style="dim" if each.is_reference else "bold") for each in arms]),
        _Column("accuracy", "accuracy %", [Text(spread_text(each.accuracy, points)) for each in arms]),
        _Column(
            "over",
            f"vs. {plain(group.baseline)}",
            [Text(spread_text(gap.difference, signed_points) if gap else "") for gap in over],
        ),
        _Column("own rank", "own rank %", [Text(spread_text(each.own_ranks, points)) for each in arms]),
        _Column(
            "own over",
            f"own rank vs. {plain(group.baseline)}",
            [Text(spread_text(gap.at_own_ranks, signed_points) if gap else "") for gap in over],
        ),
        _Column("rho", "rho", [Text("" if each.is_reference else decimals(each.rho.mean, 3)) for each in arms]),
        _Column("effective rank", "effective rank", [Text(decimals(each.effective_rank.mean, 1)) for each in arms]),
        _Column("above r1", "above r1", [Text(_above(each)) for each in arms]),
        _Column("down", "down", [Text(_bytes(each.download_bytes)) for each in arms]),
        _Column("runs", "runs", [Text(runs_text(each), style="yellow" if each.lost else "") for each in arms]),
    ]


def _above(summary: ArmSummary) -> str:
    last = 0 if summary.is_reference else max(summary.energy_above, default=0)
    return share(summary.energy_above[last].mean) if last else ""


def _bytes(size: float) -> str:
    return human_bytes(int(size)) if math.isfinite(size) else ""


def outcome_json(experiment: ExperimentConfig, outcome: ExperimentOutcome, baseline: str = "") -> dict[str, Any]:
    """Return the results as JSON data, including the details that the tables omit. Unmeasured values are None."""
    stages = []
    for stage in stages_of(outcome.results, experiment, baseline):
        found = findings_of(stage.summaries, outcome.choices if stage.name == BEST else ())
        groups = [
            {
                "setting": group.setting,
                "baseline": group.baseline,
                "differences": [
                    asdict(each) | {"is_clear": each.is_clear, "is_clear_at_own_ranks": each.at_own_ranks.is_clear}
                    for each in differences(group.summaries, group.baseline)
                ],
            }
            for group in stage.groups
        ]
        stages.append(
            {
                "stage": stage.name,
                "title": stage.title,
                "arms": [asdict(each) for each in stage.summaries],
                "groups": groups,
                "findings": [asdict(each) for each in found],
                "gains": [asdict(each) for each in summarize_gains(outcome.results.of_stage(stage.name))],
            }
        )
    content = {
        "experiment": experiment.name,
        "cpu_variant": cpu_variant(experiment),
        "stages": stages,
        "choices": [asdict(choice) for choice in outcome.choices],
        "failures": [{"run": name_of(plan), "why": sentence} for plan, sentence in outcome.failures],
        "missing": [name_of(plan) for plan in missing_runs(experiment, outcome)],
    }
    cleaned: dict[str, Any] = finite(content)
    return cleaned

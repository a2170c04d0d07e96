"""Benchmark results with their targets, rendered as terminal tables, JSON, Markdown and CSV.

A figure that could not be measured has the value NaN and a note with the reason. Reports still list it.
"""

import csv
import io
import json
import math
import statistics
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.table import Table

from benchmarks.common.turns import Median

type Say = Callable[[str], None]  # a progress callback
DOCS = Path(__file__).parents[2] / "docs"
_WIDE = 170
NOT_MEASURED = Median(math.nan, math.nan, math.nan)
_BEGIN = "<!-- bench:{part}: begin; measured, not written by hand -->"
_END = "<!-- bench:{part}: end -->"


@dataclass(frozen=True)
class Goal:
    """An internal target: the required value (`bar`), an optional stretch value (`goal`), and the better direction."""

    bar: float
    goal: float | None = None  # the stretch value
    at_least: bool = True

    def says(self, value: float) -> str:
        """Classify a measured value as 'goal', 'bar' or 'below'."""
        for name, limit in (("goal", self.goal), ("bar", self.bar)):
            if limit is not None and ((value >= limit) if self.at_least else (value <= limit)):
                return name
        return "below"

    @property
    def limits(self) -> tuple[str, str]:
        """The required and the stretch value as text, such as 'at least 60' or 'at most 5'."""
        word = "at least" if self.at_least else "at most"
        return f"{word} {number(self.bar)}", "" if self.goal is None else f"{word} {number(self.goal)}"


def at_most(bar: float, goal: float | None = None) -> Goal:
    """Create a target for which lower values are better."""
    return Goal(bar, goal, at_least=False)


@dataclass(frozen=True)
class Figure:
    """One row of a report: a measured ratio or quantity, and its target."""

    part: str  # the benchmark part, which selects the table
    name: str  # a stable key, which the baseline and benchmarks/README.md refer to
    value: Median
    unit: str  # "x", "of raw TCP", "MB", "s", ...
    goal: Goal | None = None
    note: str = ""  # what was compared, in words

    @property
    def is_measured(self) -> bool:
        """Whether the figure has a value."""
        return not math.isnan(self.value.median)

    @property
    def verdict(self) -> str:
        """'goal', 'bar', 'below' or 'not measured'. It is empty for a measured figure without a target."""
        if not self.is_measured:
            return "not measured"
        return self.goal.says(self.value.median) if self.goal else ""

    @property
    def quantity(self) -> str:
        """The median with its unit."""
        return f"{number(self.value.median)} {self.unit}".rstrip()


def once(part: str, name: str, value: float, unit: str, goal: Goal | None = None, *, note: str = "") -> Figure:
    """Create a figure from a single measurement."""
    return Figure(part, name, Median.of([value]), unit, goal, note)


def percentiles(part: str, name: str, seconds: Iterable[float], goal: Goal | None = None) -> list[Figure]:
    """Median, 99th percentile and largest, in milliseconds; the goal is the 99th percentile's."""
    ordered = sorted(1000 * value for value in seconds)
    return [
        once(part, f"{name}, median", statistics.median(ordered), "ms"),
        once(part, f"{name}, 99th percentile", ordered[round(0.99 * (len(ordered) - 1))], "ms", goal),
        once(part, f"{name}, largest of {len(ordered)}", ordered[-1], "ms"),
    ]


@dataclass(frozen=True)
class BenchReport:
    """The results of one benchmark run."""

    setting: Mapping[str, object]
    figures: Sequence[Figure]
    worse: Sequence[str] = ()  # descriptions of the regressions

    @property
    def parts(self) -> Mapping[str, list[Figure]]:
        """The figures by part, in the order in which they were measured."""
        parts: dict[str, list[Figure]] = {}
        for figure in self.figures:
            parts.setdefault(figure.part, []).append(figure)
        return parts

    @property
    def sentences(self) -> list[str]:
        """Warnings about figures that miss their target, were not measured or are worse than the baseline."""
        said = []
        for figure in self.figures:
            name = f"{figure.part}: {figure.name}"
            if not figure.is_measured:
                said.append(f"Not measured: {name}. {figure.note}")
            elif figure.goal and figure.verdict == "below":
                said.append(f"Below the bar: {name} is {figure.quantity}; {figure.goal.limits[0]} was asked.")
        return said + [f"Worse than recorded: {sentence}" for sentence in self.worse]


def tell(report: BenchReport, output_format: str) -> None:
    """Print the report as text or JSON."""
    if output_format == "json":
        print(json_of(report))
        return
    for part, figures in report.parts.items():
        columns = ("figure", "median", "lowest to highest", "bar", "goal", "reached")
        print_table(columns, [(figure.name, *_cells(figure)) for figure in figures], title=part)
    print("\n".join([*report.sentences, in_words(report.setting)]))


def print_table(columns: Sequence[str], rows: Iterable[Sequence[str]], **more: Any) -> None:
    """Print a table whose first column holds the labels. `more` is passed to rich's Table."""
    table = Table(title_justify="left", **more)
    for column in columns:
        table.add_column(column, justify="left" if column == columns[0] else "right", overflow="fold")
    for row in rows:
        table.add_row(*row)
    # A file or a pipe has no terminal width.
    (Console() if sys.stdout.isatty() else Console(width=_WIDE)).print(table)


def json_of(report: BenchReport) -> str:
    """Render the whole report as JSON."""
    figures = [_plain(figure) for figure in report.figures]
    return json.dumps({"setting": dict(report.setting), "figures": figures, "said": report.sentences}, indent=1)


def in_words(setting: Mapping[str, object]) -> str:
    """Render the date, hardware and versions as one line."""
    return "; ".join(f"{name} {value}" for name, value in setting.items())


def markdown_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Render a Markdown table."""
    return "\n".join(f"| {' | '.join(map(str.strip, cells))} |" for cells in (columns, ["---"] * len(columns), *rows))


def machine_of(setting: Mapping[str, object]) -> str:
    """Describe the hardware. The date and the versions appear only in the CSV files."""
    known = [str(setting[name]) for name in ("processor", "memory") if name in setting]
    return ", ".join([f"{setting.get('cores', '?')} cores", *known])


def csv_of(report: BenchReport, part: str) -> str:
    """Render all figures of one part as CSV, with their targets and notes."""
    rows = [
        (
            figure.name,
            *(number(value) if figure.is_measured else "" for value in astuple(figure.value)),
            figure.unit,
            *(figure.goal.limits if figure.goal else ("", "")),
            figure.verdict,
            figure.note,
        )
        for figure in report.parts[part]
    ]
    columns = ("figure", "median", "lowest", "highest", "unit", "bar", "goal", "reached", "note")
    return csv_text(f"make bench ONLY={part}", report.setting, columns, rows)


def csv_text(
    command: str, setting: Mapping[str, object], columns: Sequence[str], rows: Iterable[Sequence[object]]
) -> str:
    """Render a CSV file whose first line is a comment with the command and the machine."""
    file = io.StringIO()
    file.write(f"# {command}: {', '.join(f'{name} {value}' for name, value in setting.items())}\n")
    writer = csv.writer(file, lineterminator="\n")
    writer.writerow(columns)
    writer.writerows(rows)
    return file.getvalue()


def write_part(docs: Path, part: str, *, markdown: str, csv_content: str) -> None:
    """Update one part's section of benchmarks/README.md, and its CSV file."""
    page = docs.parent / "benchmarks" / "README.md"
    page.write_text(with_tables(page.read_text(encoding="utf-8"), {part: markdown}), encoding="utf-8")
    (docs / "performance").mkdir(exist_ok=True)
    (docs / "performance" / f"{part}.csv").write_text(csv_content, encoding="utf-8")


def with_tables(page: str, tables: Mapping[str, str]) -> str:
    """Replace the text between each part's markers with its table. Raises ValueError if a marker is missing."""
    for part, table in tables.items():
        begin = _BEGIN.format(part=part)
        end = _END.format(part=part)
        before, found, rest = page.partition(begin)
        _, closed, after = rest.partition(end)
        if not (found and closed):
            raise ValueError(f"the page has no place for {part}: {begin!r} and {end!r} are needed")
        page = f"{before}{begin}\n\n{table}\n\n{end}{after}"
    return page


def number(value: float) -> str:
    """Format a value with three significant digits, or as an integer with thousands separators from 100 on."""
    if value == 0 or 1e-3 <= abs(value) < 100:
        return f"{value:.3g}"
    return f"{value:,.0f}" if abs(value) >= 100 else f"{value:.1e}"


def _cells(figure: Figure) -> Sequence[str]:
    limits = figure.goal.limits if figure.goal else ("", "")
    value = figure.value
    if not figure.is_measured:
        return ("", "", *limits, figure.verdict)
    # A quantity that was taken once, such as an error, has no spread.
    spread = f"{number(value.low)} to {number(value.high)}" if value.low != value.high else ""
    return (figure.quantity, spread, *limits, figure.verdict)


def _plain(figure: Figure) -> dict[str, Any]:
    return {
        "part": figure.part,
        "name": figure.name,
        "unit": figure.unit,
        "value": vars(figure.value) if figure.is_measured else None,
        "goal": vars(figure.goal) if figure.goal else None,
        "reached": figure.verdict,
        "note": figure.note,
    }

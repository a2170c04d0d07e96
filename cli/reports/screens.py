"""The metrics report and the data report as rich renderables. All functions are pure and sanitize every name."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import pairwise

from rich.console import Group, RenderableType
from rich.text import Text

from raflora.cli.reports.data_text import data_text_of
from raflora.cli.reports.metrics_text import Chart, TextTable, text_of
from raflora.cli.support.formatting import plain
from raflora.cli.support.output import open_table
from raflora.v1 import status_pb2 as pb

_MAX_CLASSES = 20
_MAX_MATRIX = 10
_MAX_SITES = 6
_CLASS_COLUMNS = 5  # of the per-class table; the areas stand under the curves
# In Braille cells of 2 x 4 dots.
_PLOT_WIDTH = 28
_PLOT_HEIGHT = 7
_BRAILLE = 0x2800
_DOTS = ((1, 2, 4, 64), (8, 16, 32, 128))


def metrics_screen(report: pb.MetricsReport, *, is_brief: bool = False, title: str = "") -> Group:
    """Render a report. The brief form, for a display that must fit the terminal, has only the summary."""
    text = text_of(report, max_classes=_MAX_CLASSES, max_matrix=_MAX_MATRIX)
    parts: list[RenderableType] = [
        Text(),
        Text(title or text.title, style="bold"),
        *(Text(plain(s)) for s in text.summary),
    ]
    parts += [Text(plain(note), style="yellow") for note in text.notes]
    if text.overall and text.classes and text.confusion and not is_brief:
        rows = tuple(row[:_CLASS_COLUMNS] for row in text.classes.rows)
        classes = replace(text.classes, columns=text.classes.columns[:_CLASS_COLUMNS], rows=rows)
        for table in (text.overall, classes, text.confusion):
            parts += _table(table)
        parts += _plots(text.charts)
        parts.append(Text(text.glossary, style="dim"))
    return Group(*parts)


def data_screen(report: pb.DataReport) -> Group:
    """Render the data report, with the findings first."""
    text = data_text_of(report, max_columns=_MAX_SITES)
    parts: list[RenderableType] = [Text(f"! {plain(finding)}", style="yellow") for finding in text.findings]
    if not parts:
        parts.append(Text("No problems found in the counts that the sites report."))
    for table in text.tables:
        parts += _table(table)
    return Group(*parts, *([Text()] if text.notes else []), *(Text(plain(note), style="dim") for note in text.notes))


def _table(content: TextTable) -> Iterator[RenderableType]:
    table = open_table()
    for place, heading in enumerate(content.columns):
        table.add_column(Text(plain(heading)), justify="right" if place else "left", overflow="fold")
    for row in content.rows:
        table.add_row(*(Text(plain(cell)) for cell in row))
    yield from (Text(), Text(content.title, style="bold"), table)


def _plots(charts: Sequence[Chart]) -> Iterator[RenderableType]:
    """Yield both curves of the class with the lowest PR-AUC, side by side."""
    if not charts:
        return
    weakest = min(range(len(charts[1].lines)), key=lambda place: charts[1].lines[place][1])
    table = open_table()
    for chart in charts:
        table.add_column(f"{chart.y_name}; {chart.lines[weakest][1]}", no_wrap=True)
    table.add_row(*(Text(_plot(chart.lines[weakest][2], chart.x_name)) for chart in charts))
    title = f'ROC and precision-recall curves of "{plain(charts[0].lines[weakest][0])}"'
    yield from (Text(), Text(title, style="bold"), table)


def _plot(points: Sequence[tuple[float, float]], x_name: str) -> str:
    cells = [[0] * _PLOT_WIDTH for _ in range(_PLOT_HEIGHT)]
    right = 2 * _PLOT_WIDTH - 1
    bottom = 4 * _PLOT_HEIGHT - 1
    dots = [(min(1.0, max(0.0, x)) * right, (1 - min(1.0, max(0.0, y))) * bottom) for x, y in points]
    for (x0, y0), (x1, y1) in pairwise(dots):
        steps = int(max(abs(x1 - x0), abs(y1 - y0))) + 1
        for step in range(steps + 1):
            x = round(x0 + (x1 - x0) * step / steps)
            y = round(y0 + (y1 - y0) * step / steps)
            cells[y // 4][x // 2] |= _DOTS[x % 2][y % 4]
    ticks = {0: "1", _PLOT_HEIGHT - 1: "0"}
    lines = [
        f"{ticks.get(place, ' ')}│{''.join(chr(_BRAILLE + cell) if cell else ' ' for cell in row)}"
        for place, row in enumerate(cells)
    ]
    return "\n".join([*lines, f"  0{x_name:^{_PLOT_WIDTH - 2}}1"])

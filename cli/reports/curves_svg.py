"""The ROC and precision-recall curves of a model card, as one SVG image. Class names are escaped."""

from collections.abc import Iterator, Sequence
from html import escape

from raflora.cli.reports.metrics_text import Chart, Points
from raflora.common.text.formatting import plain

_COLORS = ("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#b07d00", "#3f9fd8", "#7a5fb5", "#6b7280")
# In pixels.
_SIDE = 280
_LEFT = 56
_TOP = 36
_WIDTH = 380
_LINE = 18
_MAX_NAME_CHARS = 28


def svg_of(charts: Sequence[Chart]) -> str:
    """Draw the charts side by side, each with its legend."""
    width = _WIDTH * len(charts)
    height = _TOP + _SIDE + 56 + _LINE * max(len(chart.lines) for chart in charts)
    groups = (
        f'<g transform="translate({_LEFT + place * _WIDTH} {_TOP})">{"".join(_shapes(chart))}</g>'
        for place, chart in enumerate(charts)
    )
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" '
        f'font-size="12"><rect width="100%" height="100%" fill="#fff"/>{"".join(groups)}</svg>\n'
    )


def _shapes(chart: Chart) -> Iterator[str]:
    yield f'<text y="-14" font-weight="bold">{chart.title}</text>'
    for tick in (0, 0.25, 0.5, 0.75, 1):
        yield _line(((tick, 0), (tick, 1)), 'stroke="#ddd"') + _line(((0, tick), (1, tick)), 'stroke="#ddd"')
        yield f'<text x="{tick * _SIDE}" y="{_SIDE + 16}" text-anchor="middle">{tick}</text>'
        yield f'<text x="-6" y="{(1 - tick) * _SIDE + 4}" text-anchor="end">{tick}</text>'
    yield f'<text x="{_SIDE / 2}" y="{_SIDE + 34}" text-anchor="middle">{chart.x_name}</text>'
    yield f'<text transform="translate(-40 {_SIDE / 2}) rotate(-90)" text-anchor="middle">{chart.y_name}</text>'
    yield _line(chart.chance, 'stroke="#888" stroke-dasharray="4"')
    for place, ((name, area, points), color) in enumerate(zip(chart.lines, _COLORS, strict=False)):
        yield _line(points, f'stroke="{color}" stroke-width="2"')
        label = escape(plain(name, _MAX_NAME_CHARS))
        yield f'<text y="{_SIDE + 56 + place * _LINE}" fill="{color}">{label}: {area}</text>'


def _line(points: Points, style: str) -> str:
    corners = " ".join(f"{x * _SIDE:.1f},{(1 - y) * _SIDE:.1f}" for x, y in points)
    return f'<polyline points="{corners}" fill="none" {style}/>'

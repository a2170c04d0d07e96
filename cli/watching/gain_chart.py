"""The chart of the sites' gains over local-only training, for the terminal and the dashboard. Pure."""

from dataclasses import dataclass

from rich.console import Group
from rich.table import Table
from rich.text import Text

from raflora.cli.reports.metrics_text import gains_words, mean_scope
from raflora.cli.support.formatting import plain
from raflora.cli.watching.advice import count_unreported_gains
from raflora.cli.watching.gains import format_gain
from raflora.v1 import status_pb2 as pb

MAX_BARS = 6
_WIDTH = 21  # cells
_VERDICTS = {"better": "better", "worse": "worse", "unclear": "inconclusive"}
_STYLES = {"better": "green", "worse": "red", "unclear": "dim"}


@dataclass(frozen=True)
class Bar:
    """One site's gain. `low`, `value` and `high` are places on the chart's axis, from 0 to 1."""

    site: str
    low: float
    value: float
    high: float
    outcome: str  # a key of _VERDICTS
    figure: str
    verdict: str


@dataclass(frozen=True)
class GainChart:
    """The smallest gains, since they show where joining has not paid off."""

    caption: str
    bars: tuple[Bar, ...]
    zero: float  # the place of no gain


def gain_chart(status: pb.FederationStatus) -> GainChart:
    """Lay out the chart. A coordinator of an earlier release sends no site's gain, so its chart has no bars."""
    gains = status.gains
    shown = gains.site_gains[:MAX_BARS]
    ends = [0.0, *(end for site in shown for end in _interval(site.gain))]
    start = min(ends)
    length = (max(ends) - start) or 1.0
    bars = []
    for site in shown:
        low, value, high = _interval(site.gain)
        outcome = "unclear" if abs(value) <= site.gain.give_or_take else "better" if value > 0 else "worse"
        metric = site.gain.metric_name or "accuracy"
        figure = format_gain(site.gain) + f" {metric}" * (metric != gains.metric_name)
        verdict = _VERDICTS[outcome] + ", lower loss" * site.has_lower_loss
        low, value, high = ((each - start) / length for each in (low, value, high))
        bars.append(Bar(site.client_id, low, value, high, outcome, figure, verdict))
    return GainChart(_caption(status, len(bars)), tuple(bars), abs(start) / length)


def chart_screen(chart: GainChart) -> Group:
    """Render the caption and one row per site, such as "bank-a  ───│███───  +4.1 ± 9.0  inconclusive"."""
    table = Table.grid(padding=(0, 2))
    table.add_column(overflow="fold")
    table.add_column(no_wrap=True)
    table.add_column(justify="right")
    table.add_column()
    for bar in chart.bars:
        cells = Text(_drawn(bar, chart.zero), _STYLES[bar.outcome]), Text(plain(bar.figure)), bar.verdict
        table.add_row(Text(plain(bar.site)), *cells)
    return Group(Text(chart.caption), *([table] if chart.bars else []))


def _caption(status: pb.FederationStatus, num_bars: int) -> str:
    """State the mean gain, and count the sites as far as the bars do not show them."""
    gains = status.gains
    silent = count_unreported_gains(status)
    mean, rest = gains_words(gains, silent)
    if num_bars == gains.sites:
        rest = mean_scope(gains) + f"; {silent} more did not report" * bool(silent)
    elif num_bars:
        rest += f". The {num_bars} smallest gains"
    if gains.metric_name == status.summary.score.metric:  # the headline has named it
        rest = rest.removeprefix(f" of {gains.metric_name}")
    return f"Gain over local-only training: {mean}{rest}"


def _interval(gain: pb.Gain) -> tuple[float, float, float]:
    difference = (gain.together if gain.kept == "together" else gain.home) - gain.alone
    return difference - gain.give_or_take, difference, difference + gain.give_or_take


def _drawn(bar: Bar, zero: float) -> str:
    """Draw a bar from 0 to the gain, over a line for its 95 % interval."""
    low, value, high, axis = (round(place * (_WIDTH - 1)) for place in (bar.low, bar.value, bar.high, zero))
    cells = dict.fromkeys(range(low, high + 1), "─")
    cells |= dict.fromkeys(range(min(axis, value), max(axis, value) + 1), "█")
    cells[axis] = "│"
    return "".join(cells.get(place, " ") for place in range(_WIDTH))

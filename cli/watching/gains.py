"""The display of each site's gain over local-only training."""

from collections.abc import Mapping

from rich.console import Group
from rich.table import Table
from rich.text import Text

from raflora.cli.support.formatting import NOTHING, percent, plain
from raflora.cli.support.output import open_table
from raflora.cli.watching.gain_chart import Bar, GainChart, SiteGain, format_gain
from raflora.v1 import status_pb2

_KEPT = {"alone": "local-only", "together": "global", "home": "personalized"}  # column heading by Gain.kept value
_WIDTH = 21  # cells
_STYLES = {"better": "green", "worse": "red", "unclear": "dim"}


def gain_of(client: status_pb2.ClientSummary) -> str:
    """Format a client's gain, or return "-" if the site does not report one."""
    if not client.HasField("gain"):
        return NOTHING
    return f"{format_gain(client.gain)} {plain(client.gain.metric_name)}".rstrip()


def gains_table(gains: Mapping[str, SiteGain]) -> Table:
    """Return a table of each site's three scores and the gain of the kept adapter over the local-only baseline."""
    table = open_table("site", ">local-only", ">global", ">personalized", "keeps", ">gain (points)")
    for site, gain in sorted(gains.items()):
        shares = map(percent, (gain.alone, gain.together, gain.home))
        better = "0.0" if gain.kept == "alone" else format_gain(gain)
        table.add_row(Text(plain(site)), *shares, _KEPT.get(gain.kept, NOTHING), better)
    return table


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
    caption = Text(chart.caption)
    return Group(caption, table, Text(chart.scale, "dim")) if chart.bars else Group(caption)


def _drawn(bar: Bar, zero: float) -> str:
    """Draw a bar from 0 to the gain, over a line for its 95 % interval."""
    low, value, high, axis = (round(place * (_WIDTH - 1)) for place in (bar.low, bar.value, bar.high, zero))
    cells = dict.fromkeys(range(low, high + 1), "─")
    cells |= dict.fromkeys(range(min(axis, value), max(axis, value) + 1), "█")
    cells[axis] = "│"
    return "".join(cells.get(place, " ") for place in range(_WIDTH))

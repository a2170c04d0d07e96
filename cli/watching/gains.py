"""The display of each site's gain over local-only training."""

from collections.abc import Mapping
from typing import Protocol

from rich.table import Table
from rich.text import Text

from raflora.cli.reports.metrics_text import gains_words
from raflora.cli.support.formatting import NOTHING, percent, plain
from raflora.cli.support.output import open_table
from raflora.v1 import status_pb2

_KEPT = {"alone": "local-only", "together": "global", "home": "personalized"}  # column heading by Gain.kept value


def gains_line(gains: status_pb2.GainsSummary, silent: int = 0) -> Text:
    """Render "Gain over local-only training: +4.1 points of accuracy; 7 of 10 sites better, 3 inconclusive".

    `silent` is the number of sites that report no gain.
    """
    mean, rest = gains_words(gains, silent)
    return Text.assemble(("Gain over local-only training: ", "dim"), (mean, "bold"), rest)


class SiteGain(Protocol):
    """A site's gain, read from the site's own file or from the coordinator."""

    @property
    def alone(self) -> float:
        """The local-only baseline's score, from 0 to 1, on the site's test records."""
        ...

    @property
    def together(self) -> float:
        """The global adapter's score on the same records."""
        ...

    @property
    def home(self) -> float:
        """The personalized adapter's score on the same records."""
        ...

    @property
    def give_or_take(self) -> float:
        """The half-width of the gain's 95% confidence interval."""
        ...

    @property
    def kept(self) -> str:
        """Which of the three adapters the site keeps."""
        ...


def format_gain(gain: SiteGain) -> str:
    """Format a gain in percentage points, such as "+4.1 ± 2.0"."""
    federated = gain.together if gain.kept == "together" else gain.home
    # Subtract the rounded scores, so that the gain matches the numbers displayed next to it.
    return f"{round(100 * federated, 1) - round(100 * gain.alone, 1):+.1f} ± {100 * gain.give_or_take:.1f}"


def gain_of(client: status_pb2.ClientSummary) -> str:
    """Format a client's gain, or return "-" if the site does not report one."""
    if not client.HasField("gain"):
        return NOTHING
    return f"{format_gain(client.gain)} {plain(client.gain.metric_name)}".rstrip()


def gains_table(gains: Mapping[str, SiteGain]) -> Table:
    """Return a table of each site's three scores and the gain of the kept adapter over the local-only baseline."""
    table = open_table()
    table.add_column("site")
    for column in ("local-only", "global", "personalized"):
        table.add_column(column, justify="right")
    table.add_column("keeps")
    table.add_column("gain (points)", justify="right")
    for site, gain in sorted(gains.items()):
        shares = map(percent, (gain.alone, gain.together, gain.home))
        better = "0.0" if gain.kept == "alone" else format_gain(gain)
        table.add_row(Text(plain(site)), *shares, _KEPT.get(gain.kept, NOTHING), better)
    return table

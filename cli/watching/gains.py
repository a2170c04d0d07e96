"""What sites gained over training alone, as people read it."""

from collections.abc import Mapping
from typing import Protocol

from rich.table import Table
from rich.text import Text

from raflora.cli.support.formatting import NOTHING, counted, percent, plain
from raflora.cli.support.output import open_table
from raflora.v1 import status_pb2

_KEPT = {"alone": "alone", "together": "together", "home": "then at home"}  # the column of what a site keeps


def gains_line(gains: status_pb2.GainsSummary, silent: int = 0) -> Text:
    """ "Gain over training alone: +4.1 points; 7 of 10 sites better off, 1 worse off, 2 too close to tell".

    `silent` sites tell no gain.
    """
    unclear = gains.sites - gains.better - gains.worse
    parts = [
        f"{gains.better} of {counted(gains.sites, 'site')} better off",
        *([f"{gains.worse} worse off"] if gains.worse else []),
        *([f"{unclear} too close to tell"] if unclear else []),
        *([f"{silent} more did not say"] if silent else []),
    ]
    return Text.assemble(
        ("Gain over training alone: ", "dim"), (f"{100 * gains.mean:+.1f} points", "bold"), f"; {', '.join(parts)}"
    )


class Told(Protocol):
    """What a site gained, from its own file or from the coordinator."""

    @property
    def alone(self) -> float:
        """A share of its held-out records."""
        ...

    @property
    def together(self) -> float:
        """Likewise."""
        ...

    @property
    def home(self) -> float:
        """Likewise."""
        ...

    @property
    def give_or_take(self) -> float:
        """Of the gain."""
        ...

    @property
    def kept(self) -> str:
        """Which of the three the site goes on with."""
        ...


def gain_words(gain: Told) -> str:
    """ "+4.1 ± 2.0", in points."""
    federated = gain.together if gain.kept == "together" else gain.home
    # Of the shares as they stand beside it, so that a reader's own subtraction agrees.
    return f"{round(100 * federated, 1) - round(100 * gain.alone, 1):+.1f} ± {100 * gain.give_or_take:.1f}"


def gain_of(client: status_pb2.ClientSummary) -> str:
    """The same; "-" if the site does not tell."""
    return gain_words(client.gain) if client.HasField("gain") else NOTHING


def gains_table(gains: Mapping[str, Told]) -> Table:
    """The three numbers of each site, by name, and how much better than alone the one is that it keeps."""
    table = open_table()
    table.add_column("site")
    for column in ("alone", "together", "then at home"):
        table.add_column(column, justify="right")
    table.add_column("keeps")
    table.add_column("gain over alone", justify="right")
    for site, gain in sorted(gains.items()):
        shares = map(percent, (gain.alone, gain.together, gain.home))
        better = "0.0" if gain.kept == "alone" else gain_words(gain)
        table.add_row(Text(plain(site)), *shares, _KEPT.get(gain.kept, NOTHING), better)
    return table

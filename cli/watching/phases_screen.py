"""The table of where the rounds' time went."""

from collections import defaultdict
from collections.abc import Sequence

from rich.table import Table
from rich.text import Text

from raflora.cli.support.formatting import NOTHING, plain
from raflora.cli.support.output import open_table
from raflora.v1 import status_pb2

_TITLES = {
    "download": "download at the slowest site",
    "training": "training at the slowest site",
    "upload": "upload at the slowest site",
    "other": "coding and waiting at the sites",
    "checks": "checking the updates",
    "merge": "merging",
    "store": "storing the patch",
}


def phases_table(summaries: Sequence[status_pb2.RoundSummary]) -> Table | None:
    """Render each phase's seconds in the last round and in all measured rounds. None if no round has any."""
    measured = [summary for summary in summaries if summary.phases]
    if not measured:
        return None
    last = {phase.name: f"{phase.seconds:.1f}" for phase in measured[-1].phases}
    totals = defaultdict[str, float](float)
    for summary in measured:
        for phase in summary.phases:
            totals[phase.name] += phase.seconds
    table = open_table(
        "seconds spent on", f">round {measured[-1].round}", f">since round {measured[0].round}", ">share"
    )
    for name, seconds in totals.items():
        share = seconds / (sum(totals.values()) or 1.0)
        table.add_row(Text(_TITLES.get(name) or plain(name)), last.get(name, NOTHING), f"{seconds:.1f}", f"{share:.0%}")
    return table

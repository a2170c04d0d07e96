"""`raflora rounds`, `raflora clients` and `raflora data`: the lists that a coordinator keeps."""

from collections import defaultdict
from collections.abc import Sequence

from rich.table import Table
from rich.text import Text

from raflora.cli.reports.screens import data_screen
from raflora.cli.support.connection import Connection
from raflora.cli.support.formatting import NOTHING, plain
from raflora.cli.support.output import Format, open_table, print_json, print_screen
from raflora.cli.watching.evaluation_screen import evaluations_table
from raflora.cli.watching.screens import clients_table, rounds_table
from raflora.cli.watching.training_screen import initial_line
from raflora.common.errors import RafloraError
from raflora.common.transport.connection import reach
from raflora.v1 import status_pb2, status_pb2_grpc

PAGE_SIZE = 100  # the coordinator's maximum page size
_TITLES = {
    "download": "download at the slowest site",
    "training": "training at the slowest site",
    "upload": "upload at the slowest site",
    "other": "coding and waiting at the sites",
    "checks": "checking the updates",
    "merge": "merging",
    "store": "storing the patch",
}


async def rounds(*, format: Format = "table", connection: Connection = Connection()) -> None:
    """List the finished rounds.

    Shows each round's evaluation metrics, energy, contributors, bytes transferred and duration. `rho` is the
    share of the energy within the smallest client rank. `contributors` counts the clients per rank partition,
    including those that train it only through a core matrix.
    `seconds` are training + aggregation + evaluation. Further tables list the scores by rank and of evaluators, and
    where the time went.
    """
    listing = await list_rounds(connection)
    if format == "json":
        print_json(listing)
        return
    if listing.HasField("initial_round"):
        print_screen(initial_line(listing.initial_round))
    if not listing.rounds:
        print("no round has finished yet; run `raflora status` to see what the federation is waiting for")
    else:
        print_screen(rounds_table(listing.rounds))
        for table in (evaluations_table(listing.rounds), phases_table(listing.rounds)):
            if table is not None:
                print_screen("")
                print_screen(table)


async def list_rounds(connection: Connection) -> status_pb2.ListRoundsResponse:
    """Fetch all pages of rounds and combine them into one response."""
    listing = status_pb2.ListRoundsResponse(more=True)
    async with reach(connection) as channel:
        stub = status_pb2_grpc.StatusServiceStub(channel)
        while listing.more:
            after = listing.rounds[-1].round if listing.rounds else 0
            page = await stub.ListRounds(
                status_pb2.ListRoundsRequest(page_size=PAGE_SIZE, after_round=after),
                timeout=connection.timeout_seconds,
            )
            if page.more and not (page.rounds and page.rounds[-1].round > after):
                raise RafloraError(f"coordinator {connection.address}: pagination of rounds does not advance")
            listing.MergeFrom(page)
            listing.more = page.more
    return listing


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


async def clients(*, format: Format = "table", connection: Connection = Connection()) -> None:
    """List the clients that have joined.

    Shows each client's rank, number of examples, membership state and last failure.
    """
    listing = await list_clients(connection)
    if format == "json":
        print_json(listing)
    elif not listing.clients:
        print("no clients have joined yet; run `raflora status` to see what the federation is waiting for")
    else:
        print_screen(clients_table(listing.clients))


async def list_clients(connection: Connection) -> status_pb2.ListClientsResponse:
    """Fetch all pages of clients and combine them into one response."""
    listing = status_pb2.ListClientsResponse(more=True)
    async with reach(connection) as channel:
        stub = status_pb2_grpc.StatusServiceStub(channel)
        while listing.more:
            after = listing.clients[-1].client_id if listing.clients else ""
            page = await stub.ListClients(
                status_pb2.ListClientsRequest(page_size=PAGE_SIZE, after_client_id=after),
                timeout=connection.timeout_seconds,
            )
            if page.more and not (page.clients and page.clients[-1].client_id > after):
                raise RafloraError(f"coordinator {connection.address}: pagination of clients does not advance")
            listing.clients.extend(page.clients)
            listing.more = page.more
    return listing


async def data(*, format: Format = "table", connection: Connection = Connection()) -> None:
    """Show the sites' data and what may hurt training.

    Shows each site's records, class counts and text lengths, and its truncated, empty and duplicate records, as far as
    the site's policy allows. A site appears as soon as it has joined, also before the first round.
    """
    async with reach(connection) as channel:
        request = status_pb2.GetDataReportRequest()
        stub = status_pb2_grpc.StatusServiceStub(channel)
        report = (await stub.GetDataReport(request, timeout=connection.timeout_seconds)).report
    if format == "json":
        print_json(report)
    elif not report.sites:
        print("no sites have joined yet; a site sends its data summary when it joins")
    else:
        print_screen(data_screen(report))

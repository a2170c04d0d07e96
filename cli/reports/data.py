"""`raflora data`: show the sites' data before training."""

from raflora.cli.reports.screens import data_screen
from raflora.cli.support.connection import Connection
from raflora.cli.support.output import Format, print_json, print_screen
from raflora.common.transport.connection import reach
from raflora.v1 import status_pb2, status_pb2_grpc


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

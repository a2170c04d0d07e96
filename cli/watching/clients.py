"""`raflora clients`: list every client that has joined."""

from raflora.cli.support.connection import Connection
from raflora.cli.support.output import Format, print_json, print_screen
from raflora.cli.watching.rounds import PAGE_SIZE
from raflora.cli.watching.screens import clients_table
from raflora.common.errors import RafloraError
from raflora.common.transport.connection import reach
from raflora.v1 import status_pb2, status_pb2_grpc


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

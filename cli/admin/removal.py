"""`raflora site remove`: a site leaves for good. Says what is deleted, and honestly what cannot be."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from raflora.cli.admin.authority import operator_beside
from raflora.cli.support.connection import Connection
from raflora.cli.support.formatting import counted, plain
from raflora.cli.support.output import Format, print_json
from raflora.cli.watching.clients import list_clients
from raflora.common.transport.connection import reach
from raflora.v1 import admin_pb2, admin_pb2_grpc


async def remove(
    name: str,
    /,
    *,
    preview: Annotated[bool, Parameter(help="Only say what would remain; nothing is changed.")] = False,
    folder: Annotated[Path | None, Parameter(help="What `raflora init` made: --identity FOLDER/operator.")] = None,
    format: Format = "table",
    connection: Connection = Connection(),
) -> None:
    """Takes the site NAME out of the federation for good, deletes what it left here, and says what remains.

    There is no way back: invited again (`raflora site add`), it begins as a new one. Asks the running coordinator.
    """
    if folder is not None and connection.identity is None:
        connection = replace(connection, identity=operator_beside(folder))
    withdrawn = {c.client_id for c in (await list_clients(connection)).clients if c.membership == "withdrawn"}
    request = admin_pb2.RemoveSiteRequest(site=name, preview=preview)
    async with reach(connection) as channel:
        stub = admin_pb2_grpc.AdminServiceStub(channel)
        removed = await stub.RemoveSite(request, timeout=connection.timeout_seconds)
    if format == "json":
        print_json(removed)
        return
    site = plain(removed.site)
    if not removed.had_identity and withdrawn.issuperset(client.client_id for client in removed.clients):
        print(f"site {site} was removed before, and nothing more of it can be")
        return
    print(f"site {site} would be removed; nothing was changed" if preview else f"site {site} was removed")
    for line in report_of(removed):
        print(line)


def report_of(removed: admin_pb2.RemoveSiteResponse) -> Iterator[str]:
    """What goes, what stays, and what can be done about it."""
    gone = ["its profile, uploads and results by name"] if removed.clients else []
    if removed.had_identity:
        gone.insert(0, "its join token and certificates")
    if removed.dropped_round:
        gone.append(f"its update of round {removed.dropped_round}")
    yield f"goes: {', '.join(gone) or 'nothing more was here'}"
    rounds = [number for client in removed.clients for number in client.rounds]
    if not rounds:
        yield "stays: its name in journal and log; no adapter was made with it"
        return
    first = min(rounds)
    yield (
        f"stays: its part in every adapter since round {first} ({counted(len(rounds), 'update')}), here and wherever "
        "copies are; training cannot be taken back"
    )
    yield "stays: its name, and what was recorded of its rounds, in the journal and in backups"
    yield (
        f"without it: restore a backup from before round {first} was published, if there is one, and go on from there; "
        "or begin another federation (raflora docs security)"
    )

"""`raflora site remove`: removes a site permanently, and reports what is deleted and what cannot be."""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from raflora.cli.admin.authority import operator_folder
from raflora.cli.support.connection import Connection, admin_stub
from raflora.cli.support.formatting import counted, plain
from raflora.cli.support.output import Format, print_json
from raflora.cli.watching.listings import list_clients
from raflora.v1 import admin_pb2


async def remove(
    name: str,
    /,
    *,
    preview: Annotated[bool, Parameter(help="Show what would be deleted and kept, without changing anything.")] = False,
    retrain: Annotated[
        bool, Parameter(help="Go on from the latest adapter and head that hold nothing of the site, or from the start.")
    ] = False,
    folder: Annotated[
        Path | None, Parameter(help="Folder created by `raflora init`. Short for --identity FOLDER/operator.")
    ] = None,
    format: Format = "table",
    connection: Connection = Connection(),
) -> None:
    """Remove a site permanently and delete its data.

    Reports what is deleted from the coordinator and what remains. This cannot be undone: if you invite the site again
    with `raflora site add`, it joins as a new site. The coordinator must be running.
    """
    if folder is not None and connection.identity is None:
        connection = replace(connection, identity=operator_folder(folder))
    withdrawn = {c.client_id for c in (await list_clients(connection)).clients if c.membership == "withdrawn"}
    request = admin_pb2.RemoveSiteRequest(site=name, preview=preview, retrain=retrain)
    async with admin_stub(connection) as stub:
        removed = await stub.RemoveSite(request, timeout=connection.long_timeout_seconds)
    if format == "json":
        print_json(removed)
        return
    site = plain(removed.site)
    if not retrain and not removed.had_identity and withdrawn.issuperset(one.client_id for one in removed.clients):
        print(f"site {site} was already removed; there is nothing more to delete")
        return
    print(f"site {site} would be removed; nothing was changed" if preview else f"site {site} was removed")
    for line in report_of(removed):
        print(line)


def report_of(removed: admin_pb2.RemoveSiteResponse) -> Iterator[str]:
    """Yield the report lines: what is deleted, what remains, and how to get an adapter without the site."""
    deleted = ["its profile, uploads and per-site results"] if removed.clients else []
    if removed.had_identity:
        deleted.insert(0, "its join token and certificates")
    if removed.dropped_round:
        deleted.append(f"its update for round {removed.dropped_round}")
    yield f"deleted: {', '.join(deleted) or 'nothing was left to delete'}"
    rounds = [number for client in removed.clients for number in client.rounds]
    is_in_head = any(client.is_in_head for client in removed.clients)
    is_in_bases = any(client.is_in_bases for client in removed.clients)
    if removed.retraining:
        yield (
            "kept: its name in the journal, and its data in earlier exports (also export_dir/best), backups and "
            "personalized adapters"
        )
        yield from map(plain, removed.retraining.splitlines())
        return
    if not (rounds or is_in_head or is_in_bases):
        yield "kept: its name in the journal and the log; it contributed to no adapter"
        return
    if rounds:
        yield (
            f"kept: its contribution to every adapter since round {min(rounds)} ({counted(len(rounds), 'update')}), "
            "including all copies"
        )
    if is_in_head:
        yield "kept: its statistics in the closed-form head, even after `raflora rollback 0`"
    if is_in_bases:
        yield "kept: its basis sketch in the directions of every adapter, even after `raflora rollback 0`"
    yield "kept: its name and the records of its rounds, in the journal and in backups"
    yield f"to train without it, unless the federation is private: raflora site remove {plain(removed.site)} --retrain"

"""`raflora access`: manages the identities of observers and operators.

The commands work on the certificate authority's folder. A running coordinator picks up changes immediately.
"""

import json
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import App, Parameter
from cyclopts.types import PositiveFloat
from rich.table import Table
from rich.text import Text

from raflora.cli.admin.authority import ACCESS_DAYS, DEFAULT_FOLDER, AuthorityFolder, open_authority
from raflora.cli.support.errors import Failed
from raflora.cli.support.formatting import plain
from raflora.cli.support.output import Format, print_screen
from raflora.common.auth.chained_log import lines_of
from raflora.common.auth.identity import Role
from raflora.coordinator.actions import ACTIONS_FILE

app = App(name="access", help="Manage observers and operators: add, list, revoke, log.")


@app.command
def add(
    name: str,
    out_folder: Path,
    /,
    *,
    role: Annotated[
        Literal["observer", "operator"],
        Parameter(help="An observer can monitor. An operator can also run admin commands."),
    ],
    days: Annotated[PositiveFloat, Parameter(help="Days until the certificate expires.")] = ACCESS_DAYS,
    again: Annotated[bool, Parameter(help="Replace the existing identity of NAME with a new one.")] = False,
    folder: AuthorityFolder = DEFAULT_FOLDER,
    format: Format = "table",
) -> None:
    """Create an identity for an observer or operator.

    NAME then connects with `raflora status --identity OUT_FOLDER`. The folder contains a private key: send it as you
    would a password, and do not keep a copy.
    """
    (access := open_authority(folder)).write_identity(name, Role(role), days, out_folder, again=again)
    access.record(f"access add {name} --role {role}")
    if format == "json":
        print(json.dumps({"name": name, "role": role, "identity": str(out_folder)}, indent=2))
    else:
        print(out_folder)


@app.command(name="list")
def list_people(*, folder: AuthorityFolder = DEFAULT_FOLDER, format: Format = "table") -> None:
    """List the observers and operators."""
    people = open_authority(folder).issuer.registry.people()
    if format == "json":
        listed = [{"name": p.name, "role": p.role, "is_revoked": p.is_revoked} for p in people]
        print(json.dumps({"people": listed}, indent=2))
        return
    table = Table("name", "role", "state")
    for person in people:
        table.add_row(person.name, person.role, "revoked" if person.is_revoked else "active")
    empty = "no identities yet: raflora access add NAME OUT_FOLDER --role observer --folder FOLDER"
    print_screen(table if people else empty)


@app.command
def revoke(name: str, /, *, folder: AuthorityFolder = DEFAULT_FOLDER) -> None:
    """Revoke the identity of an observer or operator.

    A running coordinator cancels the open calls of NAME.
    """
    person = (access := open_authority(folder)).issuer.registry.revoke_person(name)
    access.record(f"access revoke {name}")
    print(f"{person.role} {name} is revoked")


@app.command
def log(*, folder: AuthorityFolder = DEFAULT_FOLDER, format: Format = "table") -> None:
    """List the operators' actions and the exports, with who made them.

    Without the built-in certificate authority, FOLDER is the coordinator's state_dir. The exit code is 1 if the log's
    hash chain is broken. Only a copy in syslog shows entries that were cut from the end.
    """
    file = (folder if (folder / ACTIONS_FILE).exists() else open_authority(folder).folder) / ACTIONS_FILE
    lines = list(lines_of(file.read_bytes() if file.exists() else b""))
    columns = ("time", "person", "action", "outcome")
    actions = [{name: str(line.entry.get(name, "")) for name in columns} for line in lines if line.entry]
    table = Table(*columns)
    for action in actions:
        table.add_row(*(Text(plain(cell)) for cell in action.values()))
    if format == "json":
        print(json.dumps({"actions": actions}, indent=2))
    else:
        print_screen(table if actions else "no action is recorded yet")
    if broken := next((line for line in lines if line.problem), None):
        raise Failed(f"{file}: line {broken.number} {broken.problem}")

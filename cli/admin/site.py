"""`raflora site`: invites, lists, revokes and removes sites (organizations that run workers).

All commands except `remove` work on the certificate authority's folder. A running coordinator picks up changes
immediately.
"""

import json
from pathlib import Path
from typing import Annotated

from cyclopts import App, Parameter
from cyclopts.types import PositiveFloat, PositiveInt
from rich.table import Table

from raflora.cli.admin.authority import DEFAULT_FOLDER, AuthorityAccess, AuthorityFolder, open_authority
from raflora.cli.support.formatting import NOTHING, counted
from raflora.cli.support.output import Format, check_replaceable, hint, print_screen
from raflora.common.auth.join_token import TOKEN_PREFIX
from raflora.common.errors import ConfigError
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.common.settings import read_toml
from raflora.common.system.durable import sweep_parts, write_durably
from raflora.common.text.disclosure import describe_too_few
from raflora.common.text.timestamps import format_timestamp
from raflora.common.transport.channel import addresses_of
from raflora.coordinator.identity.registry import MAX_WORKERS, Organisation

app = App(name="site", help="Manage sites: add, list, revoke, remove.")
app.command("raflora.cli.admin.removal:remove")


@app.command
def add(
    name: str,
    /,
    *,
    workers: Annotated[PositiveInt, Parameter(help="Number of workers that can enroll, each with its own key.")] = 1,
    days: Annotated[PositiveFloat, Parameter(help="Days until the token expires.")] = 7.0,
    again: Annotated[
        bool, Parameter(help="Issue a new token for an existing site. Its workers stay enrolled.")
    ] = False,
    if_missing: Annotated[bool, Parameter(help="Do nothing if the site and the --out file already exist.")] = False,
    coordinator: Annotated[
        str,
        Parameter(
            help="HOST:PORT for this site, if not the one from `raflora init`. Use A,B for several coordinators."
        ),
    ] = "",
    out: Annotated[Path | None, Parameter(help="Write the token to this file, readable only by its owner.")] = None,
    folder: AuthorityFolder = DEFAULT_FOLDER,
    format: Format = "table",
) -> None:
    """Invite a site and print its join token.

    The token is a single line that lets the workers of site NAME enroll. Send it as you would a password. A new token
    replaces the site's previous one. A revoked site that is added again starts over as a new site.
    """
    if workers > MAX_WORKERS:
        raise ConfigError(f"--workers {workers}: at most {MAX_WORKERS}")
    access = open_authority(folder)
    known = access.issuer.registry.site(name)
    is_active = known is not None and not known.is_revoked
    if if_missing and is_active and (out is None or out.exists()):
        hint(f"site {name} already exists; nothing was changed")
        return
    check_replaceable(out, TOKEN_PREFIX)
    address = coordinator or addresses_of(access.address)[0]
    site, token = access.issuer.invite(name, workers=workers, days=days, again=again or if_missing, address=address)
    access.record(f"site add {name} --workers {workers}")
    if out is not None:
        sweep_parts(out.parent, of=out.name)
        write_durably(out, f"{token.text}\n".encode(), mode=0o600)
    token_or_path = token.text if out is None else str(out)
    if format == "json":
        key = "join_token_file" if out else "join_token"
        print(json.dumps({**_as_json(site), "coordinator": token.address, key: token_or_path}, indent=2))
        return
    print(token_or_path)
    expiry = format_timestamp(site.token.expires_at)
    holders = f"{counted(workers, 'worker')} of {name}"
    hint(f"valid for {holders} until {expiry}. At the site, run: raflora worker --join {out or 'TOKEN'} --data FILE")
    if too_few := _too_few_sites(access):
        hint(too_few)


@app.command(name="list")
def list_sites(*, folder: AuthorityFolder = DEFAULT_FOLDER, format: Format = "table") -> None:
    """List the sites, their token usage and enrolled workers."""
    sites = open_authority(folder).issuer.registry.sites()
    if format == "json":
        print(json.dumps({"sites": [_as_json(site) for site in sites]}, indent=2))
        return
    table = Table("site", "state", "token", "expires", "workers")
    for site in sites:
        if site.has_withdrawn:
            table.add_row(site.name, "withdrawn", NOTHING, NOTHING, NOTHING)
            continue
        used = f"{len(site.token.keys)} of {site.token.workers} used"
        state = "revoked" if site.is_revoked else "active"
        table.add_row(
            site.name, state, used, format_timestamp(site.token.expires_at), "\n".join(sorted(site.keys)) or "none yet"
        )
    print_screen(table if sites else "no sites yet: raflora site add NAME --folder FOLDER")


@app.command
def revoke(name: str, /, *, folder: AuthorityFolder = DEFAULT_FOLDER) -> None:
    """Revoke a site's join token and all its worker identities.

    A running coordinator cancels the workers' open calls. Their contributions to finished rounds remain.
    """
    site = (access := open_authority(folder)).issuer.registry.revoke_site(name)
    access.record(f"site revoke {name}")
    print(f"site {name} is revoked, with {counted(len(site.keys), 'worker')}")


def _too_few_sites(access: AuthorityAccess) -> str:
    """Say whether the settings that `init` wrote beside the CA need more sites than are invited."""
    try:
        aggregation = read_toml(access.folder.parent / "federation.toml")["aggregation"]
        fewest = int(aggregation.get("min_organisations", MIN_ORGANISATIONS)) if aggregation["masked"] else 0
    except ConfigError, LookupError, ValueError, TypeError:  # the coordinator may have another file
        return ""
    found = sum(not site.is_revoked for site in access.issuer.registry.sites())
    return describe_too_few(found, fewest, is_private="epsilon" in aggregation) if found < fewest else ""


def _as_json(site: Organisation) -> dict[str, object]:
    return {
        "site": site.name,
        "is_revoked": site.is_revoked,
        "has_withdrawn": site.has_withdrawn,
        "workers": sorted(site.keys),
        "token_workers": site.token.workers,
        "token_used": len(site.token.keys),
        "token_expires_at": site.token.expires_at,
    }

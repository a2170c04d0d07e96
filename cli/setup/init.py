"""`raflora init`: an authority, the operator's identity and a settings file with certificates for everybody."""

import json
import re
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter
from cyclopts.types import UInt16

from raflora.cli.admin.authority import ACCESS_DAYS, open_authority
from raflora.cli.setup.init_model import EXAMPLE, UNKNOWN_HEAD, Subject, asked_for, model_settings, narrowest_layer_of
from raflora.common.auth.identity import Role
from raflora.common.auth.identity_folder import ADDRESS_FILE
from raflora.common.errors import ConfigError
from raflora.common.secure_aggregation.roster import MIN_ORGANISATIONS
from raflora.common.system.durable import rename_durably, sweep_parts, write_durably
from raflora.coordinator.identity import authority as certificates
from raflora.coordinator.identity.authority import new_authority
from raflora.coordinator.stores.owner import OWNER_FILE, owner_of
from raflora.worker.config import CUSTOM

_LOCAL_NAMES = ("localhost", "127.0.0.1")
_PRIVATE = 0o600
_STATE = "state"
_NAMELESS = "federation"
_MOST_LETTERS = 40

_SETTINGS = """\
name = {name}
state_dir = {state_dir}  # journal and adapters; a restart goes on from here
export_dir = {export_dir}  # the newest adapter as a PEFT folder

[server]
listen = {listen}  # one port for everybody; tokens and identities name it too, so choose it with `raflora init --port`

[server.identity]                 # mutual TLS: everybody shows a certificate of the authority in this folder
folder = {folder}  # whoever reads it can let anybody in
names = {names}  # by which workers reach this machine

{model}{ranks}wire_dtype = "bfloat16"                             # half the bytes, 1e-3 in the product

[rounds]
num_rounds = 40
min_clients = {fewest}
quorum = {fewest}                        # updates; a share such as 0.8 works too
round_deadline_seconds = 1800

[limits]                          # what a site may send: `raflora docs limits`
# max_examples = 50_000           # num_examples are a site's weight in the merge and in the evaluation, and its
                                  # own word: set this to about the largest number that you believe

[aggregation]
{aggregation}max_change = 4.0                  # times what is usual; an update that changes more is clipped

[training]
learning_rate = {rate}              # decays linearly to a tenth over the rounds
local_epochs = 1
batch_size = 32
{evaluation}"""

_RANKS = """\
global_rank = {rank:<37} # more than any site has to train: what all together can learn
download = "whole"                                  # a site computes with the whole adapter, and trains its rank of it
core = true                                         # and a small matrix that mixes all ranks, whatever its GPU
"""
_MASKED_RANKS = """\
global_rank = {rank}
download = "whole"                                  # a site computes with the whole adapter, and trains its rank of it
"""
_CORE_RANK = """\
global_rank = {rank:<37} # every site trains a matrix of {rank} x {rank} for each layer
"""
_OWN_EVALUATION = """
[evaluation]
metric = "eval_loss"              # or another that the sites' own code returns: what the best adapter is best in
"""
_MASKED = """\
masked = true                     # the coordinator learns the sum of the updates alone: `raflora docs masked-sums`
"""


@Parameter(name="*")
@dataclass(frozen=True)
class Updates:
    """What sites train and send."""

    method: Literal["raflora", "core"] = "raflora"
    """core: every site trains the same small matrix for each layer, whatever its GPU (`raflora docs ranks`)."""
    masked: Annotated[bool, Parameter(name=("--secure-aggregation", "--masked"))] = False
    """The coordinator shall learn sums of updates alone; for three organisations or more."""


def init(
    folder: Path,
    /,
    *,
    name: Annotated[
        tuple[str, ...], Parameter(help="HOST by which workers reach the coordinator; repeatable, the best first.")
    ] = (),
    federation: Annotated[str, Parameter(help="What the federation is called; unless given, as FOLDER is.")] = "",
    port: Annotated[UInt16, Parameter(help="Where the coordinator will listen.")] = 7070,
    if_missing: Annotated[bool, Parameter(help="Make only what is not there yet.")] = False,
    ask: Annotated[bool, Parameter(help="Ask for the model, and what it shall learn.")] = False,
    updates: Updates = Updates(),
    subject: Subject = Subject(),
) -> None:
    """Makes FOLDER with an authority of the federation's own, the operator's identity and federation.toml.

    Nothing that is there is overwritten. Keep FOLDER/authority to yourself: it can let anybody in.
    """
    given, folder = folder, folder.resolve()
    parts = authority, operator, settings = tuple(folder / p for p in ("authority", "operator", "federation.toml"))
    found = [part for part in parts if part.exists()]
    if found and not if_missing:
        raise ConfigError(f"{found[0]} is there already, and nothing is overwritten; choose another folder")
    if len(found) == len(parts):
        return
    if ask and not subject.model and settings not in found:
        subject = asked_for()
    model = "" if settings in found else model_settings(subject)
    hosts = name or (socket.gethostname(),)
    federation = federation or _name_for(folder, hosts[0])
    # Each part appears whole or not at all, so that after a crash --if-missing can go on where it ended.
    if authority not in found:
        _make_authority(authority, federation, ",".join(f"{host}:{port}" for host in hosts))
    desk = open_authority(authority)
    # A finished one that is not here was taken away to be kept elsewhere: a new one would end its life.
    was_taken_away = desk.issuer.registry.person("operator") is not None and not _part_of(operator).exists()
    if operator not in found and not was_taken_away:
        with _appearing(operator) as part:
            desk.write_identity("operator", Role.OPERATOR, ACCESS_DAYS, part, again=True)
    if settings not in found:
        text = _SETTINGS.format(
            name=json.dumps(federation),
            state_dir=json.dumps(str(folder / _STATE)),
            export_dir=json.dumps(str(folder / "adapter")),
            listen=json.dumps(f"0.0.0.0:{port}"),
            folder=json.dumps(str(authority)),
            names=json.dumps(tuple(dict.fromkeys([*hosts, *_LOCAL_NAMES]))),
            model=model,
            evaluation=_OWN_EVALUATION if subject.task == CUSTOM else "",
            fewest=MIN_ORGANISATIONS if updates.masked else 2,
            **_by_method(updates, subject.model),
        )
        sweep_parts(folder, of=settings.name)
        write_durably(settings, text.encode())
    settings = given / settings.name
    missing = "your model" if model == EXAMPLE else "the model's new layers" if UNKNOWN_HEAD in model else ""
    first = f"write {missing} into {settings}, then: " if missing else ""
    print(f"1. {first}raflora coordinator --config {settings}")
    print(f"2. for every site:          raflora site add NAME --folder {given}")
    print(f"3. to look and to operate:  raflora status --identity {given / operator.name}")


def _by_method(updates: Updates, model: str) -> dict[str, str]:
    """What of the settings depends on it, and on how narrow the model's layers are."""
    masks, rate = _MASKED if updates.masked else "", "1e-3"
    if updates.method == "core":
        ranks, most, aggregation = _CORE_RANK, 256, f'method = "core"\n{masks}'
        rate = "1e-2"  # its directions are fixed, so it has further to go than factors
    elif updates.masked:
        ranks, most = _MASKED_RANKS, 64
        aggregation = f'method = "raflora-factors"\n{masks}shrinkage = "sqrt-share"\n'
    else:
        ranks, most, aggregation = _RANKS, 128, 'shrinkage = "sqrt-share"\n'
    ranks = ranks.format(rank=min(most, narrowest_layer_of(model) or most))
    return {"ranks": ranks, "aggregation": aggregation, "rate": rate}


def _name_for(folder: Path, host: str) -> str:
    """Of the federation whose state lies there, or else the folder's; one called "federation" says nothing."""
    if (folder / _STATE / OWNER_FILE).is_file():
        return owner_of(folder / _STATE).federation
    own = host if folder.name == _NAMELESS else folder.name
    return re.sub(r"[^A-Za-z0-9._-]+", "-", own)[:_MOST_LETTERS].strip("-") or _NAMELESS


def _make_authority(folder: Path, federation: str, address: str) -> None:
    authority = new_authority(federation, time.time)
    with _appearing(folder) as part:
        write_durably(part / certificates.KEY_FILE, authority.key, mode=_PRIVATE)
        write_durably(part / certificates.CERTIFICATE_FILE, authority.certificate, mode=_PRIVATE)
        write_durably(part / ADDRESS_FILE, f"{address}\n".encode(), mode=_PRIVATE)


@contextmanager
def _appearing(folder: Path) -> Iterator[Path]:
    """A private folder to be filled; it gets its name at the end, so a half of it never has it."""
    part = _part_of(folder)
    part.mkdir(mode=0o700, parents=True, exist_ok=True)
    for left in part.iterdir():  # of an attempt that was cut off; the folder itself says that there was one
        left.unlink()
    yield part
    rename_durably(part, folder)


def _part_of(folder: Path) -> Path:
    return folder.with_name(f"{folder.name}.part")

"""Makes a worker's settings of a join token and a file of data, after showing what it understood of both."""

import json
import signal
import sys
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from cyclopts import Parameter
from cyclopts.types import UInt16

from raflora.cli.joining.understood import Understood, understood
from raflora.cli.planning.probe import probe
from raflora.cli.planning.probe_federation import asked_by_coordinator
from raflora.cli.results.loading import is_of_hub
from raflora.cli.support.formatting import plain
from raflora.cli.support.roles import settings_of
from raflora.common.auth.join_token import JoinToken, parse_join_token
from raflora.common.errors import BadJoinToken, ConfigError
from raflora.common.system.durable import write_durably
from raflora.common.telemetry.logs import set_up_logs
from raflora.common.text.text_files import read_text
from raflora.worker.auth.identity import holding
from raflora.worker.config import WorkerConfig
from raflora.worker.guard import forms, policy
from raflora.worker.guard.policy_file import with_policy_file
from raflora.worker.messages import Welcome
from raflora.worker.profiling.measurement import shows_gpu
from raflora.worker.readers.reading import FILE_KINDS, kind_of, read_rows
from raflora.worker.readers.rows import DataError, Row
from raflora.worker.readers.verdicts import is_rejected
from raflora.worker.supervision.custom_script import check_code

RANK_WITHOUT_GPU = 8  # measuring takes minutes on a CPU, and memory is seldom short there
_LOOKED_AT = 1000  # records, to tell the columns
_SHOWN = 3
_SHOWN_CHARACTERS = 60
_LONGEST_NAME = 256  # of a file; a token is longer
_ANSWER_SECONDS = 60.0


@Parameter(name="*")
@dataclass(frozen=True)
class Joining:
    """Taking part without a settings file: one is written."""

    join: str | None = None
    """The line that `raflora site add` printed, or the file that holds it."""
    data: Path | None = None
    """With --join: this site's records, as data.train takes them. They never leave."""
    model: str | None = None
    """With --join: where the base model is, a folder or a hub id; unset: the hub, by the federation's name for it."""
    rank: UInt16 = 0
    """With --join: the LoRA rank to train; 0: measured on this machine's GPU, or 8 without one. A core needs none."""
    yes: bool = False
    """With --join: take part without being asked."""


async def settings_by(joining: Joining, set_: Sequence[str]) -> Path:
    """The settings file, written if this site has none yet. Raises ConfigError, and what the coordinator refuses."""
    if joining.join is None or joining.data is None:
        raise ConfigError("--join TOKEN and --data FILE go together")
    token, given_file = _token_in(joining.join)
    file, token_file = Path(f"{token.site}.toml"), given_file or Path(f"{token.site}.token")
    if _is_there(file):
        _check_same_federation(file, token)
    if given_file is None:
        write_durably(token_file, f"{token.text}\n".encode(), mode=0o600)
    if _is_there(file):
        print(f"{file} is there already: this site takes part as it says")
        return file
    rows = _first_of(joining.data)  # before a token is used up
    rank = joining.rank or (0 if shows_gpu() else RANK_WITHOUT_GPU)
    said = [
        f"state_dir={_text(token.site)}",
        f"coordinator.join_token_file={_text(str(token_file))}",
        f"data.train={_text(str(joining.data))}",
    ]
    # Enough to come in and ask; the model is named when the federation has said which.
    draft = settings_of(WorkerConfig, None, overrides=(*said, f"model.path={_text(joining.model or '?')}", *set_))
    welcome = await _asked(with_policy_file(draft))
    found = understood(welcome.model.task, welcome.model.labels, rows, _chosen(draft))
    base = joining.model or _on_the_hub(welcome)
    print(*_story(token, welcome, base, joining.data), *_examples(rows, found), sep="\n")
    print(
        f"leaves      {_leaves(welcome)}",
        "            losses, accuracies and how many records there are; never a record",
        sep="\n",
    )
    _ask(joining)
    columns = [f"data.{key}={_text(column)}" for key, column in found.columns.items()]
    own_rank = [f"rank={rank}"] if rank and not welcome.trains_core else []
    settings = [*said, *own_rank, f"model.path={_text(base)}", *columns, *set_]
    settings_of(WorkerConfig, None, overrides=settings)  # before they are written
    write_durably(file, _as_toml(settings).encode())
    print(f"settings    {file}; next time: raflora worker --config {file}")
    if not rank:
        await probe(config=file)
    return file


def _is_there(file: Path) -> bool:
    return file.exists()


def _check_same_federation(file: Path, token: JoinToken) -> None:
    """Raises ConfigError if these settings came in with another authority's token."""
    where = settings_of(WorkerConfig, file).coordinator
    try:
        earlier = parse_join_token(where.join_token or read_text(Path(where.join_token_file or "")))
    except (BadJoinToken, ConfigError, OSError):  # it has done its work, and may be gone
        return
    if earlier.authority != token.authority:
        raise ConfigError(
            f"{file} is there already, and takes part in another federation than this token is for; "
            "join from a folder of its own, then `raflora worker --config ONE --config OTHER` serves both"
        )


def _token_in(given: str) -> tuple[JoinToken, Path | None]:
    """The token, and the file that it was given in."""
    if len(given) < _LONGEST_NAME:
        if Path(given).is_file():
            return parse_join_token(read_text(Path(given))), Path(given)
        if not given.strip().startswith("raflora-join-"):
            what = "names a folder" if Path(given).is_dir() else "names no file that is here, and is no join token"
            raise BadJoinToken(f"--join {what}: give the line that the operator sent, or the file that holds it")
    return parse_join_token(given), None


def _first_of(data: Path) -> list[Row]:
    """Some records, to tell the columns; none of a folder of pictures or a hub data set."""
    if kind_of(data) not in FILE_KINDS:
        return []
    try:
        rows = list(islice(read_rows(data.expanduser(), ("text", "label", "image")), _LOOKED_AT))
    except DataError as error:
        raise ConfigError(str(error)) from None
    if not rows:
        raise ConfigError(f"{data}: holds no record")
    return [row for row in rows if not is_rejected(row)] or rows  # which may have no label


async def _asked(draft: WorkerConfig) -> Welcome:
    """What the coordinator says, if this site's policy lets it take part."""
    set_up_logs("text", "warning")
    with holding(draft.state_dir):
        welcome = await asked_by_coordinator(draft, _ANSWER_SECONDS)
    forms.check_welcome(welcome)
    policy.check_welcome(draft.policy, welcome)
    policy.check_sums(draft.policy, welcome)
    check_code(draft, welcome.model.task)  # or settings would be written with which this site can never take part
    return welcome


def _chosen(draft: WorkerConfig) -> Mapping[str, str]:
    """The columns that --set names."""
    return {key: str(getattr(draft.data, key)) for key in draft.data.model_fields_set if key.endswith("_column")}


def _on_the_hub(welcome: Welcome) -> str:
    name = welcome.model.base_model
    if is_of_hub(name):
        return name
    raise ConfigError(f"the federation trains a model that it calls {plain(name)!r}: say where yours is with --model")


def _story(token: JoinToken, welcome: Welcome, base: str, data: Path) -> Iterator[str]:
    model = welcome.model
    yield f"federation  {plain(welcome.federation)} at {plain(token.address)}, where this site is called {token.site}"
    yield f"model       {plain(base)}"
    yield f"task        {model.task}{': ' if model.labels else ''}{plain(', '.join(model.labels))}"
    yield f"your data   {data}"


def _leaves(welcome: Welcome) -> str:
    """In what form the coordinator gets what was trained."""
    what, fewest = "LoRA factors", welcome.min_organisations
    if welcome.trains_core or welcome.has_core_beside:
        what = "a small matrix for each layer" if welcome.trains_core else f"{what} and a small matrix for each layer"
    if not fewest:
        return f"{what}, which the coordinator can read"
    return f"{what}, masked: the coordinator learns sums over {fewest} organisations or more"


def _examples(rows: Sequence[Row], found: Understood) -> Iterator[str]:
    """A few records as they are understood; none where a reader finds the columns by their names."""
    if not (found.given and found.learnt):
        return
    yield f"            {plain(found.given)}  ->  {plain(found.learnt)}"
    for row in rows[:_SHOWN]:
        given, learnt = (plain(str(row.values.get(column, ""))) for column in (found.given, found.learnt))
        cut = f"{given[:_SHOWN_CHARACTERS]}..." if len(given) > _SHOWN_CHARACTERS else given
        yield f"            {cut}  ->  {learnt}"


def _ask(joining: Joining) -> None:
    """Raises ConfigError unless this site takes part."""
    if joining.yes:
        return
    if not sys.stdin.isatty():
        raise ConfigError("nobody can be asked here whether this is right; if it is, add --yes")
    if _answer("Take part like this? [y/N] ").strip().casefold() not in ("y", "yes"):
        raise ConfigError(
            "not taking part; the token has let this folder in, so try again here: --set data.KEY=VALUE names other "
            "columns, --model another folder"
        )


def _answer(question: str) -> str:
    """As somebody types it; Ctrl-C ends the question at once, where asyncio's own handler would wait for an answer."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        return input(question)
    finally:
        signal.signal(signal.SIGINT, before)


def _as_toml(said: Sequence[str]) -> str:
    """KEY=VALUE lines, the later ones in force, as a settings file."""
    sections: dict[str, dict[str, str]] = {"": {}}
    for each in said:
        key, _, value = each.partition("=")
        section, _, name = key.strip().rpartition(".")
        sections.setdefault(section, {})[name] = _spelled(value)
    lines = ["# One site of a federation; `raflora config worker` lists every key."]
    for section, values in sections.items():
        lines += [f"\n[{section}]"] if section else []
        lines += [f"{name} = {value}" for name, value in values.items()]
    return "\n".join(lines) + "\n"


def _spelled(value: str) -> str:
    """A TOML value: as it is if it spells one, or else a text."""
    try:
        tomllib.loads(f"value = {value}")
    except tomllib.TOMLDecodeError:
        return _text(value)
    return value


def _text(value: str) -> str:
    """A TOML text, also where it could be a number: a site may be called 2026, and a column 0."""
    return json.dumps(value, ensure_ascii=False)

"""`raflora export`: the published adapter as a stock PEFT folder, padded, or merged into its base model.

Only --merged needs torch. What is asked of the coordinator is what any observer may ask.
"""

import json
import os
import secrets
import shutil
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from hashlib import sha256
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Literal

from cyclopts import Parameter
from cyclopts.types import UInt32

from raflora.cli.results.card import CARD_FILE, Edition, card_of
from raflora.cli.results.download import fetch_adapter, read_adapter
from raflora.cli.results.hub import check_can_push, push
from raflora.cli.results.loading import FEATURES, OWN_CODE, Place, is_of_hub, loading_lines, unknown_base
from raflora.cli.results.origin import RECORD_FILE, Asked, Origin, origin_of, read_origin, write_origin
from raflora.cli.results.report import Made, Use, as_json, lines_of
from raflora.cli.results.vllm import (
    ACCEPTED_RANKS,
    LANGUAGE_MODEL,
    Server,
    accepted_rank,
    check_served,
    pad_adapter,
    serve_lines,
    serve_merged_lines,
    unknown_request,
    warnings_for,
)
from raflora.cli.support.connection import Connection
from raflora.cli.support.errors import Failed
from raflora.cli.support.formatting import plain
from raflora.cli.support.output import Format
from raflora.cli.support.roles import settings_of
from raflora.cli.watching.rounds import list_rounds
from raflora.common.errors import AdapterMismatch, ConfigError, WrongRank
from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.transport.connection import reach
from raflora.common.version import software_version
from raflora.v1 import status_pb2, status_pb2_grpc
from raflora.worker.config import ModelConfig, WorkerConfig
from raflora.worker.peft_format import CONFIG_FILE, WEIGHTS_FILE, public_name, read_peft_folder, write_peft_folder
from raflora.worker.readers.rows import DataError
from raflora.worker.trainer.tasks.data import read_first
from raflora.worker.trainer.tasks.language.conversations import format_of, is_chat

Dtype = Literal["auto", "float32", "bfloat16", "float16"]
_READ_BYTES = 1 << 20
_WEIGHTS = ("model.safetensors", "model.safetensors.index.json", WEIGHTS_FILE)  # in the order in which one is shown
# What an export of another kind would leave behind: transformers loads an adapter that lies beside a model, and one
# file of weights rather than shards.
_OF_AN_EXPORT = (
    *(CONFIG_FILE, WEIGHTS_FILE, CARD_FILE, RECORD_FILE),
    *("config.json", "generation_config.json", "model*.safetensors", "model.safetensors.index.json"),
)


@Parameter(name="*")
@dataclass(frozen=True)
class Form:
    """What the folder will hold."""

    rank: UInt32 = 0
    """Cut to so many directions; 0: all of them."""
    pad_to: UInt32 = 0
    """Pad with zeros to this rank, for software that takes certain ranks only."""
    for_: Annotated[Literal["vllm"] | None, Parameter(name="--for")] = None
    """Check that vLLM takes it, pad it to one of vLLM's ranks, print the command that serves it."""
    merged: bool = False
    """The whole model with the adapter in its weights, instead of the adapter; needs torch and --model."""
    with_client_names: bool = False
    """Name the clients in the model card; without it they are only counted."""
    worker: Path | None = None
    """A site's worker.toml, for a language model: how it was asked in training, and so how --for vllm asks it."""


@Parameter(name="*")
@dataclass(frozen=True)
class Base:
    """The base model: a name to load it by, and how it is loaded for --merged."""

    model: str | None = None
    """A local folder or a hub id: the very model that the federation trained on, as FOLDER is to name it (no paths)."""
    revision: str | None = None
    """A hub commit of it."""
    dtype: Dtype = "auto"
    """Of the merged weights; auto: as the base model's files have it."""
    offline: bool = False
    """Touch no network when loading it."""


@Parameter(name="*")
@dataclass(frozen=True)
class Hub:
    """Where else the folder goes."""

    push_to: str | None = None
    """USER/REPOSITORY on the Hugging Face hub, with your own login."""
    private: bool = False
    """A new repository there is private."""


@dataclass(frozen=True)
class Published:
    """An adapter as it came, with what is known of it."""

    adapter: Adapter
    scaling: float
    origin: Origin


async def export(
    folder: Annotated[Path, Parameter(help="Where the weights, a model card and raflora.json go: a new folder.")],
    /,
    *,
    form: Form = Form(),
    best: Annotated[bool, Parameter(help="The best adapter so far instead of the newest.")] = False,
    from_: Annotated[
        Path | None, Parameter(name="--from", help="A folder that was exported before, instead of a coordinator.")
    ] = None,
    base: Base = Base(),
    hub: Hub = Hub(),
    overwrite: Annotated[bool, Parameter(help="Write into FOLDER although it holds files; others' stay.")] = False,
    format: Annotated[Format, Parameter(help="What is printed.")] = "table",
    connection: Connection = Connection(),
) -> None:
    """Writes the published adapter into FOLDER, so that `PeftModel.from_pretrained(base, FOLDER)` loads it.

    A download that breaks off goes on where it was when the command is run again. docs/export.md shows each kind.
    """
    _check_flags(form, best=best, from_=from_, base=base, hub=hub)
    folder = free_folder(folder, overwrite=overwrite)
    if from_ is not None:
        published = _from_folder(from_, form.rank)
    else:
        published = await _from_coordinator(connection, form, best=best, beside=folder)
    _check_form(form, published.origin)
    if base.model is not None:
        origin = replace(published.origin, base_model=_name_of(base.model, published.origin))
        published = replace(published, origin=replace(origin, answer_ends=_answer_ends(origin, base)))
    if form.worker is not None and published.origin.task == LANGUAGE_MODEL:
        published = replace(published, origin=replace(published.origin, asked=asked_by(form.worker)))
    with staged(folder) as staging:
        place = Place(hub.push_to or folder.name, published.origin.base_model, form.merged)
        edition = _write(staging, published, form, base, place)
        write_origin(staging, published.origin)
        (staging / CARD_FILE).write_text(card_of(published.origin, edition), encoding="utf-8")
        files = files_in(staging)
    made = Made(folder, files, published.origin, edition, _use(folder, published.origin, edition, form, base))
    if format == "table":
        print("\n".join(lines_of(made)))
    pushed = None if hub.push_to is None else push(folder, files, hub.push_to, private=hub.private)
    if format == "json":
        print(json.dumps({**as_json(made), "uploaded_to": pushed}, indent=2, allow_nan=False))
    elif pushed is not None:
        print(f"uploaded to {pushed}")


def _check_flags(form: Form, *, best: bool, from_: Path | None, base: Base, hub: Hub) -> None:
    """Raises ConfigError or Failed for what cannot be meant or done, before anybody is asked."""
    if best and from_ is not None:
        raise ConfigError("--best asks the coordinator, and --from asks none; leave one out")
    if form.merged and base.model is None:
        raise ConfigError("--merged needs --model BASE, the folder or hub id of the base model")
    if form.merged and form.pad_to:
        raise ConfigError("--pad-to is for adapters; a merged model has no rank to pad")
    if not form.merged and (base.revision or base.offline or base.dtype != "auto"):
        raise ConfigError("--revision, --dtype and --offline say how the base model is loaded; they go with --merged")
    if form.for_ == "vllm" and form.pad_to not in (0, *ACCEPTED_RANKS):
        ranks = ", ".join(str(rank) for rank in ACCEPTED_RANKS)
        raise ConfigError(f"--pad-to {form.pad_to}: vLLM takes the ranks {ranks}; leave --pad-to out")
    if hub.private and hub.push_to is None:
        raise ConfigError("--private is for --push-to")
    if form.merged and (find_spec("torch") is None or find_spec("peft") is None):
        raise Failed('--merged needs torch and peft; install them with: pip install "raflora[worker]"')
    if hub.push_to is not None:
        check_can_push(hub.push_to)


def _check_form(form: Form, origin: Origin) -> None:
    if form.merged and origin.task == FEATURES:
        raise Failed(
            f"--merged: a base model of the task {FEATURES!r} is of a type that plain transformers does not know, "
            "merged or not; export the adapter and load it with the lines that are printed"
        )
    if form.merged and origin.task == OWN_CODE:
        raise Failed(
            "--merged: only the sites' own code knows how this base model is loaded; export the adapter, load it as "
            "printed, and save what model.merge_and_unload() gives"
        )
    if form.for_ == "vllm" and not form.merged:
        check_served(origin)


async def _from_coordinator(connection: Connection, form: Form, *, best: bool, beside: Path) -> Published:
    download = await fetch_adapter(connection, form.rank, beside=beside, best=best)
    try:
        adapter = read_adapter(download)
    except AdapterMismatch as error:
        raise Failed(str(error)) from None
    finally:
        download.path.unlink(missing_ok=True)
    async with reach(connection) as channel:
        stub = status_pb2_grpc.StatusServiceStub(channel)
        answer = await stub.GetStatus(status_pb2.GetStatusRequest(), timeout=connection.timeout_seconds)
    if best and not answer.status.HasField("best"):
        raise Failed(
            f"--best: coordinator {connection.address} (version {plain(answer.status.software_version)}) knows of no "
            "best adapter and sent its newest; leave --best out"
        )
    rounds = await list_rounds(connection)
    header = download.header
    origin = origin_of(header, answer.status, rounds.rounds, with_client_names=form.with_client_names)
    return Published(adapter, header.scaling, origin)


def _from_folder(folder: Path, rank: int) -> Published:
    """An adapter that was exported before. Raises ConfigError or WrongRank."""
    origin = read_origin(folder)
    try:
        adapter, scaling = read_peft_folder(folder)
    except AdapterMismatch as error:
        raise ConfigError(f"--from {error}") from None
    known = min(adapter.rank, origin.rank)  # what was padded has no more directions than before
    if rank > known:
        raise WrongRank(f"rank {rank}: the adapter in {folder} has the ranks 1 to {known}")
    adapter = _first(adapter, rank or known)
    return Published(adapter, scaling, replace(origin, rank=adapter.rank))


def _first(adapter: Adapter, rank: int) -> Adapter:
    modules = {n: Factors(f.lora_A[:rank], f.lora_B[:, :rank]) for n, f in adapter.modules.items()}
    return Adapter(modules, adapter.tensors)


def _write(staging: Path, published: Published, form: Form, base: Base, place: Place) -> Edition:
    """Fills the folder with weights."""
    origin, adapter = published.origin, published.adapter
    written_rank = form.pad_to or (accepted_rank(adapter.rank) if form.for_ and not form.merged else adapter.rank)
    peft = staging / "adapter-to-merge" if form.merged else staging
    try:
        write_peft_folder(
            peft,
            pad_adapter(adapter, written_rank),
            scaling=published.scaling,
            base_model=origin.base_model,
            task=origin.task,
            modules_to_save=list(origin.modules_to_save),
        )
    except AdapterMismatch as error:
        raise Failed(str(error)) from None
    dtype = _merge(peft, staging, origin, base) if form.merged else "float32"
    return Edition(
        rank=adapter.rank,
        written_rank=written_rank,
        scaling=published.scaling,
        weights_digest=_digest_of_file(next(staging / name for name in _WEIGHTS if (staging / name).is_file())),
        place=place,
        dtype=dtype,
        exported_with=software_version(),
        made=datetime.now(UTC).date(),
    )


def _name_of(model: str, origin: Origin) -> str:
    """What the folder calls the base model: a folder's name says less than the federation's, if that is the hub's."""
    folder = Path(model).expanduser()
    if not folder.is_dir():
        return public_name(model)
    return origin.base_model if is_of_hub(origin.base_model) else folder.resolve().name


def _answer_ends(origin: Origin, base: Base) -> Mapping[str, int]:
    """The tokens that end an answer, where the base model's tokenizer is at hand; nothing is downloaded for it."""
    if origin.task != LANGUAGE_MODEL or base.model is None or find_spec("torch") is None or find_spec("peft") is None:
        return {}
    from raflora.worker.trainer.quiet import silence_libraries  # noqa: PLC0415

    silence_libraries()  # before the others bring them
    from raflora.worker.trainer.model.merge import named_answer_ends  # noqa: PLC0415 - torch takes seconds

    return named_answer_ends(ModelConfig(path=base.model, revision=base.revision, offline=True))


def _merge(peft: Path, into: Path, origin: Origin, base: Base) -> str:
    """The merged model's dtype; the adapter's own folder is gone afterwards."""
    from raflora.worker.trainer.quiet import silence_libraries  # noqa: PLC0415

    silence_libraries()  # before the others bring them
    from raflora.worker.trainer.model.merge import MergeOrder, merge  # noqa: PLC0415 - torch takes seconds and may not be installed

    order = MergeOrder(
        model=ModelConfig(
            path=base.model or "", revision=base.revision, dtype=base.dtype, offline=base.offline, device="cpu"
        ),
        adapter=peft,
        base_model_digest=origin.base_model_digest,
        task=origin.task,
        labels=origin.labels,
        modules_to_save=origin.modules_to_save,
    )
    try:
        dtype = merge(order, into)
    except AdapterMismatch as error:
        raise Failed(str(error)) from None
    for path in peft.iterdir():
        path.unlink()
    peft.rmdir()
    return dtype


def _use(folder: Path, origin: Origin, edition: Edition, form: Form, base: Base) -> Use:
    """How the folder is loaded and served."""
    here = replace(edition.place, where=str(folder), base_model=base.model or origin.base_model)
    load = tuple(loading_lines(origin, here))
    unknown = () if form.merged else tuple(unknown_base(here.base_model))
    if form.for_ != "vllm":
        return Use(load, warnings=unknown)
    if form.merged:
        return Use(load, tuple(serve_merged_lines(str(folder), origin)), tuple(unknown_request(origin)))
    server = Server(plain(here.base_model), edition.written_rank, tuple(origin.answer_ends.values()), origin.asked)
    warnings = (*unknown, *warnings_for(origin), *unknown_request(origin))
    return Use(load, tuple(serve_lines(folder.name, str(folder), server)), warnings)


def _digest_of_file(path: Path) -> str:
    found = sha256()
    with path.open("rb") as file:
        while block := file.read(_READ_BYTES):
            found.update(block)
    return found.hexdigest()


def asked_by(worker: Path) -> Asked:
    """As the site with these settings puts its questions. Raises ConfigError if that cannot be told here."""
    # What overrides the settings of a worker that runs here is not meant for this one.
    config = settings_of(WorkerConfig, worker, environ={})
    data = config.data
    kind: str = data.format
    if kind == "auto" and not data.chat:
        try:
            kind = format_of(read_first(data, offline=config.model.offline), data)
        except DataError as error:
            raise ConfigError(f"--worker {worker}: data.format is not set there, and its data: {error}") from None
    return Asked(chat=is_chat(kind, data), prompt_template=data.prompt_template)


def free_folder(folder: Path, *, overwrite: bool) -> Path:
    """The folder's absolute path; the one around it is there. Raises ConfigError if something else is in it."""
    if folder.exists() and not folder.is_dir():
        raise ConfigError(f"{folder}: is a file; name a folder")
    if folder.is_dir() and not overwrite and any(folder.iterdir()):
        raise ConfigError(f"{folder}: holds files already; name another folder or pass --overwrite")
    folder = folder.absolute()
    folder.parent.mkdir(parents=True, exist_ok=True)
    return folder


@contextmanager
def staged(folder: Path) -> Iterator[Path]:
    """An empty folder beside it, whose content takes its place when the block ends well; nothing stays otherwise."""
    staging = folder.with_name(f".{folder.name}.{secrets.token_hex(4)}")
    staging.mkdir()
    try:
        yield staging
        _put_in_place(staging, folder)
    finally:
        shutil.rmtree(staging, ignore_errors=True)


def files_in(folder: Path) -> list[str]:
    """Every file in it, relative, with slashes, sorted."""
    return sorted(path.relative_to(folder).as_posix() for path in folder.rglob("*") if path.is_file())


def _put_in_place(staging: Path, folder: Path) -> None:
    if not folder.exists():
        staging.rename(folder)
        return
    for pattern in _OF_AN_EXPORT:
        for path in folder.glob(pattern):
            path.unlink()
    for name in files_in(staging):
        target = folder / name
        target.parent.mkdir(parents=True, exist_ok=True)
        os.replace(staging / name, target)

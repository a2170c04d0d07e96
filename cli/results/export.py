"""`raflora export`: save the published adapter as a standard PEFT folder, or merge it into its base model.

Only --merged and --with-base need torch, and observer access to the coordinator is sufficient.
"""

import json
import shutil
import sys
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

from cyclopts import Parameter
from cyclopts.types import UInt32

from raflora.cli.results.card import CARD_FILE, ExportDetails, card_of, figures_of, truncation_warning
from raflora.cli.results.download import fetch_adapter, fetch_header
from raflora.cli.results.hub import check_can_push, push
from raflora.cli.results.layer_check import LayerCheck, check_layers
from raflora.cli.results.loading import FEATURES, ModelLocation, is_namespaced_hub_id, loading_lines, unknown_base
from raflora.cli.results.origin import Origin, PrivacySection, origin_of, privacy_section, read_origin, record_from
from raflora.cli.results.preprocessing import preprocessing_warnings, write_into_merged, write_template_with_defaults
from raflora.cli.results.prompt_format import with_prompt_format
from raflora.cli.results.report import ExportResult, Usage, as_json, lines_of
from raflora.cli.results.risks import Accept
from raflora.cli.results.sharing import audit_lines, check_may_leave, findings_on, read_source, recorded_risks
from raflora.cli.results.staging import files_in, prepare_destination, staged
from raflora.cli.results.vllm import (
    ACCEPTED_RANKS,
    accepted_rank,
    check_served,
    pad_adapter,
    serve_lines,
    serve_merged_lines,
    unknown_request,
    warnings_for,
)
from raflora.cli.setup.model_files import local_copy
from raflora.cli.support.base_location import local_base, named_base
from raflora.cli.support.connection import Connection
from raflora.cli.support.errors import Failed
from raflora.cli.support.formatting import plain
from raflora.cli.support.output import Format, require_torch
from raflora.cli.support.site_model import adapter_in
from raflora.cli.watching.listings import list_rounds
from raflora.common.errors import AdapterMismatch, ConfigError, WrongRank
from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.target_range import in_target_units
from raflora.common.reports.calibration import with_temperature
from raflora.common.settings import identity_folder
from raflora.common.system.digests import digest_of_file
from raflora.common.tasks import CUSTOM, task_spec
from raflora.common.transport.connection import fetch_status
from raflora.common.version import software_version
from raflora.v1 import status_pb2
from raflora.worker.adapter_files.layer_names import published_name, renamed
from raflora.worker.adapter_files.model_record import write_origin
from raflora.worker.adapter_files.peft_format import WEIGHTS_FILE, public_name, read_peft_folder, write_peft_folder
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.quiet import silence_libraries

if TYPE_CHECKING:
    from raflora.cli.results.llama_cpp.export import GgufExport

_LLAMA_CPP = "llama.cpp"
Dtype = Literal["auto", "float32", "bfloat16", "float16"]
_WEIGHTS = ("model.safetensors", "model.safetensors.index.json", WEIGHTS_FILE)  # the first one found is hashed


@Parameter(name="*")
@dataclass(frozen=True)
class ExportOptions:
    """Options for the contents of the exported folder."""

    rank: UInt32 = 0
    """Truncate the adapter to this rank. 0 keeps the full rank."""
    pad_to: UInt32 = 0
    """Pad the adapter with zeros to this rank, for software that supports only certain ranks."""
    for_: Annotated[Literal["vllm", "llama.cpp"] | None, Parameter(name="--for")] = None
    """Prepare the folder for a server and print its commands. vllm pads the adapter to a rank that vLLM supports.
    llama.cpp adds a GGUF adapter and an Ollama Modelfile."""
    merged: bool = False
    """Export the full model with the adapter merged into its weights. Requires torch, and --model or --from."""
    with_client_names: bool = False
    """List the clients by name in the model card. By default they are only counted."""
    worker: Path | None = None
    """A site's worker.toml, for a language model's prompt format if the sites did not report it or differ in it."""
    round: UInt32 | None = None
    """Export one of the kept rounds that `raflora status` lists, or with 0 the latest. Default: the best round."""
    initial: bool = False
    """Export round 0: the initial adapter, with its computed head if the federation has one."""
    with_base: bool = False
    """With --for llama.cpp, also write the base model as GGUF. For Llama 3, Qwen2, Qwen3 and SmolLM2."""


@Parameter(name="*")
@dataclass(frozen=True)
class BaseModelOptions:
    """Options that identify the base model and control how --merged loads it."""

    model: str | None = None
    """The exact base model used in training, as a folder or Hub ID. FOLDER records its name, never a local path."""
    revision: str | None = None
    """The Hub revision (commit) of the base model."""
    dtype: Dtype = "auto"
    """The dtype of the merged weights. auto is float32, since a narrower one rounds much of the adapter away."""
    offline: bool = False
    """Load the base model without using the network."""


@Parameter(name="*")
@dataclass(frozen=True)
class HubOptions:
    """Options for uploading the folder to the Hugging Face Hub."""

    push_to: str | None = None
    """Upload to USER/REPOSITORY on the Hugging Face Hub, using your login."""
    private: Annotated[bool | None, Parameter(negative="--public")] = None
    """By default, only a private repository is created or uploaded to. --public allows a public one."""


@dataclass(frozen=True)
class LoadedAdapter:
    """A loaded adapter, with its scaling and provenance."""

    adapter: Adapter
    scaling: float
    origin: Origin
    latest: PrivacySection | None = None  # of the coordinator's latest round, if another was asked for


async def export(
    folder: Annotated[Path, Parameter(help="A new folder for the weights, the model card and raflora.json.")],
    /,
    *,
    form: ExportOptions = ExportOptions(),
    best: Annotated[bool, Parameter(help="Fail if no round is the best, instead of exporting the latest.")] = False,
    from_: Annotated[
        Path | None,
        Parameter(name="--from", help="Read an export or a worker's state folder instead of a coordinator."),
    ] = None,
    base: BaseModelOptions = BaseModelOptions(),
    hub: HubOptions = HubOptions(),
    accept: Accept = (),
    overwrite: Annotated[bool, Parameter(help="Allow a non-empty FOLDER. Unrelated files in it are kept.")] = False,
    format: Annotated[Format, Parameter(help="The output format.")] = "table",
    connection: Connection = Connection(),
) -> None:
    """Export the adapter as a PEFT folder.

    Load the result with `PeftModel.from_pretrained(base, FOLDER)`. If the download is interrupted, run the command
    again to resume it. See `raflora docs export` for all export formats.
    """
    _check_flags(form, best=best, from_=from_, base=base, hub=hub)
    folder = prepare_destination(folder, overwrite=overwrite)
    if from_ is not None:
        from_ = adapter_in(from_, takes_latest=form.round is not None)
        published = _from_folder(from_, form.rank)
    else:
        published = await _from_coordinator(connection, form, best=best, beside=folder)
    _check_form(form, published.origin)
    source = read_source(from_) if from_ else None
    findings = findings_on(published.origin, source, is_sent=hub.push_to is not None, latest=published.latest)
    check_may_leave(findings, accept)
    budget = source.site_budget if source else None
    recorded = replace(published.origin, accepted_risks=recorded_risks(findings), site_budget=budget)
    published = replace(published, origin=recorded)
    if form.merged and base.model is None and from_ is not None:
        base = replace(base, model=named_base(from_, published.origin))
    elif base.model is None and base.revision is None and (near := from_ or connection.identity or identity_folder()):
        base = replace(base, model=local_base(near, published.origin) or None)
    if form.worker is not None and task_spec(published.origin.task).is_language_model:
        published = replace(published, origin=with_prompt_format(published.origin, form.worker))
    audits = [*(each.warning for each in findings), *audit_lines(published.origin, source)]
    made = _with_warnings(_write_folder(folder, published, form, base, hub.push_to or folder.name), audits)
    if format == "table":
        print("\n".join(lines_of(made)))
    elif hub.push_to is not None:  # the JSON report comes only after the upload
        sys.stderr.writelines(f"{line}\n" for line in made.use.warnings)
    pushed = None if hub.push_to is None else push(folder, made.files, hub.push_to, private=hub.private is not False)
    if format == "json":
        print(json.dumps({**as_json(made), "uploaded_to": pushed}, indent=2, allow_nan=False))
    elif pushed is not None:
        print(f"uploaded to {pushed}")


async def describe_export(folder: Path, connection: Connection, *, best: bool) -> dict[str, Any]:
    """Return the JSON report of a plain export without downloading the adapter: no files, but the weights' size."""
    form = ExportOptions()
    header = await fetch_header(connection, status_pb2.FetchAdapterRequest(best=best))
    origin = await _fetch_origin(connection, header, form)
    near = connection.identity or identity_folder()
    base = BaseModelOptions(model=(near and local_base(near, origin)) or None)
    origin, _ = _pinned(_with_base_name(origin, base), _checkpoint_of(origin, form, base))
    place = ModelLocation(folder.name, origin.base_model, form.merged)
    today = datetime.now(UTC).date()
    details = ExportDetails(origin.rank, origin.rank, header.scaling, "", place, "float32", software_version(), today)
    made = ExportResult(folder, (), origin, details, _usage(folder, origin, details, form, BaseModelOptions()))
    findings = findings_on(origin, latest=await _fetch_latest(connection) if best else None)
    made = _with_warnings(made, [*(each.warning for each in findings), *audit_lines(origin)])
    return {**as_json(made), "size_bytes": header.float32_bytes or header.size_bytes}


def _check_flags(
    form: ExportOptions, *, best: bool, from_: Path | None, base: BaseModelOptions, hub: HubOptions
) -> None:
    """Validate the options before any network request. Raises ConfigError or Failed."""
    _check_source(form, best=best, from_=from_)
    _check_gguf_flags(form, base)
    if form.merged and base.model is None and from_ is None:
        raise ConfigError("--merged needs --model BASE, the folder or hub id of the base model")
    if form.merged and form.pad_to:
        raise ConfigError("--pad-to is for adapters; a merged model has no rank to pad")
    if not (form.merged or form.with_base) and (base.revision or base.offline or base.dtype != "auto"):
        raise ConfigError("--revision, --dtype and --offline control how the base model is loaded and require --merged")
    if form.for_ == "vllm" and form.pad_to not in (0, *ACCEPTED_RANKS):
        ranks = ", ".join(str(rank) for rank in ACCEPTED_RANKS)
        raise ConfigError(f"--pad-to {form.pad_to}: vLLM supports the ranks {ranks}; omit --pad-to")
    if hub.private is not None and hub.push_to is None:
        raise ConfigError(f"{'--private' if hub.private else '--public'} requires --push-to")
    if form.merged:
        require_torch("--merged")
    if hub.push_to is not None:
        check_can_push(hub.push_to)


def _check_source(form: ExportOptions, *, best: bool, from_: Path | None) -> None:
    if best and from_ is not None:
        raise ConfigError("--best needs a coordinator, so it cannot be combined with --from")
    if (form.round is not None and best) or (form.round and from_ is not None):
        raise ConfigError("--round cannot be combined with --best or --from")
    if form.initial and (form.round or best or from_ is not None):
        raise ConfigError("--initial cannot be combined with --round, --best or --from")


def _check_gguf_flags(form: ExportOptions, base: BaseModelOptions) -> None:
    if form.for_ != _LLAMA_CPP:
        if form.with_base:
            raise ConfigError("--with-base requires --for llama.cpp")
        return
    if form.merged or form.pad_to or base.dtype != "auto":
        raise ConfigError("--for llama.cpp takes no --merged, --pad-to or --dtype; it prints the command that merges")
    if find_spec("gguf") is None:
        raise Failed('--for llama.cpp needs the gguf package; install it with: pip install "raflora[gguf]"')
    if form.with_base:
        require_torch("--with-base")


def _check_form(form: ExportOptions, origin: Origin) -> None:
    if form.merged and origin.task == FEATURES:
        raise Failed(
            f"--merged: transformers cannot load the model type of the task {FEATURES!r}, merged or not; "
            "export the adapter and load it with the printed code"
        )
    if form.merged and origin.task == CUSTOM:
        raise Failed(
            "--merged: only the sites' custom training script can load this base model; export the adapter, load it "
            "with the printed code, and save the result of model.merge_and_unload()"
        )
    if form.for_ == "vllm" and not form.merged:
        check_served(origin)


async def _from_coordinator(connection: Connection, form: ExportOptions, *, best: bool, beside: Path) -> LoadedAdapter:
    if form.round is None and not (best or form.initial):
        best = (await fetch_status(connection)).best.round > 0  # as in the status, round 0 is no result
    header, adapter = await fetch_adapter(
        connection, form.rank, beside=beside, best=best, round=form.round or 0, initial=form.initial
    )
    origin = await _fetch_origin(connection, header, form)
    adapter = with_temperature(adapter, len(origin.labels), origin.temperature)
    latest = await _fetch_latest(connection) if origin.round and (best or form.round) else None
    return LoadedAdapter(in_target_units(adapter, origin.task, origin.labels), header.scaling, origin, latest)


async def _fetch_latest(connection: Connection) -> PrivacySection:
    header = await fetch_header(connection, status_pb2.FetchAdapterRequest())
    return privacy_section(record_from(header.privacy))


async def _fetch_origin(connection: Connection, header: status_pb2.AdapterHeader, form: ExportOptions) -> Origin:
    status = await fetch_status(connection)
    rounds = await list_rounds(connection)
    return origin_of(header, status, rounds.rounds, with_client_names=form.with_client_names)


def _from_folder(folder: Path, rank: int) -> LoadedAdapter:
    """Load a previously exported adapter. Raises ConfigError or WrongRank."""
    origin = read_origin(folder)
    try:
        adapter, scaling = read_peft_folder(folder)
    except AdapterMismatch as error:
        raise ConfigError(f"--from {error}") from None
    known = min(adapter.rank, origin.rank)  # zero padding does not add directions
    if rank > known:
        raise WrongRank(f"rank {rank}: the adapter in {folder} supports ranks 1 to {known}")
    rank = rank or known
    modules = {name: Factors(f.lora_A[:rank], f.lora_B[:, :rank]) for name, f in adapter.modules.items()}
    return LoadedAdapter(Adapter(modules, adapter.tensors), scaling, replace(origin, rank=rank))


def _with_warnings(made: ExportResult, lines: list[str]) -> ExportResult:
    return replace(made, use=replace(made.use, warnings=(*made.use.warnings, *map(plain, lines))))


def _write_folder(
    folder: Path, published: LoadedAdapter, form: ExportOptions, base: BaseModelOptions, name: str
) -> ExportResult:
    """Check the adapter against its base model and write all files. The model card loads the export as `name`."""
    origin = published.origin
    gguf = _plan_gguf(origin, form, base) if form.for_ == _LLAMA_CPP else None
    checkpoint = gguf.checkpoint if gguf else _checkpoint_of(origin, form, base)
    origin, changed = _pinned(_with_base_name(origin, base), checkpoint)
    published, layers = _with_checked_layers(replace(published, origin=origin), checkpoint, form)
    origin = published.origin
    with staged(folder) as staging:
        details = _write(staging, published, form, base, ModelLocation(name, origin.base_model, form.merged))
        use = _usage(folder, origin, details, form, base)
        if gguf:
            served = gguf.write(staging, folder, published.adapter, published.scaling, origin)
            use = Usage(use.load, served.serve, use.warnings + served.warnings)
        write_origin(staging, origin)
        if form.merged:
            write_template_with_defaults(staging, origin)
        (staging / CARD_FILE).write_text(card_of(origin, details), encoding="utf-8")
        for file, image in figures_of(origin).items():
            (staging / file).write_text(image, encoding="utf-8")
        files = files_in(staging)
    use = replace(use, warnings=(*use.warnings, *layers.warnings, *(f"warning: {each}" for each in changed)))
    return ExportResult(folder, files, origin, details, use, layers)


def _plan_gguf(origin: Origin, form: ExportOptions, base: BaseModelOptions) -> GgufExport:
    from raflora.cli.results.llama_cpp.export import plan_export  # noqa: PLC0415 - gguf is optional

    model = ModelConfig(path=_checkpoint_of(origin, form, base), revision=base.revision, offline=base.offline)
    return plan_export(origin, model, with_base=form.with_base)


def _checkpoint_of(origin: Origin, form: ExportOptions, base: BaseModelOptions) -> str:
    """Return the base model's folder if it is on this machine, or else its name. A merge downloads it."""
    name = base.model or origin.base_model
    if not form.merged:
        return local_copy(name, base.revision)
    silence_libraries()  # must run before the next import loads them
    from raflora.worker.trainer.model.base_model import resolve_folder  # noqa: PLC0415 - torch is slow and optional

    return str(resolve_folder(ModelConfig(path=name, revision=base.revision, offline=base.offline)))


def _with_checked_layers(
    published: LoadedAdapter, checkpoint: str, form: ExportOptions
) -> tuple[LoadedAdapter, LayerCheck]:
    """Return the adapter under the names that the checkpoint has, and the result of looking them up."""
    origin = published.origin
    layers = check_layers(published.adapter.modules, origin, checkpoint, is_served=bool(form.for_) and not form.merged)
    if not layers.is_renamed:
        return published, layers
    origin = replace(
        origin,
        modules=tuple(map(published_name, origin.modules)),
        modules_to_save=tuple(map(published_name, origin.modules_to_save)),
        is_renamed=True,
    )
    return LoadedAdapter(renamed(published.adapter, published_name), published.scaling, origin), layers


def _pinned(origin: Origin, checkpoint: str) -> tuple[Origin, list[str]]:
    """Complete a language model's record from a local base model, and return it with any warnings."""
    base = Path(checkpoint)
    if not (task_spec(origin.task).is_language_model and base.is_dir() and find_spec("torch") and find_spec("peft")):
        return origin, []
    silence_libraries()  # must run before the next import loads them
    from raflora.worker.prediction.pinning import pinned, tokenizer_warnings  # noqa: PLC0415 - needs torch

    return pinned(origin, base, origin.task), tokenizer_warnings(origin, base)


def _write(
    staging: Path, published: LoadedAdapter, form: ExportOptions, base: BaseModelOptions, place: ModelLocation
) -> ExportDetails:
    """Write the weights to the staging folder."""
    origin = published.origin
    adapter = published.adapter
    is_for_vllm = form.for_ == "vllm" and not form.merged
    written_rank = form.pad_to or (accepted_rank(adapter.rank) if is_for_vllm else adapter.rank)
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
        dtype = _merge(peft, staging, origin, base) if form.merged else "float32"
    except AdapterMismatch as error:
        raise Failed(str(error)) from None
    return ExportDetails(
        rank=adapter.rank,
        written_rank=written_rank,
        scaling=published.scaling,
        weights_digest=digest_of_file(next(staging / name for name in _WEIGHTS if (staging / name).is_file())),
        place=place,
        dtype=dtype,
        exported_with=software_version(),
        made=datetime.now(UTC).date(),
    )


def _with_base_name(origin: Origin, base: BaseModelOptions) -> Origin:
    if base.model is None:
        return origin
    named = _name_of(base.model, origin)
    is_local = Path(base.model).expanduser().is_dir() and not is_namespaced_hub_id(named)
    return replace(origin, base_model=named, has_local_base=is_local and origin.has_local_base)


def _name_of(model: str, origin: Origin) -> str:
    """Return the base model name to record. The federation's Hub ID is preferred to the name of a local folder."""
    folder = Path(model).expanduser()
    if not folder.is_dir():
        return public_name(model)
    is_known = is_namespaced_hub_id(origin.base_model) or folder.parent.name == "snapshots"  # of the Hub's cache
    return origin.base_model if is_known else folder.resolve().name


def _merge(peft: Path, into: Path, origin: Origin, base: BaseModelOptions) -> str:
    """Merge the adapter into the base model, delete the adapter's folder, and return the merged model's dtype."""
    silence_libraries()  # must run before the next import loads them
    from raflora.worker.trainer.model.merge import MergeRequest, merge  # noqa: PLC0415 - torch is slow and optional

    dtype: Dtype = "float32" if base.dtype == "auto" else base.dtype
    request = MergeRequest(
        model=ModelConfig(
            path=base.model or "", revision=base.revision, dtype=dtype, offline=base.offline, device="cpu"
        ),
        adapter=peft,
        base_model_digest=origin.base_model_digest,
        task=origin.task,
        labels=origin.labels,
        modules_to_save=origin.modules_to_save,
        chat_template=origin.chat_template,
        answer_ends=tuple(origin.answer_ends.values()),
    )
    written = merge(request, into)
    shutil.rmtree(peft)
    write_into_merged(into, origin)
    return written


def _usage(folder: Path, origin: Origin, details: ExportDetails, form: ExportOptions, base: BaseModelOptions) -> Usage:
    """Return the instructions for loading and serving the folder."""
    here = replace(details.place, where=str(folder), base_model=base.model or origin.base_model)
    load = tuple(loading_lines(origin, here))
    warnings = (*(() if form.merged else unknown_base(here.base_model)), *_notes_on(origin, details))
    if form.for_ != "vllm":
        return Usage(load, warnings=warnings)
    if form.merged:
        serve = serve_merged_lines(str(folder), origin, details.dtype)
    else:
        serve = serve_lines(folder, origin, plain(here.base_model), details.written_rank)
        warnings += tuple(warnings_for(origin))
    return Usage(load, tuple(serve), (*warnings, *unknown_request(origin)))


def _notes_on(origin: Origin, details: ExportDetails) -> Iterator[str]:
    yield from preprocessing_warnings(origin)
    if origin.was_never_evaluated:
        yield "warning: never evaluated: nothing shows that this adapter works"
    elif not origin.is_evaluated:
        yield "note: this export records no scores; `raflora status` shows those of the federation"
    if origin.retention and origin.retention.has_clear_loss:
        yield from origin.retention.sentences("This adapter")
    if origin.best and origin.best.round != origin.round:
        yield f"note: this is round {origin.round}, but round {origin.best.round} is the best; --best exports it"
    if details.dtype == "bfloat16":  # only a merged model can have it
        yield "warning: bfloat16 rounds the merged weights, which can change answers; --dtype float32 does not"
    if truncated := truncation_warning(origin, details):
        yield f"warning: {truncated}"

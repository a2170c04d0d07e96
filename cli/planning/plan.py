"""`raflora plan`: estimate the cost of a federation before it starts. It contacts no site and changes nothing."""

import asyncio
import json
import sys
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Literal

from cyclopts import Parameter
from cyclopts.types import PositiveFloat, PositiveInt
from cyclopts.validators import Number

from raflora.cli.planning.census import Census, ResolvedSites, sites_of
from raflora.cli.planning.checkpoint_shapes import estimate_shapes, exact_shapes, image_tokens_note
from raflora.cli.planning.cost import plan_federation
from raflora.cli.planning.dp_forecast import forecast_private, private_json, private_screen, private_sentence
from raflora.cli.planning.gpu_choice import Gpu, choose_for_gpu
from raflora.cli.planning.inputs import Links, PlanInputs
from raflora.cli.planning.round_time import Cores
from raflora.cli.planning.rounds import with_added_passes, with_planned_rounds
from raflora.cli.planning.sums_forecast import forecast_sums
from raflora.cli.planning.tables import PlanAssumptions, plan_json, plan_screen
from raflora.cli.planning.whole_time import Timings, whole_time
from raflora.cli.results.risks import Risk
from raflora.cli.setup.init import proposed_settings
from raflora.cli.setup.init_model import prompt_for_model
from raflora.cli.setup.init_options import FinishIn, FromAdapter, ModelOptions, UpdateOptions
from raflora.cli.setup.model_files import MetadataUnavailable, local_copy, read_metadata
from raflora.cli.support.base_location import noted_base
from raflora.cli.support.output import Format, has_torch, load_libraries, print_screen, require_torch
from raflora.cli.support.roles import settings_of
from raflora.common.errors import ConfigError, RafloraError, WrongRank
from raflora.common.lora.adapter import AdapterSpec, check_rank
from raflora.common.modes import Protection, TrainedParts
from raflora.common.settings import load_settings, read_toml
from raflora.common.tasks import CUSTOM, IMAGE_TEXT, IMAGE_TEXT_TOKENS, Target, task_spec
from raflora.common.text.durations import NO_LIMIT
from raflora.common.text.text_files import read_text
from raflora.common.validation import validate
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.initialization import read_spec
from raflora.coordinator.manifest import trained_parts_of, uses_adapter_muon
from raflora.worker.agent.guard.policy_file import with_policy_file
from raflora.worker.agent.profiling.choice import quantizations_for, settings_by_cost
from raflora.worker.config import ModelConfig, WorkerConfig
from raflora.worker.device.footprint import DTYPE_BYTES, BaseFacts, StepSetting
from raflora.worker.device.offloading import offloads_for
from raflora.worker.policy_config import PrivacyPolicy
from raflora.worker.trainer_protocol import ModelOrder

_MAX_LENGTH = 256  # the worker's default
_GIVE_SHAPES = "set adapter.spec to a file from `raflora spec`, or pass --model FOLDER_OR_ID (no weights are read)"
_NEEDS_RECORDS = "The privacy estimate needs the number of records: pass --examples or --site NAME=RANK:EXAMPLES."
_DESIGN_NOTE = (
    "The privacy estimate is for DP-SGD below a given head. With a new head, DP-SGD often ends at chance: create the "
    "federation with `raflora init --epsilon`."
)
_EXTRA_CORE_NOTE = (
    "adapter.core: a site with a privacy budget trains only its rank slice, so the privacy estimate, which is based on "
    "measurements with LoRA factors, describes that slice."
)
_NO_EVALUATION_NOTE = (
    "Sites with a privacy budget do not evaluate unless their policy.privacy.metrics allows it: set "
    "rounds.evaluate_every = 0, or use an evaluator (`raflora docs evaluation`)."
)
_PERSONS_NOTE = (
    "The privacy estimate takes each record as one person. If a person has several, pass --records-per-person."
)
_RECORDS_NOTE = "The estimate for DP-SGD ignores --records-per-person, so it is too high for a budget per person."
_NEEDS_MODEL = "name a model, as in `raflora plan --model FOLDER_OR_ID --labels no,yes`, or a federation.toml"
_FROM_FOLDER = "check the name, or download the model and pass its folder as --model"

Dtype = Literal["float32", "bfloat16", "float16"]
Quantization = Literal["none", "8bit", "4bit"]
Data = Annotated[
    Path | None, Parameter(help="A site's records. Trains on a few of them, to give the whole time on this machine.")
]
Overrides = Annotated[
    tuple[str, ...],
    Parameter(name="--set", help="A federation's setting, or with --data one of [data], as KEY=VALUE. Repeatable."),
]


@Parameter(name="*")
@dataclass(frozen=True)
class SiteStep:
    """The sites' training settings. Each option takes precedence over the --worker file."""

    worker: Path | None = None
    """A site's worker.toml, from which the memory-related settings and the privacy budget are read."""
    micro_batch: PositiveInt | None = None
    """Examples per forward pass, like a worker's batch_size. Default: training.batch_size."""
    max_length: PositiveInt | None = None
    """Tokens per example, like a worker's data.max_length. Default: 256 (2048 with images), or a larger --tokens."""
    dtype: Dtype | None = None
    """The frozen weights' dtype. Default: the checkpoint's, bfloat16 if quantized, or float32 for a CPU --worker."""
    quantization: Quantization | None = None
    """The quantization of the frozen weights in memory. Default: none."""
    gradient_checkpointing: Annotated[bool | None, Parameter(negative="--no-gradient-checkpointing")] = None
    """Recompute activations instead of storing them. This saves memory but takes longer."""
    gpu_memory: Annotated[float | None, Parameter(validator=Number(gt=0, lte=1_000_000))] = None
    """A GPU's memory in GiB. Shows the rank, quantization and offloading that `raflora probe` would choose on it."""


@Parameter(name="*")
@dataclass(frozen=True)
class Bandwidth:
    """Options for the network bandwidth, and for the CPUs that code and merge changes."""

    mbit: PositiveFloat = 100.0
    """The bandwidth of each site, in Mbit/s in each direction."""
    coordinator_mbit: PositiveFloat = 1000.0
    """The bandwidth of the coordinator in Mbit/s, shared by all sites."""
    cores: PositiveInt = Cores.site
    """The CPU cores of each site."""
    coordinator_cores: PositiveInt = Cores.coordinator
    """The CPU cores of the coordinator."""


@Parameter(name="*")
@dataclass(frozen=True)
class Speeds:
    """Options for the training speed of sites that have no --probe."""

    tokens_per_second: tuple[str, ...] = ()
    """A site's training speed as NAME=NUMBER. Repeatable."""
    tokens: PositiveInt | None = None
    """The mean number of tokens in an example, for those speeds. Default: --max-length."""


@Parameter(name="*")
@dataclass(frozen=True)
class PrivacyOptions:
    """Options for differential privacy at every site."""

    epsilon: PositiveFloat | None = None
    """Estimate the accuracy with this privacy budget at every site. Default: that of --worker, or the federation's."""
    delta: PositiveFloat | None = None
    """The delta that goes with --epsilon. Default: 0.1 divided by the number of records."""
    records_per_person: Annotated[float, Parameter(validator=Number(gte=1, lte=1_000_000))] = 1.0
    """The mean number of training records of one person, if the budget is per person."""


@Parameter(name="*")
@dataclass(frozen=True)
class PlannedModel(ModelOptions):
    """The model and the task, as for `raflora init`."""

    model: str = ""
    """A Hub ID or a folder. Only --data downloads its weights. Default: the model of FEDERATION."""


@Parameter(name="*")
@dataclass(frozen=True)
class InitOptions(UpdateOptions):
    """The other options of `raflora init`, so that its command line can be planned as it is."""

    epsilon: Annotated[float | None, Parameter(parse=False)] = None  # PrivacyOptions has the flag
    from_adapter: FromAdapter = None
    finish_in: FinishIn = NO_LIMIT
    ask: Annotated[bool, Parameter(show=False)] = False
    accept: Annotated[tuple[Risk, ...], Parameter(show=False)] = ()
    # These change no figure.
    name: Annotated[tuple[str, ...], Parameter(show=False)] = ()
    federation: Annotated[str, Parameter(show=False)] = ""
    port: Annotated[int, Parameter(show=False)] = 0
    if_missing: Annotated[bool, Parameter(show=False)] = False


def plan(
    federation: Annotated[
        Path | None, Parameter(help="A federation.toml. Default: what `raflora init` writes for --model.")
    ] = None,
    /,
    *,
    data: Data = None,
    sites: Annotated[str, Parameter(help="The sites as comma-separated RANKxCOUNT, for example 8x5,16x3,64x1.")] = "",
    site: Annotated[
        tuple[str, ...],
        Parameter(
            help="A site as NAME=RANK or NAME=RANK:EXAMPLES. Repeatable. With --probe, RANK is its maximum rank."
        ),
    ] = (),
    probe: Annotated[
        tuple[Path, ...],
        Parameter(consume_multiple=True, help="Files written by `raflora probe`. Each file's folder names its site."),
    ] = (),
    examples: Annotated[
        PositiveInt | None, Parameter(help="The number of training examples per site, unless --site gives one.")
    ] = None,
    speeds: Speeds = Speeds(),
    subject: PlannedModel = PlannedModel(),
    options: InitOptions = InitOptions(),
    step: SiteStep = SiteStep(),
    links: Bandwidth = Bandwidth(),
    promised: PrivacyOptions = PrivacyOptions(),
    offline: Annotated[bool, Parameter(help="Do not use the network for the model.")] = False,
    set_: Overrides = (),
    format: Format = "table",
) -> None:
    """Estimate the traffic, memory and time of a federation.

    Takes the options of `raflora init`, or the settings in FEDERATION, and your data or a description of the sites.
    Also forecasts what privacy costs, and rank collapse. Each figure is marked as exact, measured or estimated.
    """
    # Environment overrides are meant for a coordinator or worker on this machine, not for that site.
    worker = None if step.worker is None else with_policy_file(settings_of(WorkerConfig, step.worker, environ={}))
    budget = _budget_of(worker, promised)
    subject = PlannedModel(**asdict(prompt_for_model())) if options.ask and not subject.model else subject
    options = replace(options, epsilon=budget.epsilon if budget and not federation else None)
    of_federation, of_site = _divided(set_, has_data=data is not None)
    config = _planned_config(federation, subject, options, of_federation, offline=offline)
    model = subject.model or _local_model(config, federation)
    spec, base = _shapes(config, model, offline=offline)
    if budget is None and config.aggregation.epsilon:
        budget = PrivacyPolicy(epsilon=config.aggregation.epsilon)
    setting = replace(_setting_of(config, base, step, worker, speeds), is_private=budget is not None)
    timings = _timings(config, _site_settings(config, data, model, step, offline=offline) + of_site) if data else None
    given = Census(
        sites, site, probe, examples, budget is not None, speeds.tokens_per_second, speeds.tokens or setting.tokens
    )
    census = sites_of(config, replace(given, rehearsed=timings.profile) if timings else given)
    inputs = PlanInputs(
        config=config,
        spec=spec,
        base=base,
        setting=setting,
        sites=census.sites,
        links=Links(links.mbit, links.coordinator_mbit),
        records_per_person=promised.records_per_person,
        cores=Cores(links.coordinator_cores, links.cores),
    )
    census = replace(census, notes=(*census.notes, *_image_notes(inputs, model, worker, offline=offline)))
    _print_plan(inputs, census, _Extras(budget, _gpu_of(step, worker, inputs), timings), format)


@dataclass(frozen=True)
class _Extras:
    """What a plan also reports if the options ask for it."""

    budget: PrivacyPolicy | None
    gpu: Gpu | None
    timings: Timings | None


def _divided(overrides: tuple[str, ...], *, has_data: bool) -> tuple[tuple[str, ...], list[str]]:
    """Return the federation's settings and those of a site's [data]. Raises ConfigError."""
    of_site = [each for each in overrides if each.lstrip().startswith("data.")]
    if of_site and not has_data:
        raise ConfigError(f"--set {of_site[0]}: this describes a site's records; pass them with --data")
    return tuple(each for each in overrides if each not in of_site), of_site


def _planned_config(
    federation: Path | None, subject: PlannedModel, options: InitOptions, set_: tuple[str, ...], *, offline: bool
) -> CoordinatorConfig:
    """Return the settings in the file, or else those that `raflora init` would write. Raises ConfigError."""
    if federation is None:
        return _new_config(subject, options, set_, offline=offline)
    if subject != PlannedModel(subject.model) or options != InitOptions():
        raise ConfigError(f"{federation} already sets the options of `raflora init`; leave it out, or use --set")
    return settings_of(CoordinatorConfig, federation, overrides=set_)


def _new_config(
    subject: PlannedModel, options: InitOptions, overrides: tuple[str, ...], *, offline: bool
) -> CoordinatorConfig:
    """Return the settings that `raflora init` would write, with the overrides. Raises ConfigError."""
    if not (subject.model or options.from_adapter):
        raise ConfigError(_NEEDS_MODEL)
    source = subject.model and _source_of(subject.model, offline=offline)
    try:
        if source:
            read_metadata(source)  # without it, `init` would guess the task and the rank
    except MetadataUnavailable as error:
        raise ConfigError(f"--model: {error}; {_FROM_FOLDER}") from None
    settings = proposed_settings(
        replace(subject, model=source), options, options.from_adapter, options.finish_in, options.accept
    )
    settings["model"]["base_model"] = subject.model or settings["model"]["base_model"]
    settings["name"] = options.federation or settings["name"]
    return load_settings(CoordinatorConfig, None, overrides=overrides, given=settings)


def _local_model(config: CoordinatorConfig, federation: Path | None) -> str:
    """Return the base model's folder if `raflora init` has noted one, or else ""."""
    noted = Path(noted_base(federation) if federation and config.adapter.spec is None else "")
    return str(noted) if noted.name and noted.name == config.model.base_model and noted.is_dir() else ""


def _timings(config: CoordinatorConfig, site_settings: list[str]) -> Timings:
    """Rehearse a site with these KEY=VALUE settings."""
    require_torch("--data")
    if config.model.task == CUSTOM:
        raise ConfigError("--data cannot time a custom training script; give its speed with --tokens-per-second")
    from raflora.cli.planning.rehearsal import rehearse  # noqa: PLC0415 - it imports most of the worker

    return asyncio.run(rehearse(config, site_settings))


def _site_settings(config: CoordinatorConfig, data: Path, model: str, step: SiteStep, *, offline: bool) -> list[str]:
    """Return the settings for these records: the --worker file's for the model and the data, and the options."""
    file = read_toml(step.worker) if step.worker else {}
    settings = {f"{name}.{key}": value for name in ("model", "data") for key, value in file.get(name, {}).items()}
    given = {
        "data.train": str(data),
        "data.max_length": step.max_length,
        "model.path": model or settings.get("model.path") or config.model.base_model,
        "model.dtype": step.dtype,
        "model.quantization": step.quantization,
        "model.gradient_checkpointing": step.gradient_checkpointing,
        "model.offline": offline or None,
        "batch_size": step.micro_batch or file.get("batch_size"),
    }
    settings |= {key: value for key, value in given.items() if value is not None}
    return [f"{key}={json.dumps(value, ensure_ascii=False)}" for key, value in settings.items()]


def _image_notes(inputs: PlanInputs, model: str, worker: WorkerConfig | None, *, offline: bool) -> tuple[str, ...]:
    if inputs.config.model.task != IMAGE_TEXT:
        return ()
    size = worker.data.image_size if worker else None
    return (image_tokens_note(model or inputs.config.model.base_model, size, inputs.setting.tokens, offline=offline),)


def _source_of(model: str, *, offline: bool) -> str:
    """Return the model's folder if there is one, and otherwise its Hub ID. Raises ConfigError."""
    source = local_copy(model)
    if offline and not Path(source).is_dir():
        raise ConfigError(f"{model}: there is no such folder, and --offline rules out the Hub")
    return source


def _print_plan(inputs: PlanInputs, census: ResolvedSites, extras: _Extras, format: Format) -> None:
    budget = extras.budget
    inputs, on_passes = with_added_passes(inputs)
    inputs, on_rounds = with_planned_rounds(inputs)
    answer = plan_federation(inputs)
    notes = census.notes + on_passes + on_rounds
    private = None
    sums = None
    has_noised_sums = inputs.config.aggregation.protection is Protection.PRIVATE
    if budget is not None and has_noised_sums:
        sums = forecast_sums(inputs, budget)
        notes += (_PERSONS_NOTE,) if sums and sums.own_noise and inputs.records_per_person == 1 else ()
    elif budget is not None:
        private = forecast_private(inputs, budget, answer.cohort)
        notes += (_EXTRA_CORE_NOTE,) if private and inputs.setting.extra_core_rank else ()
        notes += (_DESIGN_NOTE,) if private else ()
        notes += (_RECORDS_NOTE,) if inputs.records_per_person > 1 else ()
    lacking = _NEEDS_RECORDS if budget is not None and private is None and sums is None else ""
    notes += (lacking,) if lacking else ()
    if budget is not None and inputs.config.rounds.evaluate_every and not has_noised_sums:
        notes += (_NO_EVALUATION_NOTE,)
    cost = sums.sentence if sums else private_sentence(private) if private else ""
    assumed = PlanAssumptions(
        inputs,
        census.named,
        notes,
        says_what_privacy_costs=bool(cost),
        privacy_cost=cost or lacking,
        plans_rounds=bool(on_rounds),
        gpu=choose_for_gpu(inputs, extras.gpu) if extras.gpu else None,
        whole_time=whole_time(inputs, answer, extras.timings) if extras.timings else None,
    )
    if format == "json":
        report = plan_json(answer, assumed) | {"privacy": None if private is None else private_json(private)}
        report |= {"noised_sums": sums.to_json()} if sums else {}
        print(json.dumps(report, indent=2, allow_nan=False))
    else:
        print_screen(plan_screen(answer, assumed))
        if private is not None:
            print_screen(private_screen(private))
    sys.stdout.flush()


def _budget_of(worker: WorkerConfig | None, promised: PrivacyOptions) -> PrivacyPolicy | None:
    """Return the privacy budget from the options or the worker's policy. Raises ConfigError if it is invalid."""
    if promised.epsilon is None:
        if promised.delta is not None:
            raise ConfigError("--delta requires --epsilon")
        return None if worker is None else worker.policy.privacy
    return validate(PrivacyPolicy, {"epsilon": promised.epsilon, "delta": promised.delta}, "--epsilon, --delta")


def _setting_of(
    config: CoordinatorConfig, base: BaseFacts, step: SiteStep, worker: WorkerConfig | None, speeds: Speeds
) -> StepSetting:
    quantization: str = step.quantization or (worker.model.quantization if worker else "none")
    dtype: str = step.dtype or (worker.model.dtype if worker else "auto")
    if dtype == "auto" and worker and worker.model.device == "cpu":
        dtype = "float32"  # which most CPUs compute in
    elif dtype == "auto":
        dtype = base.dtype if base.dtype in DTYPE_BYTES and quantization == "none" else "bfloat16"
    checkpoints = step.gradient_checkpointing
    if checkpoints is None:
        checkpoints = worker is not None and worker.model.gradient_checkpointing
    spec = task_spec(config.model.task)
    usual_length = IMAGE_TEXT_TOKENS if spec.is_vision_language else _MAX_LENGTH
    num_texts = 2 if spec.target is Target.PREFERENCE else 1  # per record
    max_length = step.max_length or (worker.data.max_length if worker else None)
    parts = trained_parts_of(config)
    return StepSetting(
        micro_batch=step.micro_batch or (worker and worker.batch_size) or config.training.batch_size,
        tokens=num_texts * max_length if max_length else max(num_texts * usual_length, speeds.tokens or 0),
        dtype=dtype,
        quantization=quantization,
        checkpoints_gradients=checkpoints,
        is_language_model=spec.target in (Target.TEXT, Target.PREFERENCE),
        has_whole_logits=spec.is_encoder_decoder,
        freezes_lora_A=make_method(config.aggregation.options).freezes_lora_A,
        trains_core=parts is TrainedParts.CORE,
        extra_core_rank=config.adapter.global_rank if parts is TrainedParts.FACTORS_AND_CORE else 0,
        uses_adapter_muon=uses_adapter_muon(config),
        offload=worker.model.offload if worker and worker.model.offloads else "none",
        uses_replay=config.training.replay,
        is_cpu=worker is not None and worker.model.device == "cpu",
    )


def _gpu_of(step: SiteStep, worker: WorkerConfig | None, inputs: PlanInputs) -> Gpu | None:
    """Return the GPU of --gpu-memory. Like the probe, it varies only what is not set. Raises ConfigError."""
    if step.gpu_memory is None:
        return None
    if not (inputs.base.parameters and inputs.base.hidden_size and inputs.base.layers):
        raise ConfigError("--gpu-memory: the base model's size is unknown; pass --model, or run `raflora spec` again")
    setting = inputs.setting
    model = worker.model if worker else ModelConfig(path="")
    quantization = step.quantization or (model.quantization if "quantization" in model.model_fields_set else None)
    is_fixed = step.gradient_checkpointing is not None or "gradient_checkpointing" in model.model_fields_set
    settings = settings_by_cost(
        (quantization,) if quantization else quantizations_for(is_private=setting.is_private),
        (setting.checkpoints_gradients,) if is_fixed else (False, True),
        offloads_for(model.offload, is_private=setting.is_private or setting.trains_core),
    )
    return Gpu(round(step.gpu_memory * (1 << 30)), tuple(settings))


def _shapes(config: CoordinatorConfig, model: str, *, offline: bool) -> tuple[AdapterSpec, BaseFacts]:
    """Return the shapes of the adapted layers and the base model's dimensions. Raises ConfigError."""
    if model:
        return _shapes_of_model(config, model, offline=offline)
    if config.adapter.spec is None:
        if not config.model.base_model:
            raise ConfigError(f"the shapes of the adapted layers are unknown: {_GIVE_SHAPES}")
        try:
            return _shapes_of_model(config, config.model.base_model, offline=offline)
        except ConfigError as error:
            raise ConfigError(f"model.base_model: {error}; alternatively, {_GIVE_SHAPES}") from None
    spec, _ = read_spec(config, config.adapter.spec)
    return spec, _base_in(config.adapter.spec)


def _base_in(path: Path) -> BaseFacts:
    """Read the "base" object of a spec file. Without it, the memory use cannot be estimated."""
    fields: Any = json.loads(read_text(path)).get("base", {})
    if not isinstance(fields, Mapping):
        raise ConfigError(f"adapter.spec: {path}: base is not an object; regenerate the file with `raflora spec`")
    return BaseFacts.from_json(fields, f"adapter.spec: {path}")


def _shapes_of_model(config: CoordinatorConfig, model: str, *, offline: bool) -> tuple[AdapterSpec, BaseFacts]:
    try:
        if not has_torch():
            spec, base = estimate_shapes(config, _source_of(model, offline=offline))
        else:
            source = local_copy(model)
            known = exact_shapes(config, source) if Path(source).is_dir() or not offline else None
            spec, base = known or _built_shapes(config, model, offline=offline)
        check_rank(spec, config.adapter.global_rank)
    except MetadataUnavailable as error:
        raise ConfigError(f"{error}; {_FROM_FOLDER}") from None
    except WrongRank as error:
        raise ConfigError(f"adapter.global_rank: {error}") from None
    except RafloraError as error:
        raise ConfigError(str(error)) from None
    return spec, base


def _built_shapes(config: CoordinatorConfig, model: str, *, offline: bool) -> tuple[AdapterSpec, BaseFacts]:
    load_libraries("list the model's layers")
    from raflora.worker.trainer.model.shapes import shapes_of  # noqa: PLC0415 - torch is slow and optional

    request = ModelOrder(
        task=config.model.task,
        labels=config.model.labels,
        target_modules=config.adapter.target_modules,
        modules_to_save=config.adapter.modules_to_save,
        lora_rank=1,
        seed=0,  # shapes do not depend on it
    )
    shapes = shapes_of(ModelConfig(path=model, device="cpu", offline=offline), request)
    return shapes.spec, BaseFacts.from_json(shapes.base, model)

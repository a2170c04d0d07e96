"""Parser for `accelerate config` files, which are validated before any process starts.

accelerate is used only to start the processes. The file's model options (FSDP, DeepSpeed, mixed precision) are read
here and applied by the trainer. An option is rejected if training would differ from what the file or the federation
specifies.
"""

import json
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal, NoReturn, Self, get_args

from pydantic import BeforeValidator, ConfigDict, Field, model_validator

from raflora.common.errors import ConfigError
from raflora.common.text.text_files import read_text
from raflora.common.validation import validate
from raflora.worker.config import LaunchConfig, WorkerConfig
from raflora.worker.distributed.deepspeed_file import deepspeed_options, sections_of
from raflora.worker.distributed.options import ExternalSection, FullyShard, LaunchOptions, WrapPolicy

_DTYPES = {"no": "", "bf16": "bfloat16", "fp16": "float16"}
_Strategy = Literal["FULL_SHARD", "SHARD_GRAD_OP", "NO_SHARD", "HYBRID_SHARD", "HYBRID_SHARD_ZERO2"]
_STRATEGIES: dict[str, str] = {"TRUE": "FULL_SHARD", "FALSE": "SHARD_GRAD_OP"} | {
    str(number): name for number, name in enumerate(get_args(_Strategy), start=1)
}
_WRAPS: Any = {"TRANSFORMER_BASED_WRAP": "classes", "SIZE_BASED_WRAP": "size", "NO_WRAP": "whole", "": "layers"}
_WITHOUT_EFFECT = frozenset(
    {"version", "state_dict_type", "use_orig_params", "sync_module_states", "cpu_ram_efficient_loading"}
    | {"backward_prefetch", "backward_prefetch_policy", "forward_prefetch", "limit_all_gathers"}
)

_Upper = BeforeValidator(lambda value: str(value).upper())
_Count = Annotated[
    int, Field(strict=True), BeforeValidator(lambda value: int(value) if str(value).isdecimal() else value)
]


def _kind(value: object) -> str | None:
    word = str(value or "NO").upper()  # YAML reads an unquoted NO as false
    return None if word == "NO" else word


def _strategy(value: object) -> str:
    return _STRATEGIES.get(word := str(value).upper(), word)


def _names(value: object) -> tuple[str, ...]:
    listed = value if isinstance(value, list) else str(value).split(",")
    return tuple(name for one in listed if (name := str(one).strip()))


class _File(ExternalSection):
    """An accelerate config file. Only the section for `distributed_type` applies; the other may be a leftover."""

    distributed_type: Annotated[Literal["MULTI_GPU", "FSDP", "DEEPSPEED"] | None, BeforeValidator(_kind)] = None
    mixed_precision: Annotated[
        Literal["no", "bf16", "fp16"], BeforeValidator(lambda value: str(value or "no").lower())
    ] = "no"
    num_processes: _Count | None = Field(default=None, ge=1)
    num_machines: _Count = Field(default=1, ge=1)
    parallelism_config: ExternalSection = ExternalSection()
    fsdp_config: ExternalSection = ExternalSection()
    deepspeed_config: ExternalSection = ExternalSection()
    dynamo_config: Any = None

    @model_validator(mode="after")
    def _check_parallelism(self) -> Self:
        sizes = {key: value for key, value in self.parallelism_config.others.items() if key.endswith("_size")}
        if unsupported := [
            key for key, value in sizes.items() if "dp_shard" not in key and str(value) not in ("1", "None")
        ]:
            raise ValueError(
                f"parallelism_config sets {', '.join(unsupported)}; only fsdp_config's sharding is supported "
                "(for a full base model on each machine, set fsdp_sharding_strategy to HYBRID_SHARD)"
            )
        return self


class _Fsdp(ExternalSection):
    """The fsdp_config section. FSDP 1 names a strategy; FSDP 2 says whether to reshard after the forward pass."""

    model_config = ConfigDict(alias_generator=lambda name: f"fsdp_{name}", validate_by_name=True)

    sharding_strategy: Annotated[_Strategy | None, BeforeValidator(_strategy)] = None
    reshard_after_forward: Annotated[_Strategy | None, BeforeValidator(_strategy)] = None
    auto_wrap_policy: Annotated[Literal["TRANSFORMER_BASED_WRAP", "SIZE_BASED_WRAP", "NO_WRAP", ""], _Upper] = ""
    transformer_layer_cls_to_wrap: Annotated[tuple[str, ...], BeforeValidator(_names)] = ()
    min_num_params: float = Field(default=0, allow_inf_nan=False)  # a float, because users write 1e8
    offload_params: bool = False
    activation_checkpointing: bool = False
    activation_checkpointing_offload: bool = False
    ignored_modules: str = ""

    @model_validator(mode="after")
    def _check_supported(self) -> Self:
        one = self.reshard_after_forward
        other = self.sharding_strategy
        if one and other and one != other:
            both = f"fsdp_reshard_after_forward ({one}) and fsdp_sharding_strategy ({other})"
            raise ValueError(f"{both} contradict each other; remove one")
        if self.strategy == "NO_SHARD" and self.offload_params:
            raise ValueError("fsdp_offload_params is true, but NO_SHARD does not shard the model; choose FULL_SHARD")
        if self.activation_checkpointing_offload:
            raise ValueError("fsdp_activation_checkpointing_offload is true, which is not supported; set it to false")
        if self.auto_wrap_policy == "SIZE_BASED_WRAP" and self.min_num_params < 1:
            raise ValueError("SIZE_BASED_WRAP needs fsdp_min_num_params: the minimum number of parameters per unit")
        return self

    @property
    def strategy(self) -> _Strategy:
        """The sharding strategy, for either FSDP version."""
        return self.reshard_after_forward or self.sharding_strategy or "FULL_SHARD"


def read_launch_options(launch: LaunchConfig) -> LaunchOptions:
    """Return the options from `[launch]` and its accelerate file. Raises ConfigError with advice on what to change."""
    path = launch.accelerate_config
    if path is None:
        return LaunchOptions(FullyShard() if launch.shard_base else None, launch.processes)
    file = validate(_File, _read(path, _yaml, "accelerate"), f"launch.accelerate_config: {path}")
    if file.distributed_type is None:
        _refuse(
            path,
            "asks for one process (distributed_type NO); remove launch.accelerate_config from worker.toml, or choose "
            "multi-GPU in `accelerate config`",
        )
    options = LaunchOptions()
    if file.distributed_type == "DEEPSPEED":
        options = _of_deepspeed(path, file)
    elif file.distributed_type == "FSDP":
        options = _of_fsdp(path, file)
    if launch.shard_base and options.sharding is None:
        if file.distributed_type == "FSDP":
            _refuse(path, "NO_SHARD does not shard the base model, but launch.shard_base = true does; remove one")
        options = replace(options, sharding=FullyShard())
    dtype = _DTYPES[file.mixed_precision]
    if dtype and options.dtype not in ("", dtype):
        both = f"mixed_precision is {file.mixed_precision}, but its DeepSpeed settings ask for {options.dtype}"
        _refuse(path, f"{both}; make them match")
    unused = (*options.unused, "dynamo_config") if file.dynamo_config else options.unused
    return replace(options, processes=file.num_processes or 1, dtype=dtype or options.dtype, unused=unused)


def apply_launch_options(config: WorkerConfig) -> tuple[WorkerConfig, LaunchOptions]:
    """Fill unset worker settings from the launch file, without changing any others.

    Call this once, before profiling or loading. Raises ConfigError if the file contradicts worker.toml.
    """
    options = read_launch_options(config.launch)
    model = config.model
    batch_size = config.batch_size
    if options.dtype and model.dtype not in ("auto", options.dtype):
        raise ConfigError(
            f'model.dtype is "{model.dtype}", but {config.launch.accelerate_config} asks for {options.dtype}; unset '
            'one of the two (dtype = "auto", mixed_precision: "no"), or make them match'
        )
    if options.sharding is not None and model.quantization != "none":
        raise ConfigError(
            f'model.quantization = "{model.quantization}": quantized weights cannot be sharded, which '
            f"{config.launch.accelerate_config or 'launch.shard_base'} asks for; remove one of the two settings"
        )
    if options.batch_size and batch_size not in (None, options.batch_size):
        raise ConfigError(
            f"batch_size is {batch_size}, but {config.launch.accelerate_config} has train_micro_batch_size_per_gpu "
            f'{options.batch_size}; unset one of the two ("auto" uses the value in worker.toml)'
        )
    found = {"dtype": options.dtype, "gradient_checkpointing": options.gradient_checkpointing}
    model = model.model_copy(update={key: value for key, value in found.items() if value})
    return config.model_copy(update={"model": model, "batch_size": batch_size or options.batch_size}), options


def _of_deepspeed(path: Path, file: _File) -> LaunchOptions:
    block = file.deepspeed_config.others
    launcher = str(block.get("deepspeed_multinode_launcher", "standard"))
    if file.num_machines > 1 and launcher.lower() != "standard":
        _refuse(
            path,
            f"deepspeed_multinode_launcher is {launcher}; choose standard, and start the process group on all "
            "machines through launch.command",
        )
    named = block.get("deepspeed_config_file")
    deepspeed_settings = _read(Path(str(named)), json.loads, "DeepSpeed") if named else {}
    source = Path(str(named)) if named else path
    return deepspeed_options(
        sections_of(block, deepspeed_settings, partial(_refuse, path)), str(source), partial(_refuse, source)
    )


def _of_fsdp(path: Path, file: _File) -> LaunchOptions:
    fsdp = validate(_Fsdp, file.fsdp_config.others, f"launch.accelerate_config: {path}")
    machines = file.num_machines if fsdp.strategy.startswith("HYBRID") else 1
    if (file.num_processes or machines) % machines:
        both = f"num_processes {file.num_processes} on num_machines {machines}"
        _refuse(path, f"{both}: HYBRID_SHARD needs the same number of processes on each machine")
    policy = _WRAPS[fsdp.auto_wrap_policy]
    classes = fsdp.transformer_layer_cls_to_wrap if policy == "classes" else ()
    sharding = FullyShard(
        wrap=WrapPolicy(policy, classes, int(fsdp.min_num_params) if policy == "size" else 0),
        reshards=fsdp.strategy in ("FULL_SHARD", "HYBRID_SHARD"),
        offloads=fsdp.offload_params,
        machines=machines,  # each machine shards a full copy of the base model across its own processes
        kept_whole=fsdp.ignored_modules,
    )
    unused = {key for key in fsdp.others if key.removeprefix("fsdp_") in _WITHOUT_EFFECT}
    return LaunchOptions(
        sharding=None if fsdp.strategy == "NO_SHARD" else sharding,
        gradient_checkpointing=fsdp.activation_checkpointing,
        unused=tuple(sorted(unused)),
        unknown=tuple(sorted(fsdp.others.keys() - unused)),
    )


def _refuse(path: Path, why: str) -> NoReturn:
    raise ConfigError(f"launch.accelerate_config: {path}: {why}")


def _yaml(text: str) -> Any:
    import yaml  # type: ignore[import-untyped] # noqa: PLC0415 # installed with accelerate; needed only for multi-GPU

    try:
        return yaml.safe_load(text)
    except yaml.YAMLError as error:
        raise ValueError(error) from None


def _read(path: Path, parse: Callable[[str], Any], tool: str) -> dict[str, Any]:
    try:
        content = parse(read_text(path.expanduser()))
    except FileNotFoundError:
        advice = f"; `accelerate config --config_file {path}` creates one" if tool == "accelerate" else ""
        raise ConfigError(f"launch.accelerate_config: {path.absolute()}: there is no such file{advice}") from None
    except (OSError, ValueError) as error:
        _refuse(path, f"cannot be read: {error}")
    if not isinstance(content, dict):
        _refuse(path, f"contains no {tool} settings")
    return content

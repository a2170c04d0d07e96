"""Parser for DeepSpeed settings, from a DeepSpeed JSON file or the deepspeed_config block of an accelerate file.

The federation decides what is computed (batch size, clipping, optimizer, schedule), regardless of the file. The site
decides the precision and whether and how the base model is sharded. DeepSpeed decides how ZeRO stage 3 is carried out.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from difflib import get_close_matches
from typing import Annotated, Any, NoReturn, Self

from pydantic import AliasChoices, BeforeValidator, Field, ValidationError, model_validator

from raflora.common.validation import format_errors
from raflora.worker.distributed.options import ExternalSection, LaunchOptions, Zero3

BLOCK = "deepspeed_config"
AUTO = "auto"
_FEDERATION_KEYS = ("train_batch_size", "gradient_accumulation_steps", "gradient_clipping", "optimizer", "scheduler")
# The trainer's optimizer and schedule: a constant learning rate after a warm-up.
_BUILT_IN_TYPES = ("AdamW", "WarmupLR")
_WITHOUT_EFFECT = frozenset(
    {"steps_per_print", "wall_clock_breakdown", "memory_breakdown", "dump_state", "flops_profiler", "comms_logger"}
    | {"tensorboard", "wandb", "comet", "csv_monitor", "checkpoint", "activation_checkpointing", "disable_allgather"}
    | {"zero_allow_untested_optimizer", "zero_force_ds_cpu_optimizer", "prescale_gradients", "data_types"}
    | {"gradient_predivide_factor", "communication_data_type", "sparse_gradients", "seed"}
)
_UNSUPPORTED_SECTIONS = frozenset(
    {"amp", "autotuning", "compression_training", "curriculum_learning", "data_efficiency", "eigenvalue", "elasticity"}
    | {"hybrid_engine", "pipeline", "progressive_layer_drop", "quantize_training", "sparse_attention"}
    | {"tensor_parallel", "torch_autocast", "compile"}
)
_TYPO_SIMILARITY = 0.8  # similarity at which an unknown key counts as a typo; no two DeepSpeed keys are this similar
_NON_SHARDING_KEYS = frozenset(
    {"stage", "offload_optimizer", "stage3_gather_16bit_weights_on_model_save"}
    | {"stage3_gather_fp16_weights_on_model_save"}
)
_OTHER_ENGINES = ("mics_shard_size", "zenflow")  # options that use DeepSpeed classes other than plain stage 3
# Keys found only in accelerate's block: launcher options, and flat equivalents of sections in a DeepSpeed file.
_LAUNCHERS = frozenset(
    {"deepspeed_config_file", "zero3_init_flag", "zero3_save_16bit_model", "deepspeed_moe_layer_cls_names"}
    | {"deepspeed_multinode_launcher", "deepspeed_hostfile", "deepspeed_inclusion_filter", "deepspeed_exclusion_filter"}
)
_OFFLOADS = {
    f"{section}_{name}": (section, name)
    for section in ("offload_param", "offload_optimizer")
    for name in ("device", "nvme_path")
}

Refuse = Callable[[str], NoReturn]
_NotAuto = BeforeValidator(lambda value: None if value == AUTO else value)


class _Offload(ExternalSection):
    device: Annotated[str, BeforeValidator(lambda value: str(value).lower())] = "none"


class _Zero(ExternalSection):
    stage: int = Field(default=0, ge=0, le=3, strict=True)
    offload_param: _Offload = _Offload()
    offload_optimizer: _Offload = _Offload()

    @model_validator(mode="after")
    def _check_supported(self) -> Self:
        if self.stage < 3 and self.offload_param.device != "none":
            raise ValueError(f"offload_param with stage {self.stage}: only stage 3 offloads parameters; set it to none")
        for key in _OTHER_ENGINES:
            if self.others.get(key) and self.others[key] != -1:
                raise ValueError(f"{key}: only plain ZeRO stage 3 sharding is supported; remove this key")
        return self


class _Precision(ExternalSection):
    enabled: Annotated[bool | None, _NotAuto] = None


class _Sections(ExternalSection):
    zero_optimization: _Zero = _Zero()
    bf16: _Precision = Field(default=_Precision(), validation_alias=AliasChoices("bf16", "bfloat16"))
    fp16: _Precision = _Precision()
    aio: dict[str, Any] = Field(default_factory=dict)
    train_micro_batch_size_per_gpu: Annotated[int | None, Field(ge=1, strict=True), _NotAuto] = None

    @model_validator(mode="after")
    def _check_supported_sections(self) -> Self:
        if typo := _find_typo(self.others, _KNOWN):
            raise ValueError(typo)
        for key in sorted(_UNSUPPORTED_SECTIONS & self.others.keys()):
            if not isinstance(self.others[key], dict) or self.others[key].get("enabled", True):
                raise ValueError(f"{key}: training would differ from what the federation specifies; remove the section")
        if self.bf16.enabled and self.fp16.enabled:
            raise ValueError("bf16 and fp16 are both enabled; enable only one")
        return self


_KNOWN = _WITHOUT_EFFECT | _UNSUPPORTED_SECTIONS | {*_FEDERATION_KEYS, *_Sections.model_fields}


def sections_of(block: Mapping[str, Any], own: Mapping[str, Any], refuse: Refuse) -> Mapping[str, Any]:
    """Return the settings in DeepSpeed's file layout: `own` if the block names a file, else built from the block."""
    if typo := _find_typo(block, _KNOWN | _LAUNCHERS | {"zero_stage", *_OFFLOADS}):
        refuse(typo)
    settings = {key: value for key, value in block.items() if key not in _LAUNCHERS and value is not None}
    if own and settings:
        refuse(f"{BLOCK} names a DeepSpeed file and also sets {', '.join(sorted(settings))}; remove these keys")
    zero: dict[str, Any] = {"stage": settings.pop("zero_stage", 2)}
    for key, (section, name) in _OFFLOADS.items():
        if str(value := settings.pop(key, "none")).lower() != "none":
            zero.setdefault(section, {})[name] = value
    return own or {"zero_optimization": zero, **settings}


def deepspeed_options(sections: Mapping[str, Any], file: str, refuse: Refuse) -> LaunchOptions:
    """Return the launch options in these DeepSpeed sections. `refuse` raises an error with the given reason."""
    try:
        settings = _Sections.model_validate(sections)
    except ValidationError as error:
        refuse(format_errors(error, "", _Sections))
    zero = settings.zero_optimization
    others = settings.others
    # Tuning options for stages 1 and 2 have no effect. All options for stage 3 are passed on to DeepSpeed.
    ignored = set() if zero.stage == 3 else zero.others.keys() - _NON_SHARDING_KEYS - {*_OTHER_ENGINES}
    kept = zero.model_dump(exclude_defaults=True, exclude={*_NON_SHARDING_KEYS})
    return LaunchOptions(
        sharding=Zero3(kept, settings.aio, file) if zero.stage == 3 else None,
        zero_stage=zero.stage,
        offloads_optimizer=zero.offload_optimizer.device != "none",
        dtype="bfloat16" if settings.bf16.enabled else "float16" if settings.fp16.enabled else "",
        batch_size=settings.train_micro_batch_size_per_gpu,
        federations={key: others[key] for key in _FEDERATION_KEYS if _is_customized(others.get(key, AUTO))},
        unused=tuple(sorted((_WITHOUT_EFFECT & others.keys()) | {f"zero_optimization.{key}" for key in ignored})),
        unknown=tuple(sorted(others.keys() - _KNOWN)),
    )


def _find_typo(keys: Iterable[str], known: Collection[str]) -> str:
    """Return an error message for a key that looks like a typo, which DeepSpeed would silently ignore; else ""."""
    for key in sorted({*keys} - {*known}):
        if matches := get_close_matches(key, sorted(known), n=1, cutoff=_TYPO_SIMILARITY):
            return f"{key}: there is no such key; did you mean {matches[0]}?"
    return ""


def _is_customized(value: object) -> bool:
    """Return whether a value differs from both "auto" and what the trainer does anyway."""
    if isinstance(value, dict):
        return value.get("type") not in _BUILT_IN_TYPES or any(
            _is_customized(inner) for inner in value.get("params", {}).values()
        )
    return bool(value != AUTO)

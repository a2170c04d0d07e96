"""Reader for externally trained PEFT adapters: folders and state dicts of any rank, scaling and precision.

peft_format.py reads the folders that raFLoRA wrote; this module reads those of other programs. It never imports torch.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from math import sqrt
from pathlib import Path
from typing import Any

import ml_dtypes
import numpy as np
from safetensors import SafetensorError, deserialize

from raflora.common.errors import AdapterMismatch, NotFinite
from raflora.common.lora.adapter import Array, Factors, MixedRankAdapter
from raflora.worker.adapter_files.peft_format import (
    CONFIG_FILE,
    PREFIX,
    WEIGHTS_FILE,
    beyond_lora,
    init_that_changes_base,
)

_FACTOR = re.compile(r"(?P<module>.+)\.lora_(?P<factor>[AB])(?:\.[^.]+)?\.weight")  # the adapter name is optional
_TRAINED_WHOLE = re.compile(r"(?P<module>.+)\.modules_to_save\.[^.]+\.(?P<tensor>.+)")  # as in named_parameters()
_WRAPPERS = frozenset({"_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"})  # from torch, at any depth
_DDP_PREFIX = f"module.{PREFIX}"
# PEFT saves the frozen weights of these layers next to their LoRA factors, because the vocabulary may have grown.
_EMBEDDINGS = frozenset({"embed_tokens", "lm_head"})
_DTYPES = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "BF16": ml_dtypes.bfloat16}
_FLOATS = frozenset(np.dtype(dtype) for dtype in _DTYPES.values())
_PICKLED = "adapter_model.bin"
_MAX_CONFIG_BYTES = 16 << 20
_SHOWN = 3  # maximum number of names in a message
_KEPT = ("task_type", "auto_mapping", "base_model_name_or_path", "revision", "fan_in_fan_out", "modules_to_save")


@dataclass(frozen=True)
class PeftAdapter:
    """A PEFT adapter with its scaling folded into the factors."""

    name: str  # for messages and reports
    factors: MixedRankAdapter
    config: Mapping[str, Any]  # PEFT's LoraConfig, as stored in adapter_config.json

    @property
    def base_model(self) -> str:
        """The base model named in the config; empty if there is none."""
        return str(self.config.get("base_model_name_or_path") or "")


def read_adapter_folder(folder: Path) -> PeftAdapter:
    """Read an adapter folder written by PEFT's `save_pretrained`. Raises AdapterMismatch or NotFinite."""
    config_path = folder / CONFIG_FILE
    weights_path = folder / WEIGHTS_FILE
    if not weights_path.is_file() and (folder / _PICKLED).is_file():
        raise AdapterMismatch(
            f"{folder}: holds {_PICKLED}, a pickle, which can run code and is never read; save the adapter again "
            f"with model.save_pretrained(folder), which writes {WEIGHTS_FILE}"
        )
    try:
        if config_path.stat().st_size > _MAX_CONFIG_BYTES:
            raise AdapterMismatch(f"{config_path}: more than {_MAX_CONFIG_BYTES >> 20} MiB, too large for a LoraConfig")
        config = json.loads(config_path.read_text(encoding="utf-8"))
        entries = deserialize(weights_path.read_bytes())  # type: ignore[no-untyped-call]
    except OSError as error:
        raise AdapterMismatch(
            f"{error.filename}: cannot be read: {error.strerror}; pass a folder that PEFT's save_pretrained wrote"
        ) from None
    except (ValueError, RecursionError, SafetensorError) as error:
        raise AdapterMismatch(f"{folder}: {CONFIG_FILE} or {WEIGHTS_FILE} is damaged: {error}") from None
    if not isinstance(config, dict):
        raise AdapterMismatch(f"{config_path}: not a JSON object; PEFT's LoraConfig is expected")
    state = {}
    for name, entry in entries:
        if entry["dtype"] not in _DTYPES:
            raise AdapterMismatch(f"{folder}: {name} is {entry['dtype']}; one of {', '.join(_DTYPES)} is expected")
        state[name] = np.frombuffer(entry["data"], dtype=_DTYPES[entry["dtype"]]).reshape(entry["shape"])
    return adapter_from_state(state, config, str(folder))


def adapter_from_state(state: Mapping[str, Any], config: Mapping[str, Any], name: str) -> PeftAdapter:
    """Build an adapter from a state dict of NumPy arrays or torch tensors with PEFT's keys.

    Raises AdapterMismatch if it is not a LoRA adapter that matches its config, and NotFinite for NaN or infinity.
    """
    _check_config(config, name)
    named = [(_name_of(str(key)), value) for key, value in state.items()]
    if any(_is_frozen_layer(plain_name) for plain_name, _ in named):
        raise AdapterMismatch(
            f"{name}: the state dict of a whole model; pass only the adapter: peft.get_peft_model_state_dict(model)"
        )
    factors: dict[str, dict[str, Array]] = {}
    tensors: dict[str, Array] = {}
    for plain_name, value in named:
        if ".original_module." in plain_name:  # the untrained copy of a module in modules_to_save
            continue
        numbers = _to_float32(value, f"{name}: {plain_name}")
        found = _FACTOR.fullmatch(plain_name)
        if found is None and any(word in plain_name for word in ("lora_", "trainable_tokens_")):
            raise AdapterMismatch(
                f"{name}: {plain_name} is not a linear layer's LoRA; only linear layers can be merged"
            )
        place, place_name = (
            (tensors, plain_name) if found is None else (factors.setdefault(found["module"], {}), found["factor"])
        )
        if place_name in place:
            raise AdapterMismatch(
                f"{name}: {plain_name} is present for two adapters; select one with "
                "peft.get_peft_model_state_dict(model, adapter_name=...)"
            )
        place[place_name] = numbers
    incomplete = sorted(module for module, pair in factors.items() if len(pair) != 2)
    if not factors or incomplete:
        raise AdapterMismatch(f"{name}: no pair of lora_A and lora_B for {incomplete[:_SHOWN] or 'any layer'}")
    modules = {module: _effective(module, factors[module], config, name) for module in sorted(factors)}
    return PeftAdapter(name, MixedRankAdapter(modules, tensors), config)


def config_of_result(given: PeftAdapter, *, rank: int, lora_alpha: float, use_rslora: bool) -> dict[str, Any]:
    """Return the adapter_config.json for a result derived from this adapter, with the same rank in all layers."""
    return {
        **{key: given.config.get(key) for key in _KEPT if key in given.config},
        "peft_type": "LORA",
        "r": rank,
        "lora_alpha": lora_alpha,
        "use_rslora": use_rslora,
        "lora_dropout": 0.0,
        "bias": "none",
        "inference_mode": True,
        "target_modules": sorted(given.factors.modules),
    }


def scaling_of(*, rank: int, lora_alpha: float, use_rslora: bool) -> float:
    """Return the factor by which PEFT scales lora_B @ lora_A."""
    return lora_alpha / (sqrt(rank) if use_rslora else rank)


def _name_of(key: str) -> str:
    """Return a tensor's name in the base model, without the wrappers of PEFT, torch.compile, DDP and FSDP.

    Keys collected from `model.named_parameters()` have more wrappers than those in PEFT's files and state dicts.
    """
    plain = ".".join(part for part in key.split(".") if part not in _WRAPPERS)
    plain_name = plain.removeprefix(_DDP_PREFIX).removeprefix(PREFIX)
    whole = _TRAINED_WHOLE.fullmatch(plain_name)
    return f"{whole['module']}.{whole['tensor']}" if whole else plain_name


def _is_frozen_layer(plain_name: str) -> bool:
    layer, _, inside = plain_name.rpartition(".base_layer.")
    return inside == "weight" and layer.rpartition(".")[2] not in _EMBEDDINGS


def _check_config(config: Mapping[str, Any], name: str) -> None:
    kind = config.get("peft_type", "LORA")
    if kind != "LORA":
        raise AdapterMismatch(f"{name}: peft_type is {kind!r}; only LORA adapters can be merged")
    if start := init_that_changes_base(config):
        raise AdapterMismatch(
            f"{name}: trained with init_lora_weights={start!r}, which also changes the base model, so the factors "
            "are not the full update; convert it to ordinary LoRA with PEFT's save_pretrained and "
            "path_initial_model_for_weight_conversion (this omits a trained head, which only this folder has), or "
            "train with init_lora_weights=True"
        )
    if more := beyond_lora(config):
        raise AdapterMismatch(f"{name}: trained with {', '.join(more)}, which is not plain LoRA and cannot be merged")
    alphas = [config.get("lora_alpha"), *dict(config.get("alpha_pattern") or {}).values()]
    if not all(isinstance(alpha, int | float) and np.isfinite(alpha) and alpha != 0 for alpha in alphas):
        raise AdapterMismatch(
            f"{name}: lora_alpha is {config.get('lora_alpha')!r}; the value used in training is needed to "
            "scale the update"
        )


def _effective(module: str, pair: Mapping[str, Array], config: Mapping[str, Any], name: str) -> Factors:
    """Return one layer's factors, with lora_B multiplied by the scaling that PEFT computes for that layer."""
    if any(matrix.ndim != 2 for matrix in pair.values()) or not pair["A"].shape[0]:
        raise AdapterMismatch(f"{name}: {module} is {pair['A'].shape}, not a linear layer; only those can be merged")
    try:
        factors = Factors(pair["A"], pair["B"])
    except AdapterMismatch as error:
        raise AdapterMismatch(f"{name}: {module}: {error}") from None
    configured = _layer_value(config.get("rank_pattern"), module, config.get("r") or factors.rank)
    if configured != factors.rank:
        raise AdapterMismatch(f"{name}: {module} has rank {factors.rank}, but its config says {configured}")
    alpha = float(_layer_value(config.get("alpha_pattern"), module, config["lora_alpha"]))
    scaling = scaling_of(rank=factors.rank, lora_alpha=alpha, use_rslora=bool(config.get("use_rslora")))
    return Factors(factors.lora_A, factors.lora_B * np.float32(scaling))


def _layer_value(pattern: Mapping[str, Any] | None, module: str, default: Any) -> Any:
    """Look up a per-layer value as PEFT does: the first key that matches the end of the layer's name wins."""
    for key, value in (pattern or {}).items():
        if re.match(rf"(.*\.)?({key})$", module):
            return value
    return default


def _to_float32(value: Any, label: str) -> Array:
    """Convert a tensor to a float32 array."""
    if hasattr(value, "detach"):  # a torch tensor; NumPy cannot read all of torch's dtypes
        if not value.dtype.is_floating_point:
            raise AdapterMismatch(f"{label} is {value.dtype}; floating-point numbers are expected")
        value = value.detach().float().cpu().numpy()
    array = np.asarray(value)
    if array.dtype not in _FLOATS:
        raise AdapterMismatch(f"{label} is {array.dtype}; floating-point numbers are expected")
    with np.errstate(over="ignore", invalid="ignore"):
        single = array.astype(np.float32)
    if not np.isfinite(single).all():
        raise NotFinite(f"{label} contains NaN or infinity; this adapter's training diverged")
    return single

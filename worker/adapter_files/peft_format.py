"""PEFT's adapter format: state dict keys and the files in an adapter folder. They are defined only here.

This module imports neither torch nor PEFT, so an adapter can be exported where neither is installed.
"""

import hashlib
import json
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from math import inf, nextafter, sqrt
from pathlib import Path, PurePath
from typing import Any

import numpy as np
from safetensors import SafetensorError, safe_open
from safetensors.numpy import load

from raflora.common.errors import AdapterMismatch
from raflora.common.lora.adapter import Adapter, AdapterSpec, Array, Factors
from raflora.common.lora.tensor_file import TensorFile
from raflora.common.recipe.chat import Role
from raflora.common.system.durable import durable_file, write_durably
from raflora.common.system.threads import in_threads
from raflora.common.tasks import task_spec

type Conversion = Callable[[Array, Role], Array]  # of each factor as it is written, so that no copy is kept

CONFIG_FILE = "adapter_config.json"
WEIGHTS_FILE = "adapter_model.safetensors"
CHAT_TEMPLATE_FILE = "chat_template.jinja"  # transformers prefers it to a template in tokenizer_config.json
PREFIX = "base_model.model."
_LORA_A = ".lora_A.weight"
_LORA_B = ".lora_B.weight"
# LoraConfig options with which a layer computes something other than scaling * lora_B @ lora_A.
_MORE_THAN_LORA = (
    *("use_dora", "use_qalora", "use_bdlora", "lora_bias", "layer_replication", "target_parameters"),
    *("trainable_token_indices", "alora_invocation_tokens", "arrow_config", "kasa_config", "monteclora_config"),
    *("velora_config", "megatron_config"),
)
# Values of init_lora_weights known to leave the base model unchanged. Values added by later PEFT versions may not.
_INITS_THAT_KEEP_BASE = frozenset({"true", "false", "none", "gaussian", "eva", "orthogonal", "mica", "nora"})
_BY_LAYER = ("rank_pattern", "alpha_pattern")  # never set in adapters that raFLoRA exports
_SHOWN = 3  # maximum number of names in an error message


@dataclass(frozen=True)
class _WeightsLayout(TensorFile):
    """The layout of WEIGHTS_FILE. safetensors' own `save` would copy all weights in memory."""

    state: Mapping[str, Array]

    dtype_code = "F32"
    number_bytes = 4
    whats = "a PEFT adapter"

    @cached_property
    def shapes(self) -> Mapping[str, tuple[int, ...]]:
        return {key: array.shape for key, array in self.state.items()}

    @property
    def metadata(self) -> Mapping[str, str]:
        return {"format": "pt"}


def key_of_lora_A(module: str) -> str:
    """Return PEFT's key for a module's lora_A."""
    return f"{PREFIX}{module}{_LORA_A}"


def key_of_lora_B(module: str) -> str:
    """Return PEFT's key for a module's lora_B."""
    return f"{PREFIX}{module}{_LORA_B}"


def key_of_tensor(name: str) -> str:
    """Return PEFT's key for a fully trained tensor, such as "classifier.weight"."""
    return f"{PREFIX}{name}"


def to_state(adapter: Adapter) -> dict[str, Array]:
    """Convert an adapter to a state dict like that of `get_peft_model_state_dict`."""
    state = {key_of_tensor(name): tensor for name, tensor in adapter.tensors.items()}
    for name, factors in adapter.modules.items():
        state[key_of_lora_A(name)] = factors.lora_A
        state[key_of_lora_B(name)] = factors.lora_B
    return state


def from_state(state: Mapping[str, Array], spec: AdapterSpec) -> Adapter:
    """Convert a PEFT state dict to an adapter. Raises AdapterMismatch unless the keys match the spec exactly."""
    expected = {key_of_tensor(t.name) for t in spec.tensors}
    for module in spec.modules:
        expected |= {key_of_lora_A(module.name), key_of_lora_B(module.name)}
    missing = sorted(expected - state.keys())
    unexpected = sorted(state.keys() - expected)
    if missing or unexpected:
        raise AdapterMismatch(
            f"PEFT state: missing {missing[:_SHOWN] or 'none'}, unexpected {unexpected[:_SHOWN] or 'none'}"
        )
    modules = {
        module.name: Factors(state[key_of_lora_A(module.name)], state[key_of_lora_B(module.name)])
        for module in spec.modules
    }
    return Adapter(modules, {t.name: state[key_of_tensor(t.name)] for t in spec.tensors})


def adapter_config(
    adapter: Adapter, *, scaling: float, base_model: str, task: str, modules_to_save: Sequence[str]
) -> dict[str, Any]:
    """Return the adapter_config.json of a standard PEFT folder. A `base_model` path is reduced to its last part."""
    alpha, use_rslora = lora_alpha_of(scaling, adapter.rank)
    spec = task_spec(task)
    # The class with which AutoPeftModel loads the base model when the config has no task_type.
    is_causal_lm = spec.is_language_model and not spec.is_vision_language
    auto_class = None if is_causal_lm else spec.auto_class or None
    return {
        "peft_type": "LORA",
        # With task_type SEQ_CLS, PEFT adds every "classifier" and "score" module to modules_to_save. So task_type is
        # set only for the task whose PEFT class adds nothing.
        "task_type": "CAUSAL_LM" if is_causal_lm else None,
        "auto_mapping": auto_class and {"base_model_class": auto_class, "parent_library": "transformers"},
        "base_model_name_or_path": public_name(base_model),
        "r": adapter.rank,
        "lora_alpha": alpha,
        "lora_dropout": 0.0,
        "bias": "none",
        "fan_in_fan_out": False,
        "use_rslora": use_rslora,
        "use_dora": False,
        "init_lora_weights": True,
        "inference_mode": True,
        "target_modules": sorted(adapter.modules),
        "modules_to_save": sorted(modules_to_save) or None,
    }


def beyond_lora(config: Mapping[str, Any]) -> list[str]:
    """Return the options in a LoraConfig that make the adapter more than its LoRA factors."""
    return [key for key in _MORE_THAN_LORA if config.get(key)] + ["bias"] * (config.get("bias", "none") != "none")


def init_that_changes_base(config: Mapping[str, Any]) -> str:
    """Return init_lora_weights if it makes PEFT modify the base weights (PiSSA, OLoRA, ...), otherwise ""."""
    start = str(config.get("init_lora_weights", True))
    return "" if start.lower() in _INITS_THAT_KEEP_BASE else start


def lora_alpha_of(scaling: float, rank: int) -> tuple[int | float, bool]:
    """Return the lora_alpha and use_rslora from which PEFT computes exactly this scaling at this rank.

    PEFT divides lora_alpha by the rank, or by its square root with use_rslora. An integer lora_alpha is preferred. For
    a few unusual scalings no float is exact, and the nearest one is off by one part in 10^16.
    """
    divisors = (False, float(rank)), (True, sqrt(rank))
    for use_rslora, divisor in divisors:
        whole = round(scaling * divisor)
        if whole and whole / divisor == scaling:
            return whole, use_rslora
    for use_rslora, divisor in divisors:
        near = scaling * divisor
        for alpha in (near, nextafter(near, inf), nextafter(near, -inf)):
            if alpha / divisor == scaling:
                return alpha, use_rslora
    return scaling * rank, False


def read_peft_folder(folder: Path) -> tuple[Adapter, float]:
    """Read the adapter and its scaling from a folder written by `write_peft_folder`.

    Raises AdapterMismatch for any other folder.
    """
    try:
        config = json.loads((folder / CONFIG_FILE).read_text(encoding="utf-8"))
        state = load((folder / WEIGHTS_FILE).read_bytes())
        rank = int(config["r"])
        alpha = float(config["lora_alpha"])
    except OSError as error:
        raise AdapterMismatch(f"{error.filename}: cannot be read: {error.strerror}; pass a PEFT folder") from None
    except (ValueError, KeyError, TypeError, SafetensorError) as error:
        raise AdapterMismatch(f"{folder}: {CONFIG_FILE} or {WEIGHTS_FILE} is damaged: {error!r}") from None
    foreign = [*beyond_lora(config), *(name for name in _BY_LAYER if config.get(name))]
    foreign += ["init_lora_weights"] * bool(init_that_changes_base(config))
    if config.get("peft_type") != "LORA" or foreign:
        raise AdapterMismatch(f"{folder}: {foreign or config.get('peft_type')} is not what raflora exports")
    named = {key.removeprefix(PREFIX): np.asarray(array, dtype=np.float32) for key, array in state.items()}
    modules = [name.removesuffix(_LORA_A) for name in named if name.endswith(_LORA_A)]
    try:
        factors = {name: Factors(named.pop(name + _LORA_A), named.pop(name + _LORA_B)) for name in sorted(modules)}
    except KeyError as error:
        raise AdapterMismatch(f"{folder}: {WEIGHTS_FILE} lacks {error}") from None
    adapter = Adapter(factors, named)
    if adapter.rank != rank:
        raise AdapterMismatch(f"{folder}: {CONFIG_FILE} says rank {rank}, {WEIGHTS_FILE} holds rank {adapter.rank}")
    return adapter, alpha / (sqrt(rank) if config.get("use_rslora") else rank)


def adapted_layers(folder: Path) -> list[str]:
    """Return the names of the layers that a PEFT folder adapts, without reading its values. Raises AdapterMismatch."""
    try:
        with safe_open(folder / WEIGHTS_FILE, "np") as file:
            keys: list[str] = file.keys()
    except (OSError, SafetensorError) as error:
        raise AdapterMismatch(f"{folder}: {WEIGHTS_FILE} is missing or damaged: {error}") from None
    return [key.removeprefix(PREFIX).removesuffix(_LORA_A) for key in keys if key.endswith(_LORA_A)]


def public_name(base_model: str) -> str:
    """Strip local directories from a model path. A hub id is returned unchanged."""
    path = PurePath(base_model)
    if path.is_absolute() or base_model.startswith((".", "~")):
        return path.name
    return base_model


def write_peft_folder(
    folder: Path,
    adapter: Adapter,
    *,
    scaling: float,
    base_model: str,
    task: str,
    modules_to_save: Sequence[str],
    convert: Conversion | None = None,
) -> None:
    """Write a folder that the standard `PeftModel.from_pretrained(base, folder)` loads.

    `adapter` holds the factors before multiplication by `scaling`. `modules_to_save` names the fully trained modules
    (not their tensors). Raises AdapterMismatch if these modules do not cover all of the adapter's tensors.
    """
    orphans = [n for n in adapter.tensors if not any(n.startswith(f"{m}.") for m in modules_to_save)]
    if orphans:
        raise AdapterMismatch(
            f"{folder}: the tensors {orphans[:_SHOWN]} belong to none of modules_to_save {list(modules_to_save)}"
        )
    config = adapter_config(adapter, scaling=scaling, base_model=base_model, task=task, modules_to_save=modules_to_save)
    write_files(folder, adapter, config, convert)


def write_files(folder: Path, adapter: Adapter, config: Mapping[str, Any], convert: Conversion | None = None) -> None:
    """Write the two files of a PEFT folder: the adapter's weights and the given config."""
    state = dict(sorted(to_state(adapter).items()))
    roles = {key_of_lora_A(name): Role.LORA_A for name in adapter.modules}
    roles |= {key_of_lora_B(name): Role.LORA_B for name in adapter.modules}

    def bytes_of(key: str) -> memoryview:
        values = convert(state[key], roles[key]) if convert and key in roles else state[key]
        return np.ascontiguousarray(values, "<f4").data

    folder.mkdir(parents=True, exist_ok=True)
    # Each file is replaced atomically, so a reader never sees a partial file.
    with durable_file(folder / WEIGHTS_FILE) as file:
        file.write(_WeightsLayout(state).header)
        file.writelines(in_threads(bytes_of, state, num_values=sum(array.size for array in state.values())))
    write_durably(folder / CONFIG_FILE, (json.dumps(config, indent=2) + "\n").encode())


def write_chat_template(folder: Path, template: str) -> None:
    """Write the template with which the folder's adapter was trained. Empty means the base model's, and writes none."""
    if template:
        write_durably(folder / CHAT_TEMPLATE_FILE, template.encode())


def chat_template_in(folder: Path) -> str:
    """Return the template that `write_chat_template` wrote, or an empty string."""
    path = folder / CHAT_TEMPLATE_FILE
    return path.read_text(encoding="utf-8", errors="replace") if path.is_file() else ""


def with_chat_template(model: Path, template: str, scratch: Path) -> Path:
    """Return a folder in `scratch` that links to the model's files but has this chat template, or else `model`."""
    if not template:
        return model
    folder = scratch / hashlib.sha256(f"{model.resolve()}\n{template}".encode()).hexdigest()[:16]
    folder.mkdir(parents=True, exist_ok=True)
    for path in model.resolve().iterdir():
        if "chat_template" not in path.name:
            with suppress(FileExistsError):  # from an earlier start, or from another process of the group
                (folder / path.name).symlink_to(path)
    write_chat_template(folder, template)
    return folder

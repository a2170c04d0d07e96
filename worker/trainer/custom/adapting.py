"""Adding the federation's LoRA layers to a model loaded by a custom script, and identifying its base model."""

import hashlib
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from safetensors import safe_open
from torch import nn

from raflora.worker.adapter_files.peft_format import beyond_lora, init_that_changes_base
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.model.adapter import LiveAdapter, lora_layers, put_lora, resize_adapter, spec_of
from raflora.worker.trainer.model.base_model import digest_of_weights, resolve_folder
from raflora.worker.trainer.model.core_with_slice import place_core
from raflora.worker.trainer.model.targets import refuse_tied, resolve_heads, resolve_targets
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder

_DEFAULT = "default"  # PEFT's default adapter name, which its functions assume
_SHOWN = 3  # names listed in a message
# Names of the submodules inside PEFT's layers.
_INSIDE_PEFT = frozenset(
    {"base_layer", "original_module", "modules_to_save", "lora_dropout", "lora_magnitude_vector"}
) | {f"lora_{name}" for name in ("A", "B", "embedding_A", "embedding_B")}

log = logging.getLogger(__name__)


def adapt(model: Any, order: ModelOrder) -> LiveAdapter:
    """Add LoRA to the federation's target modules, or verify that a PEFT model has it there. Raises ModelError."""
    if isinstance(model, nn.DataParallel | nn.parallel.DistributedDataParallel) or hasattr(model, "_orig_mod"):
        raise ModelError(
            f"the model is wrapped in {type(model).__name__}, so its layer names differ from those at other sites; "
            "join with the unwrapped model, then wrap `site.model` (a Trainer does this automatically)"
        )
    given = model if isinstance(model, PeftModel) else None
    base = model if given is None else given.get_base_model()
    if not isinstance(base, torch.nn.Module):
        raise ModelError(f"{type(model).__name__}: not a torch model; join with the model itself or its PEFT model")
    if given is None:
        if any(hasattr(module, "lora_A") for module in base.modules()):
            raise ModelError("the model has LoRA layers but is not a PeftModel; join with the result of get_peft_model")
        targets = resolve_targets(base, order)
        heads = resolve_heads(base, order.modules_to_save)
        with torch.random.fork_rng(devices=[]):  # PEFT's random initialization must not advance the script's RNG
            live = put_lora(base, targets, heads, order.first_rank, _DEFAULT)
    else:
        live = given
        heads = _checked_heads(given, order)
    name = _adapter_of(live)
    if given is not None:
        _warn_unused_weights(given, name)
    adapted = LiveAdapter(
        live=live,
        device=device_of(live),
        spec=spec_of(live, heads, name),
        rank=max(layer.r[name] for layer in lora_layers(live).values()),
        adapter_name=name,
        task_name=order.task,
    )
    _drop_layer_patterns(adapted)
    if order.trains_core:
        resize_adapter(adapted, order.lora_rank, trains_core=True)
    if order.extra_core_rank:
        for layer in lora_layers(live).values():  # so that an optimizer created before the first round includes it
            place_core(layer, order.extra_core_rank, adapted.device)
    return adapted


def warn_if_modified(model: LiveAdapter, folder: Path) -> None:
    """Warn if the weights differ from the files: the adapter would later be loaded onto a different base model.

    Only a few adapted layers are compared: merging an adapter or full fine-tuning would change at least those.
    """
    layers = lora_layers(model.live)
    for name in sorted({min(layers), max(layers)}):
        weight = layers[name].get_base_layer().weight.detach()
        in_files = list(_stored(folder, f"{name}.weight"))
        if not weight.is_floating_point() or len(in_files) != 1 or in_files[0].shape != weight.shape:
            continue  # quantized, or stored under another name or shape, so it cannot be compared
        if not any(torch.equal(form, weight.cpu()) for form in _forms(in_files[0], weight.dtype)):
            log.warning(
                "join: %s differs from the weights in %s, which identify this model in the federation; if you trained "
                "it or merged an adapter into it, save the model and load that copy at every site",
                name,
                folder,
            )
            return


def _drop_layer_patterns(adapted: LiveAdapter) -> None:
    """Give all layers one rank and scaling, as the federation does. PEFT would also save the patterns with a copy."""
    name = adapted.adapter_name
    config: Any = adapted.live.peft_config[name]
    if not (config.rank_pattern or config.alpha_pattern):
        return
    log.warning("join: rank_pattern and alpha_pattern are not used; the federation sets one rank for all layers")
    config.rank_pattern = {}
    config.alpha_pattern = {}
    config.r = adapted.rank
    if any(layer.r[name] != adapted.rank for layer in adapted.layers.values()):
        with torch.random.fork_rng(devices=[]):
            resize_adapter(adapted, adapted.rank, trains_core=False)
        for layer in adapted.layers.values():  # the model computes as its base until the first round
            nn.init.zeros_(layer.lora_B[name].weight)


def device_of(live: PeftModel) -> torch.device:
    """Return the model's current device; the script may have moved the model."""
    return next(live.parameters()).device


def digest_of_base(model: Any, path: str) -> tuple[str, Path | None]:
    """Return the digest that identifies the base model, and the folder of its weight files.

    `path` is the model path from the settings; if it is empty, the model's `name_or_path` is used. If there are no
    weight files, the digest covers the frozen weights in memory, and the folder is None.
    """
    base = model.get_base_model() if isinstance(model, PeftModel) else model
    source = path or name_of_base(model)
    if source:
        try:
            folder = resolve_folder(ModelConfig(path=source, offline=True))
            return digest_of_weights(folder), folder
        except ModelError:
            if path:  # a path that was set explicitly must exist
                raise
    total = hashlib.sha256()
    for name, tensor in sorted(base.state_dict().items()):
        if "lora_" in name or ".modules_to_save." in name:
            continue
        content = tensor.detach().to("cpu").contiguous().reshape(-1)
        own = name.replace(".base_layer.", ".").replace(".original_module.", ".")
        total.update(f"{own} {tuple(tensor.shape)} {tensor.dtype}\n".encode())
        total.update(content.view(torch.uint8).numpy().data if content.numel() else b"")
    return total.hexdigest(), None


def name_of_base(model: Any) -> str:
    """Return the name or path that the model was loaded from, or an empty string if it is unknown."""
    base = model.get_base_model() if isinstance(model, PeftModel) else model
    return str(getattr(base, "name_or_path", "") or "")


def _adapter_of(live: PeftModel) -> str:
    """Return the name of the active adapter. Raises ModelError unless it is a trainable, plain LoRA adapter."""
    names = list(live.active_adapters)
    if len(names) != 1:
        raise ModelError(f"the PEFT model has the active adapters {names}; exactly one is expected")
    config = live.peft_config[names[0]].to_dict()
    kind = str(getattr(config["peft_type"], "value", config["peft_type"]))
    more = beyond_lora(config)
    if kind != "LORA" or more:
        raise ModelError(f"the PEFT model's adapter is {kind} {', '.join(more)}; a federation supports only plain LoRA")
    if start := init_that_changes_base(config):
        raise ModelError(
            f"the PEFT model's adapter uses init_lora_weights={start!r}, which modified the base model, but all sites "
            "need the same base model; reload it with init_lora_weights=True, or join without PEFT"
        )
    for state, undo in (("merged", "unmerge_adapter"), ("disable_adapters", "enable_adapter_layers")):
        if any(getattr(layer, state) for layer in lora_layers(live).values()):
            raise ModelError(f"the PEFT model's adapter cannot be trained as it is ({state}); call {undo}() first")
    return str(names[0])


def _warn_unused_weights(given: PeftModel, name: str) -> None:
    """Warn about adapter weights and trainable parameters that the federation does not use."""
    if any(bool(layer.lora_B[name].weight.any()) for layer in lora_layers(given).values()):
        log.warning(
            "join: this PEFT model's adapter weights are discarded, because every site starts from the federation's; "
            "to keep them, merge the adapter into the base model, save it, and load that model at every site"
        )
    inside = [f".{name}.", f".{name}"]
    others = [key for key, p in given.named_parameters() if p.requires_grad and not any(end in key for end in inside)]
    if others:
        log.warning(
            "join: %d trainable tensors outside the adapter are not shared with other sites (%s); "
            "freeze them with requires_grad_(False), or name their modules in the federation's modules_to_save",
            len(others),
            ", ".join(others[:_SHOWN]),
        )


def _checked_heads(given: PeftModel, order: ModelOrder) -> tuple[str, ...]:
    """Return the model's modules_to_save. Raises ModelError if they or its LoRA layers differ from the federation's."""
    adapter = _adapter_of(given)
    base = given.get_base_model()
    heads = tuple(
        sorted(name for name, module in base.named_modules() if adapter in getattr(module, "modules_to_save", ()))
    )
    wanted = order.modules_to_save
    is_same_head = len(heads) == len(wanted) and all(any(h == w or h.endswith(f".{w}") for h in heads) for w in wanted)
    if not is_same_head:
        raise ModelError(
            f"the PEFT model fully trains {list(heads)}, but the federation trains {list(wanted)}; set "
            f"LoraConfig(modules_to_save={list(wanted) or None}), or join with the model without PEFT"
        )
    for head in heads:
        refuse_tied(f"modules_to_save {head!r}", head, base)
    layers = set(lora_layers(given))
    expected = set(resolve_targets(_UnadaptedView(base), order))
    if layers != expected:
        missing = sorted(expected - layers)
        more = sorted(layers - expected)
        raise ModelError(
            f"the PEFT model's LoRA layers differ from the federation's: missing {missing[:_SHOWN] or 'none'}, "
            f"unexpected {more[:_SHOWN] or 'none'}; set LoraConfig(target_modules={list(order.target_modules)}), or "
            "join with the model without PEFT"
        )
    return heads


class _UnadaptedView:
    """A view of an adapted model in which every PEFT layer appears as the original layer that it wraps."""

    def __init__(self, base: torch.nn.Module) -> None:
        self._base = base

    def named_modules(self) -> Iterator[tuple[str, torch.nn.Module]]:
        for name, module in self._base.named_modules():
            if not _INSIDE_PEFT & set(name.split(".")):
                found: Any = module
                yield name, found.get_base_layer() if hasattr(module, "lora_A") else module

    def __getattr__(self, name: str) -> Any:
        return getattr(self._base, name)


def _stored(folder: Path, name: str) -> Iterator[torch.Tensor]:
    """Yield the stored tensors with this name. A key in a file may have a shorter or longer dotted prefix."""
    for path in sorted(folder.glob("*.safetensors")):
        with safe_open(path, "pt") as file:
            for key in file.keys():  # noqa: SIM118 - not a mapping
                if f".{key}".endswith(f".{name}") or f".{name}".endswith(f".{key}"):
                    yield file.get_tensor(key)


def _forms(stored: torch.Tensor, dtype: torch.dtype) -> Iterator[torch.Tensor]:
    """Yield the values that the tensor may have in memory, where it may have passed through a lower precision."""
    for via in (stored.dtype, torch.bfloat16, torch.float16):
        yield stored.to(via).to(dtype)

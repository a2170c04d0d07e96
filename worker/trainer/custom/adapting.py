"""The federation's LoRA on a model that a site's own code has loaded: which layers, and which base model it is."""

import hashlib
import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch
from peft import PeftModel
from torch import nn

from raflora.worker.config import ModelConfig
from raflora.worker.peft_format import beyond_lora, start_that_changes_base
from raflora.worker.trainer.model.adapter import LiveAdapter, lora_layers, put_lora, spec_of, take_form
from raflora.worker.trainer.model.base_model import digest_of_weights, resolve_folder
from raflora.worker.trainer.model.beside import place_core
from raflora.worker.trainer.model.targets import refuse_tied, resolve_heads, resolve_targets
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder

_DEFAULT = "default"  # what PEFT calls an adapter, and its functions look for
_SHOWN = 3  # names in a message
# What a layer of PEFT's has inside.
_INSIDE_PEFT = frozenset(
    {"base_layer", "original_module", "modules_to_save", "lora_dropout", "lora_magnitude_vector"}
) | {f"lora_{name}" for name in ("A", "B", "embedding_A", "embedding_B")}

log = logging.getLogger(__name__)


def adapt(model: Any, order: ModelOrder) -> LiveAdapter:
    """Puts LoRA where the federation wants it; a PEFT model must have it there already. Raises ModelError."""
    if isinstance(model, nn.DataParallel | nn.parallel.DistributedDataParallel) or hasattr(model, "_orig_mod"):
        raise ModelError(
            f"the model is wrapped in {type(model).__name__}, under which its layers have other names than at other "
            "sites; join with the model itself, and wrap what `site.model` is then (a Trainer does so by itself)"
        )
    given = model if isinstance(model, PeftModel) else None
    base = model if given is None else given.get_base_model()
    if not isinstance(base, torch.nn.Module):
        raise ModelError(f"{type(model).__name__}: is no torch model; join with the model itself, or its PEFT model")
    if given is None:
        if any(hasattr(module, "lora_A") for module in base.modules()):
            raise ModelError("the model has LoRA layers, but is no PeftModel; join with what get_peft_model gave back")
        targets, heads = resolve_targets(base, order), resolve_heads(base, order.modules_to_save)
        with torch.random.fork_rng(devices=[]):  # what PEFT draws is replaced; the script's own draws stay the same
            live = put_lora(base, targets, heads, order.first_rank, _DEFAULT)
    else:
        live, heads = given, _checked_heads(given, order)
    name = _adapter_of(live)
    if given is not None:
        _tell_what_is_not_used(given, name)
    adapted = LiveAdapter(
        live=live,
        device=device_of(live),
        spec=spec_of(live, heads, name),
        rank=max(layer.r[name] for layer in lora_layers(live).values()),
        adapter_name=name,
    )
    if order.trains_core:
        take_form(adapted, order.lora_rank, trains_core=True)
    if order.core_beside:
        for layer in lora_layers(live).values():  # so that an optimizer that is made before the first round knows it
            place_core(layer, order.core_beside, adapted.device)
    return adapted


def device_of(live: PeftModel) -> torch.device:
    """Where the model is now: its own code may move it."""
    return next(live.parameters()).device


def digest_of_base(model: Any, path: str) -> tuple[str, Path | None]:
    """What "the same base model" means: of its weight files, in this folder, or else of the frozen weights in memory.

    `path` is what the settings name; else the model says itself what it was loaded from.
    """
    base = model.get_base_model() if isinstance(model, PeftModel) else model
    source = path or name_of_base(model)
    if source:
        try:
            folder = resolve_folder(ModelConfig(path=source, offline=True))
            return digest_of_weights(folder), folder
        except ModelError:
            if path:  # somebody named it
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
    """What the model says that it was loaded from; empty if it says nothing."""
    base = model.get_base_model() if isinstance(model, PeftModel) else model
    return str(getattr(base, "name_or_path", "") or "")


def _adapter_of(live: PeftModel) -> str:
    """The name of its active adapter. Raises ModelError for another kind than a federation merges."""
    names = list(live.active_adapters)
    if len(names) != 1:
        raise ModelError(f"the PEFT model has the active adapters {names}; exactly one is expected")
    config = live.peft_config[names[0]].to_dict()
    kind = str(getattr(config["peft_type"], "value", config["peft_type"]))
    more = beyond_lora(config)
    if kind != "LORA" or more:
        raise ModelError(f"the PEFT model's adapter is {kind} {', '.join(more)}; a federation merges plain LoRA")
    if start := start_that_changes_base(config):
        raise ModelError(
            f"the PEFT model's adapter began with init_lora_weights={start!r}, which changed the base model, and "
            "every site has to have the same; load it anew and set init_lora_weights=True, or join without PEFT"
        )
    for state, undo in (("merged", "unmerge_adapter"), ("disable_adapters", "enable_adapter_layers")):
        if any(getattr(layer, state) for layer in lora_layers(live).values()):
            raise ModelError(f"the PEFT model's adapter cannot be trained as it is ({state}); call {undo}() first")
    return str(names[0])


def _tell_what_is_not_used(given: PeftModel, name: str) -> None:
    """What somebody may take for a part of the federation."""
    if any(bool(layer.lora_B[name].weight.any()) for layer in lora_layers(given).values()):
        log.warning(
            "join: the numbers in this PEFT model's adapter are not used, for every site begins with the federation's; "
            "to build on what it has learnt, merge it into the base model, save that, and load it at every site"
        )
    inside = [f".{name}.", f".{name}"]
    others = [key for key, p in given.named_parameters() if p.requires_grad and not any(end in key for end in inside)]
    if others:
        log.warning(
            "join: %d tensors beside the adapter are trained at this site alone, and no other site gets them (%s); "
            "freeze them with requires_grad_(False), or name their modules in the federation's modules_to_save",
            len(others),
            ", ".join(others[:_SHOWN]),
        )


def _checked_heads(given: PeftModel, order: ModelOrder) -> tuple[str, ...]:
    """The modules that it trains whole. Raises ModelError if it trains something else than the federation."""
    adapter = _adapter_of(given)
    base = given.get_base_model()
    heads = tuple(
        sorted(name for name, module in base.named_modules() if adapter in getattr(module, "modules_to_save", ()))
    )
    wanted = order.modules_to_save
    is_same_head = len(heads) == len(wanted) and all(any(h == w or h.endswith(f".{w}") for h in heads) for w in wanted)
    if not is_same_head:
        raise ModelError(
            f"the PEFT model trains {list(heads)} whole, but the federation {list(wanted)}; set "
            f"LoraConfig(modules_to_save={list(wanted) or None}), or join with the model without PEFT"
        )
    for head in heads:
        refuse_tied(f"modules_to_save {head!r}", head, base)
    layers = set(lora_layers(given))
    expected = set(resolve_targets(_BeforePeft(base), order))
    if layers != expected:
        missing, more = sorted(expected - layers), sorted(layers - expected)
        raise ModelError(
            f"the PEFT model has LoRA on other layers than the federation: it lacks {missing[:_SHOWN] or 'none'}, and "
            f"has {more[:_SHOWN] or 'none'} besides; set LoraConfig(target_modules={list(order.target_modules)}), or "
            "join with the model without PEFT"
        )
    return heads


class _BeforePeft:
    """An adapted model as it was: every layer of PEFT's is the one that it stands for."""

    def __init__(self, base: torch.nn.Module) -> None:
        self._base = base

    def named_modules(self) -> Iterator[tuple[str, torch.nn.Module]]:
        for name, module in self._base.named_modules():
            if not _INSIDE_PEFT & set(name.split(".")):
                found: Any = module
                yield name, found.get_base_layer() if hasattr(module, "lora_A") else module

    def __getattr__(self, name: str) -> Any:
        return getattr(self._base, name)

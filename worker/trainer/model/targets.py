"""Resolution of the federation's `target_modules` and `modules_to_save` to the full module names of a base model.

A name that matches no layer is rejected with a list of valid names. This module does not import PEFT.
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import translate
from math import prod
from typing import Any

from torch import nn
from transformers import MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING, AutoModelForImageTextToText
from transformers.pytorch_utils import Conv1D

from raflora.common.tasks import Input, task_spec
from raflora.worker.adapter_files.layer_names import (
    are_multimodal,
    is_bypassed,
    is_in_language_model,
    is_refused_by_peft,
    outside_towers,
)
from raflora.worker.trainer.tasks.registry import auto_class_of
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder

ALL_LINEAR = "all-linear"
_WILD = frozenset("*?")
_SHOWN = 5  # names in an error message


def model_class(task: str, model_config: Any, layers: Iterable[str]) -> Any:
    """Return the Auto class whose model has these layers, which are names or patterns.

    For Qwen3.5, AutoModelForCausalLM loads only the language model, under names that the checkpoint does not have.
    Federations and adapters exist with both kinds of names, so the names select the class.
    """
    is_wanted = task_spec(task).is_language_model and are_multimodal(layers)
    if is_wanted and type(model_config) in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        return AutoModelForImageTextToText
    return auto_class_of(task)


def resolve_targets(base: Any, order: ModelOrder) -> tuple[str, ...]:
    """Return the full names of the layers to adapt, given names, name suffixes, patterns or "all-linear".

    A name matches every layer that has this name or ends with it. A pattern matches the base model's linear layers by
    their full name or by the part after any dot. Like all-linear, a pattern never matches the head. Raises ModelError
    if a target matches nothing, or matches a module that LoRA cannot be applied to.
    """
    saved = order.modules_to_save
    inside = {
        name: module
        for name, module in base.named_modules()
        if name and not any(is_under(name, head) for head in saved)
    }
    family = _family_of(base)
    of_base = [name for name in layers_of_the_base(base) if name in inside and not is_refused_by_peft(name, family)]
    if order.target_modules == (ALL_LINEAR,):
        if not of_base:
            raise ModelError(f"target_modules {ALL_LINEAR!r}: this {type(base).__name__} has no linear layer")
        return outside_towers([name for name in of_base if not is_bypassed(name, family)], order.task)
    chosen: set[str] = set()
    for target in order.target_modules:
        found = _matching(target, of_base) if _WILD & set(target) else _named(target, inside, base)
        if not found:
            raise ModelError(_no_match_message(target, base, inside))
        chosen.update(outside_towers(found, order.task))
    if not chosen:
        raise ModelError(f"target_modules: at least one is needed, or {ALL_LINEAR!r}")
    return tuple(sorted(chosen))


def unreached_by_text(base: Any, targets: Sequence[str], task: str) -> list[str]:
    """Return the targets in a multimodal model's vision or audio tower, if the task has only texts."""
    spec = task_spec(task)
    if spec.is_vision_language or spec.input not in (Input.TEXT, Input.PROMPT):
        return []
    below_head = layers_of_the_base(base)
    if not are_multimodal(below_head):
        return []
    return [name for name in targets if name in below_head and not is_in_language_model(name)]


def resolve_heads(base: Any, modules_to_save: Sequence[str]) -> tuple[str, ...]:
    """Return the full names of the fully trained modules. Raises ModelError if a name matches none or too many."""
    names = [name for name, _ in base.named_modules()]
    heads: set[str] = set()
    for wanted in modules_to_save:
        found = {name for name in names if _ends_with(name, wanted)}
        # PEFT matches suffixes without requiring a dot, so "classifier" would also match pre_classifier.
        taken = {name for name in names if name.endswith(wanted)}
        if not found:
            top = sorted({name for name, _ in base.named_children()})
            raise ModelError(f"modules_to_save {wanted!r}: no such module; the top-level modules are {', '.join(top)}")
        if any(not any(_ends_with(name, each) for each in modules_to_save) for name in taken):
            raise ModelError(f"modules_to_save {wanted!r}: PEFT would also match {sorted(taken - found)}; add them too")
        for name in sorted(found):
            refuse_tied(f"modules_to_save {wanted!r}", name, base)
        heads |= found
    return tuple(sorted(heads))


def is_linear(module: nn.Module) -> bool:
    """Return whether a module is a linear layer in any precision or orientation. bitsandbytes layers are nn.Linear."""
    return isinstance(module, nn.Linear | Conv1D)


def is_transposed(module: nn.Module) -> bool:
    """Return whether a module's weight is [in, out], as in GPT-2's Conv1D when it is not quantized."""
    return isinstance(module, Conv1D)


def layers_of_the_base(base: Any) -> list[str]:
    """Return the full names of the linear layers below the head, in the model's order."""
    prefix = getattr(base, "base_model_prefix", "")  # only transformers models have this attribute
    has_prefix = bool(prefix) and isinstance(getattr(base, prefix, None), nn.Module)
    start = f"{prefix}." if has_prefix else ""
    # PEFT's all-linear would also match a frozen classifier. T5 has no submodule that holds everything below its head.
    head = base.get_output_embeddings() if hasattr(base, "get_output_embeddings") else None
    return [
        name for name, each in base.named_modules() if is_linear(each) and name.startswith(start) and each is not head
    ]


def quantizable_layers(base: Any, task: str) -> list[str]:
    """Return the layers that quantization shrinks. A vision tower and its projector keep their precision."""
    has_towers = task_spec(task).is_vision_language
    return [name for name in layers_of_the_base(base) if not has_towers or is_in_language_model(name)]


def expert_share(base: Any) -> float:
    """Return the share of the weights that belong to experts stored as one tensor, which no target can match."""
    total = 0
    in_experts = 0
    for name, parameter in base.named_parameters():
        quantized = getattr(parameter, "quant_state", None)  # 4-bit weights are packed
        size = parameter.numel() if quantized is None else prod(quantized.shape)
        total += size
        if parameter.dim() == 3 and ("expert" in name or "moe" in name):
            in_experts += size
    return in_experts / max(1, total)


def is_under(name: str, module: str) -> bool:
    """Return whether the module or parameter `name` is inside a module called `module`, at any depth."""
    return f".{module}." in f".{name}."


def _family_of(base: Any) -> str:
    return str(getattr(getattr(base, "config", None), "model_type", ""))  # a custom script's model may have none


def _ends_with(name: str, target: str) -> bool:
    return name == target or name.endswith(f".{target}")


def _matching(pattern: str, names: Sequence[str]) -> set[str]:
    """Return the names that match the pattern, either in full or from any dot onward.

    Each part of the pattern takes time linear in the length of the name, whatever pattern the coordinator sends:
    `translate` turns every "*" but the last into an atomic group, which does not backtrack.
    """
    full = re.compile(translate(pattern))
    ending = re.compile(translate(f"*.{pattern}"))
    return {name for name in names if full.match(name) or ending.match(name)}


def _named(target: str, inside: Mapping[str, nn.Module], base: Any) -> set[str]:
    found = {name for name in inside if _ends_with(name, target)}
    for name in sorted(found):
        if not is_linear(inside[name]):
            raise ModelError(_not_linear(target, name, inside[name]))
        if is_refused_by_peft(name, _family_of(base)):
            raise ModelError(f"target_modules {target!r}: PEFT cannot adapt {name} of a Mamba model; leave it out")
        refuse_tied(f"target_modules {target!r}", name, base)
    return found


def _not_linear(target: str, name: str, module: nn.Module) -> str:
    problem = f"target_modules {target!r}: {name} is a {type(module).__name__}, not a linear layer"
    layers = [f"{name}.{inner}" for inner, layer in module.named_modules() if is_linear(layer)]
    if layers and not isinstance(module, nn.Embedding):
        return f"{problem}; name layers inside it, for example {', '.join(layers[:_SHOWN])}, or {name + '.*'!r}"
    return f"{problem}, and only the factors of a matrix product are aggregated; leave it out"


def _no_match_message(target: str, base: Any, inside: Mapping[str, nn.Module]) -> str:
    model = type(base).__name__
    tensors = [name for name, _ in base.named_parameters() if _ends_with(name, target)]
    if tensors:
        return (
            f"target_modules {target!r}: {tensors[0]} of this {model} is a tensor, not a linear layer (a "
            "mixture-of-experts model stores its experts in one tensor, which has no LoRA factors); leave it out"
        )
    # Do not suggest a language model's head, because LoRA is not trained on it.
    head = base.get_output_embeddings() if hasattr(base, "get_output_embeddings") else None
    offered = (name for name, module in inside.items() if is_linear(module) and module is not head)
    last_parts = sorted({name.rpartition(".")[2] for name in offered})
    kind = "linear layer below the head" if _WILD & set(target) else "layer"
    return (
        f"target_modules {target!r}: no {kind} of this {model} matches; "
        f"linear layers here end in {', '.join(last_parts)} (the operator sets adapter.target_modules)"
    )


def refuse_tied(what: str, name: str, base: Any) -> None:
    """Raise ModelError if the module shares a weight with another module, since training one would change both."""
    of_module = {id(p): key for key, p in base.get_submodule(name).named_parameters(prefix=name)}
    for key, parameter in base.named_parameters(remove_duplicate=False):
        if id(parameter) in of_module and not is_under(key, name):
            raise ModelError(
                f"{what}: the weight of {name} is also {key} (tied); PEFT would change it for only one of the two, "
                "which a merged model cannot hold; leave it out"
            )

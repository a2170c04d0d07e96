"""The adapted layers, their shapes and the size of a base model, derived from its config.json only.

The model is built on torch's meta device, so its size does not matter: no weights are read, downloaded or allocated.
Anything that depends on the weights (the digest, whether a head is trained) is in `base_model` and `adapter`.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch
from huggingface_hub.errors import HFValidationError
from torch import nn
from transformers import AutoConfig

from raflora.common.lora.adapter import AdapterSpec, ModuleShape, TensorShape
from raflora.common.lora.target_range import output_names
from raflora.common.tasks import first_with_model_of
from raflora.worker.config import ModelConfig, not_found_hint
from raflora.worker.trainer.model.targets import (
    expert_share,
    is_transposed,
    model_class,
    quantizable_layers,
    resolve_heads,
    resolve_targets,
)
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder


@dataclass(frozen=True)
class Shapes:
    """The adapter spec that the loaded model would have, and the base model facts that `raflora spec` reports."""

    spec: AdapterSpec
    base: Mapping[str, int | str]  # the "base" object of a spec file
    expert_share: float = 0.0  # of the weights, in experts that LoRA cannot adapt


def shapes_of(config: ModelConfig, order: ModelOrder) -> Shapes:
    """Return the shapes from the config.json of a local or Hub model. Raises ModelError or InvalidRequest."""
    base = _on_meta(config, order)
    targets = resolve_targets(base, order)
    heads = resolve_heads(base, order.modules_to_save)
    modules = tuple(ModuleShape(name, *_sides_of(base.get_submodule(name))) for name in targets)
    tensors = tuple(
        TensorShape(f"{head}.{name}", tuple(parameter.shape))
        for head in heads
        for name, parameter in base.get_submodule(head).named_parameters()
    )
    return Shapes(AdapterSpec(modules, tensors), base_facts(base, order.task), expert_share(base))


def head_of(config: ModelConfig, order: ModelOrder) -> tuple[str, ...]:
    """Return the names of the head modules, which are new for every task. Raises ModelError."""
    model = _on_meta(config, order)
    # A normalization layer by itself is not a head, since every checkpoint has it.
    parts = [name for name, part in model.named_children() if any(p.dim() > 1 for p in part.parameters())]
    if model.base_model_prefix in parts:
        return tuple(name for name in parts if name != model.base_model_prefix)
    # Some models have no submodule with that prefix (SigLIP uses vision_model). Their head is the part whose shape
    # depends on the labels.
    labels = (*output_names(order.task, order.labels), "one more", "and another")
    other = _on_meta(config, replace(order, task=first_with_model_of(order.task), labels=labels))
    return tuple(name for name in parts if _sizes_in(model, name) != _sizes_in(other, name))


def _sizes_in(model: Any, part: str) -> list[torch.Size]:
    return [parameter.shape for parameter in model.get_submodule(part).parameters()]


def base_facts(base: Any, task: str = "") -> Mapping[str, int | str]:
    """Return facts about the model other than its adapted layers. Values missing from its configuration are 0."""
    settings = base.config.get_text_config()
    layers = [base.get_submodule(name) for name in quantizable_layers(base, task)]
    return {
        "model_type": str(base.config.model_type),
        "dtype": str(base.config.dtype or torch.float32).removeprefix("torch."),
        # Tied weights are counted once.
        "parameters": sum(parameter.numel() for parameter in base.parameters()),
        "linear_parameters": sum(layer.weight.numel() for layer in layers),
        "hidden_size": _number(settings, "hidden_size"),
        "layers": _number(settings, "num_hidden_layers") + _decoder_layers(base),
        "heads": _number(settings, "num_attention_heads"),
        "vocabulary": _number(settings, "vocab_size"),
        "tokens": _patches_of(base.config) or _number(base.config, "max_source_positions"),
    }


def _on_meta(config: ModelConfig, order: ModelOrder) -> Any:
    path = Path(config.path).expanduser()
    labels = dict(enumerate(output_names(order.task, order.labels)))
    named = {"id2label": labels, "label2id": {v: k for k, v in labels.items()}} if labels else {}
    source = path if path.is_dir() else config.path
    where: dict[str, Any] = {"revision": config.revision, "local_files_only": config.offline or path.is_dir()}
    try:
        settings = AutoConfig.from_pretrained(source, trust_remote_code=False, **where, **named)
        stored, _ = settings.get_config_dict(source, **where)
        with torch.device("meta"):
            auto_class = model_class(order.task, settings, order.target_modules)
            model = auto_class.from_config(settings, trust_remote_code=False)
    except ImportError as error:
        message = " ".join(str(error).split())
        raise ModelError(
            f"{config.path}: cannot be built for {order.task} with the installed packages: {message}"
        ) from None
    except (OSError, ValueError, KeyError, RuntimeError, TypeError, AttributeError, AssertionError) as error:
        if isinstance(error.__cause__, HFValidationError):
            raise ModelError(f"{config.path}: neither a folder nor a hub id: {not_found_hint(config.path)}") from None
        nowhere = "" if path.is_dir() else f"{not_found_hint(config.path)}; "
        raise ModelError(
            f"{config.path}: no config.json that {order.task} can use, in a folder or on the hub: {nowhere}{error}"
        ) from None
    # transformers ties the output layer of every T5, and unties that of Flan-T5 or mT5 only when it loads the weights.
    if stored.get("tie_word_embeddings") is False and isinstance(output := model.get_output_embeddings(), nn.Linear):
        output.weight = nn.Parameter(torch.empty_like(output.weight))
    return model


def _sides_of(layer: nn.Module) -> tuple[int, int]:
    """Return a linear layer's out_features and in_features."""
    first, second = layer.get_parameter("weight").shape
    return (second, first) if is_transposed(layer) else (first, second)


def _patches_of(settings: Any) -> int:
    """Return the number of tokens per image, including the class token, or 0 if the model does not use patches."""
    image = getattr(settings, "image_size", None)
    patch = getattr(settings, "patch_size", None)
    if not (isinstance(image, int) and isinstance(patch, int) and patch > 0):
        return 0
    return (image // patch) ** 2 + 1


def _decoder_layers(base: Any) -> int:
    """Return the number of layers that a model which writes text has besides those of its encoder."""
    has_both = getattr(base.config, "is_encoder_decoder", False) and base.can_generate()
    return _number(base.config, "decoder_layers") or _number(base.config, "num_decoder_layers") if has_both else 0


def _number(settings: Any, name: str) -> int:
    found = getattr(settings, name, 0)
    return found if isinstance(found, int) else 0

"""The names of a language model's layers, and which of them can be adapted. This module imports no torch.

Inside a multimodal checkpoint, one layer can have three names:

    model.layers.0.mlp.up_proj                 in the text-only class
    model.language_model.layers.0.mlp.up_proj  in the published class; PEFT and vLLM need this one
    language_model.model.layers.0.mlp.up_proj  in the weight files of older families, such as Gemma 3
"""

from collections.abc import Callable, Collection, Iterable

from raflora.common.lora.adapter import Adapter
from raflora.common.tasks import task_spec

LANGUAGE_MODEL = "language_model"
MULTIMODAL_CLASS = "AutoModelForImageTextToText"
_PROJECTORS = ("projector", "connector", "merger", "embed_vision", "aligner")
_MAMBA_FAMILIES = ("falcon_h1", "falcon_mamba", "mamba", "mamba2", "nemotron_h")
_TEXT_ONLY = "model."
_PUBLISHED = f"model.{LANGUAGE_MODEL}."
_IN_OLDER_FILES = f"{LANGUAGE_MODEL}.model."


def are_multimodal(names: Iterable[str]) -> bool:
    """Return whether any of these names or patterns addresses the language model inside a multimodal model."""
    return any(LANGUAGE_MODEL in name.split(".") for name in names)


def is_in_language_model(name: str) -> bool:
    """Return whether a vision-language model's layer belongs to its language model."""
    is_unnested = name.startswith(f"{_TEXT_ONLY}layers.")  # in the weight files of Qwen2.5-VL
    return is_unnested or not {LANGUAGE_MODEL, "text_model"}.isdisjoint(name.split("."))


def is_in_projector(name: str) -> bool:
    """Return whether a layer belongs to the part between a vision tower and the language model."""
    return any(word in name for word in _PROJECTORS)


def outside_towers(matched: Collection[str], task: str) -> tuple[str, ...]:
    """Return the layers to adapt among a target's matches. A vision tower's count only if there are no others."""
    inside = tuple(name for name in matched if is_in_language_model(name) or is_in_projector(name))
    return inside if inside and task_spec(task).is_vision_language else tuple(matched)


def is_refused_by_peft(name: str, family: str) -> bool:
    """Return whether PEFT refuses to adapt this layer in a model of this `model_type`."""
    return family in _MAMBA_FAMILIES and name.rpartition(".")[2] == "out_proj"


def is_bypassed(name: str, family: str) -> bool:
    """Return whether the model or its fused kernel reads this layer's weight without calling it, and so skips LoRA."""
    return family in _MAMBA_FAMILIES and name.rpartition(".")[2] in ("dt_proj", "out_proj", "x_proj")


def published_name(name: str) -> str:
    """Return the published class's name for a layer or tensor of the text-only class."""
    return _with_prefix(name, old=_TEXT_ONLY, new=_PUBLISHED)


def text_only_name(name: str) -> str:
    """Return the text-only class's name for a layer or tensor of the published class."""
    return _with_prefix(name, old=_PUBLISHED, new=_TEXT_ONLY)


def loaded_name(stored: str) -> str:
    """Return the published class's name for a tensor in the weight files."""
    return _with_prefix(stored, old=_IN_OLDER_FILES, new=_PUBLISHED)


def renamed(adapter: Adapter, rename: Callable[[str], str]) -> Adapter:
    """Return the same adapter under other names."""
    modules = {rename(name): factors for name, factors in adapter.modules.items()}
    return Adapter(modules, {rename(name): tensor for name, tensor in adapter.tensors.items()})


def _with_prefix(name: str, *, old: str, new: str) -> str:
    return new + name.removeprefix(old) if name.startswith(old) else name

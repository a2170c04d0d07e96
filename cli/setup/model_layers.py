"""The layers that `raflora init` adapts, and the width of the narrowest one, which bounds the global rank.

A few narrow layers, such as gates with one output per head, are left out so that they do not limit all others.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from statistics import median_low

from raflora.cli.setup.model_files import ModelMetadata
from raflora.cli.setup.model_heads import families_in
from raflora.worker.adapter_files.layer_names import LANGUAGE_MODEL

ALL_LINEAR = ("all-linear",)
_WIDE_ENOUGH = 64  # a layer of this width is always adapted
# Families whose narrowest layer follows from the fields that `read_metadata` reads.
PLAIN_FAMILIES = families_in("""
    bert deberta-v2 dinov2 distilbert gemma gemma2 gemma3_text gpt2 llama mistral modernbert phi3 qwen2 qwen3
    raflora-features roberta smollm3 vit xlm-roberta""")
# Families with narrow gates, and the layers to adapt if torch is not there to list them.
GATED_FAMILIES = families_in("""
    qwen2_moe qwen3_5 qwen3_5_moe qwen3_5_moe_text qwen3_5_text qwen3_next""")
_BESIDE_GATES = tuple(f"*.{name}_proj" for name in ("q", "k", "v", "o", "gate", "up", "down"))


@dataclass(frozen=True)
class AdaptedLayers:
    """The value of `target_modules`, and what is known about these layers."""

    targets: tuple[str, ...] = ALL_LINEAR
    narrowest: int = 0  # 0: unknown
    is_checked: bool = True  # False: a layer may be narrower than `narrowest`
    per_rank: int = 0  # LoRA parameters per rank; 0: unknown
    expert_share: float | None = None  # of the weights, in experts that LoRA cannot adapt; None: unknown


def layers_by_family(about: ModelMetadata) -> AdaptedLayers:
    """Choose the layers from config.json alone."""
    if about.family in GATED_FAMILIES:
        return AdaptedLayers(_BESIDE_GATES, about.narrowest, per_rank=about.per_rank)
    return AdaptedLayers(
        ALL_LINEAR, about.narrowest, is_checked=about.family in PLAIN_FAMILIES, per_rank=about.per_rank
    )


def layers_by_width(widths: Mapping[str, int], usual: int) -> AdaptedLayers:
    """Choose among the linear layers, given each one's smaller side and the width that config.json suggests (or 0)."""
    least = min(_WIDE_ENOUGH, usual or _WIDE_ENOUGH, median_low(widths.values()))
    wide = {name: width for name, width in widths.items() if width >= least}
    narrow = widths.keys() - wide.keys()
    if not narrow:
        return AdaptedLayers(ALL_LINEAR, min(wide.values()))
    patterns = {form: _pattern_for(form, narrow) for form in dict.fromkeys(map(_without_numbers, wide))}
    targets = dict.fromkeys(patterns[_without_numbers(name)] or name for name in wide)
    return AdaptedLayers(tuple(targets), min(wide.values()))


def in_language_model(targets: tuple[str, ...]) -> tuple[str, ...]:
    """Restrict the targets to the language model of a multimodal checkpoint."""
    patterns = ("*",) if targets == ALL_LINEAR else targets
    return tuple(each if LANGUAGE_MODEL in each else f"{LANGUAGE_MODEL}.{each}" for each in patterns)


def given_in_language_model(given: tuple[str, ...]) -> tuple[str, ...]:
    """Restrict the operator's names and patterns likewise. A vision tower has layers of the same names."""
    found = []
    for target in given:
        rest = target.removeprefix("*.").removeprefix("model.")
        between = "" if rest.startswith("*") else "*" if rest.startswith("layers.") else "*."
        found.append(target if LANGUAGE_MODEL in target else f"{LANGUAGE_MODEL}.{between}{rest}")
    return tuple(found)


def _without_numbers(name: str) -> str:
    return re.sub(r"(?<=\.)[0-9]+(?=\.)", "*", name)


def _pattern_for(form: str, narrow: Collection[str]) -> str:
    """Return the shortest pattern for the end of this name that matches no narrow layer, or "" if there is none."""
    parts = form.split(".")
    endings = (".".join(("*", *parts[start:])) for start in range(len(parts) - 1, 0, -1))
    return next((ending for ending in endings if not any(fnmatchcase(name, ending) for name in narrow)), "")

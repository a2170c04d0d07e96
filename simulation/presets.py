"""The settings behind an arm's `preset`: what `raflora init` writes."""

from typing import Any, Literal

from raflora.common.recipe.chat import RECIPE_5
from raflora.coordinator.defaults import default_settings, private_settings, round_lengths, row_settings

Preset = Literal["init", "init-secure", "init-private", "init-recipe-5"]


def preset_settings(
    preset: Preset, task: str, narrowest_layer: int = 0, epsilon: float = 8.0, *, per_rank: int = 0
) -> dict[str, dict[str, Any]]:
    """Return the sections [adapter], [aggregation] and [training]. The layers' sizes, if known, limit the rank."""
    if preset == "init-private":
        return private_settings(epsilon, narrowest_layer=narrowest_layer, task=task, per_rank=per_rank)
    if preset == "init-recipe-5":
        return row_settings(RECIPE_5, narrowest_layer=narrowest_layer, per_rank=per_rank)
    return default_settings(narrowest_layer, task, masked=preset == "init-secure", per_rank=per_rank)


def preset_round_lengths(preset: Preset | None, task: str) -> dict[str, Any]:
    """Return the settings of [rounds] that say how short planned rounds may be."""
    return round_lengths(task) if preset in ("init", "init-secure", "init-recipe-5") else {}

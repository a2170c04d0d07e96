"""The settings behind an arm's `preset`: what `raflora init` writes, and two fixed sets to compare it with."""

from typing import Any, Literal

from raflora.common.recipe.defaults import RECIPE_5, Defaults, RecipeChoice
from raflora.common.tasks import CUSTOM, IMAGE_TEXT, task_spec
from raflora.coordinator.defaults import default_settings, private_settings, round_lengths, row_settings

Preset = Literal[
    "init",
    "init-secure",
    "init-private",
    "init-recipe-5",
    "init-recipe-4",
    "init-secure-recipe-4",
    "init-0.5.0",
    "init-0.3.0",
]

# The rows of the preset `init-0.5.0`, in the columns of common/recipe/defaults.py.
_WITH_HEAD = Defaults(True, "mean", True, True, 1, 8, 40, 128)
_WITH_TEXTS = Defaults(False, "mean", True, True, 1, 4, 40, 128)
_OTHERS = {
    CUSTOM: Defaults(False, "mean", True, True, 1, 8, 40, 128),
    IMAGE_TEXT: Defaults(False, "moments", True, True, 1, 8, 4, 256, is_language_model=True),
}
_LANGUAGE_MODELS: dict[str, dict[str, Any]] = {
    "adapter": {"core_merge": "mean", "bases": "random"},
    "training": {"drift_correction": True, "final_fraction": 0.4},
}


def preset_settings(
    preset: Preset, task: str, narrowest_layer: int = 0, epsilon: float = 8.0, *, per_rank: int = 0
) -> dict[str, dict[str, Any]]:
    """Return the sections [adapter], [aggregation] and [training]. The layers' sizes, if known, limit the rank."""
    if preset == "init-private":
        return private_settings(epsilon, narrowest_layer=narrowest_layer, task=task, per_rank=per_rank)
    if preset == "init-recipe-5":
        return row_settings(RECIPE_5, narrowest_layer=narrowest_layer, per_rank=per_rank)
    if preset == "init-0.5.0":
        usual = _WITH_TEXTS if task and not task_spec(task).has_head else _WITH_HEAD
        settings = row_settings(_OTHERS.get(task, usual), narrowest_layer=narrowest_layer, per_rank=per_rank)
        further = _LANGUAGE_MODELS if task == "causal-lm" else {}
        return {name: values | further.get(name, {}) for name, values in settings.items()}
    if preset != "init-0.3.0":
        recipe: RecipeChoice = "4" if preset.endswith("recipe-4") else "5"
        return default_settings(narrowest_layer, task, masked="secure" in preset, per_rank=per_rank, recipe=recipe)
    rank = min(128, narrowest_layer or 128)
    return {
        "adapter": {"global_rank": rank, "download": "whole", "core": True, "wire_dtype": "bfloat16"},
        "aggregation": {"shrinkage": "sqrt-share", "max_change": 4.0},
        "training": {"learning_rate": 1e-3, "local_epochs": 1, "batch_size": 32},
    }


def preset_round_lengths(preset: Preset | None, task: str) -> dict[str, Any]:
    """Return the settings of [rounds] that say how short planned rounds may be."""
    return round_lengths(task) if preset in ("init", "init-secure", "init-recipe-5") else {}

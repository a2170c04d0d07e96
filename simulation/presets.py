"""The settings behind an arm's `preset`: what `raflora init` writes, and what an earlier release wrote."""

import tomllib
from typing import Any, Literal, TypeAlias

from raflora.coordinator.defaults import default_settings, private_sections

Preset: TypeAlias = Literal["init", "init-secure", "init-private", "init-0.5.0", "init-0.3.0"]

_LANGUAGE_MODELS_0_5: dict[str, dict[str, Any]] = {
    "adapter": {"core_merge": "mean", "bases": "random"},
    "aggregation": {"momentum": "auto"},
    "training": {"batch_size": 4, "drift_correction": True, "final_fraction": 0.4},
}


def preset_settings(
    preset: Preset, task: str, narrowest_layer: int = 0, epsilon: float = 8.0, *, per_rank: int = 0
) -> dict[str, dict[str, Any]]:
    """Return the sections [adapter], [aggregation] and [training]. The layers' sizes, if known, limit the rank."""
    if preset == "init-private":
        sections = private_sections(epsilon, narrowest_layer=narrowest_layer, task=task, per_rank=per_rank)
        return {name: tomllib.loads(text) for name, text in sections.items()}
    if preset == "init-0.5.0" and task == "causal-lm":
        current = default_settings(narrowest_layer, task, per_rank=per_rank)
        del current["training"]["epoch_parts"]
        current["adapter"]["global_rank"] = min(128, current["adapter"]["global_rank"])
        return {name: current[name] | earlier for name, earlier in _LANGUAGE_MODELS_0_5.items()}
    if preset == "init-0.5.0":
        current = default_settings(narrowest_layer, task, per_rank=per_rank)
        return current | {"aggregation": current["aggregation"] | {"momentum": "auto"}}
    if preset != "init-0.3.0":
        return default_settings(narrowest_layer, task, masked=preset == "init-secure", per_rank=per_rank)
    rank = min(128, narrowest_layer or 128)
    return {
        "adapter": {"global_rank": rank, "download": "whole", "core": True, "wire_dtype": "bfloat16"},
        "aggregation": {"shrinkage": "sqrt-share", "max_change": 4.0},
        "training": {"learning_rate": 1e-3, "local_epochs": 1, "batch_size": 32},
    }

"""The shapes of Llama 3.1 8B, and the settings that `raflora init` writes for it."""

from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.common.recipe.chat import RECIPE_5
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.defaults import row_settings

BLOCKS = 32
HIDDEN_SIZE = 4096
_BLOCK = ((4096, 4096), (1024, 4096), (1024, 4096), (4096, 4096), (14336, 4096), (14336, 4096), (4096, 14336))
_SITES = 6
GLOBAL_RANK = 64


def spec_of(blocks: int, hidden_size: int = HIDDEN_SIZE) -> AdapterSpec:
    """Return the linear layers of so many blocks, scaled to this hidden size."""
    shapes = ([side * hidden_size // HIDDEN_SIZE for side in sides] for sides in _BLOCK * blocks)
    return AdapterSpec(tuple(ModuleShape(f"layer.{number}", *shape) for number, shape in enumerate(shapes)))


def config_of(*, is_masked: bool, hidden_size: int = HIDDEN_SIZE) -> CoordinatorConfig:
    """Return the settings that `raflora init` writes for the whole model."""
    spec = spec_of(BLOCKS, hidden_size)
    settings = row_settings(RECIPE_5, masked=is_masked, narrowest_layer=spec.largest_rank, per_rank=spec.per_rank)
    settings["adapter"]["global_rank"] = GLOBAL_RANK
    settings["adapter"]["target_modules"] = ["all-linear"]
    settings["model"] = {"base_model": "llama-3.1-8b", "task": "causal-lm"}
    settings["rounds"] = {"min_clients": _SITES, "passes": 3, "min_records": RECIPE_5.min_round_records}
    return CoordinatorConfig.model_validate(settings)

"""The names under which manifests and plans store a recipe. chat.py, classifier.py and private.py have the rules.

A federation's manifest names its version, so an upgrade cannot change a running federation. Never edit a released
version: add one to `VERSIONS` that replaces some fields.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from typing import Any

from raflora.common.errors import ConfigError
from raflora.common.recipe.chat import CHANGED_CONSTANTS, ChatConstants
from raflora.common.recipe.classifier import ClassifierConstants
from raflora.common.recipe.private import PrivateConstants


@dataclass(frozen=True)
class Recipe(ChatConstants, ClassifierConstants, PrivateConstants):
    """All constants of one version. The defaults are version 4."""


FOURTH = Recipe()
_FIFTH = replace(FOURTH, **CHANGED_CONSTANTS)
VERSIONS: Mapping[str, Recipe] = {
    **dict.fromkeys(("1", "2", "3"), FOURTH),  # stored manifests and plans have these names
    "4": FOURTH,
    "5": _FIFTH,
}
LATEST = "4"
LATEST_CHAT = "5"  # takes the place of LATEST with `training.recipe = "chat"`

# The constants that no site reads. A version that changes only these needs no upgraded workers.
_COORDINATOR_ONLY = (
    "size_power",
    "min_step_signal",
    "full_rate_layers",
    "full_rate_rounds",
    "min_round_blocks",
    "overhead_share",
)
_NAMED_AS_THEY_ARE = ("1", "2", "3")


def name_for_sites(name: str) -> str:
    """Return the name in a training plan: that of the oldest version with which sites would do the same.

    Workers refuse a version that they do not know. The name enters a plan's digest, which must never change.
    """
    if name in _NAMED_AS_THEY_ARE or name not in VERSIONS:
        return name
    candidates = (other for other in VERSIONS if other not in _NAMED_AS_THEY_ARE[:-1])
    return next(other for other in candidates if _read_by_sites(VERSIONS[other]) == _read_by_sites(VERSIONS[name]))


def _read_by_sites(recipe: Recipe) -> dict[str, object]:
    return {name: value for name, value in vars(recipe).items() if name not in _COORDINATOR_ONLY}


@lru_cache(maxsize=64)
def recipe_named(name: str) -> Recipe:
    """Return the recipe for a version, or for an experiment's "VERSION FIELD=VALUE ...". Raises ConfigError.

    A switch is 0 or 1. An empty name stands for version 4.
    """
    version, *overrides = name.split() or ["4"]
    if version not in VERSIONS:
        raise ConfigError(f"recipe {version!r}: this release knows {', '.join(VERSIONS)}; upgrade raflora")
    changes = dict(override.split("=") for override in overrides)
    known: dict[str, Any] = {field.name: bool if field.type is bool else float for field in fields(Recipe)}
    try:
        return replace(VERSIONS[version], **{key: known[key](float(value)) for key, value in changes.items()})
    except KeyError, ValueError:
        raise ConfigError(f"recipe: {' '.join(overrides)}; expected numbers for some of {', '.join(known)}") from None

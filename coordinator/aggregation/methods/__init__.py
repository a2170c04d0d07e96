"""The registry of aggregation methods, one per file. docs/reference/aggregation.md compares them."""

import math
from collections.abc import Callable, Mapping
from dataclasses import fields
from importlib.metadata import entry_points
from typing import Any, get_args

from raflora.common.errors import ConfigError
from raflora.coordinator.aggregation.method import Method, MethodFactory, MethodOptions, Shrinkage
from raflora.coordinator.aggregation.methods.core import CORE
from raflora.coordinator.aggregation.methods.fedex_lora import FEDEX_LORA
from raflora.coordinator.aggregation.methods.fedit import FEDIT
from raflora.coordinator.aggregation.methods.ffa_lora import FFA_LORA
from raflora.coordinator.aggregation.methods.flexlora import FLEXLORA
from raflora.coordinator.aggregation.methods.flora import FLORA
from raflora.coordinator.aggregation.methods.florist import FLORIST
from raflora.coordinator.aggregation.methods.hetlora import HETLORA
from raflora.coordinator.aggregation.methods.installed import GROUP, installed_method
from raflora.coordinator.aggregation.methods.raflora import RAFLORA
from raflora.coordinator.aggregation.methods.raflora_factors import RAFLORA_FACTORS
from raflora.coordinator.aggregation.methods.rb_lora import RB_LORA
from raflora.coordinator.aggregation.methods.replication import REPLICATION

METHODS: Mapping[str, MethodFactory] = {
    factory.name: factory
    for factory in (
        CORE,
        FEDEX_LORA,
        FEDIT,
        FFA_LORA,
        FLEXLORA,
        FLORA,
        FLORIST,
        HETLORA,
        RAFLORA,
        RAFLORA_FACTORS,
        RB_LORA,
        REPLICATION,
    )
}

# For each setting, a validity check and the message for an invalid value.
_RANGES: Mapping[str, tuple[Callable[[Any], bool], str]] = {
    "shrinkage": (lambda value: value in get_args(Shrinkage), f"one of {', '.join(get_args(Shrinkage))} is expected"),
    "weight_floor": (lambda value: 0.0 <= value <= 1.0, "a share of all examples, from 0 to 1, is expected"),
    "kappa": (lambda value: 0.0 <= value < math.inf, "a number of owners, 0 or more, is expected"),
    "energy_threshold": (lambda value: 0.0 < value <= 1.0, "a share of the energy, above 0 and up to 1, is expected"),
    "prune_share": (lambda value: 0.0 <= value < 1.0, "a share of the rank, from 0 to below 1, is expected"),
    "prune_penalty": (lambda value: 0.0 <= value < math.inf, "a weight, 0 or more, is expected"),
}


def make_method(options: MethodOptions) -> Method:
    """Create the named method with its settings. Raises ConfigError for an unknown name or an invalid setting."""
    factory = METHODS.get(options.name) or installed_method(options.name)
    if factory is None:
        known = ", ".join(sorted({*METHODS, *entry_points(group=GROUP).names}))
        raise ConfigError(f"aggregation method {options.name!r} is not known; the methods are {known}")
    for field in fields(options):
        if field.name != "name":
            _check_setting(factory, field.name, getattr(options, field.name), field.default)
    return factory.make(options)


def _check_setting(factory: MethodFactory, setting: str, value: Any, default: Any) -> None:
    # Reject another method's setting: it would be silently ignored, although the user expects it to have an effect.
    if setting not in factory.settings and value != default:
        have = ", ".join(factory.settings) or "none"
        name = setting.replace("_", " ")
        raise ConfigError(f"{setting} {value}: {factory.name} has no {name}; its settings are: {have}")
    is_allowed, expected = _RANGES[setting]
    if not is_allowed(value):
        raise ConfigError(f"{setting} {value}: {expected} ({factory.name})")

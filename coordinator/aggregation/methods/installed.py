"""Aggregation methods that other installed packages add through an entry point (docs/how-to/python.md)."""

from collections.abc import Callable, Sequence
from functools import cache, partial
from importlib.metadata import entry_points
from typing import Any

import numpy as np

from raflora.common.errors import AdapterMismatch, ConfigError
from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.checks import check_inputs
from raflora.coordinator.aggregation.factor_means import apply_changes
from raflora.coordinator.aggregation.method import MergedModule, Method, MethodFactory

GROUP = "raflora.aggregation"


@cache
def installed_method(name: str) -> MethodFactory | None:
    """Return the method that an installed package offers under this name, if any. Raises ConfigError."""
    for entry in entry_points(group=GROUP, name=name):
        try:
            return MethodFactory.of(Method(name, partial(_merge, name, entry.load())))
        except (ImportError, AttributeError) as error:
            raise ConfigError(f"aggregation method {name!r}: {entry.value} cannot be loaded: {error}") from None
    return None


def _merge(
    name: str, function: Callable[..., Any], previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]
) -> MergedModule:
    """Call a package's function on one layer, and decompose its result so that the rank slices are prefixes."""
    check_inputs(previous, updates, num_examples)
    lora_A, lora_B = (np.asarray(matrix, np.float64) for matrix in function(previous, list(updates), num_examples))
    if (found := (lora_A.shape, lora_B.shape)) != (expected := (previous.lora_A.shape, previous.lora_B.shape)):
        raise AdapterMismatch(f"aggregation method {name!r} returned the shapes {found}; expected {expected}")
    return apply_changes(previous, lora_B - previous.lora_B, lora_A - previous.lora_A)

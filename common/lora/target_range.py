"""The target of a regression: its name and range, which all sites share, and the standard units derived from them.

The federation's only label is NAME=LOW..HIGH. Its adapter predicts in standard units, in which the range is -2 to 2, so
training and the wire's precision do not depend on the target's scale. An export predicts in the target's own units.

The range is declared, because measuring it would take statistics that a site with a privacy budget never sends. It is a
label, since labels already reach the manifest, the handshake and every export.
"""

import math
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass

import numpy as np

from raflora.common.errors import ConfigError
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.head_statistics import output_layer_for
from raflora.common.tasks import Target, task_spec

_LABEL = re.compile(r"(.+)=(.+?)\.\.(.+)")
_LARGEST = 1e24  # of a bound; the head and the metrics must stay within float32
_NARROWEST = 1e-5  # relative to the bounds; float32 could not tell the values of a narrower range apart


@dataclass(frozen=True)
class TargetRange:
    """A regression target, with the range in which nearly all of its values lie."""

    name: str
    low: float
    high: float

    @property
    def center(self) -> float:
        """The value that is 0 in standard units."""
        return (self.low + self.high) / 2

    @property
    def unit(self) -> float:
        """The size of one standard unit."""
        return (self.high - self.low) / 4


def target_range(labels: Sequence[str]) -> TargetRange:
    """Parse the labels of a regression. Raises ConfigError."""
    low = high = math.nan
    if found := _LABEL.fullmatch(labels[0]) if len(labels) == 1 else None:
        with suppress(ValueError):
            low = float(found[2])
            high = float(found[3])
    if found is None or not -_LARGEST < low < high < _LARGEST or high - low < _NARROWEST * max(-low, high):
        raise ConfigError(
            "a regression needs the name of its target and the range in which nearly all values lie, as "
            "NAME=LOW..HIGH with decimal points, such as length_of_stay=0..30; all sites share this scale"
        )
    return TargetRange(found[1].strip(), low, high)


def output_names(task: str, labels: Sequence[str]) -> tuple[str, ...]:
    """Return the names of the outputs of the task's head, which are the model's `id2label`."""
    spec = task_spec(task)
    if spec.target is Target.NUMBER and labels:
        return (target_range(labels).name,)
    return () if spec.is_encoder_decoder else tuple(labels)


def in_target_units(adapter: Adapter, task: str, labels: Sequence[str]) -> Adapter:
    """Return the federation's adapter as it is exported. Only that of a regression changes."""
    if task_spec(task).target is not Target.NUMBER:
        return adapter
    scale = target_range(labels)
    return _rescaled(adapter, task, scale.unit, scale.center)


def in_standard_units(adapter: Adapter, task: str, labels: Sequence[str]) -> Adapter:
    """Return an exported adapter as a federation with these labels trains it: the inverse of `in_target_units`."""
    if task_spec(task).target is not Target.NUMBER:
        return adapter
    scale = target_range(labels)
    return _rescaled(adapter, task, 1 / scale.unit, -scale.center / scale.unit)


def _rescaled(adapter: Adapter, task: str, factor: float, offset: float) -> Adapter:
    layer = output_layer_for(adapter.spec, task, 1)
    if layer is None or not layer.has_bias:
        raise ConfigError("a regression needs an output layer with a bias in adapter.modules_to_save")
    weight, bias = (f"{layer.name}.{part}" for part in ("weight", "bias"))
    head = {name: factor * adapter.tensors[name].astype(np.float64) for name in (weight, bias)}
    head[bias] += offset
    return Adapter(adapter.modules, {**adapter.tensors, **{name: v.astype(np.float32) for name, v in head.items()}})

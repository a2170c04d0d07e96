"""A core beside the slice: every adapted layer also computes U K V x, and K is trained whatever the site's rank.

U and V are the directions of the whole global adapter as this site was handed them: of its slice, and of the frozen
remainder, which the same products serve. They stay as they were while the slice learns on.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Protocol, TypeAlias

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils.hooks import RemovableHandle

from raflora.common.lora.adapter import Array, Factors
from raflora.common.lora.core_matrix import CORE_STEP, directions_of, name_of_core, strengths_of
from raflora.common.lora.remainder import Remainder

_PLACE = "beside"  # on PEFT's layer

Place: TypeAlias = tuple[torch.device, torch.dtype]


class Removable(Protocol):
    """What can be taken off a model again."""

    def remove(self) -> None:
        """Takes it off."""


class CoreBeside:
    """One layer's core, which is zero at first, between its frozen directions."""

    def __init__(
        self, name: str, layer: Any, own: Factors, rest: Factors | None, *, adapter_name: str, to: Place
    ) -> None:
        """`own` is the slice, and `rest` the remainder that goes with it."""

        def held(matrix: Array) -> torch.Tensor:
            return torch.from_numpy(np.array(matrix, order="C")).to(*to)  # a copy: torch wants to own it

        whole = own
        if rest is not None:
            whole = Factors(np.vstack([own.lora_A, rest.lora_A]), np.hstack([own.lora_B, rest.lora_B]))
        units, strengths = directions_of(name, whole), strengths_of(whole)
        strengths[: own.rank] = 0.0  # PEFT's factors compute with these
        self.name = name
        self._layer = layer
        self._adapter_name = adapter_name
        self._into, self._out, self._frozen = held(units.lora_A), held(units.lora_B), held(np.diag(strengths))
        self._core = place_core(layer, units.rank, to[0])
        nn.init.zeros_(self._core)
        self._core.requires_grad_(True)
        self._hook: RemovableHandle = layer.get_base_layer().register_forward_hook(self)

    @property
    def learnt(self) -> torch.Tensor:
        """K."""
        return CORE_STEP * self._core

    def remove(self) -> None:
        """Lets the layer compute without it. The parameter stays: a site's own optimizer may know it."""
        self._hook.remove()

    def __call__(self, _: nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
        """As the remainder alone, with one small product more."""
        if self._layer.disable_adapters or self._adapter_name not in self._layer.active_adapters:
            return output
        if self._into.device != inputs[0].device:  # a site's own code has moved its model since
            device = inputs[0].device
            self._into, self._out, self._frozen = (each.to(device) for each in (self._into, self._out, self._frozen))
        between = self._frozen + self.learnt.to(self._frozen.dtype)
        hidden = functional.linear(functional.linear(inputs[0].to(self._into.dtype), self._into), between)
        if output.dtype != hidden.dtype:
            return output + functional.linear(hidden, self._out).to(output.dtype)
        added = torch.addmm(output.flatten(0, -2), hidden.flatten(0, -2), self._out.T)
        return added.view(output.shape)


def add_cores(
    layers: Mapping[str, Any],
    own: Mapping[str, Factors],
    remainder: Remainder,
    *,
    adapter_name: str,
    to: Place,
) -> list[Removable]:
    """Makes PEFT's layers compute with the remainder and train a core beside the slice `own`, until it is removed."""
    return [
        CoreBeside(name, layers[name], factors, remainder.get(name), adapter_name=adapter_name, to=to)
        for name, factors in own.items()
    ]


def place_core(layer: Any, rank: int, device: torch.device) -> torch.Tensor:
    """The parameter of a layer of PEFT's that a core of this rank is trained in; made where there is none."""
    found: nn.Linear | None = getattr(layer, _PLACE, None)
    if found is None or len(found.weight) != rank:
        found = nn.Linear(rank, rank, bias=False, device=device)
        found.register_state_dict_post_hook(_leave_out)  # type: ignore[no-untyped-call]
        layer.add_module(_PLACE, found)
    return found.weight


def rest_cores(layers: Mapping[str, Any]) -> None:
    """Lets cores that have a place, and are not computed with now, learn nothing."""
    for layer in layers.values():
        if (placed := getattr(layer, _PLACE, None)) is not None:
            placed.requires_grad_(False)


def taught_cores(added: Iterable[Removable]) -> dict[str, torch.Tensor]:
    """What was trained, by wire name; nothing where slices are trained alone."""
    return {name_of_core(each.name): each.learnt for each in added if isinstance(each, CoreBeside)}


def _leave_out(_: nn.Module, state: dict[str, Any], prefix: str, __: Any) -> None:
    """So that whoever saves the model between two rounds has an adapter that stock PEFT loads."""
    del state[f"{prefix}weight"]

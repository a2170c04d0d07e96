"""A core matrix trained along with the rank slice: every adapted layer also computes U K V x, at any site rank.

Only K is trained. U and V are the directions of the full global adapter as the site received it, that is, of the slice
and of the frozen remainder, which is computed by the same products. They stay fixed while the slice is trained.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Protocol, cast

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils.hooks import RemovableHandle

from raflora.common.lora.adapter import Array, Factors
from raflora.common.lora.core_matrix import directions_of, name_of_core, strengths_of, with_remainder
from raflora.common.lora.drift import Drift
from raflora.common.recipe.versions import Recipe
from raflora.worker.trainer.model.remainder import DeviceAndDtype, add_product, to_tensor

_PLACE = "beside"  # the name of the submodule on the PEFT layer


class Removable(Protocol):
    """An addition to a model that can be removed again."""

    def remove(self) -> None:
        """Remove the addition from the model."""


class _Core(nn.Linear):
    """The module that holds a core matrix as its weight."""

    drift: Array | None = None
    bases: tuple[torch.Tensor, torch.Tensor] | None = None  # V and U, while the core is attached


class CoreBeside:
    """The zero-initialized core matrix of one layer, between that layer's frozen directions."""

    def __init__(
        self,
        name: str,
        layer: Any,
        own: Factors,
        rest: Factors | None,
        *,
        adapter_name: str,
        to: DeviceAndDtype,
    ) -> None:
        """Attach the core matrix to `layer`. `own` is the rank slice, and `rest` is its remainder."""
        full = with_remainder(own, rest)
        units = directions_of(name, full)
        strengths = strengths_of(full)
        strengths[: own.rank] = 0.0  # PEFT's factors already contribute these directions
        self.name = name
        self.layer = layer
        self.adapter_name = adapter_name
        self.strengths = to_tensor(np.diag(strengths), to)  # of the remainder
        self.parameter = place_core(layer, units.rank, to[0])
        self._core: _Core = getattr(layer, _PLACE)
        self.bases = to_tensor(units.lora_A, to), to_tensor(units.lora_B, to)
        nn.init.zeros_(self.parameter)
        self.parameter.requires_grad_(True)
        self._hook: RemovableHandle = layer.get_base_layer().register_forward_hook(self)

    @property
    def effective_core(self) -> torch.Tensor:
        """The core matrix K."""
        return Recipe.core_step * self.parameter

    @property
    def bases(self) -> tuple[torch.Tensor, torch.Tensor]:
        """V [global_rank, in_features] and U [out_features, global_rank], in the compute dtype."""
        return cast(tuple[torch.Tensor, torch.Tensor], self._core.bases)  # they are set until `remove`

    @bases.setter
    def bases(self, bases: tuple[torch.Tensor, torch.Tensor]) -> None:
        self._core.bases = bases

    def remove(self) -> None:
        """Remove the forward hook. The parameter stays, because a custom script's optimizer may refer to it."""
        self._hook.remove()
        self._core.bases = None

    @contextmanager
    def replaced_by(self, variant: Any) -> Iterator[None]:
        """Within the context, let this PEFT `LoraVariant` compute the slice, the remainder and the core."""
        self.layer.lora_variant[self.adapter_name] = variant
        try:
            yield
        finally:
            del self.layer.lora_variant[self.adapter_name]

    def __call__(self, _: nn.Module, inputs: tuple[torch.Tensor, ...], output: torch.Tensor) -> torch.Tensor:
        """Add the remainder and the core term, at the cost of one more small product than the remainder needs."""
        layer = self.layer
        name = self.adapter_name
        if name in layer.lora_variant or layer.disable_adapters or name not in layer.active_adapters:
            return output
        if self.strengths.device != inputs[0].device:  # a custom training script has moved the model
            device = inputs[0].device
            self.strengths = self.strengths.to(device)
            self.bases = self.bases[0].to(device), self.bases[1].to(device)
        into, out = self.bases
        hidden = self._mixed(functional.linear(inputs[0].to(into.dtype), into))
        return add_product(output, hidden, out)

    def _mixed(self, shared: torch.Tensor) -> torch.Tensor:
        """Apply the remainder's strengths and the core. In float16, the core's gradient would overflow."""
        mixing = torch.add(self.strengths, self.parameter, alpha=Recipe.core_step)
        if shared.dtype != torch.float16:
            return functional.linear(shared, mixing.to(shared.dtype))
        with torch.autocast(shared.device.type, enabled=False):
            return functional.linear(shared.float(), mixing).half()


def place_core(layer: Any, rank: int, device: torch.device) -> torch.Tensor:
    """Return the PEFT layer's parameter for a core matrix of this rank, creating it if necessary."""
    found: _Core | None = getattr(layer, _PLACE, None)
    if found is None or len(found.weight) != rank:
        found = _Core(rank, rank, bias=False, device=device)
        found.register_state_dict_post_hook(_leave_out)  # type: ignore[no-untyped-call]
        layer.add_module(_PLACE, found)
    return found.weight


def core_of(layer: Any) -> torch.Tensor | None:
    """Return the PEFT layer's parameter for a core matrix, if it has one."""
    found: _Core | None = getattr(layer, _PLACE, None)
    return None if found is None else found.weight


def named_cores(model: nn.Module) -> dict[str, torch.Tensor]:
    """Return the parameters of the core matrices that are being trained with a slice, by name."""
    return {name: p for name, p in model.named_parameters() if p.requires_grad and name.endswith(f".{_PLACE}.weight")}


def set_drift(layers: Mapping[str, Any], drift: Drift) -> None:
    """Attach this round's drift, or none, to the core matrices of the PEFT layers."""
    for name, layer in layers.items():
        getattr(layer, _PLACE).drift = drift.get(name_of_core(name))


def core_drifts(model: nn.Module) -> list[Array]:
    """Return the drifts of `named_cores`, in the same order. The list is empty if there is no drift."""
    trained = (each for each in model.modules() if isinstance(each, _Core) and each.weight.requires_grad)
    return [each.drift for each in trained if each.drift is not None]


def freeze_cores(layers: Mapping[str, Any]) -> None:
    """Freeze the layers' existing core matrices while they are not in use."""
    for layer in layers.values():
        if (placed := getattr(layer, _PLACE, None)) is not None:
            placed.requires_grad_(False)


def trained_cores(added: Iterable[Removable]) -> dict[str, torch.Tensor]:
    """Return the trained core matrices by wire name. The result is empty if only slices are trained."""
    return {name_of_core(each.name): each.effective_core for each in added if isinstance(each, CoreBeside)}


def _leave_out(_: nn.Module, state: dict[str, Any], prefix: str, __: Any) -> None:
    """Drop the core matrix from the state dict, so that a model saved between rounds loads in stock PEFT."""
    del state[f"{prefix}weight"]

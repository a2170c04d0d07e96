"""A count of the operators that torch runs, and of the bytes in live tensors."""

import weakref
from collections.abc import Iterable
from typing import Any

import numpy as np
import torch
from torch.utils._python_dispatch import TorchDispatchMode

_ATTENTION = "_scaled_dot_product_flash_attention_for_cpu"
_SKIPPED = frozenset({"mm", "addmm", "addmm_", "bmm", "baddbmm", _ATTENTION, f"{_ATTENTION}_backward"})
_WITHOUT_KERNEL = frozenset({"_unsafe_view", "empty", "empty_like", "empty_strided", "new_empty"})


class TensorMeter(TorchDispatchMode):
    """Within the context, count operators and tensors. The storage of `ignored` tensors is left out.

    With `skips_products`, matrix products and attention return zeros of the right shape, so that a CPU can run a step
    of a large model in seconds.
    """

    def __init__(self, ignored: Iterable[torch.Tensor] = (), *, skips_products: bool = False) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.calls = self.live_bytes = self.peak_bytes = 0  # views and allocations are not calls: they launch nothing
        self._skips_products = skips_products
        self._known = weakref.WeakSet(tensor.untyped_storage() for tensor in ignored)

    def count(self, tensors: Iterable[Any]) -> None:
        """Count these tensors until they are freed."""
        for storage in (each.untyped_storage() for each in tensors if isinstance(each, torch.Tensor)):
            if storage not in self._known:
                self._known.add(storage)
                self._add(storage.nbytes())
                weakref.finalize(storage, self._add, -storage.nbytes())

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func.overloadpacket.__name__
        kwargs = kwargs or {}
        self.calls += func.namespace == "aten" and not func.is_view and name not in _WITHOUT_KERNEL
        if not (self._skips_products and name in _SKIPPED):
            found = func(*args, **kwargs)
        elif name.endswith("_") or "out" in kwargs:
            found = kwargs.get("out", args[0]).zero_()
        else:
            found = _zeros_for(name, args)
        self.count(found if isinstance(found, tuple | list) else (found,))
        return found

    def _add(self, size_bytes: int) -> None:
        self.live_bytes += size_bytes
        self.peak_bytes = max(self.peak_bytes, self.live_bytes)


def untouched_zeros(like: torch.Tensor) -> torch.Tensor:
    """Return zeros that take no memory until they are written."""
    return torch.from_numpy(np.zeros(like.nbytes, np.uint8)).view(like.dtype).view(like.shape)


def _zeros_for(name: str, args: Any) -> Any:
    if name == _ATTENTION:  # the output, and the logarithm of each softmax's denominator
        return torch.zeros_like(args[0]), torch.zeros(args[0].shape[:-1])
    if name.startswith(_ATTENTION):
        return tuple(map(torch.zeros_like, args[1:4]))
    left, right = args[-2:]
    return left.new_zeros(*left.shape[:-1], right.shape[-1])

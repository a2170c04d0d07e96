"""A count of torch's operators. On a GPU, each is a kernel that Python must launch."""

from collections import Counter
from typing import Any

from torch.utils._python_dispatch import TorchDispatchMode

_WITHOUT_KERNEL = ("_unsafe_view", "empty", "empty_like", "empty_strided", "new_empty")
_WAITS = ("_local_scalar_dense", "nonzero", "masked_select")  # the host needs their result


class Operators(TorchDispatchMode):
    """Counts the operators within the context by name, except views."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.counts = Counter[str]()

    @property
    def waits(self) -> int:
        """The operators at which the host would wait for a GPU. On a CPU, `tolist` and blocking copies are none."""
        return sum(self.counts[name] for name in _WAITS)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Count an operator, and run it."""
        name = func.overloadpacket.__name__
        if not (func.is_view or name in _WITHOUT_KERNEL):
            self.counts[name] += 1
        return func(*args, **(kwargs or {}))

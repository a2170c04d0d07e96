"""A selection of a site's examples."""

from collections.abc import Sequence
from typing import TypeVar

from torch.utils.data import Subset

_Example = TypeVar("_Example")


def subset_of(examples: Sequence[_Example], indices: Sequence[int]) -> Sequence[_Example]:
    """Return a view of some examples. A list would prepare all of their images at once."""
    return Subset(examples, indices)  # type: ignore[arg-type, return-value] # any indexable object works

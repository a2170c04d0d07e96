"""A selection of a site's examples."""

from collections.abc import Sequence

from torch.utils.data import Subset

from raflora.worker.trainer.tasks.data import Example


def subset_of(examples: Sequence[Example], indices: Sequence[int]) -> Sequence[Example]:
    """Return a view of some examples. A list would prepare all of their images at once."""
    return Subset(examples, indices)  # type: ignore[arg-type, return-value] # any indexable object works

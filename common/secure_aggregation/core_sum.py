"""What a member adds to a secure sum for its core matrices, and how the coordinator reads the merged ones from it."""

from collections.abc import Callable

from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.codec import StoredAdapter
from raflora.common.lora.core_matrix import slice_core_names
from raflora.common.recipe.families import layer_factor
from raflora.common.secure_aggregation.quantization import Numbers
from raflora.common.secure_aggregation.roster import Roster


class CoreSum:
    """The weighted mean of the cores. `core_sum_of` in training_roster.py returns the kind that a roster has."""

    def __init__(self, roster: Roster, spec: AdapterSpec) -> None:
        self._roster = roster
        self.spec = spec  # of a vector
        # The tensors that are weighted by the roster's `core_weights`.
        self.names = slice_core_names((m.name for m in spec.modules), (t.name for t in spec.tensors))

    def range_of(self, name: str) -> tuple[float, int]:
        """Return the clipping limit and the refinement of the words for one of `names`."""
        return self._roster.core_limit * layer_factor(name), self._roster.core_refinement

    def summand(self, name: str, core_of: Callable[[str], Numbers], update: Adapter | StoredAdapter) -> Numbers:  # noqa: ARG002
        """Return what a member adds for one of `names`, given its clipped cores and its update."""
        return core_of(name)

    def merged(self, means: dict[str, Numbers]) -> dict[str, Numbers]:
        """Return the changes of an update's tensors, given the mean of each tensor of the vectors."""
        return means

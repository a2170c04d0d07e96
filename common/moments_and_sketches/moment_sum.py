"""The merge by input moments in a secure sum, which holds K M and M's triangle for each core K (moments.py)."""

from collections.abc import Callable

from raflora.common.lora.adapter import CORE, Adapter, AdapterSpec
from raflora.common.lora.codec import StoredAdapter, tensor_in
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.moments_and_sketches.moments import (
    LARGEST,
    MOMENTS,
    core_from_means,
    name_of_moments,
    triangle_of,
    weighting_of,
    with_moments,
)
from raflora.common.secure_aggregation.core_sum import CoreSum
from raflora.common.secure_aggregation.quantization import Numbers
from raflora.common.secure_aggregation.roster import Roster
from raflora.common.system.threads import single_threaded_blas


class MomentSum(CoreSum):
    """The cores of a roster that `sums_moments`."""

    def __init__(self, roster: Roster, spec: AdapterSpec) -> None:
        super().__init__(roster, spec)
        self._rank = next(tensor.shape[0] for tensor in spec.tensors if tensor.name in self.names)
        self.spec = with_moments(spec, self._rank)
        self.names |= {name_of_moments(module.name) for module in spec.modules}

    def range_of(self, name: str) -> tuple[float, int]:
        """See CoreSum."""
        if name.endswith(MOMENTS):
            return LARGEST, 1
        limit, refinement = super().range_of(name)
        return LARGEST * limit, refinement

    def summand(self, name: str, core_of: Callable[[str], Numbers], update: Adapter | StoredAdapter) -> Numbers:
        """See CoreSum."""
        moments = name if name.endswith(MOMENTS) else name_of_moments(name.removesuffix(CORE))
        held = update.tensors if isinstance(update, Adapter) else update.layout.shapes
        weighting = weighting_of(tensor_in(update, moments) if moments in held else None, self._rank)
        return triangle_of(weighting) if name == moments else core_of(name) @ weighting

    def merged(self, means: dict[str, Numbers]) -> dict[str, Numbers]:
        """See CoreSum."""
        with single_threaded_blas():
            for module in self.spec.modules:
                core = name_of_core(module.name)
                triangle = means.pop(name_of_moments(module.name))
                means[core] = core_from_means(means[core].reshape(self._rank, -1), triangle)
        return means

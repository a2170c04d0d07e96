"""Input and output validation shared by all aggregation methods."""

from collections.abc import Sequence

import numpy as np

from raflora.common.errors import AdapterMismatch, InvalidRequest, NotFinite, WrongRank
from raflora.common.lora.adapter import Array, Factors
from raflora.common.lora.codec import is_within
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.stored import parts_of


def check_inputs(previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> None:
    """Raise InvalidRequest, AdapterMismatch, WrongRank or NotFinite if the factors cannot be aggregated."""
    check_shapes(previous, updates, num_examples)
    check_finite(updates)


def check_shapes(previous: Factors, updates: Sequence[Factors], num_examples: Sequence[int]) -> None:
    """Validate counts, shapes and ranks without reading any values."""
    if not updates or len(updates) != len(num_examples):
        raise InvalidRequest(f"{len(updates)} updates with {len(num_examples)} num_examples; one each is expected")
    if min(num_examples) < 1:
        raise InvalidRequest(f"num_examples {min(num_examples)}: at least 1 is expected")
    out_features = previous.lora_B.shape[0]
    in_features = previous.lora_A.shape[1]
    for part in parts_of(updates):
        if part.shape != (out_features, in_features):
            raise AdapterMismatch(f"an update has shape {part.shape}, but the layer is {(out_features, in_features)}")
        if not 0 < part.rank <= previous.rank:
            raise WrongRank(f"an update of rank {part.rank}; the global adapter has the ranks 1 to {previous.rank}")


def check_finite(updates: Sequence[Factors]) -> None:
    """Raise NotFinite if an update contains NaN or infinity."""
    for update in updates:
        # Report a diverged client here. An SVD would only fail to converge, without naming the cause.
        if not (np.isfinite(update.lora_A).all() and np.isfinite(update.lora_B).all()):
            raise NotFinite("an update holds NaN or infinity")


def to_single(matrix: Matrix) -> Array:
    """Convert a matrix to float32. Raises NotFinite if it overflows."""
    with np.errstate(over="ignore"):
        single = matrix.astype(np.float32, copy=False)
    if not is_within(single):
        raise NotFinite(f"the aggregated update has the norm {np.linalg.norm(matrix):.3g}, beyond float32")
    return single

"""A secure sum's unmasking and merge in one call, without a coordinator."""

from dataclasses import dataclass
from pathlib import Path

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.codec import Layout, StoredAdapter, WireDtype
from raflora.common.lora.core_matrix import without_cores
from raflora.coordinator.aggregation.merge import AggregationResult, RoundMerge
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.momentum import Momentum
from raflora.coordinator.aggregation.secure_aggregation import MaskedInputs, MaskedSum, mean_change


@dataclass(frozen=True)
class MaskedJob:
    """All inputs of a round's secure aggregation."""

    spec: AdapterSpec  # of the updates
    global_rank: int
    previous: Path  # the global adapter that the round started from, in float32
    options: MethodOptions
    levels: tuple[int, ...]
    inputs: MaskedInputs
    momentum: Momentum | None = None
    balances: bool = True  # see Manifest.balances_slices


def aggregate_masked(job: MaskedJob) -> tuple[AggregationResult, MaskedSum]:
    """Compute the next global adapter.

    Raises InvalidRequest if no segment may be unmasked, or CorruptTransfer if a revealed share is invalid.
    """
    spec = without_cores(job.spec)
    previous = StoredAdapter(job.previous, Layout(spec, job.global_rank, WireDtype.FLOAT32))
    mean = mean_change(job.inputs, job.spec, job.global_rank)
    is_balanced = job.balances and mean.has_cores
    return RoundMerge(previous, mean, job.options, job.levels, job.momentum, is_balanced).run(), mean

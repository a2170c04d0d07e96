"""The rank that a site trains after the federation, and the rank of its model. Pure."""

from raflora.common.lora.adapter import Adapter, effective, slice_adapter
from raflora.worker.agent.personalization.export import with_remainder
from raflora.worker.agent.personalization.initialization import strongest_first
from raflora.worker.agent.personalization.local_pass.plan import SiteAdapter


def next_lower(too_high: int, *, own: int) -> int:
    """Return the rank to try after one that did not fit. `own` has fit in the rounds."""
    return max(own, too_high // 2)


def with_slice_of(rank: int, held: SiteAdapter, *, scaling: float) -> SiteAdapter:
    """Return the same function with so many trainable directions."""
    if rank == held.adapter.rank:
        return held
    return SiteAdapter.divided(_whole(held, scaling), rank, scaling=scaling)


def truncated(held: SiteAdapter, global_rank: int, *, scaling: float) -> SiteAdapter:
    """Return the best approximation of the global rank. A slice that was trained beside a core adds its own rank."""
    if held.rank <= global_rank:
        return held
    strongest = slice_adapter(strongest_first(_whole(held, scaling)), global_rank, scaling=1.0)
    return SiteAdapter.divided(strongest, held.adapter.rank, scaling=scaling)


def _whole(held: SiteAdapter, scaling: float) -> Adapter:
    return with_remainder(effective(held.adapter, scaling=scaling), held.remainder, scaling=1.0)

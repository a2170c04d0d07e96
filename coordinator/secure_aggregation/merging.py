"""Aggregation of a secure aggregation round: verifies the members' messages and applies their sum to the adapter."""

import structlog

from raflora.common.lora.codec import StoredAdapter
from raflora.common.modes import Protection
from raflora.common.privacy.noise import total_variance
from raflora.common.privacy.queries import gradient_size
from raflora.common.secure_aggregation.messages import read_revealed_shares
from raflora.common.secure_aggregation.wide_sum import from_wide_words
from raflora.coordinator.aggregation.merge import RoundMerge
from raflora.coordinator.aggregation.secure_aggregation import MaskedInputs, mean_change, wide_total
from raflora.coordinator.federation.head import Head
from raflora.coordinator.federation.rounds import OpenRound
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.global_adapter.noised_sums import Unmasked, step_of
from raflora.coordinator.global_adapter.server_momentum import stored_momentum
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.secure_aggregation.roster import arrived_of, roster_of, sharers_of, shares_of
from raflora.coordinator.stores.blobs import BlobStore, FileBlobs

# Clipping a larger fraction of a round's changes is not explained by rare optimizer steps.
_CLIPPING_WARNING_FRACTION = 1e-3

log = structlog.get_logger()


def masked_merge(
    command: Aggregate, closed: OpenRound, manifest: Manifest, levels: tuple[int, ...], blobs: FileBlobs
) -> tuple[RoundMerge, float | None]:
    """Unmask the sum of the verified updates. Return its merge, and the mean training loss."""
    rank = manifest.adapter.global_rank
    if manifest.protection is Protection.PRIVATE:
        mean = step_of(manifest, closed, noised_total(manifest, closed, blobs, gradient_size(manifest.spec, rank)))
    else:
        mean = mean_change(inputs_of(manifest, closed, blobs, command.head), manifest.update_spec, rank)
    if mean.cut > _CLIPPING_WARNING_FRACTION:
        log.warning(
            "sites have clipped changes that are far larger than usual",
            round=command.number,
            share=float(f"{mean.cut:.2g}"),
        )
    merge = RoundMerge(
        previous=StoredAdapter(blobs.open(command.previous_digest), manifest.global_layout),
        inputs=mean,
        options=manifest.aggregation.options,
        levels=levels,
        momentum=stored_momentum(command, manifest, blobs),
        is_balanced=manifest.balances_slices and mean.has_cores,
    )
    return merge, mean.train_loss


def noised_total(manifest: Manifest, closed: OpenRound, blobs: BlobStore, size: int) -> Unmasked:
    """Unmask a noised sum of `size` values. Blocking."""
    inputs = inputs_of(manifest, closed, blobs)
    arrived = tuple(map(inputs.roster.member, sorted(inputs.vectors)))
    return Unmasked(from_wide_words(wide_total(inputs, size)), total_variance(inputs.roster.members, arrived), arrived)


def inputs_of(manifest: Manifest, closed: OpenRound, blobs: BlobStore, head: Head | None = None) -> MaskedInputs:
    """Collect all messages that the members of a closed round have sent. Blocking."""
    roster = roster_of(manifest, closed, blobs, head)
    sharers = sharers_of(closed)
    arrived = arrived_of(closed)
    shares = {part.client_id: shares_of(part, roster, blobs) for part in closed.assignments if part.shares}
    openings = {
        part.client_id: read_revealed_shares(
            blobs.verify(part.opening).read_bytes(), roster, sharers, arrived, f"client {part.client_id!r}"
        )
        for part in closed.assignments
        if part.opening
    }
    vectors = {part.client_id: blobs.open(part.update.digest) for part in closed.assignments if part.update}
    return MaskedInputs(roster, {name: share.seed_digests for name, share in shares.items()}, vectors, openings)

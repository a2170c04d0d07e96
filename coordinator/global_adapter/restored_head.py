"""The closed-form head for an adapter that a rollback restored, computed from the sum of all statistics so far."""

from raflora.common.lora.codec import encoded_pieces
from raflora.common.lora.statistics_file import StatisticsLayout, decode_statistics
from raflora.coordinator.federation.requests import PublishHead
from raflora.coordinator.federation.step import SumStatistics
from raflora.coordinator.global_adapter.head_exchange import publication, solve_head
from raflora.coordinator.global_adapter.slices import read_global_adapter
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs


def restore_head(command: SumStatistics, manifest: Manifest, blobs: FileBlobs) -> PublishHead:
    """Do what `compute_head` does, for an exchange that adds no statistics. Blocking and deterministic."""
    layer = manifest.closed_form_layer
    assert layer is not None, "an exchange closed in a federation without a closed-form head"  # noqa: S101
    content = blobs.verify(command.statistics_digest).read_bytes()
    total = decode_statistics(content, StatisticsLayout(layer, is_sum=True), "the sum of the head statistics")
    previous = read_global_adapter(blobs, manifest, command.previous_digest)
    adapter = solve_head(command, previous, (total, 0.0), manifest)
    return publication(command, total, 0.0, (blobs.put_pieces(encoded_pieces(adapter)), command.statistics_digest))

"""The coordinator's files with `adapter.transfer = "changes"`: each round's patch and replica. Blocking."""

from collections.abc import Mapping
from pathlib import Path

import structlog

from raflora.common.changes.references import Patch
from raflora.common.changes.replica import PatchedMatrix, PatchLayout, ReplicaLayout, first_replica
from raflora.common.changes.upload import expand_change
from raflora.common.errors import CorruptStore, UnknownBlob
from raflora.common.lora.codec import Layout, StoredAdapter
from raflora.common.system.durable import named_failures
from raflora.coordinator.aggregation.merge import AggregationResult
from raflora.coordinator.federation.rounds import ReplicaRecord
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.global_adapter.slices import read_global_adapter
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs

log = structlog.get_logger()


def write_update(manifest: Manifest, previous: Path, change: Path, rank: int, target: Path) -> None:
    """Write the ordinary update that a change of the global adapter `previous` stands for, to check its norms."""
    start = StoredAdapter(previous, Layout(manifest.trained_spec, manifest.adapter.global_rank))
    with named_failures(target), target.open("wb") as file:
        file.writelines(expand_change(change, manifest.update_layout(rank), start, manifest.scaling(rank)))


def store_replica(
    base: ReplicaRecord,
    patched: Mapping[str, PatchedMatrix],
    result: AggregationResult,
    layout: ReplicaLayout,
    blobs: FileBlobs,
) -> ReplicaRecord:
    """Store the replica of a round's adapter, and the patch that leads to it."""
    tensor_of = result.adapter.tensors.__getitem__
    patch = blobs.put_pieces(PatchLayout(layout.ordinary).pieces(lambda each: patched[each.name].patch, tensor_of))
    digest = blobs.put_pieces(layout.pieces(lambda each: patched[each.name].replica, tensor_of))
    return base.after(Patch(base.digest, patch), digest, result.change_bounds)


def check_complete(path: Path, manifest: Manifest, *, is_patch: bool) -> None:
    """Raise UnknownBlob for a replica or patch of the wrong size. A site would keep resuming a truncated one."""
    layout = PatchLayout(manifest.replica_layout.ordinary) if is_patch else manifest.replica_layout
    if (size_bytes := path.stat().st_size) != layout.size_bytes:
        raise UnknownBlob(f"{layout.whats} is damaged at the coordinator: {size_bytes} of {layout.size_bytes} bytes")


def base_replica(command: Aggregate, manifest: Manifest, blobs: FileBlobs) -> ReplicaRecord:
    """Return the verified replica from which a round started, or else a new one."""
    if command.replica is not None:
        try:
            blobs.verify(command.replica.digest)
            return command.replica
        except (CorruptStore, UnknownBlob) as error:
            log.error("the replica is damaged, so all sites download a new one", why=str(error))
    previous = read_global_adapter(blobs, manifest, command.previous_digest)
    return ReplicaRecord(blobs.put_pieces(list(first_replica(previous, manifest.replica_layout))))

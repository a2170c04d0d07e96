"""The coordinator's files with `adapter.transfer = "changes"`: each round's patch and replica. Blocking."""

from collections.abc import Mapping
from pathlib import Path

import structlog

from raflora.common.changes.replica import PatchLayout, ReplicaLayout, first_replica
from raflora.common.changes.upload import expand_change
from raflora.common.errors import CorruptStore, UnknownBlob
from raflora.common.lora.adapter import Array
from raflora.common.lora.codec import StoredAdapter
from raflora.common.system.durable import named_failures
from raflora.coordinator.federation.rounds import ReplicaRecord
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.global_adapter.module_jobs import FinishedModules
from raflora.coordinator.global_adapter.slices import read_global_adapter
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs

log = structlog.get_logger()


def write_update(manifest: Manifest, previous: Path, change: Path, rank: int, target: Path) -> None:
    """Write the ordinary update that a change of the global adapter `previous` stands for, to check its norms."""
    start = StoredAdapter(previous, manifest.global_layout)
    with named_failures(target), target.open("wb") as file:
        file.writelines(expand_change(change, manifest.update_layout(rank), start, manifest.scaling(rank)))


def store_replica(
    modules: FinishedModules, tensors: Mapping[str, Array], layout: ReplicaLayout, blobs: FileBlobs
) -> str:
    """Store the replica of a round's adapter while its jobs run, and return its digest."""
    pieces = layout.collected(
        lambda each: modules.wait_for(each.module).patched[each.name].replica, tensors.__getitem__
    )
    return modules.store(pieces, blobs)


def store_patch(modules: FinishedModules, tensors: Mapping[str, Array], layout: ReplicaLayout, blobs: FileBlobs) -> str:
    """Like `store_replica`, for the patch that leads to it."""
    pieces = PatchLayout(layout.ordinary).collected(
        lambda each: modules.wait_for(each.module).patched[each.name].patch, tensors.__getitem__
    )
    return modules.store(pieces, blobs)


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

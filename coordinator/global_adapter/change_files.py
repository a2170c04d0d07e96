"""The coordinator's files with `adapter.transfer = "changes"`: expanded updates, and each round's patch. Blocking."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import structlog

from raflora.common.changes.references import Patch
from raflora.common.changes.replica import PatchLayout, Replica, first_replica
from raflora.common.changes.upload import expand_change
from raflora.common.errors import CorruptStore, UnknownBlob
from raflora.common.lora.codec import Layout, StoredAdapter
from raflora.common.system.durable import named_failures
from raflora.coordinator.aggregation.round import AggregationResult
from raflora.coordinator.federation.rounds import ReplicaRecord
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.global_adapter.slices import read_global_adapter
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import FileBlobs

log = structlog.get_logger()


def write_update(manifest: Manifest, previous: Path, change: Path, rank: int, target: Path) -> None:
    """Write the ordinary update that a change of the global adapter `previous` stands for."""
    start = StoredAdapter(previous, Layout(manifest.trained_spec, manifest.adapter.global_rank))
    with named_failures(target), target.open("wb") as file:
        file.writelines(expand_change(change, manifest.update_layout(rank), start, manifest.scaling(rank)))


@contextmanager
def update_files(command: Aggregate, manifest: Manifest, blobs: FileBlobs) -> Iterator[list[Path]]:
    """Yield an ordinary file for each input of a round. Those of changes exist only within the context."""
    if not manifest.uploads_changes:
        yield [blobs.open(each.update.digest) for each in command.inputs]
        return
    previous = blobs.verify(command.previous_digest)
    with blobs.temporary_files(len(command.inputs)) as targets:
        for each, target in zip(command.inputs, targets, strict=True):
            write_update(manifest, previous, blobs.verify(each.update.digest), each.rank, target)
        yield targets


def store_replica(command: Aggregate, result: AggregationResult, manifest: Manifest, blobs: FileBlobs) -> ReplicaRecord:
    """Store the replica of a round's adapter, and the patch that leads to it."""
    base = _base_of(command, manifest, blobs)
    replica = Replica(blobs.open(base.digest), manifest.replica_layout)
    patch = Patch(base.digest, blobs.put_pieces(list(replica.patch_to(result.adapter))))
    digest = blobs.put_pieces(list(replica.patched(blobs.open(patch.digest))))
    return base.after(patch, digest, result.change_bounds)


def check_complete(path: Path, manifest: Manifest, *, is_patch: bool) -> None:
    """Raise UnknownBlob for a replica or patch of the wrong size. A site would keep resuming a truncated one."""
    layout = PatchLayout(manifest.replica_layout.ordinary) if is_patch else manifest.replica_layout
    if (size_bytes := path.stat().st_size) != layout.size_bytes:
        raise UnknownBlob(f"{layout.whats} is damaged at the coordinator: {size_bytes} of {layout.size_bytes} bytes")


def _base_of(command: Aggregate, manifest: Manifest, blobs: FileBlobs) -> ReplicaRecord:
    if command.replica is not None:
        try:
            blobs.verify(command.replica.digest)
            return command.replica
        except (CorruptStore, UnknownBlob) as error:
            log.error("the replica is damaged, so all sites download a new one", why=str(error))
    previous = read_global_adapter(blobs, manifest, command.previous_digest)
    return ReplicaRecord(blobs.put_pieces(list(first_replica(previous, manifest.replica_layout))))

"""The transfer of changes (common/changes/) for simulated clients, whose files are part of a run's checkpoint."""

from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
from safetensors.numpy import load, save

from raflora.common.changes.references import Patch
from raflora.common.changes.replica import Replica, first_replica, patches_to_apply
from raflora.common.changes.upload import CarriedError, encode_change
from raflora.common.lora.adapter import Adapter
from raflora.common.lora.codec import decode, digest_of
from raflora.common.lora.remainder import NO_REMAINDER, decode_remainder
from raflora.coordinator.aggregation.merge import AggregationResult
from raflora.coordinator.federation.rounds import ReplicaRecord
from raflora.coordinator.federation.step import Aggregate
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.distribution import ReceivedAdapter
from raflora.simulation.clients.local_work import LocalTask


@dataclass(frozen=True)
class TransferFiles:
    """What the coordinator and the clients keep between two rounds."""

    replica: bytes
    earlier: bytes = b""  # the replica from which the last round started
    errors: Mapping[str, bytes] = field(default_factory=dict)  # of that round's inputs, by "CLIENT/RANK"
    held: Mapping[str, str] = field(default_factory=dict)  # by client, the digest of its replica
    are_rotated: bool = True  # see CarriedError.is_rotated

    @property
    def content(self) -> bytes:
        """All fields as safetensors."""
        files = {"replica": self.replica, "earlier": self.earlier}
        files |= {f"error/{name}": error for name, error in self.errors.items()}
        files |= {f"held/{name}": digest.encode() for name, digest in self.held.items()}
        files |= {"rotated": b""} if self.are_rotated else {}
        return save({name: np.frombuffer(file, np.uint8) for name, file in files.items()})

    @classmethod
    def from_content(cls, content: bytes) -> TransferFiles:
        """Parse the output of `content`."""
        files = {name: array.tobytes() for name, array in load(content).items()}
        errors = {name.removeprefix("error/"): file for name, file in files.items() if name.startswith("error/")}
        held = {name.removeprefix("held/"): file.decode() for name, file in files.items() if name.startswith("held/")}
        return cls(files["replica"], files["earlier"], errors, held, "rotated" in files)


class RoundTransfers:
    """The downloads and uploads of one round."""

    def __init__(
        self, manifest: Manifest, adapter: Adapter, record: ReplicaRecord | None, files: TransferFiles | None
    ) -> None:
        if record is None or files is None:
            files = TransferFiles(b"".join(first_replica(adapter, manifest.replica_layout)))
            record = ReplicaRecord(digest_of(files.replica))
        self._manifest = manifest
        self._record = record
        self._files = files
        self._replica = Replica(files.replica, manifest.replica_layout)
        self._held = dict(files.held)
        self._errors: dict[str, bytes] = {}

    def for_rank(self, rank: int) -> ReceivedAdapter:
        """Return what a client of this rank builds from the replica."""
        manifest = self._manifest
        content = b"".join(self._replica.rank_slice(manifest.layout(rank), manifest.scaling(rank)))
        rest = NO_REMAINDER
        if manifest.remainder_bytes(rank):
            rest = decode_remainder(b"".join(self._replica.remainder(rank)), manifest.remainder_layout(rank), "replica")
        return ReceivedAdapter(decode(content, manifest.layout(rank), "replica"), digest_of(content), rest)

    def download(self, client_id: str) -> int:
        """Give a client the replica, and return the number of bytes that this takes."""
        held = self._held.get(client_id)
        self._held[client_id] = self._record.digest
        if held == self._record.digest:
            return 0
        layout = self._manifest.replica_layout
        patches = patches_to_apply(self._record.patches, lambda digest: digest == held, layout)
        return len(patches) * self._manifest.patch_bytes or layout.size_bytes

    def upload(self, task: LocalTask, update: Adapter) -> bytes:
        """Return the file that a client uploads."""
        layout = self._manifest.update_layout(update.rank)
        key = f"{task.client.client_id}/{update.rank}"
        carried = None
        if error := self._files.errors.get(key):
            earlier = Replica(self._files.earlier, self._manifest.replica_layout)
            carried = CarriedError(error, earlier, self._replica, self._files.are_rotated)
        encoded = encode_change(task.adapter, update, layout, carried)
        self._errors[key] = b"".join(encoded.error)
        return b"".join(encoded.change)

    def finish(self, command: Aggregate, result: AggregationResult) -> tuple[ReplicaRecord, TransferFiles]:
        """Return the record and the files for the next round."""
        patch = b"".join(self._replica.patch_to(result.adapter))
        replica = b"".join(self._replica.patched(patch))
        base = self._record
        record = base.after(Patch(base.digest, digest_of(patch)), digest_of(replica), result.change_bounds)
        accepted = {f"{each.client_id}/{each.rank}" for each in command.inputs}
        errors = {key: error for key, error in self._errors.items() if key in accepted}
        return record, TransferFiles(replica, self._files.replica, errors, self._held)

"""The change that a site uploads in place of its update, and the errors that it carries (common/changes/upload.py).

An error's file is named after the upload that left it, and is never modified. It is read only for a task whose adapter
that upload has just gone into. Only one attempt at a round is published, so no error enters the adapter twice.
"""

from dataclasses import dataclass
from pathlib import Path

import structlog

from raflora.common.changes.references import ChangeTransfer
from raflora.common.changes.upload import CarriedError, encode_change
from raflora.common.errors import AdapterMismatch
from raflora.common.lora.codec import StoredAdapter, digest_of
from raflora.common.system.durable import durable_file
from raflora.worker.agent.result_cache import blob_of
from raflora.worker.agent.transport.replicas import CHANGES, ReplicaCache
from raflora.worker.migrate import ROTATED_ERROR, stored_error

log = structlog.get_logger()


@dataclass(frozen=True)
class ChangeStore:
    """The files of one training task."""

    state_dir: Path
    replicas: ReplicaCache
    offer: ChangeTransfer
    stamp: str  # of the rank, the data, the opt-outs and the privacy budget; an error does not outlive any of them

    def write(self, began: StoredAdapter, ended: StoredAdapter) -> Path:
        """Write the change and its error, and return the change's file. Blocking."""
        carried = self._carried()
        try:
            encoded = encode_change(began, ended, ended.layout, carried)
        except AdapterMismatch as error:
            encoded = encode_change(began, ended, ended.layout, None)
            log.warning("the carried error is damaged and was dropped", why=str(error))
        target = self._folder / "change.safetensors"
        with durable_file(target) as file:
            file.writelines(encoded.change)
        error_file = self._error_file(blob_of(target).digest, self.offer.replica_digest)
        with durable_file(error_file) as file:
            file.writelines(encoded.error)
        for path in set(self._folder.iterdir()) - {target, error_file, carried and carried.content}:
            path.unlink(missing_ok=True)
        return target

    def _carried(self) -> CarriedError | None:
        offer = self.offer
        if not offer.patches:
            return None
        base_digest = offer.patches[-1].base_digest
        path = stored_error(self._error_file(offer.accepted_digest, base_digest))
        is_rotated = path.name.startswith(ROTATED_ERROR)
        earlier = self.replicas.held(base_digest) if path.exists() else None
        current = self.replicas.held(offer.replica_digest)
        return CarriedError(path, earlier, current, is_rotated) if earlier and current else None

    def _error_file(self, change_digest: str, replica_digest: str) -> Path:
        name = digest_of(f"{change_digest} {replica_digest} {self.stamp}".encode())
        return self._folder / f"{ROTATED_ERROR}{name}.error"

    @property
    def _folder(self) -> Path:
        return self.state_dir / CHANGES / "uploads"

"""The site's replica of the global adapter (common/changes/replica.py), which patches keep up to date."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import structlog

from raflora.common.changes.references import ChangeTransfer, Patch
from raflora.common.changes.replica import PatchLayout, Replica, ReplicaLayout, patches_to_apply
from raflora.common.errors import AdapterMismatch, CorruptTransfer, UnknownBlob
from raflora.common.system.durable import write_durably
from raflora.worker.agent.messages import Blob
from raflora.worker.agent.transport.downloads import SliceCache
from raflora.worker.agent.transport.object_store import Transfers
from raflora.worker.agent.transport.retry import Retrier

CHANGES = "changes"  # in the state folder; any of its files may be lost

log = structlog.get_logger()


class ReplicaCache:
    """The latest two replicas. `downloaded_bytes` counts what this object has had to download."""

    def __init__(self, state_dir: Path, layout: ReplicaLayout, transfers: Transfers, retrier: Retrier) -> None:
        self.layout = layout
        self.downloaded_bytes = 0
        self._unusable = state_dir / CHANGES / "unusable"  # an empty file for each such replica
        self._replicas = SliceCache(state_dir / CHANGES / "replicas", transfers, retrier, "replica")
        self._patches = SliceCache(state_dir / CHANGES / "patches", transfers, retrier, "patch")

    def held(self, digest: str) -> Replica | None:
        """Return a replica if the site has it. Blocking."""
        path = self._replicas.find(Blob(digest, self.layout.size_bytes))
        return None if path is None else Replica(path, self.layout)

    async def fetch(self, offer: ChangeTransfer) -> Replica:
        """Return a task's replica, with the smallest download. Raises CorruptTransfer or AdapterMismatch."""
        if replica := await asyncio.to_thread(self.held, offer.replica_digest):
            return replica
        patches = await asyncio.to_thread(patches_to_apply, offer.patches, lambda d: bool(self.held(d)), self.layout)
        if patches:
            try:
                return await self._apply(patches, offer.replica_digest)
            except (AdapterMismatch, CorruptTransfer, UnknownBlob) as error:
                log.warning("a patch is unusable, so the whole adapter is downloaded", why=str(error))
        if offer.patches:  # as the most recently used one, it stays for the carried error
            await asyncio.to_thread(self.held, offer.patches[-1].base_digest)
        path = await self._download(self._replicas, Blob(offer.replica_digest, self.layout.size_bytes))
        return await asyncio.to_thread(Replica, path, self.layout)

    async def fetch_if_usable(self, offer: ChangeTransfer) -> Replica | None:
        """Return None for a damaged replica, and from then on, because all steps of a task need the same slice."""
        marker = self._unusable / offer.replica_digest
        if await asyncio.to_thread(marker.exists):
            return None
        try:
            return await self.fetch(offer)
        except (CorruptTransfer, UnknownBlob) as error:
            log.warning("the replica is unusable, so the exact slice is downloaded", why=str(error))
            await asyncio.to_thread(write_durably, marker, b"")
            return None

    async def _apply(self, patches: Sequence[Patch], digest: str) -> Replica:
        size_bytes = PatchLayout(self.layout.ordinary).size_bytes
        for patch in patches:
            base = await self._expected(patch.base_digest)
            path = await self._download(self._patches, Blob(patch.digest, size_bytes))
            await asyncio.to_thread(self._replicas.add, base.patched(path))
        return await self._expected(digest)

    async def _expected(self, digest: str) -> Replica:
        if replica := await asyncio.to_thread(self.held, digest):
            return replica
        raise CorruptTransfer(f"the patches do not lead to replica {digest[:12]}")

    async def _download(self, cache: SliceCache, blob: Blob) -> Path:
        self.downloaded_bytes += blob.size_bytes
        return await cache.fetch(blob)

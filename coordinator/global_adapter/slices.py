"""Rank slices of the global adapter. Each is built once per adapter and rank, stored as a blob, and shared by clients.

If clients download the full adapter, the remainder of each slice is cached in the same way. If they train core
matrices, slices are also built as LoRA factors for export. A slice that is byte-identical to the adapter (global rank,
scaling 1, float32) reuses the adapter's blob.
"""

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable, Set
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import structlog

from raflora.common.changes.replica import first_replica
from raflora.common.errors import CorruptStore, UnknownBlob
from raflora.common.lora.adapter import Adapter, slice_adapter
from raflora.common.lora.codec import WireDtype, encoded_pieces, read_module, read_tensor
from raflora.common.lora.core_matrix import as_lora
from raflora.common.lora.remainder import Precision, QuantizedAdapter, quantize_adapter
from raflora.common.modes import TrainedParts
from raflora.common.system.failpoints import reach
from raflora.coordinator.federation.rounds import Assignment
from raflora.coordinator.federation.state import Phase, State
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import BlobStore

MAX_CONCURRENT_BUILDS = 2  # slices built concurrently; each build holds a whole slice in memory
MAX_OBSERVER_SLICES = 8  # slices cached for observers at ranks that no client was granted
_NO_BLOB = f"{UnknownBlob.reason}:"  # how a site's report of that failure starts

log = structlog.get_logger()


@dataclass(frozen=True)
class BlobReference:
    """A content-addressed reference to a blob."""

    digest: str
    size_bytes: int


@dataclass(frozen=True)
class _SliceKey:
    """The cache key of one download: an adapter's slice at a rank, or the remainder of that slice."""

    adapter_digest: str
    rank: int
    is_remainder: bool = False
    is_as_lora: bool = False  # core matrices are converted to LoRA factors
    precision: Precision = "coarse"  # of a remainder
    is_replica: bool = False

    @property
    def name(self) -> str:
        """The name of this kind of download in log messages."""
        return "replica" if self.is_replica else "remainder" if self.is_remainder else "slice"


class _LoadedAdapter:
    """An adapter that is being loaded into memory, with a count of its users."""

    def __init__(self, task: asyncio.Future[Adapter], users: int = 0) -> None:
        self.task = task
        self.users = users
        self._quantized: dict[Precision, QuantizedAdapter] = {}
        self._quantizing = threading.Lock()  # the remainders of all ranks come from the same quantized adapter

    def quantized(self, adapter: Adapter, precision: Precision) -> QuantizedAdapter:
        """Return the quantized adapter, computing it on first use. Blocking."""
        with self._quantizing:
            if precision not in self._quantized:
                self._quantized[precision] = quantize_adapter(adapter, precision)
            return self._quantized[precision]


class Slices:
    """A cache of slices and remainders. The same adapter and rank always give the same bytes."""

    def __init__(
        self,
        blobs: BlobStore,
        manifest: Manifest,
        granted_ranks: Callable[[], Set[int]],
        on_dropped: Callable[[str], None] = lambda _: None,
        in_thread: Callable[..., Coroutine[Any, Any, BlobReference]] = asyncio.to_thread,
    ) -> None:
        """Create an empty cache.

        `on_dropped` receives the digest of an evicted slice whose rank no client trains. `in_thread` runs the blocking
        work of building and storing a slice.
        """
        self._blobs = blobs
        self._manifest = manifest
        self._granted_ranks = granted_ranks
        self._on_dropped = on_dropped
        self._in_thread = in_thread
        self._making = asyncio.Semaphore(MAX_CONCURRENT_BUILDS)
        self._made: dict[_SliceKey, asyncio.Task[BlobReference]] = {}
        self._read: dict[str, _LoadedAdapter] = {}

    async def slice_of(self, adapter_digest: str, rank: int) -> BlobReference:
        """Return the first `rank` directions, scaled for a client of that rank, in the wire dtype."""
        return await self._part(_SliceKey(adapter_digest, rank))

    async def to_keep(self, adapter_digest: str, rank: int) -> BlobReference:
        """Return a slice for export: always LoRA factors, even if clients train core matrices."""
        is_another = self._manifest.trained_parts is not TrainedParts.FACTORS
        return await self._part(_SliceKey(adapter_digest, rank, is_as_lora=is_another))

    async def remainder_of(
        self, adapter_digest: str, rank: int, *, takes_configured: bool = True
    ) -> BlobReference | None:
        """Return the quantized directions above `rank`, or None if clients of this rank download only their slice.

        A client that does not take the configured precision gets a coarse one.
        """
        if not self._manifest.remainder_bytes(rank):
            return None
        precision = self._manifest.adapter.remainder if takes_configured else "coarse"
        return await self._part(_SliceKey(adapter_digest, rank, is_remainder=True, precision=precision))

    async def first_replica_of(self, adapter_digest: str) -> BlobReference:
        """Return the replica of an adapter that no patch leads to."""
        return await self._part(self._replica_key(adapter_digest))

    def _replica_key(self, adapter_digest: str) -> _SliceKey:
        return _SliceKey(adapter_digest, self._manifest.adapter.global_rank, is_replica=True)

    async def goes_with(self, adapter_digest: str, rank: int, digest: str) -> bool:
        """Return whether `digest` is this rank's remainder. After a restart, a resumed download rebuilds it here."""
        for takes_configured in (True, False):
            remainder = await self.remainder_of(adapter_digest, rank, takes_configured=takes_configured)
            if remainder is not None and remainder.digest == digest:
                return True
        return False

    async def _part(self, part: _SliceKey) -> BlobReference:
        if part not in self._made:
            self._made[part] = asyncio.create_task(self._build_with_limit(part))
        making = self._made[part]
        try:
            # Shielded, so that a caller that disconnects does not cancel the build for the other waiters.
            reference = making.result() if _digest_in(making) else await asyncio.shield(making)
        except Exception:
            if self._made.get(part) is making:
                del self._made[part]
            raise
        self._evict_ungranted(part)
        return reference

    @contextmanager
    def holding(self, adapter_digest: str, adapter: Adapter) -> Generator[None]:
        """Build slices from this in-memory adapter while the context is open, instead of reading its blob back."""
        held: asyncio.Future[Adapter] = asyncio.get_running_loop().create_future()
        held.set_result(adapter)
        self._read[adapter_digest] = reading = _LoadedAdapter(held, users=1)
        try:
            yield
        finally:
            self._release(adapter_digest, reading)

    async def held(self, digest: str) -> Adapter | None:
        """Return a global adapter if it is in memory, or already being read."""
        reading = self._read.get(digest)
        return await asyncio.shield(reading.task) if reading else None

    async def make(self, adapter_digest: str, ranks: Iterable[int]) -> None:
        """Build the downloads for these ranks ahead of time. Raises the error of any build that fails."""
        wanted = sorted(set(ranks))
        parts = [part(adapter_digest, rank) for rank in wanted for part in (self.slice_of, self.remainder_of)]
        await asyncio.gather(*parts)

    async def mend(self, adapter_digest: str, rank: int, slice_digest: str) -> None:
        """Rebuild a rank's slice and remainder if they are corrupt on disk.

        Raises CorruptStore, and rebuilds nothing, if the adapter itself is corrupt.
        """
        await self._rebuild_if_corrupt(_SliceKey(adapter_digest, rank), slice_digest)
        coarse = _SliceKey(adapter_digest, rank, is_remainder=True)
        configured = replace(coarse, precision=self._manifest.adapter.remainder)
        for part in (coarse, configured, self._replica_key(adapter_digest)):
            if part in self._made and (digest := _digest_in(self._made[part])):
                await self._rebuild_if_corrupt(part, digest)

    async def _rebuild_if_corrupt(self, part: _SliceKey, digest: str) -> None:
        try:
            await asyncio.to_thread(self._blobs.verify, digest)
        except (CorruptStore, UnknownBlob) as error:
            log.error(f"a {part.name} is damaged and made anew", rank=part.rank, why=str(error))
            for damaged in [each for each, task in self._made.items() if _digest_in(task) == digest]:
                del self._made[damaged]
            await self._part(part)

    async def settle(self) -> None:
        """Wait until no slice is being built."""
        while pending := [task for task in self._made.values() if not task.done()]:
            await asyncio.wait(pending)

    def keep_only(self, *adapter_digests: str) -> None:
        """Drop the cached slices of all other adapters."""
        self._made = {part: task for part, task in self._made.items() if part.adapter_digest in adapter_digests}

    def digests(self) -> set[str]:
        """Return the digests of the cached slices and remainders."""
        return {_digest_in(task) for task in self._made.values()} - {""}

    def owns(self, digest: str) -> bool:
        """Return whether `digest` is a slice or remainder that may be served to a client."""
        return digest in self.digests()

    def _evict_ungranted(self, wanted: _SliceKey) -> None:
        if len(self._made) <= MAX_OBSERVER_SLICES:
            return  # fast path: every claim gets here, and collecting the granted ranks scans all clients
        granted = self._granted_ranks()
        foreign = [part for part, task in self._made.items() if part.rank not in granted and task.done()]
        foreign = [part for part in foreign if not part.is_replica]
        for part in [part for part in foreign if part != wanted][: max(0, len(foreign) - MAX_OBSERVER_SLICES)]:
            task = self._made.pop(part)
            digest = _digest_in(task)
            if digest and not self.owns(digest):
                self._on_dropped(digest)

    async def _build_with_limit(self, part: _SliceKey) -> BlobReference:
        async with self._global_adapter(part.adapter_digest) as reading, self._making:
            adapter = await asyncio.shield(reading.task)  # verified or produced by this process
            if part.is_remainder:
                return await self._in_thread(self._make_remainder, reading, adapter, part)
            if part.is_replica:
                return await self._in_thread(self._store, first_replica(adapter, self._manifest.replica_layout))
            if self._is_the_adapter_itself(part):
                return BlobReference(part.adapter_digest, self._manifest.layout(part.rank).size_bytes)
            return await self._in_thread(self._make, adapter, part)

    def _is_the_adapter_itself(self, part: _SliceKey) -> bool:
        """Return whether the slice is byte-identical to the adapter."""
        wanted = self._manifest.adapter
        is_same = part.rank == wanted.global_rank and self._manifest.scaling(part.rank) == 1.0
        return is_same and wanted.wire_dtype is WireDtype.FLOAT32 and part.is_as_lora == wanted.core

    @asynccontextmanager
    async def _global_adapter(self, digest: str) -> AsyncGenerator[_LoadedAdapter]:
        """Read and verify the adapter once for all slices that are requested together, as when a round opens."""
        if digest not in self._read:
            read = partial(read_global_adapter, self._blobs, self._manifest, digest)
            self._read[digest] = _LoadedAdapter(asyncio.create_task(asyncio.to_thread(read)))
        reading = self._read[digest]
        reading.users += 1
        try:
            yield reading
        finally:
            self._release(digest, reading)

    def _release(self, digest: str, reading: _LoadedAdapter) -> None:
        reading.users -= 1
        if not reading.users and self._read.get(digest) is reading:
            del self._read[digest]

    def _make(self, adapter: Adapter, part: _SliceKey) -> BlobReference:
        manifest = self._manifest
        rank = part.rank
        if part.is_as_lora:
            sliced = slice_adapter(published_form(manifest, adapter), rank, scaling=manifest.scaling(rank))
        else:
            sliced = manifest.slice_of(adapter, rank)
        return self._store(encoded_pieces(sliced, manifest.adapter.wire_dtype))

    def _make_remainder(self, reading: _LoadedAdapter, adapter: Adapter, part: _SliceKey) -> BlobReference:
        return self._store(reading.quantized(adapter, part.precision).remainder(part.rank))

    def _store(self, pieces: Iterable[bytes | memoryview]) -> BlobReference:
        content = list(pieces)
        reach("slice.made")
        reference = BlobReference(self._blobs.put_pieces(content), sum(map(len, content)))
        reach("slice.stored")
        return reference


def asks_for_exact_slice(state: State, client_id: str, failure: str) -> bool:
    """Return whether a site has failed only because its slice was not built."""
    assignment = state.open.assignment_of(client_id) if state.open else None
    return assignment is not None and failure.startswith(_NO_BLOB) and not needs_exact_slice(state, assignment)


def needs_exact_slice(state: State, assignment: Assignment) -> bool:
    """Return whether a task that has a replica must also name the exact slice."""
    has_got = assignment.slice_digest not in ("", state.start_digest)
    # A site allows one secure sum of evaluations per slice, so that digest must never change.
    may_be_summed = state.phase is Phase.EVALUATING and state.known_rules.masks_updates
    return assignment.failure.startswith(_NO_BLOB) or has_got or may_be_summed


def unbuilt_slice(manifest: Manifest, adapter_digest: str, rank: int) -> tuple[BlobReference, BlobReference | None]:
    """Return a slice and a remainder that the site builds from the replica. The global adapter identifies them."""
    size_bytes = manifest.remainder_bytes(rank)
    remainder = BlobReference(adapter_digest, size_bytes) if size_bytes else None
    return BlobReference(adapter_digest, manifest.layout(rank).size_bytes), remainder


def _digest_in(making: asyncio.Task[BlobReference]) -> str:
    """Return the digest of a finished build, or an empty string if it is pending or has failed."""
    is_made = making.done() and not making.cancelled() and making.exception() is None
    return making.result().digest if is_made else ""


def read_global_adapter(blobs: BlobStore, manifest: Manifest, digest: str) -> Adapter:
    """Read the effective global adapter (scaling 1, float32). Raises CorruptStore if its bytes changed on disk."""
    layout = manifest.global_layout
    path = blobs.verify(digest)
    modules = {module.name: read_module(path, layout, module.name) for module in layout.spec.modules}
    return Adapter(modules, {tensor.name: read_tensor(path, layout, tensor.name) for tensor in layout.spec.tensors})


def published_form(manifest: Manifest, adapter: Adapter) -> Adapter:
    """Return the global adapter in its export form: effective LoRA factors, even if clients train core matrices."""
    if manifest.trained_parts is not TrainedParts.CORE:
        return adapter
    return as_lora(adapter, manifest.spec, scaling=manifest.scaling(manifest.adapter.global_rank))

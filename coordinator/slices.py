"""Rank slices of the global adapter: made once per adapter and rank, kept as blobs, served to all of that rank.

Where clients get the whole adapter, so is the remainder that goes with each slice. Where they train cores, what people
take away is made as LoRA factors besides.
Where a slice has the adapter's own bytes (the global rank, scaling 1, float32) the adapter's blob is the slice.
"""

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Iterable, Set
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import structlog

from raflora.common.errors import CorruptStore, UnknownBlob
from raflora.common.lora.adapter import Adapter, slice_adapter
from raflora.common.lora.codec import Layout, WireDtype, decode, encoded_pieces
from raflora.common.lora.core_matrix import as_lora
from raflora.common.lora.remainder import CoarseAdapter, coarsened
from raflora.common.system.failpoints import reach
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.stores.blobs import BlobStore

MAX_MAKING = 2  # at a time: each holds a whole slice in memory
MAX_FOREIGN = 8  # slices of ranks that no client was granted, for observers

log = structlog.get_logger()


@dataclass(frozen=True)
class BlobReference:
    """Bytes by content."""

    digest: str
    size_bytes: int


@dataclass(frozen=True)
class _Part:
    """What a client of a rank gets of an adapter: its slice, or the remainder that goes with it."""

    adapter_digest: str
    rank: int
    is_remainder: bool = False
    is_as_lora: bool = False  # of an adapter with cores

    @property
    def name(self) -> str:
        """For people."""
        return "remainder" if self.is_remainder else "slice"


class _Reading:
    """An adapter on its way into memory, and how many wait for it or use it."""

    def __init__(self, task: asyncio.Future[Adapter], users: int = 0) -> None:
        self.task = task
        self.users = users
        self._coarse: CoarseAdapter | None = None
        self._coarsening = threading.Lock()  # every rank's remainder is a part of the same coarse adapter

    def coarse_of(self, adapter: Adapter) -> CoarseAdapter:
        """The adapter in coarse numbers, which are made once. Blocking."""
        with self._coarsening:
            if self._coarse is None:
                self._coarse = coarsened(adapter)
            return self._coarse


class Slices:
    """A cache over pure functions: the same adapter and rank always give the same bytes."""

    def __init__(
        self,
        blobs: BlobStore,
        manifest: Manifest,
        granted_ranks: Callable[[], Set[int]],
        on_dropped: Callable[[str], None] = lambda _: None,
        in_thread: Callable[..., Coroutine[Any, Any, BlobReference]] = asyncio.to_thread,
    ) -> None:
        """`on_dropped` is told the digest of a slice of a rank that nobody trains, when newer ones take its place.

        `in_thread` makes a slice and stores it.
        """
        self._blobs = blobs
        self._manifest = manifest
        self._granted_ranks = granted_ranks
        self._on_dropped = on_dropped
        self._in_thread = in_thread
        self._making = asyncio.Semaphore(MAX_MAKING)
        self._made: dict[_Part, asyncio.Task[BlobReference]] = {}
        self._read: dict[str, _Reading] = {}

    async def slice_of(self, adapter_digest: str, rank: int) -> BlobReference:
        """The first `rank` directions, scaled for a client of that rank, in the wire dtype."""
        return await self._part(_Part(adapter_digest, rank))

    async def to_keep(self, adapter_digest: str, rank: int) -> BlobReference:
        """The same for who takes it away: LoRA factors, whatever clients train."""
        is_another = self._manifest.trains_core or self._manifest.adapter.core
        return await self._part(_Part(adapter_digest, rank, is_as_lora=is_another))

    async def remainder_of(self, adapter_digest: str, rank: int) -> BlobReference | None:
        """The directions above `rank`, coarse; None where clients of this rank get their slice alone."""
        if not self._manifest.remainder_bytes(rank):
            return None
        return await self._part(_Part(adapter_digest, rank, is_remainder=True))

    async def goes_with(self, adapter_digest: str, rank: int, digest: str) -> bool:
        """Whether these bytes are that remainder: after a restart it is made when somebody goes on fetching it."""
        remainder = await self.remainder_of(adapter_digest, rank)
        return remainder is not None and remainder.digest == digest

    async def _part(self, part: "_Part") -> BlobReference:
        if part not in self._made:
            self._made[part] = asyncio.create_task(self._make_in_turn(part))
        making = self._made[part]
        try:
            # Shielded: a caller that hangs up must not take the slice from the others who wait for it.
            reference = making.result() if _digest_in(making) else await asyncio.shield(making)
        except Exception:
            if self._made.get(part) is making:
                del self._made[part]
            raise
        self._drop_foreign(part)
        return reference

    @contextmanager
    def holding(self, adapter_digest: str, adapter: Adapter) -> Generator[None]:
        """Spares the slices that are wanted meanwhile from reading this adapter, whose blob was just stored."""
        held: asyncio.Future[Adapter] = asyncio.get_running_loop().create_future()
        held.set_result(adapter)
        self._read[adapter_digest] = reading = _Reading(held, users=1)
        try:
            yield
        finally:
            self._leave(adapter_digest, reading)

    async def make(self, adapter_digest: str, ranks: Iterable[int]) -> None:
        """What clients of these ranks get, before they ask. Raises the error of a part that cannot be made."""
        wanted = sorted(set(ranks))
        parts = [part(adapter_digest, rank) for rank in wanted for part in (self.slice_of, self.remainder_of)]
        await asyncio.gather(*parts)

    async def mend(self, adapter_digest: str, rank: int, slice_digest: str) -> None:
        """Makes anew what was handed out to a rank and whose bytes on disk are no longer what they were.

        Raises CorruptStore, and makes nothing, if those of the adapter are not either.
        """
        await self._mend(_Part(adapter_digest, rank), slice_digest)
        remainder = _Part(adapter_digest, rank, is_remainder=True)
        if remainder in self._made and (digest := _digest_in(self._made[remainder])):
            await self._mend(remainder, digest)

    async def _mend(self, part: "_Part", digest: str) -> None:
        try:
            await asyncio.to_thread(self._blobs.verify, digest)
        except (CorruptStore, UnknownBlob) as error:
            log.error(f"a {part.name} is damaged and made anew", rank=part.rank, why=str(error))
            for damaged in [each for each, task in self._made.items() if _digest_in(task) == digest]:
                del self._made[damaged]
            await self._part(part)

    async def settle(self) -> None:
        """Returns when no slice is being made."""
        while pending := [task for task in self._made.values() if not task.done()]:
            await asyncio.wait(pending)

    def keep_only(self, *adapter_digests: str) -> None:
        """Forgets the slices of all other adapters."""
        self._made = {part: task for part, task in self._made.items() if part.adapter_digest in adapter_digests}

    def digests(self) -> set[str]:
        """The blobs that are slices or remainders."""
        return {_digest_in(task) for task in self._made.values()} - {""}

    def owns(self, digest: str) -> bool:
        """Whether these bytes are a part that may be handed to a client."""
        return digest in self.digests()

    def _drop_foreign(self, wanted: "_Part") -> None:
        if len(self._made) <= MAX_FOREIGN:
            return  # every claim comes by here, and the ranks are those of all clients
        granted = self._granted_ranks()
        foreign = [part for part, task in self._made.items() if part.rank not in granted and task.done()]
        for part in [part for part in foreign if part != wanted][: max(0, len(foreign) - MAX_FOREIGN)]:
            task = self._made.pop(part)
            digest = _digest_in(task)
            if digest and not self.owns(digest):
                self._on_dropped(digest)

    async def _make_in_turn(self, part: "_Part") -> BlobReference:
        async with self._global_adapter(part.adapter_digest) as reading, self._making:
            adapter = await asyncio.shield(reading.task)  # which was verified or made by this process
            if part.is_remainder:
                return await self._in_thread(self._make_remainder, reading, adapter, part.rank)
            if self._is_the_adapter_itself(part):
                return BlobReference(part.adapter_digest, self._manifest.layout(part.rank).size_bytes)
            return await self._in_thread(self._make, adapter, part)

    def _is_the_adapter_itself(self, part: "_Part") -> bool:
        """Whether a slice has the bytes of the adapter itself."""
        wanted = self._manifest.adapter
        is_same = part.rank == wanted.global_rank and self._manifest.scaling(part.rank) == 1.0
        return is_same and wanted.wire_dtype is WireDtype.FLOAT32 and part.is_as_lora == wanted.core

    @asynccontextmanager
    async def _global_adapter(self, digest: str) -> AsyncGenerator["_Reading"]:
        """Read and verified once for all slices that are wanted at the same time, as when a round opens."""
        if digest not in self._read:
            read = partial(read_global_adapter, self._blobs, self._manifest, digest)
            self._read[digest] = _Reading(asyncio.create_task(asyncio.to_thread(read)))
        reading = self._read[digest]
        reading.users += 1
        try:
            yield reading
        finally:
            self._leave(digest, reading)

    def _leave(self, digest: str, reading: _Reading) -> None:
        reading.users -= 1
        if not reading.users and self._read.get(digest) is reading:
            del self._read[digest]

    def _make(self, adapter: Adapter, part: "_Part") -> BlobReference:
        manifest, rank = self._manifest, part.rank
        if part.is_as_lora:
            cut = slice_adapter(published_form(manifest, adapter), rank, scaling=manifest.scaling(rank))
        else:
            cut = manifest.slice_of(adapter, rank)
        content = encoded_pieces(cut, manifest.adapter.wire_dtype)
        reach("slice.made")
        reference = BlobReference(self._blobs.put_pieces(content), sum(map(len, content)))
        reach("slice.stored")
        return reference

    def _make_remainder(self, reading: "_Reading", adapter: Adapter, rank: int) -> BlobReference:
        content = reading.coarse_of(adapter).remainder(rank)
        reach("slice.made")
        reference = BlobReference(self._blobs.put_pieces(content), self._manifest.remainder_bytes(rank))
        reach("slice.stored")
        return reference


def _digest_in(making: asyncio.Task[BlobReference]) -> str:
    """Of the slice that was made; empty while there is none."""
    is_made = making.done() and not making.cancelled() and making.exception() is None
    return making.result().digest if is_made else ""


def read_global_adapter(blobs: BlobStore, manifest: Manifest, digest: str) -> Adapter:
    """The effective global adapter (scaling 1, float32). Raises CorruptStore if its bytes changed on disk."""
    layout = Layout(manifest.trained_spec, manifest.adapter.global_rank)
    return decode(blobs.verify(digest).read_bytes(), layout, whose=f"global adapter {digest[:12]}")


def published_form(manifest: Manifest, adapter: Adapter) -> Adapter:
    """The global adapter as people take it away: effective LoRA factors, whatever clients train."""
    if not manifest.trains_core:
        return adapter
    return as_lora(adapter, manifest.spec, scaling=manifest.scaling(manifest.adapter.global_rank))

"""Initialization of a federation, and the coordinator's shared context: settings, engine, disk, manifest and slices."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog

from raflora.common.errors import (
    BaseModelMismatch,
    ConfigError,
    NothingPublished,
    SpecMismatch,
    StorageFailed,
    TooBusy,
    Unavailable,
    WrongRank,
)
from raflora.common.lora.adapter import AdapterSpec, check_rank
from raflora.common.lora.codec import encode
from raflora.common.system.failpoints import reach
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.engine import Engine
from raflora.coordinator.federation.provenance import may_return_to
from raflora.coordinator.federation.requests import Initialize
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.global_adapter.slices import Slices
from raflora.coordinator.global_adapter.warm_start import (
    AdapterReader,
    GivenAdapter,
    check_given,
    check_weights,
    warm_adapter,
)
from raflora.coordinator.manifest import Manifest, WarmStart, read_spec_file
from raflora.coordinator.round_phases import TransferTimes
from raflora.coordinator.settings_checks import check_unchanged
from raflora.coordinator.settings_rules import rules_of
from raflora.coordinator.stores.blobs import BlobStore, FileBlobs
from raflora.coordinator.stores.disk import Disk, DiskLimits
from raflora.coordinator.stores.object_store.delivery import Deliveries
from raflora.coordinator.stores.uploads import UploadSpool

_SPEC_KEY = "adapter.spec"
STORAGE_RETRY_SECONDS = 1.0  # initial backoff when the disk is full or the journal is locked; doubles with each retry
MAX_STORAGE_RETRY_SECONDS = 30.0
_STORE_THREADS = 16  # each can block on the object store for a minute


log = structlog.get_logger()


class CoordinatorContext:
    """A federation's engine, blobs and uploads, plus its manifest and slices once it is initialized."""

    def __init__(
        self, config: CoordinatorConfig, engine: Engine, blobs: FileBlobs, read_adapter: AdapterReader | None = None
    ) -> None:
        """Load the stored manifest or, for a new federation, the operator's spec and initial adapter.

        They are validated here, so that a coordinator that cannot initialize never starts listening. Raises
        ConfigError if the federation was initialized with other settings, and CorruptStore if the manifest is corrupt.
        """
        self.config = config
        self.engine = engine
        self.blobs = blobs
        self.transfer_times = TransferTimes()
        limits = DiskLimits(config.limits.disk_bytes, config.limits.min_free_bytes)
        self.disk = Disk(config.state_dir, limits, expanded_bytes=self._expanded_bytes)
        self.uploads = UploadSpool(config.state_dir / "uploads", blobs, config.server.max_uploads, self.disk)
        self.deliveries = Deliveries(blobs.drop_delivery)
        self.manifest: Manifest | None = None
        self._slices: Slices | None = None
        self._initializing = asyncio.Lock()
        self._storing: tuple[str, asyncio.Task[Initialize]] | None = None  # the initial state of this manifest
        self._store_threads = ThreadPoolExecutor(_STORE_THREADS, thread_name_prefix="store")
        self._pins: Counter[str] = Counter()
        self._spec: tuple[AdapterSpec, str] | None = None  # the operator's spec and the base model's digest
        self._given: GivenAdapter | None = None  # for a warm start, until the federation is initialized
        self.obstacle = ""  # the operation that is waiting for storage, and why
        if engine.state.manifest_digest:
            self._adopt(Manifest.from_content(blobs.verify(engine.state.manifest_digest).read_bytes()))
            check_unchanged(self.known_manifest, config)
            return
        if config.adapter.initial is not None:
            if read_adapter is None:
                raise ConfigError("adapter.initial: only the command `raflora coordinator` reads a PEFT folder")
            self._given = read_adapter(config.adapter.initial)
            check_given(self._given, config)
        if config.adapter.spec is not None:
            self._spec = read_spec(config, config.adapter.spec)

    @property
    def warm_start(self) -> WarmStart | None:
        """The warm start, as far as it is known yet, or None if training starts from the base model."""
        if self._given is not None:
            return self._given.start_of(self.config.model.task)
        return self.manifest.warm_start if self.manifest else None

    @property
    def reference_digest(self) -> str:
        """The digest of the global adapter that DPO, replay or the open scoring refers to, or an empty string."""
        start = self.warm_start
        initial = self.engine.state.initial
        is_needed = start and (start.is_reference or self.config.training.replay or self.engine.state.is_scoring)
        return initial.adapter_digest if is_needed and initial else ""

    @property
    def is_founding(self) -> bool:
        """Whether the federation is being initialized from the operator's spec, without waiting for a worker."""
        return self.manifest is None and self._spec is not None

    @property
    def known_manifest(self) -> Manifest:
        """The manifest. Raises NothingPublished before the federation is initialized."""
        if self.manifest is None:
            raise NothingPublished("no worker has joined yet, so there is no manifest and no adapter")
        return self.manifest

    @property
    def slices(self) -> Slices:
        """The cache of rank slices. Raises NothingPublished before the federation is initialized."""
        if self._slices is None:
            raise NothingPublished("no worker has joined yet, so there is no manifest and no adapter")
        return self._slices

    async def found_from_file(self) -> None:
        """Initialize the federation if the operator provided a spec. Raises ConfigError."""
        if self.manifest is None and self._spec is not None:
            spec, digest = self._spec
            await self.found_if_new(spec, digest, _SPEC_KEY)

    async def found_if_new(self, spec: AdapterSpec, base_model_digest: str, whose: str) -> None:
        """Initialize the federation from this spec unless that has been done. Raises BaseModelMismatch, ConfigError."""
        async with self._initializing:
            if self.manifest is not None:
                return
            check_base_model(self.config.model.base_model_digest, base_model_digest, whose)
            manifest = Manifest.of(self.config, spec, base_model_digest)
            request = await self._initial_state(manifest)
            reach("federation.founding")
            transition = await self.engine.submit(request)
            reach("federation.founded")
            content = manifest.content  # not read from disk: the status already invites requests that need it
            if transition.state.manifest_digest != manifest.digest:  # a warm start's, or an earlier caller's
                content = (await self.on_disk(self.blobs.verify, transition.state.manifest_digest)).read_bytes()
            self._adopt(Manifest.from_content(content))
            log.info("federation founded", manifest=self.known_manifest.digest[:12], modules=len(spec.modules))
            if (warm_start := self.known_manifest.warm_start) is not None:
                log.info("warm start", start=warm_start.sentence)

    async def _initial_state(self, manifest: Manifest) -> Initialize:
        """Store the initial state once. For a large model, that takes longer than a worker waits before it retries."""
        if self._storing is not None and self._storing[0] != manifest.digest:
            await asyncio.wait([self._storing[1]])  # one adapter in memory at a time
            self._storing = None
        if self._storing is None:
            log.info("computing the initial adapter", modules=len(manifest.spec.modules))
            work = self.on_disk(store_initial_state, manifest, self.blobs, self._given)
            self._storing = manifest.digest, asyncio.create_task(work)
        try:
            return await asyncio.shield(self._storing[1])
        except Exception:
            self._storing = None
            raise

    async def on_disk[**P, T](self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run blocking work in a thread and return its result.

        StorageFailed stops the coordinator, even if the caller has disconnected and never sees the error. If the work
        fails for lack of space, the open round waits.
        """
        return await asyncio.to_thread(self.watched(partial(work, *args, **kwargs)))

    async def in_store[**P, T](self, work: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Run object store work like `on_disk`, in a separate pool so that a hung store cannot block disk work."""
        if not self.config.store.blobs:
            return await self.on_disk(work, *args, **kwargs)
        watched = self.watched(partial(work, *args, **kwargs))
        return await asyncio.get_running_loop().run_in_executor(self._store_threads, watched)

    def close(self) -> None:
        """Release the object store threads once they finish their work."""
        self._store_threads.shutdown(wait=False)

    def watched[T](self, work: Callable[[], T]) -> Callable[[], T]:
        """Wrap work with the error handling of `on_disk`, for callers that have their own thread."""
        loop = asyncio.get_running_loop()

        def watched() -> T:
            try:
                return work()
            except StorageFailed as failure:
                loop.call_soon_threadsafe(self.engine.end_with, failure)
                raise
            except TooBusy:
                loop.call_soon_threadsafe(self.engine.lack_room)
                raise

        return watched

    async def retry_while_storage_is_blocked[T](self, what: str, work: Callable[[], Awaitable[T]]) -> T:
        """Run the work, retrying while the disk is full or the journal is locked. The status reports the delay."""
        pause = STORAGE_RETRY_SECONDS
        try:
            while True:
                try:
                    return await work()
                except (TooBusy, Unavailable) as error:
                    if self.engine.has_ended:
                        raise
                    self.obstacle = f"{what}: {error}"
                    log.error("waiting for storage", what=what, why=str(error), pause_seconds=pause)
                await asyncio.sleep(pause)
                pause = min(2 * pause, MAX_STORAGE_RETRY_SECONDS)
        finally:
            self.obstacle = ""

    async def path_of(self, digest: str) -> Path:
        """Return a blob's read-only file, fetching it from the object store if needed. Raises UnknownBlob, TooBusy."""
        return self.blobs.open(digest) if self.blobs.is_here(digest) else await self.in_store(self.blobs.open, digest)

    @contextmanager
    def pinned(self, digest: str) -> Iterator[None]:
        """Protect a blob from garbage collection while the journal does not refer to it yet."""
        self._pins[digest] += 1
        try:
            yield
        finally:
            self._pins[digest] -= 1
            self._pins += Counter()  # drops zero counts

    def sweep(self) -> list[Path]:
        """Set aside unreferenced blobs for deletion. This never awaits, so no submission can interleave with it.

        Does nothing before initialization, when no journal lists the required blobs, or after the engine has stopped,
        when the journal may be ahead of the state.
        """
        if self.manifest is None or self.engine.has_ended:
            return []
        state = self.engine.state
        best = state.best.adapter_digest if state.best else ""
        self.slices.keep_only(state.adapter_digest, state.start_digest, best, self.reference_digest)
        return self.blobs.set_aside(self.blobs.digests() - self._needed())

    def _needed(self) -> set[str]:
        state = self.engine.state
        keep = {*self._pins, *state.required_blobs}
        recent = state.history[-self.config.store.keep_rounds :]
        keep |= {record.adapter_digest for record in recent if may_return_to(state, record.number)}
        if self._slices is not None:
            keep |= self._slices.digests()
        return keep

    def expected_uploaders(self) -> list[str]:
        """Return the clients that may still upload for the open round. Other clients' partial uploads are obsolete."""
        opened = self.engine.state.open
        return [a.client_id for a in opened.assignments if self.expects_upload(a.client_id)] if opened else []

    def expects_upload(self, client_id: str) -> bool:
        """Return whether the client may still upload for the open round. Thread-safe."""
        state = self.engine.state
        takes_uploads = state.open is not None and state.open.kind is not Kind.EVALUATE
        return takes_uploads and state.takeable_by(client_id) is not None

    def warnings(self) -> dict[str, str]:
        """Return a warning for each storage problem, with its advice. An object store's errors include their own."""
        found = {}
        store_error = self.blobs.last_error
        is_store_obstacle = bool(store_error) and store_error in self.obstacle
        if self.obstacle:
            advice = "Free disk space. The coordinator retries automatically at least once a minute."
            found[self.obstacle] = "" if is_store_obstacle else advice
        if self.disk.refusal:
            advice = "Free disk space, or restart the coordinator with a larger limits.disk_bytes."
            found[f"uploads are refused: {self.disk.refusal}"] = advice
        if store_error and not is_store_obstacle:
            found[store_error] = ""
        return found

    def _expanded_bytes(self) -> int:
        opened = self.engine.state.open_training
        if self.config.limits.max_partition_norm is None or opened is None or not self.known_manifest.uploads_changes:
            return 0
        ranks = Counter(each.rank for each in opened.assignments if not each.is_failed)
        return sum(count * self.known_manifest.update_layout(rank).size_bytes for rank, count in ranks.items())

    def _granted_ranks(self) -> set[int]:
        return {client.rank for client in self.engine.state.clients.values()}

    def _drop(self, digest: str) -> None:
        if digest not in self._needed() and not self.engine.has_ended:
            self.blobs.delete(digest)

    def _adopt(self, manifest: Manifest) -> None:
        self.manifest = manifest
        self._given = None
        self._slices = Slices(self.blobs, manifest, self._granted_ranks, self._drop, self.on_disk)


def read_spec(config: CoordinatorConfig, path: Path) -> tuple[AdapterSpec, str]:
    """Read the spec and the base model's digest from a file, and check them against the settings.

    Raises ConfigError, BaseModelMismatch.
    """
    spec, digest = read_spec_file(path)
    check_base_model(config.model.base_model_digest, digest, _SPEC_KEY)
    try:
        check_rank(spec, config.adapter.global_rank)
    except WrongRank as error:
        raise ConfigError(f"adapter.global_rank: {error}") from None
    return spec, digest


def store_initial_state(manifest: Manifest, blobs: BlobStore, given: GivenAdapter | None = None) -> Initialize:
    """Store the manifest and the initial adapter durably. Raises ConfigError if the rank or `given` does not fit."""
    try:
        if given is None:
            adapter = manifest.first_adapter()
        else:
            check_weights(given, manifest.base_model_digest)
            adapter, warm_start = warm_adapter(given, manifest)
            manifest = replace(manifest, warm_start=warm_start)
    except WrongRank as error:
        raise ConfigError(f"adapter.global_rank in the coordinator's settings: {error}") from None
    return Initialize(rules_of(manifest), blobs.put(manifest.content), blobs.put(encode(adapter)))


def check_base_model(expected: str, found_digest: str, whose: str) -> None:
    """Raise BaseModelMismatch unless both sides have the same weights. An empty `expected` accepts any."""
    if expected and expected != found_digest:
        raise BaseModelMismatch(
            f"{whose}: base model {found_digest[:12] or '(no digest)'}, but this federation trains {expected[:12]}; "
            "point the worker's model.path at the same weights"
        )


def check_spec(manifest: Manifest, spec: AdapterSpec, whose: str) -> None:
    """Raise SpecMismatch, describing the difference, unless the worker adapts exactly the manifest's layers."""
    if spec == manifest.spec:
        return
    expected = {**{m.name: m for m in manifest.spec.modules}, **{t.name: t for t in manifest.spec.tensors}}
    have = {**{m.name: m for m in spec.modules}, **{t.name: t for t in spec.tensors}}
    missing = sorted(expected.keys() - have.keys())
    extra = sorted(have.keys() - expected.keys())
    if missing or extra:
        difference = f"missing {missing[:3] or 'none'}, unexpected {extra[:3] or 'none'}"
    else:
        name = next(n for n in sorted(expected) if expected[n] != have[n])
        difference = f"{name} is {have[name]}, expected {expected[name]}"
    raise SpecMismatch(
        f"{whose}: the adapted layers differ from the federation's: {difference}; "
        "check that the model and the transformers version are the same"
    )

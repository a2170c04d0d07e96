"""Blobs in an object store, with the state folder as a read-through cache.

A blob counts as stored only when it is in both places, so a coordinator on another machine can resume from the same
journal.
"""

import json
import os
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import structlog

from raflora.common.errors import ConfigError, CorruptStore, TooBusy, UnknownBlob
from raflora.common.system.digests import digest_of_file
from raflora.common.system.durable import named_failures, rename_durably, sync
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.object_store.bucket import CHUNK_BYTES, Bucket, complete_copies, new_copy
from raflora.coordinator.stores.object_store.delivery import Delivery
from raflora.coordinator.stores.object_store.owner import OWNER_FILE, Owner

MAX_ADDRESSES = 16  # presigned URLs per response; a slow reader requests more before they expire
DELETE_PAUSE_SECONDS = 60.0  # delay after a failed delete, which the bucket policy may never allow

log = structlog.get_logger()


class CachedBlobs(FileBlobs):
    """FileBlobs backed by an object store. A store failure raises TooBusy, like a full disk."""

    def __init__(
        self,
        root: Path,
        bucket: Bucket,
        owner: Owner,
        manifest_digest: str,
        check_first: Callable[[], None] = lambda: None,
    ) -> None:
        """`manifest_digest` comes from the journal at startup, and is empty if the federation is not initialized.

        With several coordinators, `check_first` raises Unavailable unless this coordinator is the leader.
        """
        super().__init__(root)
        self._bucket = bucket
        self._owner = owner
        self._manifest_digest = manifest_digest
        self._check_first = check_first
        self._is_claimed = False
        self._lock = threading.Lock()  # guards the fields below; never held during a store request
        self._objects: dict[str, set[str]] = {}  # digest -> objects known to be in the store
        # Copies uploaded by this process. Another process may delete its own copies at any time.
        self._sent: dict[str, list[str]] = {}
        self._to_delete: set[str] = set()  # objects to delete
        self._dropped: list[Delivery] = []  # deliveries to delete once no more pieces can arrive
        self._deletes_at = 0.0  # earliest time of the next delete, on the monotonic clock

    def __getstate__(self) -> dict[str, Any]:
        """Pickle only what a helper process needs for reading."""
        return {"_root": self._root, "_shards": set(), "_bucket": self._bucket}

    @property
    def last_error(self) -> str:
        """See FileBlobs."""
        return self._bucket.last_error or self._bucket.delay

    @property
    def is_behind(self) -> bool:
        """See FileBlobs."""
        now = time.monotonic()
        return now >= self._deletes_at and (bool(self._to_delete) or any(now >= one.ends_at for one in self._dropped))

    def claim(self) -> None:
        """Record the owner in the object store.

        Raises ConfigError if the prefix belongs to another federation, or if the store lacks conditional writes.
        """
        if self._is_claimed:
            return
        content = json.dumps(asdict(self._owner)).encode()
        # Look before writing: a store without conditional writes would replace another federation's owner file.
        if self._bucket.exists(OWNER_FILE) or not self._bucket.create(OWNER_FILE, content):
            content = self._bucket.read(OWNER_FILE)
            self._check_owner(content)
        self._bucket.check_write_once(OWNER_FILE, content)
        self._is_claimed = True

    def settle(self, required: Iterable[str]) -> None:
        """List the object store, and upload the required blobs that exist only in the local folder.

        Raises ConfigError if the store holds another federation's blobs.
        """
        self.claim()
        listed = self._bucket.objects()
        # Confirm leadership after listing: unneeded listed objects get deleted, and a successor's must not be.
        self._check_first()
        with self._lock:
            for digest, names in listed.items():
                self._objects.setdefault(digest, set()).update(names)
        for digest in required:
            if not complete_copies(listed.get(digest, ())) and self.is_here(digest):
                self._send(digest)

    def put(self, content: bytes) -> str:
        """See BlobStore."""
        return self._send(super().put(content))

    def put_pieces(self, pieces: Iterable[bytes | memoryview]) -> str:
        """See BlobStore."""
        return self._send(super().put_pieces(pieces))

    def adopt(self, path: Path, digest: str) -> None:
        """See FileBlobs."""
        super().adopt(path, digest)
        self._send(digest)

    def send_ahead(self, path: Path, digest: str) -> None:
        """See FileBlobs. Errors are ignored here, because `adopt` retries the upload and raises them."""
        with suppress(TooBusy, CorruptStore, FileNotFoundError):
            self._send(digest, path)

    def open(self, digest: str) -> Path:
        """See BlobStore. Fetches the blob if it is not in the local folder."""
        if not self.is_here(digest):
            self._fetch(digest)
        return super().open(digest)

    def verify(self, digest: str) -> Path:
        """See BlobStore.

        A damaged local copy is replaced from the object store. That raises TooBusy, because a reader may already be
        using the damaged file.
        """
        try:
            return super().verify(digest)
        except CorruptStore as damage:
            try:
                self._fetch(digest)
            except UnknownBlob:
                raise damage from None
            log.warning("a damaged blob was fetched anew", why=str(damage))
            raise TooBusy(f"{damage}; it was restored from the object store, so try again") from None

    def expect_delivery(self, digest: str, size_bytes: int) -> Delivery:
        """See FileBlobs."""
        self.claim()
        return Delivery(self._bucket, digest, size_bytes)

    def keep_delivery(self, delivery: Delivery) -> None:
        """See FileBlobs."""
        with self._lock:
            self._objects.setdefault(delivery.digest, set()).update(delivery.names)
            self._sent[delivery.digest] = delivery.names

    def drop_delivery(self, delivery: Delivery) -> None:
        """See FileBlobs. Deletion waits until all URLs have expired, or a late piece would never be deleted."""
        with self._lock:
            self._dropped.append(delivery)

    def addresses(self, digest: str, offset: int) -> tuple[list[str], int]:
        """See FileBlobs. Returns no URLs for a blob that another process stored."""
        first = offset // CHUNK_BYTES
        names = self._sent.get(digest, [])[first : first + MAX_ADDRESSES]
        return self._bucket.signer.to_read(names) if names else [], CHUNK_BYTES

    def digests(self) -> set[str]:
        """Return the digests of all blobs, whether local or in the object store."""
        with self._lock:
            return super().digests() | self._objects.keys()

    def delete(self, digest: str) -> None:
        """See BlobStore. The next `remove` deletes the blob from the object store."""
        self._forget([digest])
        super().delete(digest)

    def set_aside(self, digests: Iterable[str]) -> list[Path]:
        """See FileBlobs."""
        digests = list(digests)
        self._forget(digests)
        return super().set_aside(digests)

    def remove(self, aside: Iterable[Path]) -> None:
        """See FileBlobs. A failed delete in the object store is retried after a delay."""
        super().remove(aside)
        with self._lock:
            now = time.monotonic()
            self._to_delete.update(name for one in self._dropped if now >= one.ends_at for name in one.names)
            self._dropped = [one for one in self._dropped if now < one.ends_at]
            to_delete = set(self._to_delete) if self.is_behind else set()
        if not to_delete:
            return
        try:
            self._bucket.delete(to_delete)
        except TooBusy:
            self._deletes_at = time.monotonic() + DELETE_PAUSE_SECONDS
            return
        with self._lock:
            self._to_delete -= to_delete

    def _forget(self, digests: Iterable[str]) -> None:
        with self._lock:
            for digest in digests:
                self._sent.pop(digest, None)
                self._to_delete |= self._objects.pop(digest, set())

    def _send(self, digest: str, path: Path | None = None) -> str:
        """Upload a blob from the local folder, or from `path`, and return its digest."""
        if digest in self._sent:
            return digest
        self.claim()
        path = path or super().open(digest)
        names = new_copy(digest, path.stat().st_size)
        try:
            self._bucket.send(path, digest, names)
        except BaseException:
            with self._lock:
                self._to_delete.update(names)  # some of the chunks may have been created
            raise
        with self._lock:
            self._objects.setdefault(digest, set()).update(names)
            self._sent[digest] = names
        return digest

    def _fetch(self, digest: str) -> None:
        path = self._path(digest)
        self._make_shard(path.parent)
        fetch(self._bucket, digest, path)

    def _check_owner(self, content: bytes) -> None:
        try:
            fields = json.loads(content)
            found = Owner(str(fields["federation"]), str(fields["journal"]), str(fields.get("copy_id", "")))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise CorruptStore(f"{self._bucket.url}/{OWNER_FILE}: not a valid raflora owner file: {error!r}") from None
        if found == self._owner:
            return
        if found.federation == self._owner.federation and found.copy_id != self._owner.copy_id:
            raise ConfigError(
                f"store.blobs: {self._bucket.url} holds the adapters of {found}, and one of the two journals was "
                "restored from a backup, so they need different blobs; give this coordinator a prefix of its own, "
                f"or, if the other coordinator is permanently gone, remove {self._bucket.url}/{OWNER_FILE}"
            )
        if self._manifest_digest and self._bucket.objects(self._manifest_digest):
            return  # the same federation, moved here with its journal
        raise ConfigError(
            f"store.blobs: {self._bucket.url} holds the adapters of {found}, but this is {self._owner}; give every "
            "federation a prefix of its own, or start this coordinator with the journal of that federation"
        )


def fetch(bucket: Bucket, digest: str, path: Path) -> None:
    """Download a blob durably to `path`, whose folder must exist.

    Raises UnknownBlob if the store has no complete copy, CorruptStore if no copy matches the digest, and TooBusy if the
    store is unavailable or the disk is full.
    """
    copies = complete_copies(bucket.objects(digest).get(digest, ()))
    if not copies:
        raise UnknownBlob(f"blob {digest[:12]}: neither here nor in {bucket.url}")
    is_damaged = False
    part = path.with_name(f"{digest}.{os.getpid()}-{threading.get_ident()}.part")
    try:
        for copy in copies:
            with named_failures(part), part.open("wb") as file:
                sizes = [file.write(bucket.read(name)) for name in copy]
                file.flush()
                sync(file.fileno(), part)
            if digest_of_file(part) == digest:
                rename_durably(part, path)
                return
            is_damaged |= all(sizes)  # an empty chunk means that the copy was deleted after the listing
    finally:
        with suppress(OSError):
            part.unlink(missing_ok=True)
    if not is_damaged:
        raise UnknownBlob(f"blob {digest[:12]}: deleted from {bucket.url} while it was read")
    raise CorruptStore(f"blob {digest[:12]}: the copy in {bucket.url} does not match its digest")

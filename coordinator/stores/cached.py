"""Blobs in an object store, with the state folder as a cache that fills itself.

A blob counts as stored when both have it, so a coordinator on another machine goes on with the same journal.
"""

import json
import os
import threading
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import structlog

from raflora.common.errors import ConfigError, CorruptStore, TooBusy, UnknownBlob
from raflora.common.system.durable import named_failures, rename_durably, sync
from raflora.coordinator.stores.blobs import FileBlobs, digest_of_file
from raflora.coordinator.stores.bucket import CHUNK_BYTES, Bucket, new_copy, whole_copies
from raflora.coordinator.stores.delivery import Delivery
from raflora.coordinator.stores.owner import OWNER_FILE, Owner

MAX_ADDRESSES = 16  # in one answer: a slow reader asks again before they end
DELETE_PAUSE_SECONDS = 60.0  # after a delete that failed: a policy may never allow it

log = structlog.get_logger()


class CachedBlobs(FileBlobs):
    """See FileBlobs. What the store cannot do now is a TooBusy, as on a full disk."""

    def __init__(
        self,
        root: Path,
        bucket: Bucket,
        owner: Owner,
        manifest_digest: str,
        check_first: Callable[[], None] = lambda: None,
    ) -> None:
        """`manifest_digest` is what the journal says at the start; empty: the federation is not founded.

        Of several coordinators, `check_first` raises Unavailable unless this one is the first.
        """
        super().__init__(root)
        self._bucket = bucket
        self._owner = owner
        self._manifest_digest = manifest_digest
        self._check_first = check_first
        self._is_claimed = False
        self._lock = threading.Lock()  # guards what follows; never held while waiting for the store
        self._objects: dict[str, set[str]] = {}  # by digest: what is known to lie in the store
        # The copies that this process has sent: another one may delete its own at any time.
        self._sent: dict[str, list[str]] = {}
        self._doomed: set[str] = set()  # objects that nobody needs
        self._dropped: list[Delivery] = []  # doomed as soon as nothing more can come
        self._deletes_at = 0.0  # the next time, by the monotonic clock

    def __getstate__(self) -> dict[str, Any]:
        """A helper process only reads."""
        return {"_root": self._root, "_shards": set(), "_bucket": self._bucket}

    @property
    def trouble(self) -> str:
        """See FileBlobs."""
        return self._bucket.trouble or self._bucket.delay

    @property
    def is_behind(self) -> bool:
        """See FileBlobs."""
        now = time.monotonic()
        return now >= self._deletes_at and (bool(self._doomed) or any(now >= one.ends_at for one in self._dropped))

    def claim(self) -> None:
        """Notes in the store whose blobs these are. Raises ConfigError if they are another federation's."""
        if self._is_claimed:
            return
        if not self._bucket.create(OWNER_FILE, json.dumps(asdict(self._owner)).encode()):
            self._check_owner(self._bucket.read(OWNER_FILE))
        self._is_claimed = True

    def settle(self, required: Iterable[str]) -> None:
        """Learns what the store holds, and sends it what this federation needs and only the folder has.

        Raises ConfigError if it holds another federation's blobs.
        """
        self.claim()
        listed = self._bucket.objects()
        # After the listing: what is known here and not needed gets deleted, and a successor's objects must not be.
        self._check_first()
        with self._lock:
            for digest, names in listed.items():
                self._objects.setdefault(digest, set()).update(names)
        for digest in required:
            if not whole_copies(listed.get(digest, ())) and self.is_here(digest):
                self._send(digest)

    def put(self, content: bytes) -> str:
        """See BlobStore."""
        return self._send(super().put(content))

    def put_pieces(self, pieces: Sequence[bytes | memoryview]) -> str:
        """See BlobStore."""
        return self._send(super().put_pieces(pieces))

    def adopt(self, path: Path, digest: str) -> None:
        """See FileBlobs."""
        super().adopt(path, digest)
        self._send(digest)

    def send_ahead(self, path: Path, digest: str) -> None:
        """See FileBlobs. What does not succeed now, `adopt` does, or says why it cannot."""
        with suppress(TooBusy, CorruptStore, FileNotFoundError):
            self._send(digest, path)

    def open(self, digest: str) -> Path:
        """See BlobStore. Fetches the bytes if the folder has none."""
        if not self.is_here(digest):
            self._fetch(digest)
        return super().open(digest)

    def verify(self, digest: str) -> Path:
        """See BlobStore.

        Raises TooBusy after it has put the store's bytes in the place of damaged ones: somebody may be reading these.
        """
        try:
            return super().verify(digest)
        except CorruptStore as damage:
            try:
                self._fetch(digest)
            except UnknownBlob:
                raise damage from None
            log.warning("a damaged blob was fetched anew", why=str(damage))
            raise TooBusy(f"{damage}; the object store's took their place, so try again") from None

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
        """See FileBlobs. Deleted when no address is good any more, or a late piece would stay for ever."""
        with self._lock:
            self._dropped.append(delivery)

    def addresses(self, digest: str, offset: int) -> tuple[list[str], int]:
        """See FileBlobs. None of what another process has stored."""
        first = offset // CHUNK_BYTES
        names = self._sent.get(digest, [])[first : first + MAX_ADDRESSES]
        return self._bucket.signer.to_read(names) if names else [], CHUNK_BYTES

    def digests(self) -> set[str]:
        """The names of all blobs, wherever they lie."""
        with self._lock:
            return super().digests() | self._objects.keys()

    def delete(self, digest: str) -> None:
        """See BlobStore. The store forgets it with the next `remove`."""
        self._forget([digest])
        super().delete(digest)

    def set_aside(self, digests: Iterable[str]) -> list[Path]:
        """See FileBlobs."""
        digests = list(digests)
        self._forget(digests)
        return super().set_aside(digests)

    def remove(self, aside: Iterable[Path]) -> None:
        """See FileBlobs. What the store cannot delete now is tried again after a pause."""
        super().remove(aside)
        with self._lock:
            now = time.monotonic()
            self._doomed.update(name for one in self._dropped if now >= one.ends_at for name in one.names)
            self._dropped = [one for one in self._dropped if now < one.ends_at]
            doomed = set(self._doomed) if self.is_behind else set()
        if not doomed:
            return
        try:
            self._bucket.delete(doomed)
        except TooBusy:
            self._deletes_at = time.monotonic() + DELETE_PAUSE_SECONDS
            return
        with self._lock:
            self._doomed -= doomed

    def _forget(self, digests: Iterable[str]) -> None:
        with self._lock:
            for digest in digests:
                self._sent.pop(digest, None)
                self._doomed |= self._objects.pop(digest, set())

    def _send(self, digest: str, path: Path | None = None) -> str:
        """Returns the digest when the store has the bytes; they lie in the folder, or in this file."""
        if digest in self._sent:
            return digest
        self.claim()
        path = path or super().open(digest)
        names = new_copy(digest, path.stat().st_size)
        try:
            self._bucket.send(path, digest, names)
        except BaseException:
            with self._lock:
                self._doomed.update(names)  # as far as they are there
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
            raise CorruptStore(f"{self._bucket.url}/{OWNER_FILE}: not what raflora wrote: {error!r}") from None
        if found == self._owner:
            return
        if found.federation == self._owner.federation and found.copy_id != self._owner.copy_id:
            raise ConfigError(
                f"store.blobs: {self._bucket.url} holds the adapters of {found}, and its journal or this one was "
                "restored from a backup, so neither knows what the other needs; give this one a prefix of its own, "
                f"or, if the other coordinator is gone for good, remove {self._bucket.url}/{OWNER_FILE}"
            )
        if self._manifest_digest and self._bucket.objects(self._manifest_digest):
            return  # it has moved here, with its journal
        raise ConfigError(
            f"store.blobs: {self._bucket.url} holds the adapters of {found}, but this is {self._owner}; give every "
            "federation a prefix of its own, or start this one with the journal of the one that lives there"
        )


def fetch(bucket: Bucket, digest: str, path: Path) -> None:
    """Makes the store's bytes a file, durably, in a folder that is there.

    Raises UnknownBlob if the store has no whole copy, CorruptStore if it has none with the right bytes, TooBusy.
    """
    copies = whole_copies(bucket.objects(digest).get(digest, ()))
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
            is_damaged |= all(sizes)  # else it was deleted after it was listed
    finally:
        with suppress(OSError):
            part.unlink(missing_ok=True)
    if not is_damaged:
        raise UnknownBlob(f"blob {digest[:12]}: deleted from {bucket.url} while it was read")
    raise CorruptStore(f"blob {digest[:12]}: what lies in {bucket.url} is not what was stored there")

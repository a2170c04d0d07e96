"""Deliveries: uploads that sites send directly to the object store, in write-once pieces."""

import time
from collections.abc import Callable

from raflora.coordinator.stores.object_store.bucket import CHUNK_BYTES, Bucket, new_copy
from raflora.coordinator.stores.object_store.signing import ADDRESS_SECONDS

MAX_PIECES = 8  # presigned URLs handed out at a time
LONGEST_PUT_SECONDS = 180.0  # a site's timeout for uploading one piece


class Delivery:
    """One direct upload, with object names that no other upload shares. Methods block and may raise TooBusy."""

    def __init__(self, bucket: Bucket, digest: str, size_bytes: int) -> None:
        self.digest = digest
        self.size_bytes = size_bytes
        self.piece_bytes = CHUNK_BYTES  # size of every piece except the last
        self.names = new_copy(digest, size_bytes)
        self.ends_at = 0.0  # time on the monotonic clock after which no more pieces can arrive
        self._bucket = bucket
        self._read: set[str] = set()  # pieces that were read from their first byte

    @property
    def is_whole(self) -> bool:
        """Whether the entire upload was read from the object store, with no bytes received over gRPC."""
        return self._read.issuperset(self.names)

    def read(self, offset: int) -> bytes:
        """Return the piece that contains `offset`, from that offset on. Empty if the piece has not arrived."""
        name = self.names[offset // self.piece_bytes]
        start = offset % self.piece_bytes
        # Ceph answers a request for a missing key with 403 if the policy restricts listing to a prefix.
        if not self._bucket.exists(name):
            return b""
        content = self._bucket.read(name, most_bytes=self.piece_bytes)
        if content and not start:
            self._read.add(name)
        return content[start:]

    def addresses(self, offset: int) -> list[str]:
        """Return presigned upload URLs for the piece that contains `offset` and the pieces after it."""
        starts = range(offset - offset % self.piece_bytes, self.size_bytes, self.piece_bytes)[:MAX_PIECES]
        sizes = {self.names[at // self.piece_bytes]: min(self.piece_bytes, self.size_bytes - at) for at in starts}
        self.ends_at = time.monotonic() + ADDRESS_SECONDS + LONGEST_PUT_SECONDS
        return self._bucket.signer.to_create(sizes)


class Deliveries:
    """The open deliveries, at most one per client. `drop` discards the objects of a delivery."""

    def __init__(self, drop: Callable[[Delivery], None]) -> None:
        self._drop = drop
        self._by_client: dict[str, Delivery] = {}

    def of(self, client_id: str, digest: str) -> Delivery | None:
        """Return the client's delivery for this digest, or None. A delivery for another digest is dropped."""
        delivery = self._by_client.get(client_id)
        if delivery is not None and delivery.digest != digest:
            self.end(client_id)
            return None
        return delivery

    def begin(self, client_id: str, delivery: Delivery) -> None:
        """Register a delivery, dropping the client's previous one."""
        self.end(client_id)
        self._by_client[client_id] = delivery

    def keep(self, client_id: str) -> None:
        """Stop tracking a completed delivery, which the blob store now owns."""
        self._by_client.pop(client_id, None)

    def end(self, client_id: str) -> None:
        """Drop the client's delivery, if there is one."""
        if (delivery := self._by_client.pop(client_id, None)) is not None:
            self._drop(delivery)

    def sweep(self, expects: Callable[[str], bool]) -> None:
        """Drop the deliveries of clients from which no upload is expected."""
        for client_id in list(self._by_client):
            if not expects(client_id):
                self.end(client_id)

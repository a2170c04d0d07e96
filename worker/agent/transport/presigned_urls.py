"""Blocking reads and writes of object store pieces through URLs that the coordinator has presigned.

Every failure raises StoreFailed. Its message never includes the URL, because a presigned URL is a credential.
"""

import time
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.client import HTTPException, HTTPResponse
from io import FileIO
from pathlib import Path
from threading import Event
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPRedirectHandler, Request, build_opener

from raflora.common.errors import RafloraError
from raflora.common.transport.transfer import CHUNK_BYTES, pieces_of

TIMEOUT_SECONDS = 10.0  # socket timeout for the store, after which the transfer falls back to the coordinator
_SLOWEST_BYTES_PER_SECOND = 64 << 10
_SENT_AT_ONCE_BYTES = 64 << 10
_EXISTS = 412  # HTTP Precondition Failed: the object already exists


class StoreFailed(RafloraError):
    """A request to the object store failed."""

    reason = "store_failed"


class _NoRedirects(HTTPRedirectHandler):
    """A handler that refuses redirects, because the site allows exactly one origin."""

    def redirect_request(self, *_: Any) -> None:
        """Do not follow the redirect."""


_opener = build_opener(_NoRedirects)  # uses the proxy set in the environment


def read_piece(address: str, offset: int, size_bytes: int) -> Generator[bytes]:
    """Yield `size_bytes` of an object, starting at `offset`, in chunks."""
    request = Request(address, headers={"Range": f"bytes={offset}-{offset + size_bytes - 1}"})  # noqa: S310 - checked
    with _named_failures(), _opener.open(request, timeout=TIMEOUT_SECONDS) as answer:
        yield from _bytes_of(answer, size_bytes)


@dataclass(frozen=True)
class Piece:
    """A byte range of a file that is being uploaded."""

    path: Path
    offset: int
    size_bytes: int
    is_over: Event = field(default_factory=Event)  # set by the caller to abort the upload


def put_piece(address: str, piece: Piece) -> None:
    """Create an object from a piece, unless the object already exists."""
    length = {"Content-Length": str(piece.size_bytes), "Content-Type": "application/octet-stream"}
    request = Request(address, _chunks_of(piece), {**length, "If-None-Match": "*"}, method="PUT")  # noqa: S310 - checked
    with _named_failures():
        try:
            _opener.open(request, timeout=TIMEOUT_SECONDS).close()
        except HTTPError as error:
            if error.code != _EXISTS:  # 412 means that an earlier attempt succeeded and its response was lost
                raise
            error.close()


def check_reachable(store: str) -> None:
    """Check that the store is reachable with an unsigned HEAD request. Any HTTP response counts as success."""
    with _named_failures():
        try:
            _opener.open(Request(store, method="HEAD"), timeout=TIMEOUT_SECONDS).close()  # noqa: S310 - the settings allow only http(s)
        except HTTPError as error:
            error.close()


@contextmanager
def _named_failures() -> Iterator[None]:
    try:
        yield
    except HTTPError as error:
        error.close()
        raise StoreFailed(f"the store answers {error.code}") from None
    except (OSError, HTTPException, ValueError) as error:
        raise StoreFailed(f"the store cannot be reached: {getattr(error, 'reason', None) or error!r}") from None


def _chunks_of(piece: Piece) -> Generator[bytes]:
    """Yield a piece in small chunks, because the socket timeout applies to each chunk."""
    ends_at = _deadline(piece.size_bytes)
    left = piece.size_bytes
    for chunk in pieces_of(piece.path, piece.offset, FileIO.read, _SENT_AT_ONCE_BYTES):
        if piece.is_over.is_set() or time.monotonic() > ends_at:
            raise StoreFailed("the store is too slow")
        yield chunk[:left]
        left -= len(chunk)
        if left <= 0:
            return


def _deadline(size_bytes: int) -> float:
    return time.monotonic() + TIMEOUT_SECONDS + size_bytes / _SLOWEST_BYTES_PER_SECOND


def _bytes_of(answer: HTTPResponse, left: int) -> Generator[bytes]:
    if answer.status != 206:
        raise StoreFailed(f"the store answers {answer.status} to a range request")
    ends_at = _deadline(left)
    while left:
        chunk = bytearray()
        while len(chunk) < min(left, CHUNK_BYTES):
            arrived = answer.read1(min(left, CHUNK_BYTES) - len(chunk))  # take what is available; more may never come
            if not arrived or time.monotonic() > ends_at:
                raise StoreFailed("the store is too slow" if arrived else "the store's answer ended early")
            chunk += arrived
        left -= len(chunk)
        yield bytes(chunk)

"""An object store by the addresses that a coordinator has signed: one piece each, to read or to put.

Blocking. What goes wrong is a StoreFailed, whose words do not have the address: it is a key.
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

SILENT_SECONDS = 10.0  # of the store, then the coordinator is asked
_SLOWEST_BYTES_PER_SECOND = 64 << 10
_SENT_AT_ONCE_BYTES = 64 << 10
_EXISTS = 412  # what is to be created


class StoreFailed(RafloraError):
    """The object store did not do what was asked of it."""

    reason = "store_failed"


class _NoRedirects(HTTPRedirectHandler):
    """The site has allowed one origin, and no other."""

    def redirect_request(self, *_: Any) -> None:
        """See HTTPRedirectHandler."""


_opener = build_opener(_NoRedirects)  # through the proxy that the environment names


def read_piece(address: str, offset: int, size_bytes: int) -> Generator[bytes]:
    """So many bytes of an object, in chunks."""
    request = Request(address, headers={"Range": f"bytes={offset}-{offset + size_bytes - 1}"})  # noqa: S310 - checked
    with _named_failures(), _opener.open(request, timeout=SILENT_SECONDS) as answer:
        yield from _bytes_of(answer, size_bytes)


@dataclass(frozen=True)
class Piece:
    """Some bytes of a file on their way."""

    path: Path
    offset: int
    size_bytes: int
    is_over: Event = field(default_factory=Event)  # set by whoever does not wait any more


def put_piece(address: str, piece: Piece) -> None:
    """Creates an object, unless it is there."""
    length = {"Content-Length": str(piece.size_bytes), "Content-Type": "application/octet-stream"}
    request = Request(address, _chunks_of(piece), {**length, "If-None-Match": "*"}, method="PUT")  # noqa: S310 - checked
    with _named_failures():
        try:
            _opener.open(request, timeout=SILENT_SECONDS).close()
        except HTTPError as error:
            if error.code != _EXISTS:  # an answer was lost
                raise
            error.close()


def knock(store: str) -> None:
    """Asks for nothing, without a signature: any answer will do."""
    with _named_failures():
        try:
            _opener.open(Request(store, method="HEAD"), timeout=SILENT_SECONDS).close()  # noqa: S310 - http by the settings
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
    """Small ones: the time-out is that of each."""
    ends_at, left = _deadline(piece.size_bytes), piece.size_bytes
    for chunk in pieces_of(piece.path, piece.offset, FileIO.read, _SENT_AT_ONCE_BYTES):
        if piece.is_over.is_set() or time.monotonic() > ends_at:
            raise StoreFailed("the store is too slow")
        yield chunk[:left]
        left -= len(chunk)
        if left <= 0:
            return


def _deadline(size_bytes: int) -> float:
    return time.monotonic() + SILENT_SECONDS + size_bytes / _SLOWEST_BYTES_PER_SECOND


def _bytes_of(answer: HTTPResponse, left: int) -> Generator[bytes]:
    if answer.status != 206:
        raise StoreFailed(f"the store answers {answer.status} when asked for a part")
    ends_at = _deadline(left)
    while left:
        chunk = bytearray()
        while len(chunk) < min(left, CHUNK_BYTES):
            arrived = answer.read1(min(left, CHUNK_BYTES) - len(chunk))  # what is there: more may never come
            if not arrived or time.monotonic() > ends_at:
                raise StoreFailed("the store is too slow" if arrived else "the store's answer ended early")
            chunk += arrived
        left -= len(chunk)
        yield bytes(chunk)

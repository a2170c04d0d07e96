"""Byte-plane compression for slow links: lossless, and about two thirds of the size of bfloat16.

Only the exponent of a trained weight is predictable; its sign and mantissa are noise. A chunk is read as values of two
or four bytes. Each value is rotated left by one bit, which moves the sign to the end and gives the exponent the top
byte. The bytes are then grouped into planes: all lowest bytes, then all second bytes, and so on. Planes with a skewed
byte distribution are Huffman coded (raw deflate), and the others are stored as they are. Chunks are independent.

    bytes per value (1 byte), length of the chunk (4 bytes, little-endian), then for every plane:
    0 or 1 (stored or raw deflate), its encoded length (4 bytes, little-endian), its bytes
"""

import struct
import zlib

import numpy as np
from numpy.typing import NDArray

from raflora.common.transport.transfer import CHUNK_BYTES

NUMBER_BYTES = (2, 4)
_HEAD = struct.Struct("<BI")
_AS_IT_IS = 0
_DEFLATED = 1
_SAMPLE = 4096  # bytes sampled to estimate a plane's entropy
_WORTH_BITS = 7.5  # planes with more bits of entropy per byte are stored uncompressed
_RAW_DEFLATE = -15


class BadPlanes(ValueError):
    """Raised when bytes are not a valid byte-plane chunk. The message gives the reason."""


def encode(data: bytes | memoryview, number_bytes: int) -> bytes | None:
    """Encode a chunk as byte planes. Returns None if it would not shrink or is not a whole number of values."""
    if number_bytes not in NUMBER_BYTES or not 0 < len(data) <= CHUNK_BYTES or len(data) % number_bytes:
        return None
    words = np.frombuffer(data, dtype=f"<u{number_bytes}")
    rotated = (words << 1) | (words >> (8 * number_bytes - 1))
    parts = [_HEAD.pack(number_bytes, len(data))]
    for plane in rotated.view(np.uint8).reshape(-1, number_bytes).T:
        content = np.ascontiguousarray(plane)
        is_worth = _bits_of(content) < _WORTH_BITS
        coded = _deflated(content) if is_worth else content.tobytes()
        parts += [_HEAD.pack(_DEFLATED if is_worth else _AS_IT_IS, len(coded)), coded]
    encoded = b"".join(parts)
    return encoded if len(encoded) < len(data) else None


def decode(encoded: bytes | memoryview) -> bytes:
    """Decode a chunk. Raises BadPlanes if it is malformed.

    For any input, at most CHUNK_BYTES plus one byte per plane are decompressed.
    """
    number_bytes, size_bytes, left = _head_of(memoryview(encoded))
    if number_bytes not in NUMBER_BYTES:
        raise BadPlanes(f"values of {number_bytes} bytes; expected 2 or 4")
    if not 0 < size_bytes <= CHUNK_BYTES or size_bytes % number_bytes:
        raise BadPlanes(f"{size_bytes} bytes of {number_bytes}-byte values; at most {CHUNK_BYTES} are accepted")
    numbers = size_bytes // number_bytes
    rotated = np.empty((numbers, number_bytes), dtype=np.uint8)
    for place in range(number_bytes):
        coding, length, left = _head_of(left)
        if length > len(left):
            raise BadPlanes(f"plane {place} ends after {len(left)} of {length} bytes")
        rotated[:, place] = np.frombuffer(_plane_in(left[:length], coding, numbers), dtype=np.uint8)
        left = left[length:]
    if left:
        raise BadPlanes(f"{len(left)} bytes after the last plane")
    words = rotated.view(f"<u{number_bytes}").reshape(-1)
    return ((words >> 1) | (words << (8 * number_bytes - 1))).tobytes()


def _bits_of(plane: NDArray[np.uint8]) -> float:
    """Estimate the entropy in bits per byte from an evenly spaced sample."""
    sample = plane[:: max(1, len(plane) // _SAMPLE)]
    counts = np.bincount(sample)
    shares = counts[counts > 0] / len(sample)
    return float(-np.sum(shares * np.log2(shares)))


def _deflated(plane: NDArray[np.uint8]) -> bytes:
    # Use Huffman coding only: searching noise for repetitions takes twice as long and finds none.
    coder = zlib.compressobj(1, zlib.DEFLATED, _RAW_DEFLATE, 9, zlib.Z_HUFFMAN_ONLY)
    return coder.compress(plane.data) + coder.flush()


def _head_of(content: memoryview) -> tuple[int, int, memoryview]:
    if len(content) < _HEAD.size:
        raise BadPlanes(f"{len(content)} bytes where a header of {_HEAD.size} is expected")
    first, length = _HEAD.unpack_from(content)
    return first, length, content[_HEAD.size :]


def _plane_in(coded: memoryview, coding: int, numbers: int) -> bytes | memoryview:
    if coding == _AS_IT_IS:
        plane: bytes | memoryview = coded
    elif coding == _DEFLATED:
        plane = _inflated(coded, numbers)
    else:
        raise BadPlanes(f"a plane with coding {coding}; expected 0 or 1")
    if len(plane) != numbers:
        raise BadPlanes(f"a plane of {len(plane)} bytes for {numbers} values")
    return plane


def _inflated(coded: memoryview, numbers: int) -> bytes:
    decoder = zlib.decompressobj(_RAW_DEFLATE)
    try:
        plane = decoder.decompress(coded, numbers + 1)  # the extra byte detects an oversized plane
    except zlib.error as error:
        raise BadPlanes(f"a plane is not a valid deflate stream: {error}") from None
    if len(plane) <= numbers and (not decoder.eof or decoder.unused_data):
        raise BadPlanes("a plane's deflate stream is truncated or has trailing data")
    if len(plane) > numbers:
        raise BadPlanes(f"a plane of more than {numbers} bytes for {numbers} values")
    return plane

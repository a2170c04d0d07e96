"""Direct serialization of chunk messages (a tag, a length and the bytes), which avoids protobuf's two copies.

UploadAdapterRequest and DownloadAdapterResponse hold raw bytes in field 1 or byte planes in field 2. Protobuf would
copy them into a message and out again. The messages built here are byte-identical to protobuf's. Messages of any other
form (unknown fields, several fields, non-canonical lengths) are left to protobuf.
"""

from dataclasses import dataclass, field
from io import BufferedIOBase, BytesIO, RawIOBase
from typing import Any

from raflora.common.transport import byte_planes

_TAG_PLAIN = 0x0A  # field 1, length-delimited
_TAG_PLANES = 0x12  # field 2, length-delimited
_LONGEST_LENGTH = 4  # bytes in a length varint; messages are far smaller than 256 MiB


@dataclass(frozen=True)
class Chunk:
    """A part of an adapter file, either raw or encoded as byte planes."""

    data: bytes | memoryview
    is_planes: bool = False
    message: bytes = field(default=b"", repr=False, compare=False)  # set if `data` was read directly into a message

    def __len__(self) -> int:
        """Return the size of the data on the wire."""
        return len(self.data)

    def plain(self) -> bytes | memoryview:
        """Return the raw bytes. Decoding planes is slow, so call this in a thread. Raises byte_planes.BadPlanes."""
        return byte_planes.decode(self.data) if self.is_planes else self.data


def message_of(chunk: Chunk) -> bytes:
    """Serialize a chunk as a message with a single field. As in protobuf, an empty chunk gives an empty message."""
    if chunk.message or not len(chunk):
        return chunk.message
    return b"".join((_head(chunk.is_planes, len(chunk)), chunk.data))


def read_chunk(file: RawIOBase | BufferedIOBase, size_bytes: int) -> Chunk:
    """Read up to `size_bytes` from a file directly into the buffer of a serialized message."""
    head = _head(False, size_bytes)
    buffer = BytesIO()  # the only writable buffer in Python that can be turned into bytes without a copy
    buffer.seek(len(head) + size_bytes - 1)
    buffer.write(b"\0")
    with buffer.getbuffer() as view:
        view[: len(head)] = head
        found_bytes = file.readinto(view[len(head) :]) or 0
        if found_bytes < size_bytes:
            return Chunk(bytes(view[len(head) : len(head) + found_bytes]))
    message = buffer.getvalue()
    return Chunk(memoryview(message)[len(head) :], message=message)


def parse_chunk(message_type: Any, message: bytes) -> Chunk:
    """Return the chunk in a serialized message, whose `planes` take precedence. Raises DecodeError."""
    if (chunk := chunk_in(message)) is not None:
        return chunk
    parsed = message_type.FromString(message)
    return Chunk(parsed.planes, is_planes=True) if parsed.planes else Chunk(parsed.data)


def chunk_in(message: bytes) -> Chunk | None:
    """Parse a message made by `message_of` without copying. Returns None for other forms, which need protobuf."""
    if len(message) < 2 or message[0] not in (_TAG_PLAIN, _TAG_PLANES):
        return None
    size_bytes = 0
    for position in range(1, min(len(message), 1 + _LONGEST_LENGTH)):
        byte = message[position]
        size_bytes |= (byte & 0x7F) << (7 * (position - 1))
        if byte <= 0x7F:
            is_canonical = byte and size_bytes == len(message) - position - 1
            data = memoryview(message)[position + 1 :]
            return Chunk(data, is_planes=message[0] == _TAG_PLANES) if is_canonical else None
    return None


def _head(is_planes: bool, size_bytes: int) -> bytes:
    """Encode the field tag and the length."""
    head = bytearray((_TAG_PLANES if is_planes else _TAG_PLAIN,))
    while size_bytes > 0x7F:
        head.append(0x80 | (size_bytes & 0x7F))
        size_bytes >>= 7
    head.append(size_bytes)
    return bytes(head)

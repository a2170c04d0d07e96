"""The messages that carry bytes, written and read without copying them twice: one field, a length, the bytes.

UploadAdapterRequest and DownloadAdapterResponse hold plain bytes in field 1, or the same as byte planes in field 2.
Protobuf copies them into a message and out of it again; what is made here is the same to the byte, and whatever does
not look like that (unknown fields, several fields, lengths written in another way) is left to protobuf.
"""

from dataclasses import dataclass, field
from io import BufferedIOBase, BytesIO, RawIOBase

from raflora.common.transport import byte_planes

_TAG_PLAIN, _TAG_PLANES = 0x0A, 0x12  # fields 1 and 2, length-delimited
_LONGEST_LENGTH = 4  # bytes of a length: messages are below 256 MiB by far


@dataclass(frozen=True)
class Chunk:
    """Some bytes of an adapter, as they are or as byte planes."""

    data: bytes | memoryview
    is_planes: bool = False
    message: bytes = field(default=b"", repr=False, compare=False)  # of these data, if they were read right into it

    def __len__(self) -> int:
        """Of the bytes as they travel."""
        return len(self.data)

    @classmethod
    def of_fields(cls, data: bytes, planes: bytes) -> "Chunk":
        """What a parsed message holds; with both fields the planes count."""
        return cls(planes, is_planes=True) if planes else cls(data)

    def plain(self) -> bytes | memoryview:
        """The bytes themselves. Raises byte_planes.BadPlanes; slow if they are planes, so call it in a thread."""
        return byte_planes.decode(self.data) if self.is_planes else self.data


def message_of(chunk: Chunk) -> bytes:
    """The message with this field and no other; without bytes it is empty, as protobuf writes it."""
    if chunk.message or not len(chunk):
        return chunk.message
    return b"".join((_head(chunk.is_planes, len(chunk)), chunk.data))


def read_chunk(file: RawIOBase | BufferedIOBase, size_bytes: int) -> Chunk:
    """The next so many bytes of a file, or as many as it has, read to where they lie in their message."""
    head = _head(False, size_bytes)
    room = BytesIO()  # hands out what it holds as bytes without a copy, which nothing else in Python can be written to
    room.seek(len(head) + size_bytes - 1)
    room.write(b"\0")
    with room.getbuffer() as view:
        view[: len(head)] = head
        found_bytes = file.readinto(view[len(head) :]) or 0
        if found_bytes < size_bytes:
            return Chunk(bytes(view[len(head) : len(head) + found_bytes]))
    message = room.getvalue()
    return Chunk(memoryview(message)[len(head) :], message=message)


def chunk_in(message: bytes) -> Chunk | None:
    """What `message_of` made the message of, not copied; None: it was made otherwise, protobuf must look at it."""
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
    """Tag and length."""
    head = bytearray((_TAG_PLANES if is_planes else _TAG_PLAIN,))
    while size_bytes > 0x7F:
        head.append(0x80 | (size_bytes & 0x7F))
        size_bytes >>= 7
    head.append(size_bytes)
    return bytes(head)

"""The hand-written chunk serializer matches protobuf byte for byte, and leaves unusual input to protobuf."""

from collections.abc import Callable
from io import BufferedReader, FileIO
from pathlib import Path

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from raflora.common.transport.chunk_message import Chunk, chunk_in, message_of, read_chunk
from raflora.common.transport.transfer import CHUNK_BYTES
from raflora.coordinator.servicers.streams import chunks_of_download, upload_chunk_of
from raflora.v1 import federation_pb2 as pb
from raflora.worker.agent.transport.wire_messages import download_chunk_of

_UNKNOWN_FIELD = b"\x3a\x01x"  # field 7


def by_protobuf(chunk: Chunk) -> bytes:
    data = bytes(chunk.data)
    message = pb.UploadAdapterRequest(planes=data) if chunk.is_planes else pb.UploadAdapterRequest(data=data)
    return message.SerializeToString()


@given(st.binary(max_size=300), st.booleans())
def test_a_message_is_what_protobuf_would_write_and_is_read_back(data: bytes, is_planes: bool) -> None:
    chunk = Chunk(data, is_planes)
    assert message_of(chunk) == message_of(Chunk(memoryview(data), is_planes)) == by_protobuf(chunk)
    for read in (upload_chunk_of, download_chunk_of):
        found = read(message_of(chunk))
        assert (bytes(found.data), found.is_planes) == (data, is_planes and data != b"")


@pytest.mark.parametrize("size", [1, 127, 128, 16_383, 16_384, 1 << 20, (1 << 21) - 1, 1 << 21])
def test_every_varint_width_of_the_length_matches_protobuf(size: int) -> None:
    chunk = Chunk(b"x" * size)
    message = message_of(chunk)
    assert message == by_protobuf(chunk)
    found = chunk_in(message)
    assert found is not None
    assert found.data == chunk.data


@given(st.binary(max_size=40))
def test_any_bytes_are_parsed_as_protobuf_parses_them(message: bytes) -> None:
    try:
        expected = pb.UploadAdapterRequest.FromString(message)
    except DecodeError:
        with pytest.raises(DecodeError):
            upload_chunk_of(message)
        return
    found = upload_chunk_of(message)
    assert bytes(found.data) == (expected.planes or expected.data)
    assert found.is_planes == (expected.planes != b"")


@pytest.mark.parametrize(
    "message",
    [
        b"",
        b"\x0a",
        b"\x0a\x00",
        b"\x0a\x03ab",  # truncated
        b"\x0a\x02abc",  # trailing data
        b"\x0a\x02ab" + _UNKNOWN_FIELD,
        _UNKNOWN_FIELD + b"\x0a\x02ab",
        b"\x0a\x82\x00ab",  # a length with a superfluous byte
        b"\x0a\x01a\x0a\x01b",  # twice
        b"\x0a\xff\xff\xff\xff\xff",
    ],
)
def test_non_canonical_messages_are_left_to_protobuf(message: bytes) -> None:
    assert chunk_in(message) is None


@pytest.mark.parametrize("size", [1, 127, 128, 16_384, (1 << 20) + 1])
@pytest.mark.parametrize("opened", [FileIO, lambda path: path.open("rb")])
def test_a_chunk_is_read_directly_into_its_message_buffer(
    tmp_path: Path, size: int, opened: Callable[[Path], FileIO | BufferedReader]
) -> None:
    content = bytes(range(251)) * (size // 251 + 1)
    (tmp_path / "blob").write_bytes(content[: size + 3])
    with opened(tmp_path / "blob") as file:
        whole, rest, nothing = (read_chunk(file, size if i == 0 else size + 3) for i in range(3))
    assert message_of(whole) == by_protobuf(Chunk(content[:size]))
    assert isinstance(whole.data, memoryview)
    assert whole.data.obj is message_of(whole)
    assert message_of(rest) == by_protobuf(Chunk(content[size : size + 3]))
    assert (len(rest), len(nothing), message_of(nothing)) == (3, 0, b"")


def test_a_chunk_is_not_copied_out_of_its_message() -> None:
    message = message_of(Chunk(b"factors"))
    found = chunk_in(message)
    assert found is not None
    assert isinstance(found.data, memoryview)
    assert found.data.obj is message


@pytest.mark.parametrize(("num_downloads", "most"), [(1, 2 << 20), (4, 2 << 20), (5, 1 << 20), (1000, 1 << 20)])
def test_chunks_are_larger_with_few_downloads_except_for_byte_planes(
    tmp_path: Path, num_downloads: int, most: int
) -> None:
    path = tmp_path / "blob"
    content = b"\x00\x00\x80\x3f" * 1_200_000
    path.write_bytes(content)
    offset = 4 << 18
    plain = list(chunks_of_download(path, pb.DownloadAdapterRequest(offset=offset), 4, num_downloads))
    assert b"".join(chunk.plain() for chunk in plain) == content[offset:]
    assert max(map(len, plain)) == most
    wanted = pb.DownloadAdapterRequest(offset=offset, encodings=[pb.CONTENT_ENCODING_BYTE_PLANES])
    planes = list(chunks_of_download(path, wanted, 4, num_downloads))
    assert b"".join(chunk.plain() for chunk in planes) == content[offset:]
    assert all(chunk.is_planes and len(chunk.plain()) <= CHUNK_BYTES for chunk in planes)

"""Streams of bytes over gRPC, in chunks that protobuf does not copy."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Generator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from raflora.common.errors import InvalidRequest
from raflora.common.transport import byte_planes
from raflora.common.transport.byte_planes import BadPlanes
from raflora.common.transport.chunk_message import Chunk, chunk_in, message_of, read_chunk
from raflora.common.transport.transfer import CHUNK_BYTES, chunks_of, pieces_of
from raflora.coordinator.service import Counters
from raflora.v1 import federation_pb2 as pb
from raflora.v1 import federation_pb2_grpc

FEW_DOWNLOADS = 4  # at once: so many may have larger chunks, which cost less each; three of them are held for a stream
LARGE_CHUNK_BYTES = 2 << 20  # well under gRPC's 4 MiB
_SERVICE = pb.DESCRIPTOR.services_by_name["FederationService"].full_name


def add_to_server(servicer: federation_pb2_grpc.FederationServiceServicer, server: grpc.aio.Server) -> None:
    """Serves a FederationService whose UploadAdapter takes chunks and whose DownloadAdapter gives them."""
    own: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
        "UploadAdapter": grpc.stream_unary_rpc_method_handler(
            servicer.UploadAdapter, upload_chunk_of, pb.UploadAdapterResponse.SerializeToString
        ),
        "DownloadAdapter": grpc.unary_stream_rpc_method_handler(
            servicer.DownloadAdapter, pb.DownloadAdapterRequest.FromString, message_of
        ),
    }
    # Of generic handlers the first that knows a method answers, and of registered ones the last; older releases of
    # grpcio ignore the registered ones.
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(_SERVICE, own),))
    federation_pb2_grpc.add_FederationServiceServicer_to_server(servicer, server)
    server.add_registered_method_handlers(_SERVICE, own)


def upload_chunk_of(message: bytes) -> Chunk:
    """The chunk in an UploadAdapterRequest. Raises DecodeError."""
    chunk = chunk_in(message)
    if chunk is None:
        parsed = pb.UploadAdapterRequest.FromString(message)
        chunk = Chunk.of_fields(parsed.data, parsed.planes)
    return chunk


async def data_of(
    chunks: AsyncIterator[Chunk], client_id: str, counters: Counters
) -> AsyncGenerator[bytes | memoryview, None]:
    """The bytes of an upload's chunks, which are counted as they came. Raises InvalidRequest."""
    # Nothing of a chunk is kept while the next one is waited for: a thousand senders may fall silent.
    async for chunk in chunks:
        counters.bytes_received += len(chunk.data)
        try:
            data = await asyncio.to_thread(chunk.plain) if chunk.is_planes else chunk.data
        except BadPlanes as error:
            raise InvalidRequest(f"client {client_id!r}: a chunk in byte planes: {error}") from None
        del chunk
        yield data
        del data


@dataclass(frozen=True)
class Wanted:
    """What a download is to send: the bytes of a file from an offset."""

    path: Path
    offset: int
    encodings: "Collection[pb.ContentEncoding]"  # that the caller understands


def chunks_of_download(wanted: Wanted, number_bytes: int, num_downloads: int) -> Generator[Chunk]:
    """As byte planes, of numbers of so many bytes, for who understands them; else as they are, larger for a few.

    Raises WrongOffset beyond its end, UnknownBlob if it is gone.
    """
    if pb.CONTENT_ENCODING_BYTE_PLANES in wanted.encodings:
        return _as_planes(wanted, number_bytes)
    piece_bytes = LARGE_CHUNK_BYTES if num_downloads <= FEW_DOWNLOADS else CHUNK_BYTES
    return pieces_of(wanted.path, wanted.offset, read_chunk, piece_bytes)


def _as_planes(wanted: Wanted, number_bytes: int) -> Generator[Chunk]:
    with closing(chunks_of(wanted.path, wanted.offset)) as content:
        for data in content:
            planes = byte_planes.encode(data, number_bytes)
            yield Chunk(data) if planes is None else Chunk(planes, is_planes=True)

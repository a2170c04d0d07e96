"""Byte streams over gRPC, in chunks that bypass protobuf's copying."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Generator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from raflora.common.errors import InvalidRequest
from raflora.common.transport import byte_planes
from raflora.common.transport.byte_planes import BadPlanes
from raflora.common.transport.chunk_message import Chunk, message_of, parse_chunk, read_chunk
from raflora.common.transport.transfer import CHUNK_BYTES, chunks_of, pieces_of
from raflora.coordinator.service import Counters
from raflora.v1 import federation_pb2 as pb
from raflora.v1 import federation_pb2_grpc

FEW_DOWNLOADS = 4  # up to this many concurrent downloads use large chunks, which are faster; a stream buffers three
LARGE_CHUNK_BYTES = 2 << 20  # well under gRPC's 4 MiB message limit
_SERVICE = pb.DESCRIPTOR.services_by_name["FederationService"].full_name
upload_chunk_of = partial(parse_chunk, pb.UploadAdapterRequest)


def add_to_server(servicer: federation_pb2_grpc.FederationServiceServicer, server: grpc.aio.Server) -> None:
    """Register a FederationService whose UploadAdapter and DownloadAdapter exchange Chunk objects."""
    handlers: dict[str, grpc.RpcMethodHandler[Any, Any]] = {
        "UploadAdapter": grpc.stream_unary_rpc_method_handler(
            servicer.UploadAdapter, upload_chunk_of, pb.UploadAdapterResponse.SerializeToString
        ),
        "DownloadAdapter": grpc.unary_stream_rpc_method_handler(
            servicer.DownloadAdapter, pb.DownloadAdapterRequest.FromString, message_of
        ),
    }
    # The first matching generic handler wins, but the last registered method handler does. Older releases of grpcio
    # ignore registered method handlers, so add both.
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(_SERVICE, handlers),))
    federation_pb2_grpc.add_FederationServiceServicer_to_server(servicer, server)
    server.add_registered_method_handlers(_SERVICE, handlers)


async def data_of(
    chunks: AsyncIterator[Chunk], client_id: str, counters: Counters
) -> AsyncGenerator[bytes | memoryview]:
    """Yield the decoded bytes of an upload's chunks and count their wire size. Raises InvalidRequest for a bad one."""
    # Release each chunk before waiting for the next, since a thousand senders may stall.
    async for chunk in chunks:
        counters.bytes_received += len(chunk.data)
        try:
            data = await asyncio.to_thread(chunk.plain) if chunk.is_planes else chunk.data
        except BadPlanes as error:
            raise InvalidRequest(f"client {client_id!r}: invalid byte planes in a chunk: {error}") from None
        del chunk
        yield data
        del data


def chunks_of_download(
    path: Path, wanted: pb.DownloadAdapterRequest, number_bytes: int, num_downloads: int
) -> Generator[Chunk]:
    """Yield a download's chunks, as byte planes of `number_bytes`-byte values if the caller supports them.

    Otherwise the chunks are raw, and larger when few downloads are running. Raises WrongOffset if the offset is past
    the end of the file, and UnknownBlob if the file no longer exists.
    """
    if pb.CONTENT_ENCODING_BYTE_PLANES in wanted.encodings:
        return _as_planes(path, wanted.offset, number_bytes)
    piece_bytes = LARGE_CHUNK_BYTES if num_downloads <= FEW_DOWNLOADS else CHUNK_BYTES
    return pieces_of(path, wanted.offset, read_chunk, piece_bytes)


def _as_planes(path: Path, offset: int, number_bytes: int) -> Generator[Chunk]:
    with closing(chunks_of(path, offset)) as content:
        for data in content:
            planes = byte_planes.encode(data, number_bytes)
            yield Chunk(data) if planes is None else Chunk(planes, is_planes=True)

"""Resumable download of the published adapter from the coordinator, verified by its digest.

Partial data is kept in a hidden file named after the digest, so that the next run resumes where this one stopped.
"""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from pathlib import Path

import grpc.aio
from safetensors import SafetensorError, safe_open

from raflora.cli.support.connection import Connection
from raflora.cli.support.errors import Failed
from raflora.common.errors import AdapterMismatch, InvalidRequest, Unavailable, UnknownBlob
from raflora.common.lora.adapter import Adapter, AdapterSpec, ModuleShape, TensorShape
from raflora.common.lora.codec import Layout, WireDtype, decode, name_of_lora_A, name_of_lora_B
from raflora.common.transport.connection import messages_of, reach
from raflora.common.transport.transfer import ExpectedBlob, PartFile, check_digest
from raflora.v1 import status_pb2, status_pb2_grpc

RETRY_SECONDS = (0.0, 1.0, 2.0, 4.0, 8.0)  # one delay per consecutive failure without progress; then give up
_WIRE_DTYPES = {"F32": WireDtype.FLOAT32, "BF16": WireDtype.BFLOAT16, "F16": WireDtype.FLOAT16}


async def fetch_adapter(
    connection: Connection, rank: int, *, beside: Path, best: bool = False, round: int = 0, initial: bool = False
) -> tuple[status_pb2.AdapterHeader, Adapter]:
    """Download the latest, best, initial or a round's adapter at `rank` (0: all), through a file next to `beside`.

    The caller must apply the scaling from the header.
    Raises Unavailable, CorruptTransfer, Failed, or the coordinator's error (NothingPublished, WrongRank).
    """
    wanted = partial(status_pb2.FetchAdapterRequest, lora_rank=rank, best=best, round=round, initial=initial)
    header = await fetch_header(connection, wanted())
    check_digest(header.digest, whose="published adapter")
    whole = beside.with_name(f".{beside.name}.{header.digest}")
    expected = ExpectedBlob(header.digest, header.size_bytes, whose="published adapter")
    failures = 0
    has_begun = False
    while True:
        part = PartFile(whole.with_name(whole.name + ".part"), expected)
        start = part.committed_bytes
        request = wanted(digest=header.digest, offset=start, starts_export=not has_begun)
        try:
            await _fill(part, connection, request)
            part.finish(whole)
            return header, _take_adapter(whole, header)
        except UnknownBlob:
            raise Failed("a newer adapter was published during the download; run the command again") from None
        except Unavailable:
            part.sync()
            has_begun = has_begun or part.committed_bytes > start
            failures = 1 if part.committed_bytes > start else failures + 1
            if failures > len(RETRY_SECONDS):
                raise
        finally:
            part.close()
        await asyncio.sleep(RETRY_SECONDS[failures - 1])


async def fetch_header(connection: Connection, request: status_pb2.FetchAdapterRequest) -> status_pb2.AdapterHeader:
    """Fetch only the adapter's header. The data is requested in a separate call, which can be retried."""
    request.header_only = True
    async with reach(connection) as channel, aclosing(_parts(channel, connection, request)) as parts:
        async for part in parts:
            if part.HasField("header"):
                return part.header
            break
    raise Failed(f"coordinator {connection.address} sent no header before the adapter")


async def _fill(part: PartFile, connection: Connection, request: status_pb2.FetchAdapterRequest) -> None:
    """Append the coordinator's chunks to the file. Each wait has a timeout, and the size bounds the number of waits."""
    offset = request.offset
    async with reach(connection) as channel, aclosing(_parts(channel, connection, request)) as messages:
        async for message in messages:
            part.append(offset, message.data)  # empty for a header message
            offset += len(message.data)


def _parts(
    channel: grpc.aio.Channel, connection: Connection, request: status_pb2.FetchAdapterRequest
) -> AsyncGenerator[status_pb2.FetchAdapterResponse]:
    return messages_of(status_pb2_grpc.StatusServiceStub(channel).FetchAdapter(request), connection)


def _take_adapter(path: Path, header: status_pb2.AdapterHeader) -> Adapter:
    """Decode the downloaded file and delete it. Raises Failed if it does not match its header."""
    try:
        return decode(path.read_bytes(), _layout_of(path, header), whose="published adapter")
    except (InvalidRequest, SafetensorError) as error:
        raise Failed(f"the adapter from the coordinator does not match its header: {error}") from None
    finally:
        path.unlink(missing_ok=True)


def _layout_of(path: Path, header: status_pb2.AdapterHeader) -> Layout:
    """Build the layout from the file's shapes and dtype and the header's names. `decode` validates against it."""
    with safe_open(path, framework="numpy") as file:
        slices = {name: file.get_slice(name) for name in file.keys()}  # noqa: SIM118 - not a mapping
        shapes = {name: tuple(found.get_shape()) for name, found in slices.items()}
        dtypes = {found.get_dtype() for found in slices.values()}
    if len(dtypes) != 1 or not dtypes <= _WIRE_DTYPES.keys():
        raise AdapterMismatch(f"found the dtypes {sorted(dtypes)}; expected exactly one of {sorted(_WIRE_DTYPES)}")
    modules = []
    for name in header.modules:
        lora_A = shapes.pop(name_of_lora_A(name), ())
        lora_B = shapes.pop(name_of_lora_B(name), ())
        if len(lora_A) != 2 or len(lora_B) != 2:
            raise AdapterMismatch(f"{name}: found lora_A {lora_A} and lora_B {lora_B}; expected two matrices")
        modules.append(ModuleShape(name, out_features=lora_B[0], in_features=lora_A[1]))
    tensors = [TensorShape(name, shape) for name, shape in shapes.items()]
    spec = AdapterSpec(tuple(modules), tuple(tensors))
    return Layout(spec, header.lora_rank, _WIRE_DTYPES[dtypes.pop()])

"""The benchmarks' TCP relay counts the bytes in both directions and closes open connections on exit."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing

import pytest

from benchmarks.common.relay import Way, relayed


@pytest.fixture
async def doubler() -> AsyncIterator[str]:
    """The address of a server that echoes its input twice."""

    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            while said := await reader.readline():
                writer.write(2 * said)

    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


async def test_the_relay_counts_both_directions_and_closes_open_connections_on_exit(doubler: str) -> None:
    there = Way()
    back = Way()
    callers = []
    async with asyncio.timeout(30):
        async with relayed(doubler, there=there, back=back, but_from=b"other") as address:
            for said in (b"ours\n", b"another's\n"):
                reader, writer = await asyncio.open_connection(*address.split(":"))
                callers.append((reader, writer))
                writer.write(said)
                assert await reader.readexactly(2 * len(said)) == 2 * said
        for reader, writer in callers:
            assert await reader.read() == b""
            writer.close()
    assert (there.passed_bytes, back.passed_bytes) == (5, 10)

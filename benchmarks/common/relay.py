"""A TCP relay that counts the transferred bytes and can limit the bandwidth."""

import asyncio
import math
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass

_PIECE_BYTES = 1 << 16
_BURST_SECONDS = 0.01  # allowed burst, because timers are too coarse for small messages


@dataclass
class Way:
    """One direction of a network link. Relays that use the same instance share its bandwidth."""

    bytes_per_second: float = math.inf
    passed_bytes: int = 0
    _free_at: float = 0.0

    async def carry(self, size_bytes: int) -> None:
        """Wait until these bytes have passed the link, after all bytes that were queued earlier."""
        now = time.monotonic()
        self._free_at = max(self._free_at, now) + size_bytes / self.bytes_per_second
        if self._free_at > now + _BURST_SECONDS:
            await asyncio.sleep(self._free_at - now - _BURST_SECONDS)
        self.passed_bytes += size_bytes


@asynccontextmanager
async def relayed(address: str, *, there: Way, back: Way, but_from: bytes = b"") -> AsyncIterator[str]:
    """Yield the address of a relay. Connections whose first bytes contain `but_from` are not counted or throttled.

    On exit, the relay closes all open connections, so that a failed benchmark does not wait for its clients.
    """
    (host, port) = address.rsplit(":", 1)
    connections = set[asyncio.Task[None]]()

    async def relay(caller: asyncio.StreamReader, to_caller: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError), closing(to_caller):
            server, to_server = await asyncio.open_connection(host, int(port))
            with closing(to_server):
                first = await caller.read(_PIECE_BYTES)  # in gRPC, HTTP and PostgreSQL the client sends first
                asking, answering = (Way(), Way()) if but_from and but_from in first else (there, back)
                await asking.carry(len(first))
                to_server.write(first)
                await asyncio.gather(_pipe(caller, to_server, asking), _pipe(server, to_caller, answering))

    def accept(caller: asyncio.StreamReader, to_caller: asyncio.StreamWriter) -> None:
        connection = asyncio.create_task(relay(caller, to_caller))
        connections.add(connection)
        connection.add_done_callback(connections.discard)

    with closing(await asyncio.start_server(accept, "127.0.0.1", 0)) as listener:
        try:
            yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        finally:
            for connection in connections:
                connection.cancel()
            await asyncio.gather(*connections, return_exceptions=True)


async def _pipe(source: asyncio.StreamReader, sink: asyncio.StreamWriter, way: Way) -> None:
    with suppress(ConnectionError), closing(sink):
        while piece := await source.read(_PIECE_BYTES):
            await way.carry(len(piece))
            sink.write(piece)
            await sink.drain()

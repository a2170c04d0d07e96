"""A TCP proxy between a test's client and server that injects network faults, down to an exact byte.

    async with FaultProxy(target) as line:
        connect(line.address)
        line.cut_after(Way.DOWN, 10_000)       # reset the connection after the 10,000th byte from the server
        line.hold(Way.UP); line.release()      # a partition: nothing is lost, because TCP would retransmit it
        line.lose(Way.DOWN)                    # discard bytes, so that responses never arrive
        line.delay(0.1)                        # add this many seconds of latency
        line.refuse(); line.heal()             # refuse new connections; remove all faults
        line.sent[Way.UP], line.lost[Way.DOWN], line.under_way[Way.UP], line.connections

The proxy handles bytes and connections, not HTTP/2; faults.answers works on single calls. Only the rate limit and the
delay depend on time.
"""

import asyncio
import socket
import struct
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from types import TracebackType
from typing import Self

READ_BYTES = 64 << 10
FLIGHT_BYTES = 4 << 20  # per direction of a connection; reading pauses while this much is in flight
# With this and nothing unsent, close() sends a reset; the other side sees its connection die, not end.
_RESET_ON_CLOSE = struct.pack("ii", 1, 0)


class Way(Enum):
    """Which way bytes go."""

    UP = "from the client to the target"
    DOWN = "from the target to the client"


class Cut(Enum):
    """How a connection ends."""

    RESET = "reset"  # RST: a process died, or a firewall dropped the connection
    END = "end"  # FIN: an orderly close in the middle of a transfer


class _Flow(Enum):
    OPEN = "comes through"
    HOLD = "is held"  # not read, so that the sender's buffers fill
    LOSE = "is lost"  # read and thrown away


@dataclass(eq=False)
class _Flight:
    """The bytes in flight in one direction of a connection. The reader limits them to FLIGHT_BYTES."""

    size_bytes: int = 0
    parts: asyncio.Queue[tuple[float, bytes]] = field(default_factory=asyncio.Queue)  # due when, by the loop's clock


@dataclass(eq=False)
class _Connection:
    """One client's connection and ours to the target."""

    writers: dict[Way, asyncio.StreamWriter]  # by where the bytes go
    readers: dict[Way, asyncio.StreamReader]
    flights: dict[Way, _Flight] = field(default_factory=lambda: {way: _Flight() for way in Way})
    tasks: list[asyncio.Task[None]] = field(default_factory=list)
    is_closed: bool = False

    def close(self, how: Cut) -> None:
        self.is_closed = True
        for writer in self.writers.values():
            if how is Cut.RESET:
                sock = writer.get_extra_info("socket")
                with suppress(OSError):  # the other side was first
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
                writer.transport.abort()
            else:
                writer.close()
        for task in self.tasks:
            if task is not asyncio.current_task():
                task.cancel()


class FaultProxy:
    """Forwards every connection to `target` ("host:port"). Faults apply to current and future connections."""

    def __init__(self, target: str) -> None:
        self.address = ""  # once it is entered
        self.connections = 0  # that were ever made
        self.sent = {way: 0 for way in Way}  # bytes that came through, over all connections
        self.lost = {way: 0 for way in Way}
        self._target = target
        self._open: set[_Connection] = set()
        self._flow = {way: _Flow.OPEN for way in Way}
        self._rate: dict[Way, float] = {}  # bytes a second
        self._delay: dict[Way, float] = {}  # seconds
        self._cuts: Counter[Way] = Counter()  # at which count of `sent`; 0: none
        self._cut_how = Cut.RESET
        self._refuses = False
        self._changed = asyncio.Condition()

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.address = f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._server.close()
        tasks = [task for connection in self._open for task in connection.tasks]
        self.cut()
        await asyncio.gather(*tasks, return_exceptions=True)
        await self._server.wait_closed()

    # ------------------------------------------------------------ faults

    def cut(self, how: Cut = Cut.RESET) -> None:
        """Close every open connection. New connections are still accepted."""
        for connection in list(self._open):
            connection.close(how)

    def cut_after(self, way: Way, size_bytes: int, how: Cut = Cut.RESET) -> None:
        """Close a connection once, after exactly this many more bytes in this direction."""
        self._cuts[way] = self.sent[way] + size_bytes
        self._cut_how = how

    def hold(self, *ways: Way) -> None:
        """Hold all bytes, as a network partition does. The default is both directions."""
        self._set(_Flow.HOLD, ways)

    def lose(self, *ways: Way) -> None:
        """Discard bytes. This corrupts the stream, so cut the connection before calling `heal`."""
        self._set(_Flow.LOSE, ways)

    def release(self, *ways: Way) -> None:
        """Lets bytes through again, those that were held first."""
        self._set(_Flow.OPEN, ways)

    def limit(self, way: Way, bytes_per_second: float) -> None:
        """Limit the bandwidth."""
        self._rate[way] = bytes_per_second

    def delay(self, seconds: float, *ways: Way) -> None:
        """Add latency, preserving order. A reset is not delayed. The default is both directions."""
        self._delay.update(dict.fromkeys(ways or tuple(Way), seconds))
        self._wake()

    def refuse(self) -> None:
        """Resets every new connection; those that are open stay."""
        self._refuses = True

    def heal(self) -> None:
        """Remove all faults. Counters, open connections and bytes in flight are kept."""
        self._refuses = False
        self._rate = {}
        self._delay = {}
        self._cuts.clear()
        self.release()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait until the condition on the counters holds. The test's timeout bounds the wait."""
        async with self._changed:
            await self._changed.wait_for(condition)

    @property
    def open_connections(self) -> int:
        """The number of open connections."""
        return len(self._open)

    @property
    def under_way(self) -> dict[Way, int]:
        """Bytes that were read and have not arrived, over all connections, right now."""
        return {way: sum(connection.flights[way].size_bytes for connection in self._open) for way in Way}

    # ------------------------------------------------------------ inside

    def _set(self, flow: _Flow, ways: tuple[Way, ...]) -> None:
        for way in ways or tuple(Way):
            self._flow[way] = flow
        self._wake()

    def _wake(self) -> None:
        task = asyncio.ensure_future(self._notify())
        self._waking = task  # the loop itself holds tasks only weakly

    async def _notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        connection = _Connection({Way.DOWN: writer}, {Way.UP: reader})
        if self._refuses:
            connection.close(Cut.RESET)
            return
        host, _, port = self._target.rpartition(":")
        try:
            connection.readers[Way.DOWN], connection.writers[Way.UP] = await asyncio.open_connection(host, int(port))
        except OSError:  # the target is unreachable, so the client sees a reset
            connection.close(Cut.RESET)
            return
        self.connections += 1
        self._open.add(connection)
        connection.tasks = [
            asyncio.create_task(half(connection, way)) for way in Way for half in (self._take_in, self._bring)
        ]
        await asyncio.gather(*connection.tasks, return_exceptions=True)
        connection.close(Cut.END)
        self._open.discard(connection)
        await self._notify()

    async def _take_in(self, connection: _Connection, way: Way) -> None:
        """Read one direction of a connection to its end, within the limit on bytes in flight."""
        reader = connection.readers[way]
        flight = connection.flights[way]
        data = b"?"
        try:
            while data:
                await self.until(lambda: self._flow[way] is not _Flow.HOLD and self._has_room(flight, way))
                data = await reader.read(READ_BYTES)
                flight.size_bytes += len(data)
                flight.parts.put_nowait((asyncio.get_running_loop().time() + self._delay.get(way, 0.0), data))
                await self._notify()
        except OSError:
            connection.close(Cut.RESET)

    def _has_room(self, flight: _Flight, way: Way) -> bool:
        # Without a delay, each part is delivered before the next is read, so backpressure reaches the sender.
        return flight.size_bytes < FLIGHT_BYTES if way in self._delay else not flight.size_bytes

    async def _bring(self, connection: _Connection, way: Way) -> None:
        """Forward each part when it is due, and propagate the end of the stream."""
        writer = connection.writers[way]
        flight = connection.flights[way]
        try:
            while not connection.is_closed:
                due, data = await flight.parts.get()
                if (seconds := due - asyncio.get_running_loop().time()) > 0:
                    await asyncio.sleep(seconds)
                await self.until(lambda: self._flow[way] is not _Flow.HOLD)
                if not data:
                    break
                await self._pass_on(connection, way, data)
                flight.size_bytes -= len(data)
                await self._notify()
            if writer.can_write_eof() and not connection.is_closed:
                writer.write_eof()
        except OSError:
            connection.close(Cut.RESET)

    async def _pass_on(self, connection: _Connection, way: Way, data: bytes) -> None:
        if self._flow[way] is _Flow.LOSE:
            self.lost[way] += len(data)
            return
        left = self._cuts[way] - self.sent[way] if self._cuts[way] else len(data) + 1
        writer = connection.writers[way]
        writer.write(data[:left])
        await writer.drain()
        self.sent[way] += len(data[:left])
        if way in self._rate:
            await asyncio.sleep(len(data) / self._rate[way])
        if len(data) >= left:
            self._cuts[way] = 0
            self.lost[way] += len(data) - left
            connection.close(self._cut_how)

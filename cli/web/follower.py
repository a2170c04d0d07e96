"""The dashboard's connection to the coordinator, shared by all browsers.

The follower holds one status stream, fetches rounds and clients as they change, and writes them to the DashboardState.
It reconnects indefinitely.
"""

import asyncio
import secrets
import sys
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import grpc
import grpc.aio

from raflora.cli.support.formatting import counted
from raflora.cli.web.history import History
from raflora.common.errors import RafloraError, Unavailable
from raflora.common.transport.channel import Tls, client_channel
from raflora.common.transport.leader_discovery import serving_address
from raflora.common.transport.wire_errors import error_from_status
from raflora.v1 import status_pb2 as pb
from raflora.v1.status_pb2_grpc import StatusServiceStub

if TYPE_CHECKING:
    from raflora.v1.status_pb2_grpc import StatusServiceAsyncStub

TIMEOUT_SECONDS = 30.0  # per call or message; the status stream sends a message at least every 10 s
FIRST_RETRY_SECONDS = 0.5
LONGEST_RETRY_SECONDS = 10.0
FINISHED_SECONDS = 5.0  # the polling interval for a finished federation
CLIENTS_SECONDS = 30.0  # the refresh interval of the client list while no client joins or leaves and no round finishes
MAX_PAGE = 100  # the coordinator's maximum page size
# Pages hold fewer rounds when there are many clients, so that no response is large or blocks the coordinator for long.
CONTRIBUTIONS_PER_PAGE = 1_000


@dataclass(frozen=True)
class CoordinatorEndpoint:
    """The coordinator's address and the credentials to connect with."""

    address: str
    tls: Tls | None  # None to connect without TLS
    identity: str = ""  # the folder that holds the files of `tls`, if one does


@dataclass
class DashboardState:
    """The dashboard's shared state."""

    status: pb.FederationStatus | None = None  # None until the coordinator is first reached
    heard_at: float = field(default_factory=time.monotonic)  # when the last status arrived
    trouble: str = "The coordinator has not responded yet."  # why no updates arrive; empty while connected
    clients: Sequence[pb.ClientSummary] = ()
    history: History = field(default_factory=History)
    past: str = field(default_factory=lambda: secrets.token_hex(4))  # changes when the history is reset
    version: int = 0  # incremented on every change
    data: pb.DataReport | None = None

    def hear(self, status: pb.FederationStatus) -> None:
        """Store the latest status and clear the connection error."""
        self.status = status
        self.heard_at = time.monotonic()
        self.trouble = ""
        self.version += 1

    def lose(self, why: str) -> None:
        """Record why the connection was lost. The last status is kept."""
        self.trouble = why
        self.version += 1

    def list_clients(self, clients: Sequence[pb.ClientSummary], data: pb.DataReport | None = None) -> None:
        """Replace the list of clients and their data report."""
        self.clients = clients
        self.data = data
        self.version += 1

    def begin_anew(self) -> None:
        """Reset the history because it no longer matches the coordinator's."""
        self.history = History()
        self.past = secrets.token_hex(4)
        self.version += 1


class Follower:
    """A client that mirrors the coordinator's status, rounds and clients into a DashboardState."""

    def __init__(self, source: CoordinatorEndpoint, board: DashboardState) -> None:
        self._source = source
        self._board = board
        self._status_changed = asyncio.Event()
        self._retry_seconds = FIRST_RETRY_SECONDS
        self._listed: tuple[object, ...] = ()  # the status values at the time the clients were last listed

    async def follow(self) -> None:
        """Follow the coordinator until canceled, reconnecting with exponential backoff."""
        while True:
            try:
                await self._follow_connection()
            except* (RafloraError, grpc.aio.AioRpcError, TimeoutError) as errors:
                self._report_disconnect(self._describe(_first_of(errors)))
            _end_if_cancelled()
            await asyncio.sleep(self._retry_seconds)
            self._retry_seconds = min(2 * self._retry_seconds, LONGEST_RETRY_SECONDS)

    async def _follow_connection(self) -> None:
        """Connect and follow the coordinator. Raises the error that ends the connection."""
        address = await serving_address(self._source.address, self._source.tls, TIMEOUT_SECONDS)
        async with (
            client_channel(address, self._source.tls) as channel,
            asyncio.TaskGroup() as group,
        ):
            stub = StatusServiceStub(channel)
            group.create_task(self._watch(stub))
            group.create_task(self._read(stub))

    async def _watch(self, stub: StatusServiceAsyncStub) -> None:
        """Store every status from the stream. Raises the error that ends the connection."""
        while True:
            is_over = False
            async for answer in _with_timeout(stub.WatchStatus(pb.WatchStatusRequest())):
                if self._board.trouble:
                    _print_status(f"connected to coordinator {self._source.address}")
                self._board.hear(answer.status)
                self._retry_seconds = FIRST_RETRY_SECONDS
                is_over = answer.status.phase == pb.PHASE_FINISHED
                self._status_changed.set()
            if not is_over:
                raise Unavailable(f"coordinator {self._source.address} has stopped")
            await asyncio.sleep(FINISHED_SECONDS)

    async def _read(self, stub: StatusServiceAsyncStub) -> None:
        """Fetch new rounds and clients whenever the status changes."""
        has_all = False
        while True:
            await self._status_changed.wait()
            self._status_changed.clear()
            if self._board.status is not None:
                await self._read_rounds(stub, self._board.status)
                await self._read_clients(stub, self._board.status)
            if not has_all:
                rounds = self._board.history.newest
                sites = len(self._board.clients)
                _print_status(f"read: {counted(rounds, 'round')}, {counted(sites, 'site')}")
                has_all = True

    async def _read_rounds(self, stub: StatusServiceAsyncStub, status: pb.FederationStatus) -> None:
        last = status.last_round
        if self._board.history.is_another_than(last):
            self._board.begin_anew()
        history = self._board.history
        if history.has(last):
            return
        size = max(1, min(MAX_PAGE, CONTRIBUTIONS_PER_PAGE // max(1, status.clients_known)))
        # Fetch the latest known round again, because it may have been evaluated since.
        more = last.round > history.newest
        after = max(0, history.newest - 1)
        while more:
            request = pb.ListRoundsRequest(page_size=size, after_round=after)
            page = await stub.ListRounds(request, timeout=TIMEOUT_SECONDS)
            for summary in page.rounds:
                history.add(summary)
                self._board.version += 1
                await asyncio.sleep(0)  # let the status stream make progress
            more = page.more and history.newest > after
            after = history.newest
        if last.round and not history.has(last) and last.round == history.newest:
            history.add(last)
            self._board.version += 1

    async def _read_clients(self, stub: StatusServiceAsyncStub, status: pb.FederationStatus) -> None:
        tick = asyncio.get_running_loop().time() // CLIENTS_SECONDS
        snapshot = (status.clients_known, status.clients_connected, status.last_round.round, tick)
        if snapshot == self._listed:
            return
        clients: list[pb.ClientSummary] = []
        more = True
        while more:
            after = clients[-1].client_id if clients else ""
            request = pb.ListClientsRequest(page_size=MAX_PAGE, after_client_id=after)
            page = await stub.ListClients(request, timeout=TIMEOUT_SECONDS)
            clients.extend(page.clients)
            more = page.more and len(page.clients) > 0
        data = await stub.GetDataReport(pb.GetDataReportRequest(), timeout=TIMEOUT_SECONDS)
        self._board.list_clients(clients, data.report)
        self._listed = snapshot

    def _report_disconnect(self, reason: str) -> None:
        if reason != self._board.trouble:
            _print_status(reason)
        self._board.lose(reason)

    def _describe(self, error: BaseException) -> str:
        """Return a readable message that explains why the connection ended."""
        if isinstance(error, grpc.aio.AioRpcError):
            trailing = {key: value for key, value in error.trailing_metadata() or () if isinstance(value, str)}
            return str(error_from_status(error.code().name, error.details() or "", trailing, self._source.address))
        return str(error) or f"coordinator {self._source.address} cannot be reached: the request timed out"


async def _with_timeout(
    call: grpc.aio.UnaryStreamCall[pb.WatchStatusRequest, pb.WatchStatusResponse],
) -> AsyncIterator[pb.WatchStatusResponse]:
    """Yield the messages of a stream. Raises TimeoutError if the next message does not arrive in time."""
    messages = aiter(call)
    try:
        while True:
            try:
                async with asyncio.timeout(TIMEOUT_SECONDS):  # wait_for may lose a cancellation
                    message = await anext(messages)
            except StopAsyncIteration:
                return
            yield message
    finally:
        call.cancel()


def _end_if_cancelled() -> None:
    """Re-raise a pending cancellation, which a TaskGroup drops when it exits with an error."""
    if (task := asyncio.current_task()) is not None and task.cancelling():
        raise asyncio.CancelledError


def _first_of(error: BaseException) -> BaseException:
    return _first_of(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


def _print_status(message: str) -> None:
    print(message, file=sys.stderr, flush=True)

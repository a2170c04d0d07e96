"""Operator commands: pause, resume, close-round, abort-round, evict and set-rank.

Each command makes one AdminService call and prints the resulting state of the federation.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated, Protocol

from cyclopts import Parameter
from cyclopts.types import UInt32

from raflora.cli.support.connection import Connection
from raflora.cli.support.formatting import plain
from raflora.common.transport.connection import reach
from raflora.v1 import admin_pb2, admin_pb2_grpc


async def pause(*, connection: Connection = Connection()) -> None:
    """Stop opening new rounds; the open round continues."""
    async with _admin(connection) as stub:
        _print(await stub.Pause(admin_pb2.PauseRequest(), timeout=connection.timeout_seconds))


async def resume(*, connection: Connection = Connection()) -> None:
    """Resume a paused federation, or start round 1 without waiting for invited sites."""
    async with _admin(connection) as stub:
        _print(await stub.Resume(admin_pb2.ResumeRequest(), timeout=connection.timeout_seconds))


async def close_round(round: UInt32, /, *, connection: Connection = Connection()) -> None:
    """Close the open round now, with the updates received so far."""
    request = admin_pb2.CloseRoundRequest(round=round)
    async with _admin(connection) as stub:
        _print(await stub.CloseRound(request, timeout=connection.timeout_seconds))


async def abort_round(round: UInt32, /, *, connection: Connection = Connection()) -> None:
    """Discard the updates of the open round and restart it."""
    request = admin_pb2.AbortRoundRequest(round=round)
    async with _admin(connection) as stub:
        _print(await stub.AbortRound(request, timeout=connection.timeout_seconds))


async def evict(
    client_id: str,
    /,
    *,
    reason: Annotated[str, Parameter(help="The reason to record for the eviction.")] = "",
    connection: Connection = Connection(),
) -> None:
    """Evict a client and drop its update for the open round."""
    request = admin_pb2.EvictClientRequest(client_id=client_id, reason=reason)
    async with _admin(connection) as stub:
        _print(await stub.EvictClient(request, timeout=connection.timeout_seconds))


async def set_rank(client_id: str, lora_rank: UInt32, /, *, connection: Connection = Connection()) -> None:
    """Change a client's rank, starting with the next round."""
    request = admin_pb2.SetClientRankRequest(client_id=client_id, lora_rank=lora_rank)
    async with _admin(connection) as stub:
        _print(await stub.SetClientRank(request, timeout=connection.timeout_seconds))


class _Explained(Protocol):
    """Any AdminService response."""

    explanation: str


@asynccontextmanager
async def _admin(connection: Connection) -> AsyncIterator["admin_pb2_grpc.AdminServiceAsyncStub"]:
    async with reach(connection) as channel:
        yield admin_pb2_grpc.AdminServiceStub(channel)


def _print(answer: _Explained) -> None:
    print(plain(answer.explanation) or "done")

"""Which of a federation's coordinators serves now."""

import asyncio

import grpc.aio
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from raflora.common.transport.channel import Tls, addresses_of, client_channel


async def serving_address(address: str, tls: Tls | None, timeout_seconds: float) -> str:
    """Of several coordinators the one that serves now; or else one that can say why nobody does, or the first."""
    first, *others = addresses_of(address)
    if not others:
        return first
    asked = [asyncio.create_task(_health(one, tls, timeout_seconds)) for one in (first, *others)]
    answering = ""
    try:
        for answer in asyncio.as_completed(asked):
            one, status = await answer
            if status == HealthCheckResponse.SERVING:
                return one
            answering = answering or (one if status is not None else "")
        return answering or first
    finally:
        for task in asked:
            task.cancel()


async def _health(address: str, tls: Tls | None, timeout_seconds: float) -> tuple[str, int | None]:
    """The address, and what the coordinator there says of itself; None if nobody answers."""
    async with client_channel(address, tls) as channel:
        try:
            answer = await HealthStub(channel).Check(HealthCheckRequest(), timeout=timeout_seconds)
        except grpc.aio.AioRpcError:
            return address, None
        return address, answer.status

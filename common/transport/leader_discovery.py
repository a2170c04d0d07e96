"""Discovery of the leader among a federation's coordinators."""

import asyncio

import grpc.aio
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub

from raflora.common.transport.channel import Tls, addresses_of, client_channel


async def serving_address(address: str, tls: Tls | None, timeout_seconds: float) -> str:
    """Return the leader's address, or else that of a coordinator that can explain why none leads, or else the first."""
    first, *others = addresses_of(address)
    if not others:
        return first
    checks = [asyncio.create_task(_health(candidate, tls, timeout_seconds)) for candidate in (first, *others)]
    answering = ""
    try:
        for answer in asyncio.as_completed(checks):
            candidate, status = await answer
            if status == HealthCheckResponse.SERVING:
                return candidate
            answering = answering or (candidate if status is not None else "")
        return answering or first
    finally:
        for task in checks:
            task.cancel()


async def _health(address: str, tls: Tls | None, timeout_seconds: float) -> tuple[str, int | None]:
    """Return the address and the health status of its coordinator, or None as the status if it does not respond."""
    async with client_channel(address, tls) as channel:
        try:
            answer = await HealthStub(channel).Check(HealthCheckRequest(), timeout=timeout_seconds)
        except grpc.aio.AioRpcError:
            return address, None
        return address, answer.status

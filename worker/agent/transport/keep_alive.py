"""Heartbeats of a worker that has joined but can neither poll nor work, so that no round goes on without it."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from raflora.common.errors import RafloraError
from raflora.worker.agent.messages import Progress
from raflora.worker.agent.transport.client import CoordinatorClient
from raflora.worker.agent.transport.retry import Clock

_MIN_PAUSE_SECONDS = 0.2


@asynccontextmanager
async def keep_alive(client: CoordinatorClient, clock: Clock, heartbeat_seconds: float | None) -> AsyncIterator[None]:
    """Send heartbeats while the block runs. `heartbeat_seconds` is None for a worker that has not joined."""

    async def beat() -> None:
        while heartbeat_seconds is not None:
            with suppress(RafloraError):  # the join that follows meets the same error, and handles it
                await client.heartbeat(0, Progress("loading"))
            await clock.sleep(max(_MIN_PAUSE_SECONDS, heartbeat_seconds))

    beating = asyncio.create_task(beat())
    try:
        yield
    finally:
        beating.cancel()
        await asyncio.gather(beating, return_exceptions=True)

"""Clients in one process use separate connections, so long polls do not block other clients' calls."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

from coordinators import BASE_MODEL, SPEC, config_of, serving

from raflora.common.transport.channel import MAX_CALLS_PER_CONNECTION
from raflora.common.version import PROTOCOL
from raflora.worker.agent.messages import JoinDetails, RankProfile
from raflora.worker.agent.transport.client import CoordinatorClient, Credentials
from raflora.worker.config import CoordinatorAddress

PATIENCE_SECONDS = 30.0  # an upper bound, shorter than the long polls


async def test_more_long_polls_than_one_connection_allows_do_not_block_another_client(tmp_path: Path) -> None:
    count = MAX_CALLS_PER_CONNECTION + 1
    config = config_of(tmp_path / "federation", rounds__min_clients=count + 2)
    async with serving(config) as address, AsyncExitStack() as stack:
        clients = [
            CoordinatorClient(CoordinatorAddress(address=address), Credentials(f"client-{i}", f"key-{i}", "0"))
            for i in range(count + 1)
        ]
        for client in clients:
            stack.push_async_callback(client.close)
            await client.join(JoinDetails(PROTOCOL, RankProfile(4, "cpu", 0, 100), BASE_MODEL, SPEC))

        polls = [asyncio.create_task(client.poll_task()) for client in clients[:-1]]
        async with asyncio.timeout(PATIENCE_SECONDS):
            # The last client's polls return at once, but only if they reach the coordinator.
            for _ in range(MAX_CALLS_PER_CONNECTION):
                assert not (await clients[-1].poll_task(wait_seconds=0.0)).tasks

        assert not any(poll.done() for poll in polls)
        for poll in polls:
            poll.cancel()
        await asyncio.gather(*polls, return_exceptions=True)

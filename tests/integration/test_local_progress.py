"""`raflora local` tells a site that withholds its steps from one that is stuck."""

import pytest
from coordinators import clients_of, config_of, observing, serving

from raflora.cli.one_machine.federation import STALL_SECONDS, RunRecord, _RunContext, _StatusPoller
from raflora.cli.support.errors import Failed
from raflora.worker.agent.messages import Progress


async def test_progress_without_step_counts_is_no_stall(tmp_path):
    config = config_of(tmp_path, rounds__min_clients=1)
    async with serving(config) as address, observing(address) as observer, clients_of(address, {"ada": 2}) as (ada,):
        task = await ada.fetch_task()
        poller = _StatusPoller(_RunContext(address, None, 1, 0, 0, 300), RunRecord("raflora", start_seconds=1), None)

        async def check_much_later(*, is_advancing):
            await ada.rpc.heartbeat(task.lease_token, Progress("scoring answers", is_advancing=is_advancing))
            poller._changed_at -= STALL_SECONDS + 1
            poller._check_progress(await observer.see())

        for _ in range(3):
            await check_much_later(is_advancing=True)
        with pytest.raises(Failed, match="no progress"):
            await check_much_later(is_advancing=False)

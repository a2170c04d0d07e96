"""`raflora stop` against a real coordinator and real workers, with a restart before the last round ends."""

import asyncio
import json
from pathlib import Path

import pytest
from coordinators import serving
from masking_sites import at_work, masking, stored
from statistics_trainer import COMMAND

from raflora.cli.main import main
from raflora.coordinator.federation.state import Phase

pytestmark = pytest.mark.search


@pytest.mark.parametrize("is_secure", [False, True])
async def test_a_stopped_run_ends_with_an_evaluated_adapter(tmp_path: Path, capsys, is_secure: bool) -> None:
    secure = {"aggregation__masked": is_secure, "aggregation__secure_reports": is_secure}
    config = masking(tmp_path, rounds__num_rounds=1000, rounds__evaluate_every=500, **secure)

    async def stop(address: str) -> tuple[int, str]:
        capsys.readouterr()
        code = await asyncio.to_thread(main, ["stop", "--coordinator", address, "--format", "json"])
        return code, capsys.readouterr().out

    published = asyncio.Event()
    loop = asyncio.get_running_loop()
    async with serving(config, on_published=lambda _: loop.call_soon_threadsafe(published.set)) as address:
        assert (await stop(address))[0] == 3
        async with at_work(tmp_path, address, trainer=COMMAND):
            await published.wait()
        code, printed = await stop(address)
    assert code == 0
    last = json.loads(printed[printed.index("{\n") : printed.rindex("\n}") + 2])["last_round"]
    async with serving(config) as address, at_work(tmp_path, address, trainer=COMMAND) as sites:
        await asyncio.gather(*sites.values())
    state = stored(config)
    assert (state.phase, state.round, state.best.round) == (Phase.FINISHED, last, last)

"""A coordinator with server momentum that restarts after any event publishes the same bytes."""

import shutil

from coordinators import NumpyClient, config_of, serving
from masking_sites import stored

from raflora.common.system import failpoints


def federation(folder, momentum=0.5):
    settings = {"rounds__num_rounds": 4, "rounds__min_clients": 1, "rounds__evaluate_every": 0}
    return config_of(folder, aggregation__momentum=momentum, store__keep_rounds=1, **settings)


async def final_adapter(config):
    async with serving(config) as address:
        client = NumpyClient(address, "ada", 4)
        await client.join()
        await client.work()
        await client.rpc.close()
    return stored(config).adapter_digest


async def test_a_restart_finds_the_earlier_adapter_although_only_one_round_is_kept(tmp_path):
    config = federation(tmp_path / "undisturbed")
    crashed = []

    def copy_state(step):
        if step == "round.publishing":
            crashed.append(federation(tmp_path / f"crash-{len(crashed)}"))
            shutil.copytree(config.state_dir, crashed[-1].state_dir, ignore=shutil.ignore_patterns("uploads", "*.part"))

    failpoints.arm(copy_state)
    try:
        expected = await final_adapter(config)
    finally:
        failpoints.arm(None)
    assert [await final_adapter(each) for each in crashed] == [expected] * 4
    assert await final_adapter(federation(tmp_path / "plain", momentum=0.0)) != expected

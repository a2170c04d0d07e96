"""`raflora set`, `raflora rollback` and automatic recovery against a real coordinator, with crashes in between."""

import asyncio
import json
import shutil
import tempfile
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest
from adjusted_federation import LAST, adjusted_settings, play
from coordinators import NumpyClient, clients_of, config_of, entries_of, global_adapter, observing, serving
from faults.enrollment import free_port
from masking_sites import at_work, masking, stored

from raflora.cli.main import main
from raflora.cli.results.origin import read_origin
from raflora.common.errors import ConfigError
from raflora.common.settings import load_settings
from raflora.common.system import failpoints
from raflora.coordinator.config import CoordinatorConfig
from raflora.v1 import admin_pb2, status_pb2
from raflora.worker.policy_config import SitePolicy

pytestmark = pytest.mark.search

RANKS = {"ada": 2, "bob": 4, "cem": 8}


async def raflora(*words: object) -> int:
    return await asyncio.to_thread(main, [str(word) for word in words])


async def train(clients: list[NumpyClient], rounds: int) -> None:
    for _ in range(rounds):
        for client in clients:
            await client.do(await client.fetch_task())


async def test_an_operator_changes_settings_rolls_back_and_exports(tmp_path: Path, capsys) -> None:
    config = config_of(tmp_path, rounds__num_rounds=9, store__keep_rounds=2)
    async with serving(config) as address, observing(address) as observer, clients_of(address, RANKS) as clients:
        at = ("--coordinator", address)
        await train(clients, 3)
        assert (await clients[0].fetch_task()).round == 4
        capsys.readouterr()
        assert await raflora("set", "training.learning_rate=3e-3", "training.local_epochs=2", *at) == 0
        assert "round 5 of 9 trains at learning rate 0.003, and round 9 at 0.0003; 2 epochs" in capsys.readouterr().out
        assert await raflora("rollback", 1, *at) == 3
        assert "round 1 is no longer kept (store.keep_rounds); the kept rounds are 2, 3" in capsys.readouterr().err
        second = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds[1].adapter_digest
        assert await raflora("rollback", 2, *at) == 0
        assert (await observer.see()).adapter_digest == second
        assert (await observer.fetch())[0].round == 2
        task = await clients[0].fetch_task()
        assert (task.round, task.attempt, task.plan.learning_rate, task.plan.local_epochs) == (4, 2, 3e-3, 2.0)
        assert (task.steps_changed, task.discarded_rounds, task.num_rounds) == (True, (3,), 10)
        await train(clients, 1)
        assert (await clients[0].fetch_task()).round == 5
        assert clients[0].received[4] == clients[0].received[3], "both rounds started from the adapter of round 2"
        capsys.readouterr()
        assert await raflora("status", *at) == await raflora("rounds", *at) == 0
        shown = capsys.readouterr().out
        assert "Rollback after round 3: the operator returned to the adapter of round 2, discarding round 3" in shown
        assert "Learning rate: 0.00255" in shown
        assert "discarded 3" in shown
        assert await raflora("export", tmp_path / "out", *at) == 0
    origin = read_origin(tmp_path / "out")
    assert (origin.round, len(origin.changes), sum(group.updates for group in origin.groups)) == (4, 2, 9)


@pytest.mark.parametrize(
    ("settings", "code", "message"),
    [
        (["training.learning_rate=0"], 3, "training.learning_rate = 0: Input should be greater than 0"),
        (["training.learning_rate=nan"], 3, "finite number"),
        (["training.batch_size=8", "training.decay=steep"], 3, "training.decay = steep"),
        (["training.local_steps=99999999999"], 3, "at most"),
        (["adapter.global_rank=4"], 3, "adapter.global_rank cannot be set while a federation runs; expected one of"),
        (["training.learning_rate"], 2, "expected KEY=VALUE"),
        ([], 2, "expected KEY=VALUE"),
    ],
)
async def test_a_wrong_setting_changes_nothing(tmp_path: Path, capsys, settings, code: int, message: str) -> None:
    config = config_of(tmp_path)
    async with serving(config) as address, clients_of(address, RANKS):
        before = entries_of(config)
        assert await raflora("set", *settings, "--coordinator", address) == code
        assert entries_of(config) == before
    assert message in capsys.readouterr().err


async def test_an_edited_rate_in_the_file_names_the_command(tmp_path: Path) -> None:
    async with serving(config_of(tmp_path)) as address, clients_of(address, RANKS):
        pass
    with pytest.raises(ConfigError, match=r"run `raflora set training.learning_rate=0.2`"):
        async with serving(config_of(tmp_path, training__learning_rate=0.2)):
            pass


async def test_the_first_round_after_a_rollback_has_no_momentum(tmp_path: Path) -> None:
    found = []
    for momentum in (0.0, 0.9):
        config = config_of(tmp_path / str(momentum), aggregation__momentum=momentum, rounds__num_rounds=3)
        async with serving(config) as address, observing(address) as observer, clients_of(address, RANKS) as clients:
            await train(clients, 3)
            await observer.finished()
            await observer.admin.RollBack(admin_pb2.RollBackRequest(round=2))
            await train(clients, 1)
            factors = global_adapter(config, (await observer.finished()).adapter_digest).modules["encoder.0.query"]
        found.append(factors.lora_B @ factors.lora_A)
    np.testing.assert_allclose(*found, atol=1e-5)


async def test_real_workers_follow_changes_under_secure_aggregation_as_far_as_their_policy_allows(
    tmp_path: Path, capsys
) -> None:
    config = masking(tmp_path, rounds__num_rounds=2)
    policies = {"ada": SitePolicy(max_learning_rate=1.0)}
    async with serving(config) as address, observing(address) as observer:
        async with at_work(tmp_path, address, policies):
            await observer.finished()
        assert await raflora("set", "training.local_steps=1", "--coordinator", address) == 3
        assert "secure aggregation needs at least" in capsys.readouterr().err
        changes = {"training.learning_rate": "0.75", "training.batch_size": "4", "rounds.num_rounds": "3"}
        await observer.admin.SetTraining(admin_pb2.SetTrainingRequest(settings=changes))
        for number in (1, 2):  # this trainer ignores the seed, and no site puts the same update into a second sum
            await observer.admin.RollBack(admin_pb2.RollBackRequest(round=number))
        async with at_work(tmp_path, address, {"ada": SitePolicy(max_learning_rate=0.5)}):
            last = (await observer.finished()).last_round
    assert (last.round, last.learning_rate, len(last.contributions)) == (3, 0.75, 4)
    assert "learning rate 0.75; at most 0.5" in stored(config).clients["ada"].last_failure


@pytest.mark.timeout(900)
async def test_a_crash_after_any_commit_gives_the_same_adapters(tmp_path: Path) -> None:
    """Copy the state after every commit, as a kill -9 would leave it, and play every copy to the end."""
    config = CoordinatorConfig.model_validate(adjusted_settings(tmp_path))
    crashed = []

    def copy_state(step: str) -> None:
        if step == "events.adopted":
            copy = Path(tempfile.mkdtemp(prefix=f"crash-{len(crashed)}-", dir=tmp_path)) / "state"
            with suppress(shutil.Error):  # another thread deleted a file meanwhile, so this is no state at one moment
                shutil.copytree(config.state_dir, copy, ignore=shutil.ignore_patterns("uploads", "*.part", "*-shm"))
                crashed.append(config.model_copy(update={"state_dir": copy}))

    failpoints.arm(copy_state)
    try:
        async with serving(config) as address:
            expected = await play(address)
    finally:
        failpoints.arm(None)
    assert [is_kept for *_, is_kept in expected] == [True, False, True, False, True, True]
    assert (len(expected), expected[2][1]) == (LAST, pytest.approx(expected[1][1] / 2))
    assert len(crashed) >= 50
    for each in crashed:
        async with serving(each) as address:
            assert await play(address) == expected, each.state_dir


async def test_the_settings_of_init_wait_for_a_site_that_holds_a_token(tmp_path: Path, capsys) -> None:
    folder = tmp_path / "fed"
    port = free_port()
    assert await raflora("init", folder, "--name", "localhost", "--port", port, "--no-secure-aggregation") == 0
    written = load_settings(CoordinatorConfig, folder / "federation.toml")
    assert (written.recovery.max_rollbacks, written.recovery.usual_learning_rate) == (3, written.training.learning_rate)
    for name in ("ada", "bob", "cem"):
        assert await raflora("site", "add", name, "--folder", folder, "--out", tmp_path / f"{name}.token") == 0
    tokens = {name: (tmp_path / f"{name}.token").read_text().strip() for name in ("ada", "bob", "cem")}
    config = config_of(tmp_path, adapter__global_rank=4).model_copy(
        update={"server": written.server, "rounds": written.rounds.model_copy(update={"num_rounds": 1})}
    )

    async def status() -> dict:
        capsys.readouterr()
        assert await raflora("status", "--identity", folder / "operator", "--format", "json") == 0
        out = capsys.readouterr().out
        return json.JSONDecoder().raw_decode(out[out.index('{\n  "') :])[0]

    async with serving(config) as address, at_work(tmp_path, address, tokens=tokens, names=("ada", "bob")):
        while (found := await status())["clients_connected"] < 2:
            pass  # each call blocks until its response arrives
        assert found["explanation"].startswith("round 1 waits up to 10 min for invited sites: cem; 2 are active")
        async with at_work(tmp_path, address, tokens=tokens, names=("cem",)) as late:
            await late["cem"]
    assert [each.client_id for each in stored(config).history[0].contributions] == ["ada", "bob", "cem"]

"""A group of two real trainer processes trains, evaluates and takes part in a federation like a single process."""

import os
import re
import sys
from pathlib import Path

import pytest
from coordinators import config_of, observing, serving
from group_bench import OTHER_RANK, PLANS, bench_of, site
from safetensors.numpy import load_file
from tiny_models import LLAMA_ORDER, SIDES, VIT_ORDER

from raflora.simulation.presets import preset_settings
from raflora.v1 import status_pb2
from raflora.worker.adapter_files.model_record import record_in
from raflora.worker.agent.run import work
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import CoordinatorAddress, LaunchConfig

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


@pytest.mark.nightly
async def test_two_processes_train_and_evaluate_like_one(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    # A micro-batch of 3 does not divide a per-process batch of 2 or 4, so 2 or 1 is used.
    images, texts = (
        site(tmp_path / order.task, order, batch_size=3, checkpoint_seconds=0) for order in (VIT_ORDER, LLAMA_ORDER)
    )
    sharded = texts.model_copy(update={"launch": LaunchConfig(processes=2, shard_base=True)})
    trainer = TrainerProcess(600, launch=LaunchConfig(processes=2))

    try:
        bench = await bench_of(trainer, tmp_path, images, VIT_ORDER)
        await bench.check_taught(PLANS[1])
        await bench.check_refusals_and_a_stop()
        await bench.check_measured()

        whole = await bench_of(trainer, tmp_path, texts, LLAMA_ORDER)
        await whole.check_taught(PLANS[1])
        await whole.check_measured()
        assert "the frozen base is sharded" not in capfd.readouterr().err

        bench = await bench_of(trainer, tmp_path, sharded, LLAMA_ORDER, whole.alone)
        shares = re.findall(r"the frozen base is sharded .* of=(\d+) .* weights_here=(\d+)", capfd.readouterr().err)
        assert [int(every) / int(here) for every, here in shares] == [2, 2]
        await bench.check_taught(PLANS[1], OTHER_RANK)
        await bench.check_resumed()
        await bench.check_refusals_and_a_stop()
        await bench.check_measured()
    finally:
        await trainer.stop()


@pytest.mark.search
@pytest.mark.parametrize(
    ("method", "shard_base", "handed_out"),
    [
        pytest.param("raflora", False, {}, marks=pytest.mark.nightly),
        pytest.param("raflora", False, {"download": "whole", "core": True}, marks=pytest.mark.nightly),
        ("raflora", True, {"download": "whole", "core": True}),
        pytest.param("core", True, {}, marks=pytest.mark.nightly),
    ],
)
async def test_a_group_takes_part_in_a_federation_as_one_client(method, shard_base, handed_out, tmp_path: Path) -> None:
    config = config_of(
        tmp_path / "coordinator",
        model={"base_model": "vit", "task": "image-classification", "labels": list(SIDES)},
        adapter={"target_modules": ["q_proj", "v_proj"], "global_rank": 8, **handed_out},
        rounds__num_rounds=2,
        rounds__min_clients=1,
        rounds__evaluate_every=1,
        rounds__finish_in="0.001s" if shard_base else "off",
        training={"learning_rate": 1e-2, "local_steps": 9, "batch_size": 4},
        aggregation={"method": method},
    )
    async with serving(config) as address, observing(address) as observer:
        where = CoordinatorAddress(address=address)
        launch = LaunchConfig(processes=2, shard_base=shard_base)
        ada = site(tmp_path / "ada", name="ada", coordinator=where, launch=launch)
        ada.state_dir.mkdir()
        await work(ada)
        rounds = (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds
    assert len(rounds) == 2
    assert all(summary.energy > 0 for summary in rounds), "the adapter was trained"
    sent = [(one.num_examples, one.steps) for summary in rounds for one in summary.contributions]
    assert sent == [(16, 4) if shard_base else (21, 0)] * 2, "a group that runs out of time stops together"


@pytest.mark.nightly
@pytest.mark.parametrize("shard_base", [False, True])
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
async def test_a_group_takes_the_steps_of_one_process(optimizer, shard_base, tmp_path: Path) -> None:
    async def energy_with(launch: LaunchConfig) -> float:
        folder = tmp_path / str(launch.processes)
        folder.mkdir()
        written = preset_settings("init", "causal-lm" if optimizer == "muon" else "seq2seq", 8)
        config = config_of(
            folder / "coordinator",
            model={"base_model": "llama", "task": "causal-lm"},
            adapter={**written["adapter"], "target_modules": ["v_proj"], "wire_dtype": "float32"},
            training={**written["training"], "batch_size": 2},  # so that the epoch has parts
            rounds__num_rounds=2 if written["training"].get("optimizer") == "muon" else 1,  # it carries an error
            rounds__min_clients=1,
        )
        async with serving(config) as address, observing(address) as observer:
            where = CoordinatorAddress(address=address)
            ada = site(folder / "ada", LLAMA_ORDER, coordinator=where, launch=launch, home="off")
            ada.state_dir.mkdir()
            await work(ada)
            if config.training.replay:
                assert len(load_file(ada.state_dir / "replay.safetensors")["tokens"]) > 1
                assert record_in(ada.state_dir / "adapter").retention
            return (await observer.status.ListRounds(status_pb2.ListRoundsRequest())).rounds[-1].energy

    alone = await energy_with(LaunchConfig())
    assert await energy_with(LaunchConfig(processes=2, shard_base=shard_base)) == pytest.approx(alone, rel=1e-3)

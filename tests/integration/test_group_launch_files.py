"""The FSDP and DeepSpeed options of an accelerate file are applied, and the factors match a single process's."""

import json
import os
import re
import sys
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

import pytest
import yaml
from group_bench import OTHER_RANK, PLANS, RANK, Alone, Bench, bench_of, site
from tiny_models import LLAMA_ORDER

from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import LaunchConfig, WorkerConfig
from raflora.worker.distributed.accelerate_file import apply_launch_options

pytestmark = [pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(600)]

TWO = {"num_processes": 2, "num_machines": 1, "machine_rank": 0}
LAYERS = 2
BASE = 41_120  # of the tiny Llama: layers, and frozen weights


@pytest.fixture(autouse=True)
def environment(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")


def launched_by(config: WorkerConfig, path: Path, **content: object) -> WorkerConfig:
    path.write_text(yaml.safe_dump(TWO | content))
    return apply_launch_options(config.model_copy(update={"launch": LaunchConfig(accelerate_config=path)}))[0]


FSDP: Mapping[str, tuple[Mapping[str, object], tuple[int, int]]] = {
    # name: (file content, (number of FSDP units, number of processes that share a weight))
    "by class, gathered until the backward pass": (
        {
            "fsdp_config": {
                "fsdp_version": 2,
                "fsdp_auto_wrap_policy": "TRANSFORMER_BASED_WRAP",
                "fsdp_transformer_layer_cls_to_wrap": "LlamaMLP,LlamaDecoderLayer",
                "fsdp_reshard_after_forward": False,
                "fsdp_activation_checkpointing": True,
            }
        },
        (1 + 2 * LAYERS, 2),
    ),
    "by size, in main memory": (
        {
            "fsdp_config": {
                "fsdp_auto_wrap_policy": "SIZE_BASED_WRAP",
                "fsdp_min_num_params": 3000,
                "fsdp_offload_params": True,
            }
        },
        (2 + 2 * LAYERS, 2),
    ),
    "all at once, and whole on each machine": (
        {
            "num_machines": 2,
            "fsdp_config": {"fsdp_sharding_strategy": "HYBRID_SHARD", "fsdp_auto_wrap_policy": "NO_WRAP"},
        },
        (1, 1),
    ),
}


async def check(bench: Bench) -> None:
    await bench.check_taught(PLANS[1])
    await bench.check_measured()
    await bench.check_taught(PLANS[1], OTHER_RANK)


@pytest.mark.nightly
async def test_the_fsdp_options_of_a_launch_file_are_applied(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    texts = site(tmp_path / "texts", LLAMA_ORDER, batch_size=3)  # so one process makes more passes when it evaluates
    alone = Alone.found(texts, LLAMA_ORDER, [(RANK, PLANS[1]), (OTHER_RANK, PLANS[1])])
    trainer = TrainerProcess(600, launch=LaunchConfig(processes=2))
    try:
        for name, (content, (units, sharers)) in FSDP.items():
            config = launched_by(texts, tmp_path / f"{name}.yaml", distributed_type="FSDP", **content)
            await check(await bench_of(trainer, tmp_path, config, LLAMA_ORDER, alone))
            shown = capfd.readouterr().err
            said = re.findall(r"is sharded +by=fully_shard .* of=(\d+) .* units=(\d+) weights_here=(\d+)", shown)
            assert [(int(of), int(cut), int(of) / int(here)) for of, cut, here in said] == [(BASE, units, sharers)] * 2
        await check_that_the_trainers_take_it(trainer, texts.model_copy(update={"batch_size": None}), tmp_path, alone)
        assert capfd.readouterr().err.count("the optimizer's state is not divided") == 1, "only process 0 logs it"
    finally:
        await trainer.stop()


async def check_that_the_trainers_take_it(
    trainer: TrainerProcess, config: WorkerConfig, folder: Path, alone: Alone
) -> None:
    """Check that settings from the launch file reach the training processes if worker.toml leaves them unset."""
    own = folder / "stage-2.json"
    own.write_text(json.dumps({"zero_optimization": {"stage": 2}, "train_micro_batch_size_per_gpu": 1}))
    block = {"deepspeed_config_file": str(own)}
    config = launched_by(config, folder / "stage-2.yaml", distributed_type="DEEPSPEED", deepspeed_config=block)
    trained = await (await bench_of(trainer, folder, config, LLAMA_ORDER, alone)).teach(PLANS[1])
    assert trained.metrics["micro_batch"] == 1


@pytest.mark.skipif(find_spec("deepspeed") is None, reason="DeepSpeed is not installed: make test-deepspeed")
async def test_stage_3_of_deepspeed_shards_the_frozen_base(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    texts = site(tmp_path / "texts", LLAMA_ORDER, batch_size=3)  # so one process makes more passes when it evaluates
    alone = Alone.found(texts, LLAMA_ORDER, [(RANK, PLANS[0]), (RANK, PLANS[1]), (OTHER_RANK, PLANS[1])])
    checkpointing = texts.model_copy(update={"model": texts.model.model_copy(update={"gradient_checkpointing": True})})
    trainer = TrainerProcess(600, launch=LaunchConfig(processes=2))
    try:
        for start, zero in (
            (texts, {"stage3_param_persistence_threshold": 0, "stage3_prefetch_bucket_size": 5000}),
            (checkpointing, {"offload_param": {"device": "cpu"}}),
        ):
            own = tmp_path / f"{len(zero)}.json"
            own.write_text(json.dumps({"zero_optimization": {"stage": 3, **zero}, "train_batch_size": "auto"}))
            block = {"deepspeed_config_file": str(own)}
            config = launched_by(
                start, tmp_path / f"{len(zero)}.yaml", distributed_type="DEEPSPEED", deepspeed_config=block
            )
            bench = await bench_of(trainer, tmp_path, config, LLAMA_ORDER, alone)
            await check(bench)
            said = re.findall(r"is sharded +by=DeepSpeed .* of=(\d+) .* weights_here=(\d+)", capfd.readouterr().err)
            assert said == [(str(BASE), str(BASE // 2))] * 2
        await bench.check_refusals_and_a_stop()
    finally:
        await trainer.stop()

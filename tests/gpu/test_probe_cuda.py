"""Dry runs on a CUDA device: memory as a function of rank, recovery from out-of-memory errors, and `raflora probe`."""

import json
import sys
from pathlib import Path

import pytest
from coordinators import settings_of, to_toml
from tiny_models import MOODS

from raflora.cli.main import main
from raflora.worker.agent.profiling.measurement import Measurement, fit_memory, read_probe
from raflora.worker.agent.supervision.process import TaskFailed
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.trainer_protocol import DryRun, ModelOrder

pytestmark = [pytest.mark.gpu, pytest.mark.torch, pytest.mark.slow, pytest.mark.timeout(600)]
torch = pytest.importorskip("torch")
if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

WIDTH = 8192
ORDER = ModelOrder("feature-classification", MOODS, ("projection",), (), 8, 1)
TRAINER = (sys.executable, "-m", "raflora.worker.trainer")


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    from raflora.worker.trainer.tasks.features import FeatureClassifier, FeatureConfig  # noqa: PLC0415 # torch is there by now

    folder = tmp_path_factory.mktemp("wide")
    config = FeatureConfig(  # type: ignore[call-arg] # the number of labels is every configuration's
        hidden_size=WIDTH, num_hidden_layers=0, num_labels=len(MOODS)
    )
    FeatureClassifier(config).save_pretrained(folder)
    return folder


def dry_run(model: Path, rank: int) -> DryRun:
    config = WorkerConfig(
        model=ModelConfig(path=str(model), device="cuda", offline=True), data=DataConfig(train="none")
    )
    return DryRun(config.model_dump_json(), ORDER, rank, micro_batch=4, steps=5)


async def test_peak_memory_is_a_straight_line_over_the_rank(model: Path) -> None:
    trainer = TrainerProcess(600, TRAINER)
    try:
        found = [(rank, await trainer.dry_run(dry_run(model, rank), lambda _: None)) for rank in (256, 1024, 4096)]
    finally:
        await trainer.stop()
    line = fit_memory(
        [
            Measurement(lora_rank=rank, micro_batch=4, peak_bytes=done.peak_bytes, seconds_per_step=1.0)
            for rank, done in found
        ]
    )
    # Per rank: two factors of WIDTH values, each with a weight, a gradient and two moments. A step copies some.
    at_least = 2 * WIDTH * 4 * 4
    assert at_least <= line.bytes_per_rank <= 2 * at_least
    # torch reserves in blocks of up to 20 MiB.
    assert line.deviation < 0.1
    assert found[0][1].memory_bytes == torch.cuda.get_device_properties(0).total_memory


async def test_an_out_of_memory_costs_one_measurement(model: Path) -> None:
    # The trainer uses the first GPU, but an earlier test may have changed this process's current device.
    free_bytes, _ = torch.cuda.mem_get_info(0)
    # What is left holds rank 8 (0.3 GiB) beside the CUDA context of any GPU, but not rank 8192 (2 GiB more).
    taken = torch.empty(free_bytes - (3 << 29), dtype=torch.uint8, device="cuda:0")
    trainer = TrainerProcess(600, TRAINER)
    try:
        with pytest.raises(TaskFailed) as caught:
            await trainer.dry_run(dry_run(model, WIDTH), lambda _: None)
        assert caught.value.word == "out_of_memory"
        assert (await trainer.dry_run(dry_run(model, 8), lambda _: None)).peak_bytes > 0
    finally:
        await trainer.stop()
        del taken
        torch.cuda.empty_cache()


def test_the_command_proposes_a_rank_for_this_gpu(
    model: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    federation = tmp_path / "federation.toml"
    worker = tmp_path / "worker.toml"
    asked = settings_of(
        tmp_path / "coordinator",
        model__task="feature-classification",
        model__labels=list(MOODS),
        adapter__target_modules=["projection"],
        adapter__modules_to_save=[],
        adapter__global_rank=64,
    )
    federation.write_text(to_toml(asked))
    settings = {
        "state_dir": str(tmp_path / "state"),
        "model": {"path": str(model), "device": "cuda", "offline": True},
        "data": {"train": "none.jsonl"},
    }
    worker.write_text(to_toml(settings))
    assert main(["probe", "--config", str(worker), "--federation", str(federation), "--format", "json"]) == 0
    assert json.loads(capsys.readouterr().out)["proposal"]["lora_rank"] == 64
    probe = read_probe(tmp_path / "state" / "probe.json")
    assert probe is not None
    assert probe.device.startswith("cuda")


def test_a_small_share_of_the_gpu_gets_the_global_rank_by_offloading(
    model: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    federation = tmp_path / "federation.toml"
    worker = tmp_path / "worker.toml"
    task = {"model__task": "feature-classification", "model__labels": list(MOODS), "training__batch_size": 1}
    adapter = {"adapter__target_modules": ["projection"], "adapter__modules_to_save": [], "adapter__global_rank": 128}
    federation.write_text(to_toml(settings_of(tmp_path / "coordinator", **task, **adapter)))
    own = {"path": str(model), "device": "cuda", "offline": True, "gradient_checkpointing": False}
    worker.write_text(to_toml({"state_dir": str(tmp_path / "state"), "model": own, "data": {"train": "none.jsonl"}}))
    command = ["probe", f"--config={worker}", f"--federation={federation}", "--levels=8,128", "--format=json"]
    command += ["--steps=3"]
    assert main(command) == 0
    roomy = json.loads(capsys.readouterr().out)
    low, high = (level["peak_bytes"] for level in roomy["levels"])
    assert main([*command, f"--memory-share={(low + 3 * high) / 4 / roomy['memory_bytes']}"]) == 0
    tight = json.loads(capsys.readouterr().out)
    assert [(each["proposal"]["lora_rank"], each["proposal"]["offload"]) for each in (roomy, tight)] == [
        (128, "none"),
        (128, "optimizer"),
    ]
    assert any(line.startswith("offloading: main memory holds") for line in tight["advice"])

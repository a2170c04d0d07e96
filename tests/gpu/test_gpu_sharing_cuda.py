"""GPU time-sharing between two federations releases the memory at each switch. Skipped without a GPU."""

from pathlib import Path

import pytest

from raflora.simulation.data.digits import BASE_FOLDER, LABELS, sites_for, write_jsonl
from raflora.worker.agent.gpu_sharing.devices import devices_of
from raflora.worker.agent.gpu_sharing.scheduler import DeviceScheduler
from raflora.worker.agent.supervision.supervisor import TrainerProcess
from raflora.worker.config import DataConfig, ModelConfig, TurnsConfig, WorkerConfig
from raflora.worker.trainer_protocol import Load, ModelOrder

pytestmark = [pytest.mark.gpu, pytest.mark.torch, pytest.mark.slow]
torch = pytest.importorskip("torch")
if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)


async def test_the_memory_is_free_when_the_next_worker_acquires_the_gpu(tmp_path: Path) -> None:
    write_jsonl(sites_for(["site"])["site"], tmp_path / "train.jsonl")
    lungs, eyes = (
        WorkerConfig(
            rank=8,
            state_dir=tmp_path / name,
            model=ModelConfig(path=str(BASE_FOLDER), device="cuda", offline=True),
            data=DataConfig(train=str(tmp_path / "train.jsonl")),
            turns=TurnsConfig(folder=tmp_path / "turns"),
        )
        for name in ("lungs", "eyes")
    )
    first, second = (TrainerProcess(600, turns=DeviceScheduler(config)) for config in (lungs, eyes))
    free_bytes, _ = torch.cuda.mem_get_info(0)
    order = ModelOrder("image-classification", LABELS, ("all-linear",), (), 8, 0)
    try:
        await first.load(Load(lungs.model_dump_json(), order, "lungs"))
        [device] = await devices_of(eyes)
        holder = device.queue.holder()
        assert holder is not None
        assert (device.kind, holder.federation) == ("GPU", "lungs")
        assert torch.cuda.mem_get_info(0)[0] < free_bytes
        async with second.turn("train"):
            assert torch.cuda.mem_get_info(0)[0] >= free_bytes
    finally:
        await first.stop()
        await second.stop()

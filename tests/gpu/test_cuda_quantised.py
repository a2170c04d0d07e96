"""Quantized base models on the first and the last CUDA device, and real out-of-memory errors."""

import json
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("bitsandbytes")

from tiny_models import PLAN, VIT_ORDER, random_adapter, same, save_vit, side_images  # noqa: E402

from raflora.worker.config import DataConfig, ModelConfig  # noqa: E402
from raflora.worker.data.loading import load_data  # noqa: E402
from raflora.worker.trainer.model.adapter import load_model, read_adapter, write_adapter  # noqa: E402
from raflora.worker.trainer.out_of_memory import MicroBatch, OutOfMemory  # noqa: E402
from raflora.worker.trainer.training import train  # noqa: E402
from raflora.worker.trainer.training_options import TrainingOptions  # noqa: E402

# Show the warnings that libraries emit on a GPU: bitsandbytes warns about layers as narrow as these.
pytestmark = [pytest.mark.gpu, pytest.mark.torch, pytest.mark.filterwarnings("default")]

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)


@pytest.mark.parametrize("bits", ["4bit", "8bit"])
@pytest.mark.parametrize("number", sorted({0, torch.cuda.device_count() - 1}))
def test_a_quantized_base_model_stays_and_trains_on_the_named_device(tmp_path: Path, bits: Any, number: int) -> None:
    folder = save_vit(tmp_path)
    (folder / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(16)))
    device = f"cuda:{number}"
    model = load_model(
        ModelConfig(path=str(folder), device=device, quantization=bits, gradient_checkpointing=True), VIT_ORDER
    )
    assert {str(parameter.device) for parameter in model.live.parameters()} == {device}
    config = DataConfig(train=str(folder / "train.jsonl"), holdout=0.25)
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    data = load_data(config, preparation, seed=1, offline=True)
    for rank in (4, 2):
        start = random_adapter(model.spec, rank)
        write_adapter(model, start, scaling=1.0)
        train(
            model,
            data.train,
            PLAN,
            collator=preparation.collator,
            report=lambda *_: None,
            options=TrainingOptions(memory_batch=2),
        )
        assert not same(read_adapter(model), start)
    assert {str(parameter.device) for parameter in model.live.parameters()} == {device}


def test_gpu_memory_is_released_before_the_retry_after_running_out() -> None:
    free = torch.cuda.mem_get_info(0)[0]
    tried = []

    def work(examples: int) -> int:
        tried.append(examples)
        held = [torch.empty(free // 8, dtype=torch.uint8, device="cuda:0") for _ in range(3 * examples)]
        return len(held)

    assert MicroBatch().fit(work, batch_size=8, doing="training on", device="cuda:0") == (6, 2)
    assert tried == [8, 4, 2]
    with pytest.raises(OutOfMemory, match=r"of cuda:0 \(.* GiB free\)"):
        MicroBatch().fit(lambda _: work(9), batch_size=1, doing="training on", device="cuda:0")

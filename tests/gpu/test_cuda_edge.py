"""Training on a CUDA device that reports the properties of an older or integrated GPU."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

torch = pytest.importorskip("torch")

from structlog.testing import capture_logs  # noqa: E402
from tiny_models import LLAMA_ORDER, PLAN, tiny_llama  # noqa: E402
from transformers import AutoModelForCausalLM  # noqa: E402

from raflora.cli.diagnosis.checks import Verdict  # noqa: E402
from raflora.cli.diagnosis.self_test import run_self_test  # noqa: E402
from raflora.worker.config import DataConfig, ModelConfig  # noqa: E402
from raflora.worker.prediction.model import ExportedModel, load_for_inference  # noqa: E402
from raflora.worker.trainer import accelerator  # noqa: E402
from raflora.worker.trainer.model.adapter import load_model  # noqa: E402
from raflora.worker.trainer.tasks.task import ModelError  # noqa: E402
from raflora.worker.trainer.training import train  # noqa: E402
from raflora.worker.trainer.training_options import TrainingOptions  # noqa: E402

pytestmark = [pytest.mark.gpu, pytest.mark.torch, pytest.mark.filterwarnings("default")]

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)


@pytest.fixture
def t4(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation=True: including_emulation)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_: (7, 5))


def in_bfloat16(folder: Path, scale: float = 1.0) -> str:
    model = AutoModelForCausalLM.from_pretrained(tiny_llama(folder / "float32"), dtype=torch.bfloat16)
    for layer in (model.model.layers[0].mlp.up_proj, model.model.layers[0].mlp.down_proj):
        layer.weight.data *= scale
    model.save_pretrained(folder)
    return str(folder)


@pytest.mark.usefixtures("t4")
def test_a_gpu_before_ampere_does_not_emulate_bfloat16_unasked(tmp_path: Path) -> None:
    config = ModelConfig(path=in_bfloat16(tmp_path))
    assert load_model(config, LLAMA_ORDER).dtype == torch.float16
    assert load_model(config, LLAMA_ORDER, is_private=True).dtype == torch.float32
    with capture_logs() as log:
        assert load_model(ModelConfig(path=config.path, dtype="bfloat16"), LLAMA_ORDER).dtype == torch.bfloat16
    assert "emulates bfloat16" in log[0]["event"]


@pytest.mark.usefixtures("t4")
def test_inference_widens_a_model_that_overflows_in_float16(tmp_path: Path) -> None:
    path = in_bfloat16(tmp_path, scale=3e4)
    merged = ExportedModel(ModelConfig(path=path), None, "", "causal-lm", (), ())
    assert load_for_inference(merged, Path(path)).base.dtype == torch.float32


@pytest.mark.usefixtures("t4")
def test_a_model_that_overflows_in_float16_gets_float32(tmp_path: Path) -> None:
    path = in_bfloat16(tmp_path, scale=3e4)
    for quantization in ("none", "4bit"):
        assert load_model(ModelConfig(path=path, quantization=quantization), LLAMA_ORDER).dtype == torch.float32
    with pytest.raises(ModelError, match="overflows in float16"):
        load_model(ModelConfig(path=path, dtype="float16"), LLAMA_ORDER)


@pytest.mark.parametrize(
    ("capability", "dtype", "key_heads"), [((7, 5), "float16", 4), ((8, 0), "float32", 4), ((8, 0), "float16", 2)]
)
def test_keys_are_repeated_where_flash_attention_cannot_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capability: Any, dtype: Any, key_heads: int
) -> None:
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path)), dtype=dtype), LLAMA_ORDER)
    attention = torch.nn.functional.scaled_dot_product_attention
    heads = set()

    def recording(query: Any, key: Any, *more: Any, **named: Any) -> Any:
        heads.add(key.shape[1])
        return attention(query, key, *more, **named)

    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda *_: capability)
    monkeypatch.setattr(torch.nn.functional, "scaled_dot_product_attention", recording)
    model.live(input_ids=torch.arange(8, device=model.device)[None])
    assert heads == {key_heads}


def test_a_model_trains_in_tf32(tmp_path: Path) -> None:
    model = load_model(ModelConfig(path=str(tiny_llama(tmp_path))), LLAMA_ORDER)
    collator = model.task.prepare(tmp_path, model.base, (), DataConfig()).collator
    precisions = set()
    examples = [{"input_ids": [5, 6, 7], "labels": [5, 6, 7]}] * 4
    train(
        model,
        examples,
        PLAN,
        collator=collator,
        report=lambda *_: precisions.add(torch.get_float32_matmul_precision()),
        options=TrainingOptions(memory_batch=4),
    )
    assert (precisions, torch.get_float32_matmul_precision()) == ({"high"}, "highest")


@pytest.mark.parametrize(
    ("is_integrated", "is_wsl", "expected"), [(1, False, [0.5]), (0, True, [0.25]), (0, False, [])]
)
def test_memory_is_limited_where_the_driver_raises_no_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_integrated: int, is_wsl: bool, expected: list[float]
) -> None:
    (tmp_path / "meminfo").write_text(f"MemAvailable: {11 << 19} kB\n")  # 5.5 GiB
    monkeypatch.setattr(accelerator, "MEMINFO", tmp_path / "meminfo")
    monkeypatch.setattr(accelerator, "WSL_GPU", tmp_path if is_wsl else tmp_path / "missing")
    fractions: list[float] = []
    gpu = SimpleNamespace(total_memory=8 << 30, is_integrated=is_integrated)
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: gpu)
    monkeypatch.setattr(torch.cuda, "memory_reserved", lambda _: 0)
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (9 << 28, 8 << 30))
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", lambda share, _: fractions.append(share))
    accelerator.limit_memory(torch.device("cuda", 0))
    assert fractions == expected


def test_attention_builds_no_plan_for_each_shape(tmp_path: Path) -> None:
    torch.backends.cuda.enable_cudnn_sdp(True)
    load_model(ModelConfig(path=str(tiny_llama(tmp_path)), device="cuda", offline=True), LLAMA_ORDER)
    assert not torch.backends.cuda.cudnn_sdp_enabled()


@pytest.mark.timeout(300)
def test_the_self_test_passes() -> None:
    checks = {check.name: check for check in run_self_test("cuda")}
    print(*checks.values(), sep="\n")
    assert [check for check in checks.values() if check.verdict is Verdict.FAILED] == []
    assert checks["float16"].found.startswith("cuda:0, float16")

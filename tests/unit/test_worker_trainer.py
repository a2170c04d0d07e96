"""How the trainer reports failures. test_trainer_process.py tests the rest, with the trainer as a process."""

import json
import threading
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_models import PLAN, VIT_ORDER, save_vit, side_images

from raflora.common.lora.adapter import AdapterSpec, ModuleShape, TensorShape, initial_adapter
from raflora.common.lora.codec import WireDtype, encode
from raflora.worker.config import DataConfig, ModelConfig, WorkerConfig
from raflora.worker.trainer import process as trainer
from raflora.worker.trainer.out_of_memory import is_out_of_memory
from raflora.worker.trainer.process import log_context
from raflora.worker.trainer_protocol import Evaluate, Failed, Load, Loaded, Train, Trained, to_line

pytestmark = pytest.mark.torch


def test_torchs_own_allocation_error_is_recognized() -> None:
    with pytest.raises(RuntimeError) as raised:
        torch.empty(1 << 60, dtype=torch.uint8)
    assert is_out_of_memory(raised.value)


@pytest.mark.parametrize(
    "error",
    [
        MemoryError(),
        torch.OutOfMemoryError("CUDA out of memory"),
        RuntimeError("CUDA driver error: out of memory"),  # raised with expandable segments
        RuntimeError("Triton Error [CUDA]: out of memory"),
        RuntimeError("CUDA error: CUBLAS_STATUS_NOT_INITIALIZED when calling `cublasCreate(handle)`"),
    ],
)
def test_out_of_memory_errors_are_recognized_by_type_or_message(error: Exception) -> None:
    assert is_out_of_memory(error)


@pytest.mark.parametrize("error", [RuntimeError("mat1 and mat2 must have the same dtype"), ValueError("memory")])
def test_other_errors_are_not_about_memory(error: Exception) -> None:
    assert not is_out_of_memory(error)


@pytest.mark.parametrize(
    ("error", "reason"),
    [
        (PermissionError(13, "denied", "/data/patients"), "trainer_died"),
        (MemoryError("/data/patients"), "out_of_memory"),
    ],
)
def test_details_of_unexpected_errors_stay_in_the_local_log(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], error: Exception, reason: str
) -> None:
    def fails(*_: Any) -> None:
        raise error

    monkeypatch.setattr(trainer, "request_from_line", fails)
    answer = trainer._Trainer(lambda _: None, threading.Event()).answer(to_line(Evaluate("slice", 1, 1.0, "float32")))
    assert isinstance(answer, Failed)
    assert (answer.reason, answer.fatal) == (reason, reason == "trainer_died")
    assert answer.message.startswith(type(error).__name__)
    assert "patients" not in answer.message
    assert "patients" in capsys.readouterr().err


def test_an_unchanged_update_is_logged_before_it_is_sent(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    save_vit(tmp_path)
    (tmp_path / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in side_images(20)))
    data = DataConfig(train=str(tmp_path / "train.jsonl"))
    config = WorkerConfig(rank=4, state_dir=tmp_path, model=ModelConfig(path=str(tmp_path), device="cpu"), data=data)
    work = trainer._Trainer(lambda _: None, threading.Event())
    loaded = work.answer(to_line(Load(config.model_dump_json(), VIT_ORDER)))
    assert isinstance(loaded, Loaded)
    spec = AdapterSpec(tuple(ModuleShape(*m) for m in loaded.modules), tuple(TensorShape(*t) for t in loaded.tensors))
    (tmp_path / "slice").write_bytes(encode(initial_adapter(spec, 4, seed=3), WireDtype.FLOAT32))
    told = []
    for warmup_steps in (0, 1):  # with warmup, the first step has learning rate 0
        plan = replace(PLAN, local_steps=1, warmup_steps=warmup_steps)
        request = Train(str(tmp_path / "slice"), str(tmp_path / "update"), 4, 1.0, "float32", plan, round=7)
        assert isinstance(work.answer(to_line(request)), Trained)
        told.append("round 7 changed no parameter of the adapter" in capsys.readouterr().err)
    assert told == [False, True]


def test_a_line_of_the_trainers_log_names_federation_and_client(tmp_path: Path) -> None:
    config = WorkerConfig(rank=4, state_dir=tmp_path, model=ModelConfig(path="-"), data=DataConfig(train="-"))
    context = log_context(config, "intents")
    assert context.keys() == {"role", "client", "federation"}
    assert (context["role"], context["federation"]) == ("trainer", "intents")
    assert context["client"], "an unnamed worker uses the host name"

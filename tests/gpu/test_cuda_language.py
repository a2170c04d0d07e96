"""A language model learns an answer and reproduces it, on the first and the last CUDA device."""

import dataclasses
import json
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")

from tiny_models import LLAMA_ORDER, PLAN, tiny_llama  # noqa: E402

from raflora.common.lora.adapter import initial_adapter  # noqa: E402
from raflora.worker.config import DataConfig, ModelConfig  # noqa: E402
from raflora.worker.data.loading import load_data  # noqa: E402
from raflora.worker.trainer.measuring.evaluation import EvaluationOptions, TestData, evaluate_by  # noqa: E402
from raflora.worker.trainer.model.adapter import load_model, write_adapter  # noqa: E402
from raflora.worker.trainer.training import train  # noqa: E402
from raflora.worker.trainer.training_options import TrainingOptions  # noqa: E402
from raflora.worker.trainer_protocol import CHOICE, EXACT, GENERATION, EvaluationPlan  # noqa: E402

# Show the warnings that libraries emit on a GPU.
pytestmark = [pytest.mark.gpu, pytest.mark.torch, pytest.mark.filterwarnings("default")]

if not torch.cuda.is_available():
    pytest.skip("no CUDA device", allow_module_level=True)

ROW = {"prompt": "Which city? ", "response": "Rome", "choices": ["Oslo", "Rome"], "answer": "Rome"}


@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
@pytest.mark.parametrize("number", sorted({0, torch.cuda.device_count() - 1}))
def test_a_language_model_learns_an_answer_and_gives_it(tmp_path: Path, dtype: Any, number: int) -> None:
    folder = tiny_llama(tmp_path / "model")
    (tmp_path / "rows.jsonl").write_text((json.dumps(ROW) + "\n") * 4)
    order = dataclasses.replace(LLAMA_ORDER, target_modules=("all-linear",), lora_rank=8)
    model = load_model(ModelConfig(path=str(folder), device=f"cuda:{number}", dtype=dtype, offline=True), order)
    rows = str(tmp_path / "rows.jsonl")
    config = DataConfig(train=rows, test=rows, max_length=64)
    preparation = model.task.prepare(folder, model.base, (), config)
    tests = TestData(load_data(config, preparation, seed=1, offline=True), preparation, config, seed=1)
    write_adapter(model, initial_adapter(model.spec, 8, seed=5), scaling=1.0)
    plan = dataclasses.replace(PLAN, local_steps=60, learning_rate=2e-2)
    train(
        model,
        tests.data.train,
        plan,
        collator=preparation.collator,
        report=lambda *_: None,
        options=TrainingOptions(memory_batch=2),
    )
    pace = EvaluationOptions(memory_batch=4, report=lambda *_: None)
    _, written = evaluate_by(EvaluationPlan(GENERATION, 8, EXACT), model, tests, pace)
    _, chosen = evaluate_by(EvaluationPlan(CHOICE), model, tests, pace)
    assert (written["exact_match"], written["token_accuracy"], chosen["accuracy"]) == (1.0, 1.0, 1.0)

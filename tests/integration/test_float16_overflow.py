"""A model that overflows in float16 gives its right answers or an error, and never empty texts."""

from pathlib import Path
from typing import Any

import pytest
import torch
from random_exports import exported
from safetensors.torch import load_file, save_file
from tiny_models import tiny_llama
from transformers import AutoTokenizer

import raflora
from raflora.cli.main import main
from raflora.common.errors import RafloraError
from raflora.common.reports.preprocessing import Preprocessing
from raflora.worker.config import ModelConfig

pytestmark = [pytest.mark.search, pytest.mark.torch]
PROMPTS = ["Ada has 3 apples", "Cleo"]


def export_with(folder: Path, changed: dict[str, Any]) -> Path:
    """Return an export whose base model's tensors are multiplied by these factors."""
    file = tiny_llama(folder / "base") / "model.safetensors"
    weights = {name: tensor * changed.get(name, 1) for name, tensor in load_file(file).items()}
    save_file(weights, file, {"format": "pt"})
    exported(folder, "causal-lm", (), Preprocessing(64, prompt_format="chat"))
    return folder / "adapter"


@pytest.fixture(scope="module")
def overflowing(tmp_path_factory: pytest.TempPathFactory) -> Path:
    factors = {f"model.layers.0.mlp.{name}_proj.weight": 1e4 for name in ("up", "gate")}
    return export_with(tmp_path_factory.mktemp("overflowing"), factors)


def answers(adapter: Path, **options: Any) -> list[str | None]:
    return [each.text for each in raflora.load(adapter, max_new_tokens=4, **options).predict(PROMPTS)]


def test_a_gpu_without_bfloat16_gives_the_answers_of_float32(
    overflowing: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    wanted = answers(overflowing)

    def as_on_a_t4(config: ModelConfig, *_: Any, **__: Any) -> ModelConfig:
        return config.model_copy(update={"dtype": "float16"})

    monkeypatch.setattr("raflora.worker.prediction.model.with_gpu_dtype", as_on_a_t4)
    monkeypatch.setattr("raflora.worker.trainer.model.precision.emulates_bfloat16", lambda _: True)
    assert all(wanted)
    assert answers(overflowing) == wanted


@pytest.mark.parametrize("command", ["predict", "chat"])
def test_float16_that_was_asked_for_is_refused(command: str, overflowing: Path, tmp_path: Path, capsys) -> None:
    (tmp_path / "in.jsonl").write_text('{"prompt": "Cleo"}\n')
    files = [str(tmp_path / "in.jsonl"), "--out", str(tmp_path / "out.jsonl")] if command == "predict" else []
    assert main([command, str(overflowing), *files, "--dtype", "float16"]) == 2
    assert "overflows in float16" in capsys.readouterr().err
    assert not (tmp_path / "out.jsonl").exists()


def test_an_overflow_that_only_one_input_causes_is_an_error(tmp_path: Path) -> None:
    tokenizer = AutoTokenizer.from_pretrained(tiny_llama(tmp_path / "tokenizer"))
    factors = torch.ones(len(load_file(tmp_path / "tokenizer/model.safetensors")["model.embed_tokens.weight"]), 1)
    factors[max(tokenizer("Cleo", add_special_tokens=False)["input_ids"])] = 1e9
    adapter = export_with(tmp_path, {"model.embed_tokens.weight": factors})
    model = raflora.load(adapter, max_new_tokens=1, dtype="float16")
    assert model.predict("3").text is not None
    with pytest.raises(RafloraError, match=r"not finite in torch\.float16; choose float32"):
        model.predict("Cleo")

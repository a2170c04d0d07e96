"""Settings that an earlier task left in a base model's config do not affect training."""

import dataclasses
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_models import BERT_ORDER, LLAMA_ORDER, MOODS, save_bert, tiny_llama

from raflora.worker.adapter_files.peft_format import CONFIG_FILE
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder


def loaded(folder: Path, order: ModelOrder, **settings: Any) -> Callable[[list[str]], Any]:
    """Add `settings` to config.json, and return a function that runs the model on texts in training mode."""
    path = folder / "config.json"
    path.write_text(json.dumps({**json.loads(path.read_text()), **settings}))
    model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True), order)
    preparation = model.task.prepare(folder, model.base, model.labels, DataConfig())

    def said_of(texts: list[str]) -> Any:
        rows = [Row("here", Path(), {"text": text, "label": number % 2}) for number, text in enumerate(texts)]
        torch.manual_seed(1)
        return model.live.train()(**preparation.collator([preparation.example(row) for row in rows]))

    return said_of


@pytest.mark.parametrize(
    "settings",
    [
        {"problem_type": "multi_label_classification"},
        {"problem_type": "regression", "id2label": {"0": "stars"}, "label2id": {"stars": 0}},
        {"is_decoder": True, "add_cross_attention": True},
        {"output_hidden_states": True, "output_attentions": True},
        {"return_dict": False},
        {"classifier_dropout": 0.9},
    ],
    ids=str,
)
def test_settings_from_an_earlier_task_change_nothing(tmp_path: Path, settings: dict[str, Any]) -> None:
    texts = ["good film", "not a very bad book"]
    clean = loaded(save_bert(tmp_path / "clean"), BERT_ORDER)(texts)
    found = loaded(save_bert(tmp_path / "used"), BERT_ORDER, **settings)(texts)
    assert found.keys() == clean.keys() == {"loss", "logits"}
    assert found.loss == clean.loss


@pytest.mark.parametrize("padding", [None, 5, 10_000])
def test_the_logits_of_a_text_do_not_depend_on_padding(tmp_path: Path, padding: int | None) -> None:
    order = dataclasses.replace(LLAMA_ORDER, task="sequence-classification", labels=MOODS, modules_to_save=("score",))
    said_of = loaded(tiny_llama(tmp_path), order, pad_token_id=padding)
    alone = said_of(["a film"])
    beside = said_of(["a film", "a book " * 9])
    torch.testing.assert_close(alone.logits[0], beside.logits[0])


def test_padding_does_not_shift_a_text_in_a_model_with_learned_positions(tmp_path: Path) -> None:
    settings = save_bert(tmp_path, dropout=0.0) / "tokenizer_config.json"
    settings.write_text(json.dumps({**json.loads(settings.read_text()), "padding_side": "left"}))
    said_of = loaded(tmp_path, BERT_ORDER)
    alone = said_of(["a film"])
    beside = said_of(["a film", "a very very good book"])
    torch.testing.assert_close(alone.logits[0], beside.logits[0])


def test_a_language_model_does_not_attend_to_later_tokens(tmp_path: Path) -> None:
    order = dataclasses.replace(BERT_ORDER, task="causal-lm", labels=(), modules_to_save=())
    model = load_model(ModelConfig(path=str(save_bert(tmp_path, with_pooler=False)), offline=True), order)
    one, other = (model.live.eval()(torch.tensor([[2, 3, last]])).logits[0, :2] for last in (4, 5))
    torch.testing.assert_close(one, other)


def test_an_adapter_in_the_base_model_folder_is_rejected(tmp_path: Path) -> None:
    (save_bert(tmp_path) / CONFIG_FILE).write_text("{}")
    with pytest.raises(ModelError, match=r"the folder also holds an adapter \(adapter_config.json\)"):
        load_model(ModelConfig(path=str(tmp_path), offline=True), BERT_ORDER)

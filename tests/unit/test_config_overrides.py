"""A base model that somebody used for something else: its old settings change nothing of what is learnt here."""

import dataclasses
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from tiny_models import BERT_ORDER, LLAMA_ORDER, MOODS, save_bert, tiny_llama

from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.peft_format import CONFIG_FILE
from raflora.worker.readers.rows import Row
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer_protocol import ModelOrder


def loaded(folder: Path, order: ModelOrder, **settings: Any) -> Callable[[list[str]], Any]:
    """What the model says of texts in training, once its config.json says this, too."""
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
def test_what_an_earlier_task_left_changes_nothing(tmp_path: Path, settings: dict[str, Any]) -> None:
    texts = ["good film", "not a very bad book"]
    clean = loaded(save_bert(tmp_path / "clean"), BERT_ORDER)(texts)
    found = loaded(save_bert(tmp_path / "used"), BERT_ORDER, **settings)(texts)
    assert found.keys() == clean.keys() == {"loss", "logits"}
    assert found.loss == clean.loss


@pytest.mark.parametrize("padding", [None, 5, 10_000])
def test_a_text_means_the_same_beside_a_longer_one(tmp_path: Path, padding: int | None) -> None:
    order = dataclasses.replace(LLAMA_ORDER, task="sequence-classification", labels=MOODS, modules_to_save=("score",))
    said_of = loaded(tiny_llama(tmp_path), order, pad_token_id=padding)
    alone, beside = said_of(["a film"]), said_of(["a film", "a book " * 9])
    torch.testing.assert_close(alone.logits[0], beside.logits[0])


def test_padding_moves_no_text_of_a_model_with_learnt_positions(tmp_path: Path) -> None:
    settings = save_bert(tmp_path, dropout=0.0) / "tokenizer_config.json"
    settings.write_text(json.dumps({**json.loads(settings.read_text()), "padding_side": "left"}))
    said_of = loaded(tmp_path, BERT_ORDER)
    alone, beside = said_of(["a film"]), said_of(["a film", "a very very good book"])
    torch.testing.assert_close(alone.logits[0], beside.logits[0])


def test_a_language_model_sees_nothing_of_what_follows(tmp_path: Path) -> None:
    order = dataclasses.replace(BERT_ORDER, task="causal-lm", labels=(), modules_to_save=())
    model = load_model(ModelConfig(path=str(save_bert(tmp_path, with_pooler=False)), offline=True), order)
    one, other = (model.live.eval()(torch.tensor([[2, 3, last]])).logits[0, :2] for last in (4, 5))
    torch.testing.assert_close(one, other)


def test_an_adapter_beside_the_weights_is_refused(tmp_path: Path) -> None:
    (save_bert(tmp_path) / CONFIG_FILE).write_text("{}")
    with pytest.raises(ModelError, match=r"beside its weights lies an adapter \(adapter_config.json\)"):
        load_model(ModelConfig(path=str(tmp_path), offline=True), BERT_ORDER)

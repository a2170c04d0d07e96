"""The model facts that `raflora init` uses without torch, checked against the models in transformers."""

import tomllib
import warnings
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("torch")

import torch
from transformers import (
    AutoConfig,
    Dinov2Config,
    Dinov2Model,
    GPT2Config,
    GPT2LMHeadModel,
    RobertaConfig,
    RobertaForMaskedLM,
    SiglipConfig,
    SiglipModel,
)
from transformers.models.auto.configuration_auto import CONFIG_MAPPING_NAMES

from raflora.cli.setup.init_model import model_sections
from raflora.cli.setup.init_options import ModelOptions
from raflora.cli.setup.model_heads import _HEADS, head_of_family, needs_pooler, takes_lora
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.model.shapes import head_of
from raflora.worker.trainer.model.targets import is_under, layers_of_the_base, resolve_heads
from raflora.worker.trainer.tasks.registry import auto_class_of
from raflora.worker.trainer_protocol import ModelOrder

pytestmark = [pytest.mark.torch, pytest.mark.slow]
TASKS = ("sequence-classification", "token-classification", "image-classification")
LABELS = ("one", "two", "three")
TINY: dict[str, Any] = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 24}
TEXT = {**TINY, "vocab_size": 60, "max_position_embeddings": 40}
PICTURE = {**TINY, "image_size": 8, "patch_size": 4}
# Settings for which these configurations have no usable default.
UNSAID: dict[str, dict[str, Any]] = {
    "esm": {"vocab_size": 33, "pad_token_id": 1},
    **{name: {"head_dim": 64} for name in ("hunyuan_v1_dense", "hunyuan_v1_moe", "ministral")},
}


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.nightly
def test_every_head_has_the_same_name_as_in_transformers(task: str, tmp_path: Path) -> None:
    order = ModelOrder(task, LABELS, ("all-linear",), (), lora_rank=1, seed=0)
    wrong = []
    for known_for, family in _HEADS:
        if known_for != task or family not in CONFIG_MAPPING_NAMES:  # transformers is older than the table
            continue
        config = AutoConfig.for_model(family, **UNSAID.get(family, {}))
        config.save_pretrained(tmp_path / family)
        known = head_of_family(task, family)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            found = head_of(ModelConfig(path=str(tmp_path / family), device="cpu"), order)
            config.num_labels = len(LABELS)
            with torch.device("meta"):
                model = auto_class_of(task).from_config(config)
        if found != known:
            wrong.append(f"{family}: {found}, not {known}")
        heads = resolve_heads(model, known)  # a worker must find exactly the listed modules
        linear = [n for n in layers_of_the_base(model) if not any(is_under(n, head) for head in heads)]
        if bool(linear) != takes_lora(family):
            wrong.append(f"{family}: has the linear layers {linear[:3]}")
        poolers = [name for name, part in model.named_modules() if name.endswith(".pooler") and list(part.parameters())]
        if bool(poolers) != needs_pooler(task, family):
            wrong.append(f"{family}: has {poolers}")
    assert not wrong


@pytest.mark.parametrize(
    ("base", "config", "head"),
    [
        (RobertaForMaskedLM, RobertaConfig(**TEXT), ["classifier"]),
        (GPT2LMHeadModel, GPT2Config(n_embd=16, n_layer=1, n_head=2, vocab_size=60, n_positions=40), ["score"]),
        (Dinov2Model, Dinov2Config(**PICTURE), ["classifier"]),
        (
            SiglipModel,
            SiglipConfig(text_config=TEXT, vision_config=PICTURE),
            ["classifier"],
        ),  # has no separate base model
    ],
)
def test_a_worker_accepts_the_generated_settings_for_a_checkpoint_without_a_head(
    base: Any, config: Any, head: list[str], tmp_path: Path
) -> None:
    base(config).save_pretrained(tmp_path)
    written = tomllib.loads(model_sections(ModelOptions(str(tmp_path), labels=LABELS)).text)
    assert written["adapter"]["modules_to_save"] == head
    order = ModelOrder(written["model"]["task"], LABELS, ("all-linear",), tuple(head), lora_rank=1, seed=0)
    load_model(ModelConfig(path=str(tmp_path), device="cpu"), order)

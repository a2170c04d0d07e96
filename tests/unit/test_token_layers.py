"""No update of a layer whose input depends on the token alone."""

import dataclasses
from functools import partial

import numpy as np
import pytest
import torch
from model_families import DECODER, LAYERS, OPT, T5, TEXTS, save_model
from task_cases import CASES
from tiny_models import PLAN, random_adapter
from vision_models import FAMILIES as VISION_FAMILIES
from vision_models import save_vision_model

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.core_matrix import name_of_core
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import LocalData
from raflora.worker.trainer.activation_cache import keep_frozen
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.slice_training import SliceTask, train_slice
from raflora.worker.trainer.tasks.task import ModelError
from raflora.worker.trainer.training import train
from raflora.worker.trainer_protocol import Privacy

pytestmark = pytest.mark.torch

LM = "causal-lm"
# As in a pretrained model, the context is a large part of a block's output.
TWO = {"num_hidden_layers": 2, "initializer_range": 0.2}
QKV = ("q_proj", "k_proj", "v_proj")
FALCON = {"hidden_size": 16, "num_attention_heads": 2}
MAMBA = {"hidden_size": 16, "state_size": 4}
LATENT = {"q_lora_rank": 8, "kv_lora_rank": 8, "qk_rope_head_dim": 4, "qk_nope_head_dim": 4, "v_head_dim": 8}
BART = {"d_model": 16, "encoder_layers": 1, "decoder_layers": 1, "encoder_attention_heads": 2, "init_std": 0.2}


def under(prefix, *names):
    return {f"{prefix}.{name}" for name in names}


LLAMA_LAYERS = under("model.layers.0.self_attn", *QKV)
# The task, the configuration and the token layers of each model type.
FAMILIES = {
    "llama": (LM, DECODER | TWO, LLAMA_LAYERS),
    "gpt2": (LM, {"n_embd": 16, "n_head": 2} | TWO, {"transformer.h.0.attn.c_attn"}),
    "gpt_neox": (
        LM,
        LAYERS | TWO,
        under("gpt_neox.layers.0", "attention.query_key_value", "mlp.dense_h_to_4h", "mlp.dense_4h_to_h"),
    ),
    "falcon": (
        LM,
        FALCON | TWO,
        under("transformer.h.0", "self_attention.query_key_value", "mlp.dense_h_to_4h", "mlp.dense_4h_to_h"),
    ),
    "phi": (LM, DECODER | TWO, LLAMA_LAYERS | under("model.layers.0.mlp", "fc1", "fc2")),
    "mamba": (LM, MAMBA | TWO, {"backbone.layers.0.mixer.in_proj"}),
    "opt": (
        LM,
        OPT | {"word_embed_proj_dim": 8, "init_std": 0.2},
        under("model.decoder.layers.0.self_attn", *QKV) | {"model.decoder.project_in"},
    ),
    "minicpm3": (
        LM,
        DECODER | LATENT | TWO,
        under("model.layers.0.self_attn", "q_a_proj", "q_b_proj", "kv_a_proj_with_mqa", "kv_b_proj"),
    ),
    "t5": (
        "seq2seq",
        T5,
        under("encoder.block.0.layer.0.SelfAttention", *"qkv") | under("decoder.block.0.layer.0.SelfAttention", *"qkv"),
    ),
    "roberta": (TEXTS, LAYERS | TWO, under("roberta.encoder.layer.0.attention.self", "query", "key", "value")),
    "bart": (  # its decoder reads the shifted input, and its head refuses a text without an end token
        TEXTS,
        BART | {"decoder_attention_heads": 2, "encoder_ffn_dim": 8, "decoder_ffn_dim": 8},
        under("model.encoder.layers.0.self_attn", *QKV) | under("model.decoder.layers.0.self_attn", *QKV),
    ),
    "albert": (  # all blocks share their layers, and the pooler gets too few tokens to tell
        TEXTS,
        LAYERS | TWO | {"embedding_size": 8},
        under("albert.encoder.albert_layer_groups.0.albert_layers.0.attention", "query", "key", "value")
        | {"albert.encoder.embedding_hidden_mapping_in", "albert.pooler"},
    ),
}


def loaded(folder, task=LM, targets=("all-linear",), head=None, **settings):
    order = dataclasses.replace(CASES[task].order(task), target_modules=targets)
    order = dataclasses.replace(order, modules_to_save=head) if head else order
    return load_model(ModelConfig(path=str(folder), device="cpu", offline=True, **settings), order)


def family(folder, kind, **settings):
    task, sizes, _ = FAMILIES[kind]
    head = ("classification_head" if kind == "bart" else "classifier",) * (task == TEXTS)
    return loaded(save_model(folder, kind, task, sizes), task, head=head, **settings)


def token_layers(model):
    return model.token_layers


@pytest.mark.parametrize("kind", FAMILIES)
def test_the_model_shows_its_token_layers(kind, tmp_path):
    model = family(tmp_path, kind)
    model.live.train()  # most of these have dropout
    random_state = torch.get_rng_state()
    assert token_layers(model) == FAMILIES[kind][2]
    assert all(module.training for module in model.live.modules())
    assert torch.equal(torch.get_rng_state(), random_state)


@pytest.mark.parametrize(
    "settings",
    [{"dtype": "bfloat16"}, {"quantization": "4bit"}, {"quantization": "8bit"}, {"gradient_checkpointing": True}],
    ids=str,
)
def test_saving_memory_keeps_the_token_layers(settings, tmp_path):
    assert token_layers(family(tmp_path, "phi", **settings)) == FAMILIES["phi"][2]


@pytest.mark.parametrize(
    ("task", "expected"),
    [("speech-to-text", under("model.decoder.layers.0.self_attn", *QKV)), ("image-classification", set())],
)
def test_sounds_and_images_are_no_tokens(task, expected, tmp_path):
    assert token_layers(loaded(CASES[task].save(tmp_path), task)) == expected


@pytest.mark.parametrize("kind", VISION_FAMILIES)
def test_a_vision_language_model_has_the_token_layers_of_its_language_model(kind, tmp_path):
    found = token_layers(loaded(save_vision_model(tmp_path, kind), "image-text-to-text"))
    assert {name.partition("_model.")[2] for name in found} == under("layers.0.self_attn", *QKV)


def test_every_layer_counts_if_the_model_cannot_read_the_texts(tmp_path):
    model = loaded(save_model(tmp_path, "gpt2", LM, FAMILIES["gpt2"][1] | {"n_positions": 2}))
    assert token_layers(model) == set(model.layers)


def records(count=8):
    rows = np.random.default_rng(0).integers(10, 300, (count, 9)).tolist()
    return [{"input_ids": row, "labels": row} for row in rows]


def preparation_of(model):
    return model.task.prepare(model.folder, model.base, model.labels, DataConfig())


def test_nothing_is_withheld_above_cached_blocks(tmp_path):
    model = family(tmp_path, "llama", targets=("layers.1.*",))
    keep_frozen(model, preparation_of(model), LocalData(records(), records(1)))
    assert not model.token_layers


def changed_layers(model, privacy=None, **plan):
    """Return the layers whose factors or core two steps have changed."""
    start = Adapter(random_adapter(model.spec, 4).modules, {})
    drift = {name_of_core(name): np.full((4, 4), 0.01, np.float32) for name in model.layers if "corrects_drift" in plan}
    steps = dataclasses.replace(PLAN, local_steps=2, batch_size=4, weight_decay=0.1, **plan)
    task = SliceTask(start, 1.0, {}, drift, steps, records(), preparation_of(model).collator, 4, bool(privacy))
    trains = partial(train_with_dp_sgd, privacy=privacy) if privacy else train
    update, _ = train_slice(model, task, trains, report=lambda *_: None)
    return {
        name
        for name, began in start.modules.items()
        if not np.array_equal(update.modules[name].lora_A, began.lora_A)
        or not np.array_equal(update.modules[name].lora_B, began.lora_B)
        or update.tensors[name_of_core(name)].any()
    }


@pytest.mark.parametrize(
    "how",
    [
        {},
        {"muon_step": 0.05, "corrects_drift": True},
        {"recipe_name": "5", "uses_adapter_muon": True},
        {"recipe_name": "5", "uses_adapter_muon": True, "privacy": Privacy(1.0, 1.0, 0.5, 2)},
    ],
    ids=["adamw", "cores with drift", "muon", "dp-sgd"],
)
def test_frozen_token_layers_are_returned_unchanged_and_train_again_later(how, tmp_path):
    model = family(tmp_path, "llama")
    assert changed_layers(model, freezes_token_layers=True, **how) == set(model.layers) - LLAMA_LAYERS
    assert changed_layers(model, **how) == set(model.layers)


def test_training_stops_if_every_layer_is_a_frozen_token_layer(tmp_path):
    model = family(tmp_path, "llama", targets=("layers.0.self_attn.v_proj",))
    with pytest.raises(ModelError, match="adapt later layers too"):
        changed_layers(model, freezes_token_layers=True)

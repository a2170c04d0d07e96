"""The self-test's tiny models, adapter and batch, all generated from fixed seeds."""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from tokenizers import Tokenizer
from tokenizers.models import WordLevel
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    LlamaConfig,
    LlamaForCausalLM,
    PreTrainedTokenizerFast,
)

from raflora.common.lora.adapter import Adapter, Factors, initial_adapter
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.lora.drift import NO_DRIFT, Drift
from raflora.worker.data.loading import Example
from raflora.worker.trainer.model.adapter import AdaptedModel, write_adapter
from raflora.worker.trainer_protocol import ModelOrder

BATCH_SIZE = 8
_RANK = 4
_WIDTH = 64
_WORDS = 64
_TOKENS = 24
_SPECIAL = {f"{role}_token": f"w{number}" for number, role in enumerate(("pad", "unk", "eos"))}
LANGUAGE = ModelOrder("causal-lm", (), ("q_proj", "v_proj", "down_proj"), (), _RANK, seed=0)
CLASSIFIER = ModelOrder("sequence-classification", ("no", "yes"), ("query", "value"), ("classifier",), _RANK, seed=0)


def save_models(folder: Path) -> None:
    """Save a LLaMA with grouped attention and a BERT, each in a subfolder named after its task."""
    torch.manual_seed(0)
    sizes: dict[str, Any] = {"vocab_size": _WORDS, "hidden_size": _WIDTH, "intermediate_size": 2 * _WIDTH}
    sizes |= {"num_hidden_layers": 2, "num_attention_heads": 4, "max_position_embeddings": _TOKENS, "pad_token_id": 0}
    llama = LlamaConfig(**sizes, num_key_value_heads=2)
    bert = BertConfig(**sizes, hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
    words = Tokenizer(WordLevel({f"w{number}": number for number in range(_WORDS)}, _SPECIAL["unk_token"]))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, **_SPECIAL)  # type: ignore[no-untyped-call]
    for order, model in ((LANGUAGE, LlamaForCausalLM(llama)), (CLASSIFIER, BertForSequenceClassification(bert))):
        for layer in model.modules():
            if isinstance(layer, torch.nn.Linear):
                # Three levels in each row survive 4 and 8 bits, so that quantized paths can be held to a tight bound.
                scales = torch.randint(4, 8, (layer.out_features, 1)) / 64
                layer.weight.data = torch.randint(-1, 2, layer.weight.shape) * scales
        model.save_pretrained(folder / order.task)
        tokenizer.save_pretrained(folder / order.task)


def batch_for(order: ModelOrder) -> list[Example]:
    """Return examples of two lengths, so that some micro-batches are padded and others are not."""
    generator = np.random.default_rng(0)
    texts = [generator.integers(3, _WORDS, _TOKENS - 5 * (number < 3)).tolist() for number in range(BATCH_SIZE)]
    if order.task == LANGUAGE.task:
        return [{"input_ids": text, "labels": text} for text in texts]
    return [{"input_ids": text, "attention_mask": [1] * len(text), "labels": int(text[0] > 8)} for text in texts]


def write_start(model: AdaptedModel, *, has_core: bool, drift: Drift = NO_DRIFT) -> None:
    """Write an adapter whose lora_B is not zero, so that every factor has a gradient."""
    generator = np.random.default_rng(0)
    start = initial_adapter(model.spec, 2 * _RANK, seed=0)
    own = {}
    remainder = {}
    for name, factors in start.modules.items():
        lora_B = 0.05 * generator.standard_normal(factors.lora_B.shape, dtype=np.float32)
        own[name] = Factors(factors.lora_A[:_RANK], lora_B[:, :_RANK])
        remainder[name] = Factors(factors.lora_A[_RANK:], lora_B[:, _RANK:])
    adapter = Adapter(own, start.tensors)
    write_adapter(model, adapter, scaling=1.0, remainder=remainder, has_extra_core=has_core, drift=drift)


def drift_for(model: AdaptedModel) -> Drift:
    """Return a drift that moves the core matrices about as far as the steps do."""
    normal = np.random.default_rng(1).standard_normal
    shape = (2 * _RANK, 2 * _RANK)
    return {name_of_core(module.name): 0.05 * normal(shape, np.float32) for module in model.spec.modules}

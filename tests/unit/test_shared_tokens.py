"""Computing the tokens that texts share only once gives the same outputs and gradients with fewer FLOPs."""

from contextlib import nullcontext

import pytest
import torch
import transformers
from peft import LoraConfig, inject_adapter_in_model
from torch.utils.flop_counter import FlopCounterMode

from raflora.worker.trainer.model.needed_tokens import DECODERS, NeededTokens
from raflora.worker.trainer.model.shared_tokens import shared_tokens

pytestmark = [pytest.mark.torch, pytest.mark.search]

PAD = 1
# The last text has the first one's tokens after a different beginning.
TEXTS = [[2, 3, 4, 5, 6, 7, 8], [2, 3, 4, 5, 9], [2, 3, 4, 5, 6, 10], [2, 3, 4], [11, 3, 4, 5]]


def model_of(kind="llama", lora_dropout=0.0, **more):
    torch.manual_seed(0)
    shape = {"hidden_size": 128, "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2}
    sizes = {"intermediate_size": 24, "vocab_size": 20, "pad_token_id": PAD, "initializer_range": 0.1}
    model = transformers.AutoModelForCausalLM.from_config(
        transformers.AutoConfig.for_model(kind, **shape, **sizes, **more)
    )
    lora = LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False, lora_dropout=lora_dropout)
    model = inject_adapter_in_model(lora, model).train()
    model.get_input_embeddings().requires_grad_(True)
    return model


def padded(side):
    ids = torch.nn.utils.rnn.pad_sequence(list(map(torch.tensor, TEXTS)), True, PAD, padding_side=side)
    return {"input_ids": ids, "attention_mask": ids.ne(PAD).long()}


def both_ways(model, work):
    """Check that sharing leaves the result as it is, and return the share of the FLOPs that remains."""
    results = []
    flops = []
    for context in shared_tokens(model), nullcontext():
        torch.manual_seed(1)
        with context, FlopCounterMode(display=False) as counter:
            results.append(work())
        flops.append(counter.get_total_flops())
    torch.testing.assert_close(*results, rtol=1e-4, atol=1e-5)
    return flops[0] / flops[1]


def training_step(model, batch):
    model.zero_grad()
    loss = model(**batch, labels=batch["input_ids"].masked_fill(batch["input_ids"] == PAD, -100), use_cache=False).loss
    loss.backward()
    return [loss, *(each.grad for each in model.parameters() if each.requires_grad)]


@pytest.mark.parametrize("kind", DECODERS)
def test_loss_and_gradients_are_the_same(kind):
    model = model_of(kind)
    assert both_ways(model, lambda: training_step(model, padded("right"))) < 0.7


@pytest.mark.parametrize(("kind", "more"), [*((kind, {}) for kind in DECODERS), ("mistral", {"sliding_window": 3})])
def test_generation_after_left_padding_is_the_same(kind, more):
    model = model_of(kind, **more).eval()
    options = {"max_new_tokens": 3, "do_sample": False, "output_logits": True, "return_dict_in_generate": True}
    assert both_ways(model, lambda: model.generate(**padded("left"), **options).logits) < 0.8


def test_equal_tokens_after_different_cached_texts_are_not_shared():
    model = model_of().eval()
    options = {"max_new_tokens": 3, "do_sample": False, "output_logits": True, "return_dict_in_generate": True}
    options["prefix_allowed_tokens_fn"] = lambda *_: [9]
    texts = torch.tensor([[2, 3, 4, 5, 6], [2, 3, 4, 5, 7]])  # without padding, `generate` passes no mask
    assert both_ways(model, lambda: model.generate(input_ids=texts, **options).logits) < 1


def test_equal_tokens_that_are_packed_differently_are_not_shared():
    model = model_of()
    positions = torch.tensor([[0, 1, 2, 3, 4, 5], [0, 1, 2, 3, 0, 1]])
    batch = {"input_ids": torch.arange(2, 8).repeat(2, 1), "position_ids": positions}
    assert both_ways(model, lambda: training_step(model, batch)) < 0.8


@pytest.mark.parametrize(
    "options", [{"lora_dropout": 0.5}, {"attention_dropout": 0.5}, {"is_causal": False}, {"kind": "gpt_neox"}]
)
def test_dropout_bidirectional_attention_and_untested_architectures_compute_all_tokens(options):
    model = model_of(**options)
    assert both_ways(model, lambda: training_step(model, padded("right"))) == 1


def test_checkpointed_layers_compute_all_tokens():
    model = model_of()
    model.activation_checkpointing_enable({"use_reentrant": False})
    assert both_ways(model, lambda: training_step(model, padded("right"))) == 1


def test_layers_that_already_skip_padding_share_nothing():
    model = model_of()
    batch = padded("right")
    NeededTokens(model, model.model.layers).begin(batch["input_ids"], batch["attention_mask"])
    assert both_ways(model, lambda: training_step(model, batch)) == 1

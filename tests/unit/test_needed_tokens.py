"""Skipping tokens whose outputs are unused gives the same loss and gradients with fewer FLOPs."""

import pytest
import torch
import transformers
from peft import LoraConfig, inject_adapter_in_model
from torch.utils.flop_counter import FlopCounterMode

from raflora.worker.trainer.model.needed_tokens import DECODERS, ENCODERS, NeededTokens

pytestmark = [pytest.mark.torch, pytest.mark.search]

RIGHT = torch.tensor([[1, 1, 1, 1, 1], [1, 1, 0, 0, 0], [1, 1, 1, 0, 0]])
OF_TEXTS = [kind for kind in (*ENCODERS, *DECODERS) if kind != "vit"]
CASES = [
    *((kind, head) for kind in OF_TEXTS for head in ("SequenceClassification", "TokenClassification")),
    *((kind, "CausalLM") for kind in DECODERS),
    ("vit", "ImageClassification"),
]


def model_of(kind, head, **more):
    torch.manual_seed(0)
    shape = {"hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2, "num_key_value_heads": 2}
    sizes = {"intermediate_size": 24, "hidden_dim": 24, "vocab_size": 20, "image_size": 8, "patch_size": 4}
    config = transformers.AutoConfig.for_model(kind, **shape, **sizes, **more, pad_token_id=1, initializer_range=0.2)
    model = getattr(transformers, f"AutoModelFor{head}").from_config(config)
    return inject_adapter_in_model(LoraConfig(r=2, target_modules="all-linear", init_lora_weights=False), model).eval()


def batch_of(head, mask):
    classes = torch.tensor([0, 1, 0])
    if head == "ImageClassification":
        return {"pixel_values": torch.rand(3, 3, 8, 8), "labels": classes}
    ids = torch.randint(2, 20, mask.shape).masked_fill(mask == 0, 1)
    labels = classes if head == "SequenceClassification" else (ids % 2).masked_fill(mask == 0, -100)
    return {"input_ids": ids, "attention_mask": mask, "labels": labels}


def both_ways(model, batch, **options):
    """Return the loss, gradients and linear layers' FLOPs, first with all tokens and then with only the needed ones."""
    layers = next(each for each in model.modules() if isinstance(each, torch.nn.ModuleList))
    needed = NeededTokens(model, layers, **options)
    needed.begin(torch.empty(3, 5, 16), batch.get("attention_mask"))
    found = []
    for _ in range(2):
        torch.manual_seed(1)
        with FlopCounterMode(display=False) as counter:
            loss = model(**batch).loss
        needed.end()
        gradients = torch.autograd.grad(loss, [each for each in model.parameters() if each.requires_grad])
        by_operator = counter.get_flop_counts()["Global"].items()
        found.append(((loss, *gradients), sum(flops for each, flops in by_operator if "attention" not in str(each))))
    return found[::-1]


@pytest.mark.parametrize("side", ["right", "left"])
@pytest.mark.parametrize(("kind", "head"), CASES)
def test_loss_and_gradients_are_the_same_with_fewer_flops(kind, head, side):
    model = model_of(kind, head)
    (whole, all_products), (found, products) = both_ways(
        model, batch_of(head, RIGHT if side == "right" else RIGHT.flip(1))
    )
    torch.testing.assert_close(found, whole, rtol=1e-3, atol=1e-5)
    assert side == "left" or products < 0.8 * all_products


@pytest.mark.parametrize(("kind", "more"), [("convbert", {}), ("bert", {"chunk_size_feed_forward": 1})])
def test_a_model_that_mixes_neighboring_tokens_or_chunks_them_computes_all_tokens(kind, more):
    head = "SequenceClassification"
    (_, all_products), (_, products) = both_ways(model_of(kind, head, **more), batch_of(head, RIGHT))
    assert products == all_products


@pytest.mark.parametrize(("kind", "head"), list(dict(CASES).items()))
def test_checkpointed_layers_give_the_same_gradients(kind, head):
    model = model_of(kind, head).train()
    model.activation_checkpointing_enable({"use_reentrant": False})
    (whole, _), (found, _) = both_ways(model, batch_of(head, RIGHT))
    torch.testing.assert_close(found, whole)


@pytest.mark.parametrize(("kind", "head"), CASES)
def test_adapted_layers_can_skip_tokens_too(kind, head):
    batch = batch_of(head, RIGHT)
    _, (_, frozen_only) = both_ways(model_of(kind, head), batch)
    (whole, _), (found, products) = both_ways(model_of(kind, head), batch, in_adapters=True)
    torch.testing.assert_close(found, whole, rtol=1e-4, atol=1e-5)
    assert products < frozen_only

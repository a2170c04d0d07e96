"""Bases from the sites' sketches, and what a trainer measures for them and for the input moments."""

import dataclasses
import json

import numpy as np
import pytest
from core_adapters import prepare_for_core_training
from tiny_models import LLAMA_ORDER, PLAN, remainder_above, same, tiny_llama, word_problems
from transformers import GPT2Config, GPT2LMHeadModel, set_seed

from raflora.common.lora.adapter import Adapter, Factors, ModuleShape, initial_adapter, slice_adapter
from raflora.common.lora.core_matrix import directions, directions_of
from raflora.common.moments_and_sketches.basis_sketch import initial_factors
from raflora.coordinator.moments_and_sketches.data_bases import mean_sketch
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import load_data
from raflora.worker.trainer.model.adapter import load_model, read_adapter, write_adapter
from raflora.worker.trainer.moments_and_sketches.basis_sketch import collect_sketch
from raflora.worker.trainer.moments_and_sketches.input_moments import InputMoments
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions

pytestmark = pytest.mark.torch

MODULE = ModuleShape("q", 200, 300)
RANK = 32
ONE_STEP = dataclasses.replace(PLAN, local_steps=1, batch_size=8)


def axes_of(width, count):
    return np.linalg.qr(np.random.default_rng(width).standard_normal((width, count)))[0]


def sketch_of(rank, count):
    """Return the sketch of inputs and gradients that vary along `count` axes."""
    fixed = directions(MODULE, rank)
    into, out = (axes_of(width, count) for width in (MODULE.in_features, MODULE.out_features))
    return Adapter({"q": Factors(fixed.lora_A @ into @ into.T, out @ out.T @ fixed.lora_B)}, {})


def covered(sketches, count):
    """Return the share of the input axes and of the gradient axes that the bases span."""
    factors = initial_factors(MODULE, mean_sketch(sketches, [10] * len(sketches), RANK)(MODULE))
    assert np.abs(factors.lora_B @ factors.lora_A).max() < 1e-4, "the model stays as it is"
    bases = directions_of("q", factors)
    np.testing.assert_allclose(bases.lora_A @ bases.lora_A.T, np.eye(RANK), atol=1e-5)
    pairs = ((bases.lora_A, MODULE.in_features), (bases.lora_B.T, MODULE.out_features))
    return [np.sum((rows @ axes_of(width, count)) ** 2) / count for rows, width in pairs]


@pytest.mark.parametrize(("ranks", "count"), [((8, 8), 8), ((8, 32), 24)])
def test_the_bases_span_as_many_directions_of_the_data_as_the_largest_sketch_has(ranks, count):
    assert covered([sketch_of(rank, count) for rank in ranks], count) == pytest.approx([1, 1], abs=1e-4)


def test_empty_sketches_give_the_fixed_bases():
    assert max(covered([sketch_of(8, 0)], 8)) < 0.3


def test_a_site_cannot_outweigh_the_others_with_large_values():
    rng = np.random.default_rng(0)
    broken = Adapter({"q": Factors(1e4 * rng.normal(size=(RANK, 300)), 1e4 * rng.normal(size=(200, RANK)))}, {})
    assert min(covered([*[sketch_of(RANK, 8)] * 4, broken], 8)) > 0.9


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tiny_llama(tmp_path_factory.mktemp("llama"))
    model = load_model(ModelConfig(path=str(folder), device="cpu", offline=True), LLAMA_ORDER)
    rows = [{**row, "answer": " ".join([row["answer"]] * (1 + n))} for n, row in enumerate(word_problems(8))]
    (folder / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (folder / "test.jsonl").write_text(json.dumps(word_problems(1, seed=1)[0]))
    config = DataConfig(
        train=str(folder / "train.jsonl"),
        test=str(folder / "test.jsonl"),
        prompt_column="question",
        response_column="answer",
    )
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    examples = load_data(config, preparation, seed=1, offline=True).train
    assert len({len(example["input_ids"]) for example in examples}) > 4
    return model, examples, {"collator": preparation.collator, "report": lambda *_: None}


def without_queries(by_name):
    """The first token's query has no effect, so rounding decides whether its gradient is zero and it counts.

    The first block's values are left out too: as a token layer, they have no sketch and no moments.
    """
    return [(name, value) for name, value in by_name.items() if "q_proj" not in name and "0.self_attn" not in name]


def moments_after(site, memory_batch, **plan):
    model, examples, options = site
    whole = Adapter(prepare_for_core_training(initial_adapter(model.spec, 8, seed=0)).modules, {})
    own = slice_adapter(whole, 2, scaling=1.0)
    write_adapter(model, own, scaling=1.0, remainder=remainder_above(whole, 2), has_extra_core=True)
    moments = InputMoments(model)
    whitened = moments.added_to(TrainingOptions(memory_batch))
    train(model, examples, dataclasses.replace(ONE_STEP, **plan), options=whitened, **options)
    return moments.factors()


@pytest.mark.parametrize("plan", [{}, {"lora_dropout": 0.1}], ids=["fused", "with hooks"])
def test_padding_does_not_count_in_the_moments(site, plan):
    unpadded = moments_after(site, memory_batch=1)
    padded = moments_after(site, memory_batch=8, **plan)
    assert len(padded) == len(site[0].spec.modules)
    for name, factor in without_queries(unpadded):
        np.testing.assert_allclose(padded[name], factor, atol=2e-3)
        assert np.count_nonzero(factor) > 8, "these are not the identity"


def test_a_sketch_leaves_out_padding_and_changes_nothing(site):
    model, examples, options = site
    start = initial_adapter(model.spec, 2, seed=0)
    write_adapter(model, start, scaling=1.0)
    unpadded, padded = (collect_sketch(model, examples, ONE_STEP, 6, memory_batch=size, **options) for size in (1, 8))
    assert same(read_adapter(model), start)
    for name, factors in without_queries(unpadded.modules):
        np.testing.assert_allclose(padded.modules[name].lora_A, factors.lora_A, atol=1e-4)
        assert np.abs(factors.lora_A).max(axis=1) == pytest.approx(1)
        assert np.abs(factors.lora_B).max(axis=0) == pytest.approx(1)


def test_two_rounds_of_half_an_epoch_train_on_each_example_once(site):
    model, examples, options = site
    write_adapter(model, initial_adapter(model.spec, 2, seed=0), scaling=1.0)
    halves = dataclasses.replace(PLAN, local_steps=0, local_epochs=1.0, batch_size=1, uses_moments=True, epoch_parts=2)
    seen = []
    with model.base.get_input_embeddings().register_forward_pre_hook(lambda _, given: seen.extend(given[0].tolist())):
        for number in (0, 1):
            train(model, examples, dataclasses.replace(halves, part_number=number), **options)
    assert sorted(seen) == sorted(list(example["input_ids"]) for example in examples)


def sketch_and_moments(site, model, memory_batch=8):
    """Return both as vectors. The moments are those of a whitened step, which must end finite."""
    _, examples, options = site
    write_adapter(model, initial_adapter(model.spec, 2, seed=0), scaling=1.0)
    sketch = collect_sketch(model, examples, ONE_STEP, 6, memory_batch=memory_batch, **options)
    moments = moments_after((model, examples, options), memory_batch, muon_step=0.05, uses_moments=True)
    return (
        np.concatenate([factors.lora_A.ravel() for _, factors in without_queries(sketch.modules)]),
        np.concatenate([factor.ravel() for _, factor in without_queries(moments)]),
    )


@pytest.mark.parametrize(
    ("settings", "tolerance"), [({"gradient_checkpointing": True}, 1e-4), ({"quantization": "4bit"}, 0.25)], ids=str
)
def test_saving_memory_keeps_the_sketch_and_the_moments(site, settings, tolerance):
    model = site[0]
    saving = load_model(ModelConfig(path=str(model.folder), device="cpu", offline=True, **settings), LLAMA_ORDER)
    for found, expected in zip(sketch_and_moments(site, saving), sketch_and_moments(site, model), strict=True):
        assert np.linalg.norm(found - expected) < tolerance * np.linalg.norm(expected)


def test_the_transposed_layers_of_gpt2_have_a_sketch_and_moments_without_padding(site, tmp_path):
    set_seed(0)
    no_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    config = GPT2Config(vocab_size=site[0].base.config.vocab_size, n_embd=16, n_layer=1, n_head=2, **no_dropout)
    GPT2LMHeadModel(config).save_pretrained(tiny_llama(tmp_path))
    order = dataclasses.replace(LLAMA_ORDER, target_modules=("c_attn", "c_fc"))
    model = load_model(ModelConfig(path=str(tmp_path), device="cpu", offline=True), order)
    for padded, unpadded in zip(sketch_and_moments(site, model), sketch_and_moments(site, model, 1), strict=True):
        np.testing.assert_allclose(padded, unpadded, atol=2e-3)

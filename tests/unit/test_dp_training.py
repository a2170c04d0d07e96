"""DP-SGD training: per-sample gradients against separate backward passes, the noise, and unsupported models."""

import dataclasses
import json
import math
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from split_encoders import feature_order, split
from tiny_models import (
    BERT_ORDER,
    LLAMA_ORDER,
    MOODS,
    PLAN,
    VIT_ORDER,
    random_adapter,
    remainder_above,
    save_bert,
    save_vit,
    side_images,
    tiny_llama,
    word_problems,
)
from torch import nn

from benchmarks.common.tensor_meter import TensorMeter
from raflora.common.lora.adapter import Adapter, slice_adapter
from raflora.worker.agent.privacy.accounting import Steps, compute_epsilon
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.data.loading import Example, LocalData, load_data
from raflora.worker.trainer.dp.dp_sgd import normal
from raflora.worker.trainer.dp.per_sample_gradients import DenseGradient, ExampleGradient, NotPrivate, example_gradients
from raflora.worker.trainer.dp.training import ClippedGradients, train_with_dp_sgd, training_for
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, read_adapter, write_adapter
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import ModelOrder, Privacy

pytestmark = pytest.mark.torch

NO_NOISE = Privacy(noise=0.0, clip=1e9, sampling_rate=1.0, steps=3)


@dataclasses.dataclass(frozen=True)
class Site:
    model: AdaptedModel
    collator: Collator
    examples: tuple[Example, ...]

    def start(self, rank: int = 4) -> Adapter:
        return random_adapter(self.model.spec, rank)

    def trained(
        self,
        privacy: Privacy,
        memory_batch: int | None = None,
        **plan: Any,
    ) -> Adapter:
        write_adapter(self.model, self.start(), scaling=0.1)
        train_with_dp_sgd(
            self.model,
            self.examples,
            dataclasses.replace(PLAN, **plan),
            privacy=privacy,
            collator=self.collator,
            report=lambda *_: None,
            random_bytes=np.random.default_rng(0).bytes,
            options=TrainingOptions(memory_batch=memory_batch),
        )
        return read_adapter(self.model)


def site_of(folder: Path, order: ModelOrder, rows: list[Any], model: dict[str, Any] | None = None, **data: Any) -> Site:
    loaded = load_model(ModelConfig(path=str(folder), device="cpu", offline=True, **(model or {})), order)
    (folder / "train.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    config = DataConfig(train=str(folder / "train.jsonl"), test=str(folder / "train.jsonl"), **data)
    preparation = loaded.task.prepare(loaded.folder, loaded.base, loaded.labels, config)
    local = load_data(config, preparation, seed=1, offline=True)
    return Site(loaded, preparation.collator, tuple(local.train[number] for number in range(len(local.train))))


def images(folder: Path) -> Site:
    return site_of(save_vit(folder), dataclasses.replace(VIT_ORDER, target_modules=("all-linear",)), side_images(6))


def texts(folder: Path, **model: Any) -> Site:
    rows = [{"text": "good film " * (1 + n), "label": MOODS[n % 3]} for n in range(6)]
    return site_of(save_bert(folder, dropout=0.0), BERT_ORDER, rows, model)


def language(folder: Path, order: ModelOrder = LLAMA_ORDER, **model: Any) -> Site:
    rows = [{**row, "answer": " ".join([row["answer"]] * (1 + n % 3))} for n, row in enumerate(word_problems(6))]
    columns = {"prompt_column": "question", "response_column": "answer", "max_length": 200}
    return site_of(tiny_llama(folder), order, rows, model, **columns)


def language_with_its_head(folder: Path) -> Site:
    return language(folder, dataclasses.replace(LLAMA_ORDER, modules_to_save=("lm_head",)))


def language_recomputed(folder: Path) -> Site:
    return language(folder, gradient_checkpointing=True)


def token_features(folder: Path) -> Site:
    made = split(folder, trained_layers=2)
    model = load_model(ModelConfig(path=str(made.base_folder), device="cpu"), feature_order(2))
    examples = made.examples()
    return Site(
        model,
        model.task.prepare(model.folder, model.base, model.labels, DataConfig(train="x")).collator,
        tuple(examples[number] for number in range(len(examples))),
    )


def entities(folder: Path) -> Site:
    rows = [{"tokens": ["a", "film"] * (1 + n), "tags": ["O", "B-THING"] * (1 + n)} for n in range(6)]
    labels = ("O", "B-THING", "I-THING")
    order = dataclasses.replace(BERT_ORDER, task="token-classification", labels=labels)
    return site_of(save_bert(folder, with_pooler=False, dropout=0.0), order, rows)


SITES = (images, texts, entities, language, language_with_its_head, language_recomputed, token_features)


def own_gradients(site: Site, example: Example) -> dict[nn.Parameter, torch.Tensor]:
    """Return the reference gradients from a backward pass over a single example."""
    live = site.model.live
    live.zero_grad(set_to_none=True)
    site.model.task.example_losses(live, site.collator([example])).sum().backward()  # type: ignore[no-untyped-call]
    found = {p: p.grad for p in live.parameters() if p.requires_grad and p.grad is not None}
    live.zero_grad(set_to_none=True)
    return found


@pytest.mark.parametrize("make", SITES)
def test_per_sample_gradients_match_separate_backward_passes(make: Callable[[Path], Site], tmp_path: Path) -> None:
    site = make(tmp_path)
    whole = site.start(8)
    write_adapter(site.model, slice_adapter(whole, 4, scaling=1.0), scaling=0.1, remainder=remainder_above(whole, 4))
    site.model.live.train()
    expected = [own_gradients(site, example) for example in site.examples]
    with example_gradients(site.model.live) as collected:
        collected.expect(len(site.examples))
        inputs = site.collator(list(site.examples))
        site.model.task.example_losses(site.model.live, inputs).sum().backward()  # type: ignore[no-untyped-call]
        found = collected.taken()
    assert found.keys() == expected[0].keys() == set(collected.trained)
    for parameter, gradients in found.items():
        every = torch.stack([own[parameter] for own in expected])
        torch.testing.assert_close(gradients.dense(), every, rtol=1e-3, atol=1e-5)
        torch.testing.assert_close(gradients.squares(), every.flatten(1).square().sum(dim=1), rtol=1e-3, atol=1e-6)
        torch.testing.assert_close(gradients.total(torch.ones(len(every))), every.sum(dim=0), rtol=1e-3, atol=1e-5)


@pytest.mark.parametrize("make", SITES)
def test_micro_batches_give_the_same_update_as_one_batch(make: Callable[[Path], Site], tmp_path: Path) -> None:
    site = make(tmp_path)
    whole, parts = (site.trained(NO_NOISE, memory_batch=size, learning_rate=1e-3) for size in (None, 2))
    moved = difference(whole, site.start())
    assert difference(whole, parts) < 0.02 * moved


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Site:
    return images(tmp_path_factory.mktemp("vit"))


def difference(one: Adapter, other: Adapter) -> float:
    return float(
        max(
            max(np.abs(one.modules[name].lora_A - f.lora_A).max(), np.abs(one.modules[name].lora_B - f.lora_B).max())
            for name, f in other.modules.items()
        )
    )


def test_without_noise_it_is_ordinary_training(site: Site) -> None:
    """Both runs use the full batch, so sampling has no effect."""
    privately = site.trained(NO_NOISE, weight_decay=0.1, warmup_steps=2)
    write_adapter(site.model, site.start(), scaling=0.1)
    plan = dataclasses.replace(PLAN, batch_size=6, weight_decay=0.1, warmup_steps=2, max_grad_norm=1e9)
    train(site.model, site.examples, plan, collator=site.collator, report=lambda *_: None)
    ordinary = read_adapter(site.model)
    assert difference(ordinary, privately) < 1e-3 * difference(ordinary, site.start())


def test_a_frozen_lora_a_is_unchanged(site: Site) -> None:
    found = site.trained(Privacy(1.0, 1.0, 0.5, 2), freezes_lora_A=True)
    start = site.start()
    for name, factors in found.modules.items():
        np.testing.assert_array_equal(factors.lora_A, start.modules[name].lora_A)
        assert not np.array_equal(factors.lora_B, start.modules[name].lora_B)


def test_one_record_moves_a_step_by_no_more_than_the_clip(site: Site) -> None:
    write_adapter(site.model, site.start(), scaling=10.0)
    with example_gradients(site.model.live) as collected:
        work = ClippedGradients(site.model, site.collator, collected, at_once=3)
        sums = [{p: torch.zeros_like(p) for p in collected.trained} for _ in range(2)]
        work.add(sums[0], list(site.examples), clip=0.01)
        work.add(sums[1], list(site.examples[1:]), clip=0.01)
    moved = torch.cat([(sums[0][p] - sums[1][p]).flatten() for p in sums[0]]).norm()
    assert float(moved) == pytest.approx(0.01, rel=1e-3)


def test_the_noise_is_standard_normal(site: Site) -> None:
    """The sampler has the mean, standard deviation and tails of a standard normal distribution."""
    drawn = normal(100_001, os.urandom)
    assert len(drawn) == 100_001
    assert (float(drawn.mean()), float(drawn.std())) == (pytest.approx(0, abs=0.02), pytest.approx(1, abs=0.02))
    assert float(np.mean(np.abs(drawn) > 1.96)) == pytest.approx(0.05, abs=0.005)


def test_the_same_request_never_gives_the_same_update_twice(site: Site) -> None:
    made = []
    for _ in range(2):
        write_adapter(site.model, site.start(), scaling=0.1)
        privacy = Privacy(1.0, 1.0, 0.5, 1)
        train_with_dp_sgd(
            site.model, site.examples, PLAN, privacy=privacy, collator=site.collator, report=lambda *_: None
        )
        made.append(read_adapter(site.model))
    assert difference(*made) > 0


def test_a_trained_layer_that_is_not_linear_is_refused_by_name(tmp_path: Path) -> None:
    order = dataclasses.replace(VIT_ORDER, modules_to_save=("layernorm",))
    site = site_of(save_vit(tmp_path), order, side_images(6))
    with pytest.raises(NotPrivate, match=r"layernorm.* is a LayerNorm"):
        site.trained(NO_NOISE)


def test_a_model_that_mixes_the_examples_of_a_batch_trains_on_single_examples(tmp_path: Path) -> None:
    site = images(tmp_path)
    site.model.base.vit.layernorm.register_forward_hook(lambda _, __, output: output + output.mean(dim=0))
    assert difference(site.trained(NO_NOISE), site.trained(NO_NOISE, memory_batch=1)) == 0


def test_batch_normalization_is_refused_by_name(tmp_path: Path) -> None:
    """The check for mixed examples runs in evaluation mode, to disable dropout, where BatchNorm looks harmless."""
    site = images(tmp_path)
    site.model.base.vit.layernorm = PerFeature(site.model.base.config.hidden_size)
    with pytest.raises(NotPrivate, match=r"vit\.layernorm\.norm is a BatchNorm1d, which uses batch statistics"):
        site.trained(NO_NOISE)


class PerFeature(nn.Module):
    def __init__(self, features: int) -> None:
        super().__init__()
        self.norm = nn.BatchNorm1d(features).requires_grad_(False)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        normed: torch.Tensor = self.norm(x.transpose(1, 2)).transpose(1, 2)
        return normed


def test_a_layer_that_gets_examples_in_one_row_is_refused_by_name() -> None:
    layer = nn.Linear(2, 3)
    with example_gradients(layer) as collected:
        collected.expect(4)
        with pytest.raises(NotPrivate, match="gets examples mixed with each other"):
            layer(torch.ones(1, 4, 2)).sum().backward()


@pytest.mark.parametrize("width", [3, 12, 20], ids=["dense", "factored, then dense", "factored"])
def test_a_layer_that_is_used_twice_has_one_gradient_for_each_example(width: int) -> None:
    layer = nn.Linear(width, width)
    inputs = torch.randn(2, 4, width)
    layer(layer(inputs)).square()[1].sum().backward()  # type: ignore[no-untyped-call]
    weight = layer.weight.grad
    bias = layer.bias.grad
    layer.zero_grad(set_to_none=True)
    with example_gradients(layer) as collected:
        collected.expect(2)
        layer(layer(inputs)).square().sum().backward()
        found = collected.taken()
    torch.testing.assert_close(found[layer.weight].dense()[1], weight)
    torch.testing.assert_close(found[layer.bias].dense()[1], bias)


def test_an_example_without_a_finite_gradient_does_not_spoil_the_others() -> None:
    back = torch.ones(2, 1, 3)
    into = torch.ones(2, 1, 4)
    back[0] = torch.nan
    gradient = ExampleGradient(back, into, torch.Size((3, 4)))
    torch.testing.assert_close(gradient.total(torch.tensor([0.0, 0.5])), torch.full((3, 4), 0.5))
    torch.testing.assert_close(DenseGradient(gradient.dense()).total(torch.tensor([0.0, 0.5])), torch.full((3, 4), 0.5))


@pytest.mark.parametrize(("positions", "kept"), [(256, 4 * 64), (2, 2 * (4 + 64))])
def test_an_example_s_gradient_is_kept_in_its_smaller_form(positions: int, kept: int) -> None:
    layer = nn.Linear(64, 4, bias=False)
    with example_gradients(layer) as collected, TensorMeter([layer.weight]) as meter:
        collected.expect(3)
        layer(torch.randn(3, positions, 64)).square().sum().backward()
        assert meter.live_bytes == 3 * 4 * kept


def test_the_check_of_a_model_recomputes_its_layers_and_has_no_dropout(tmp_path: Path) -> None:
    rows = [{"text": "good film " * (1 + n), "label": MOODS[n]} for n in range(2)]
    site = site_of(save_bert(tmp_path, dropout=0.5), BERT_ORDER, rows, {"gradient_checkpointing": True})
    write_adapter(site.model, site.start(), scaling=0.1)
    calls = []
    next(iter(site.model.layers.values())).register_forward_pre_hook(lambda *_: calls.append(1))
    with example_gradients(site.model.live) as collected:
        ClippedGradients(site.model, site.collator, collected, 2).try_out(list(site.examples))
    assert len(calls) == 2 * 3  # the batch and each example, forward and recomputed


def test_weights_that_are_used_outside_their_layer_are_refused() -> None:
    layer = nn.Linear(2, 3)
    with example_gradients(layer) as collected:
        collected.expect(4)
        (layer(torch.ones(4, 2)).sum() + layer.weight.sum()).backward()
        with pytest.raises(NotPrivate, match="outside its own layer"):
            collected.taken()
    assert "forward" not in vars(layer)


def test_packed_records_are_refused() -> None:
    data = LocalData(train=(), test=(), num_packed=7)
    assert training_for(None, data) is train
    with pytest.raises(NotPrivate, match=r"an example must be one whole record"):
        training_for(NO_NOISE, data)


def measured_epsilon(site: Site, noise: float, delta: float, runs: int = 80) -> float:
    """Return an empirical lower confidence bound on epsilon from a membership inference test.

    Every other run includes a canary record. The score is how far the update moved along the canary's gradient.
    """
    canary = site.examples[0]
    others = site.examples[1:]
    write_adapter(site.model, site.start(), scaling=0.1)
    direction = own_gradients(site, canary)
    seen: dict[bool, list[float]] = {True: [], False: []}
    for seed in range(2 * runs):
        has_it = seed % 2 == 0
        write_adapter(site.model, site.start(), scaling=0.1)
        train_with_dp_sgd(
            site.model,
            (canary, *others) if has_it else others,
            PLAN,
            privacy=Privacy(noise, clip=0.1, sampling_rate=1.0, steps=1),
            collator=site.collator,
            report=lambda *_: None,
            random_bytes=np.random.default_rng(seed).bytes,
        )
        moved = sum(float((parameter.detach() * -gradient).sum()) for parameter, gradient in direction.items())
        seen[has_it].append(moved)
    threshold = np.median(seen[True] + seen[False])
    found, mistaken = (sum(moved > threshold for moved in seen[has_it]) for has_it in (True, False))
    at_least = 1 - most_likely(runs - found, runs)
    at_most = most_likely(mistaken, runs)
    return float(np.log((at_least - delta) / at_most))


def most_likely(hits: int, runs: int) -> float:
    """Return the one-sided 97.5 % Clopper-Pearson upper bound on the probability of a hit."""
    low = 0.0
    high = 1.0
    for _ in range(40):
        chance = (low + high) / 2
        so_few = sum(math.comb(runs, n) * chance**n * (1 - chance) ** (runs - n) for n in range(hits + 1))
        low, high = (chance, high) if so_few > 0.025 else (low, chance)
    return high


@pytest.mark.search
@pytest.mark.slow
def test_a_canary_record_is_detected_no_better_than_epsilon_allows(site: Site) -> None:
    claimed = compute_epsilon([Steps(1.0, 1.0, 1)], delta=0.01)
    assert measured_epsilon(site, noise=1.0, delta=0.01) < claimed
    assert measured_epsilon(site, noise=0.05, delta=0.01) > claimed, "with too little noise the canary is detected"

"""Recipe 5 at a site: Muon for the slice and the cores, with steps that follow the base model's weights."""

from dataclasses import replace
from functools import partial

import numpy as np
import pytest
from tiny_models import DISTILBERT_ORDER, random_adapter, remainder_above, save_distilbert
from transformers import Trainer, TrainingArguments, default_data_collator

from raflora.common.lora.adapter import Factors, effective, slice_adapter
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.chat import largest_change
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.custom.plan_overrides import applying_plan
from raflora.worker.trainer.dp.training import train_with_dp_sgd
from raflora.worker.trainer.model.adapter import load_model, read_adapter, write_adapter
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions
from raflora.worker.trainer_protocol import Privacy

pytestmark = pytest.mark.torch

PLAN = TrainingPlan(1e-3, 1, 0.0, 8, 0.0, 1.0, warmup_steps=0, seed=1, recipe_name="5", uses_adapter_muon=True)
TOKENS = np.random.default_rng(0).integers(1, 8, (8, 6)).tolist()
EXAMPLES = [{"input_ids": ids, "labels": number % 2} for number, ids in enumerate(TOKENS)]


@pytest.fixture
def model(tmp_path):
    return load_model(ModelConfig(path=str(save_distilbert(tmp_path)), device="cpu", offline=True), DISTILBERT_ORDER)


def builtin(model, plan):
    train(model, EXAMPLES, plan, collator=default_data_collator, report=lambda *_: None, options=TrainingOptions())


def changes(model, plan=PLAN, scaling=1.0, trains=builtin, whole=None):
    """Return the changes of lora_A, of the effective lora_B and of the core, each as a list over the layers."""
    whole = whole or random_adapter(model.spec, 8)
    own = slice_adapter(whole, 2, scaling=scaling)
    write_adapter(model, own, scaling=scaling, remainder=remainder_above(whole, 2), has_extra_core=True)
    trains(model, plan)
    before, after = (effective(each, scaling=scaling) for each in (own, read_adapter(model)))
    return (
        [after.modules[name].lora_A - factors.lora_A for name, factors in before.modules.items()],
        [after.modules[name].lora_B - factors.lora_B for name, factors in before.modules.items()],
        [after.tensors[name_of_core(name)] for name in before.modules],
    )


def distance(found, expected):
    return max(np.linalg.norm(one - other) / np.linalg.norm(other) for one, other in zip(found, expected, strict=True))


def lengths(matrices):
    return np.array([np.linalg.norm(each, 2) for each in matrices])


@pytest.mark.parametrize(("gain", "scaling"), [(1.0, 1.0), (4.0, 1.0), (1.0, 8.0)])
def test_the_steps_follow_the_weights_but_not_the_bias_or_the_scaling(model, gain, scaling):
    layers = [layer.get_base_layer() for layer in model.layers.values()]
    for layer in layers:
        layer.weight.data *= gain
        layer.bias.data += 1.0
    scale = np.exp(np.mean([np.log(float(layer.weight.norm()) / layer.in_features**0.5) for layer in layers]))
    of_weights = 0.08 * scale / len(layers) ** 0.5
    for found, expected in zip(changes(model, scaling=scaling), (0.06, 2 * of_weights, of_weights), strict=True):
        np.testing.assert_allclose(lengths(found), expected, rtol=0.35)  # Newton-Schulz is this inexact


@pytest.mark.parametrize("steps", [1, 16])
def test_no_weights_carry_a_change_beyond_the_bound_of_clipping_and_secure_sums(model, steps):
    plan = replace(PLAN, local_steps=steps, learning_rate=1e-6, recipe_name="5 weight_step=1e6 direction_step=1e6")
    for found, unit in zip(changes(model, plan), (1, 1, plan.recipe.core_step), strict=True):
        largest = max(np.sqrt(np.mean(each**2)) for each in found)
        assert 0.2 < largest / unit / largest_change(plan, steps) < 1


def test_the_noise_of_dp_sgd_moves_a_factor_no_further_than_muon_does(model):
    for layer in model.layers.values():
        layer.get_base_layer().weight.data *= 0.02  # as in a wide model, Muon's step is far below AdamW's
    plan = replace(PLAN, local_steps=4)
    options = {"collator": default_data_collator, "report": lambda *_: None}
    noisy = partial(train_with_dp_sgd, privacy=Privacy(100.0, 1.0, 0.5, 4), **options)
    whole = random_adapter(model.spec, 2)

    def moved(trains):
        write_adapter(model, whole, scaling=1.0)
        trains()
        after = read_adapter(model).modules
        return np.linalg.norm([np.linalg.norm(after[name].lora_B - f.lora_B) for name, f in whole.modules.items()])

    by_muon = moved(lambda: builtin(model, plan))
    assert 0.3 < moved(lambda: noisy(model, EXAMPLES, plan)) / by_muon < 1.2
    assert moved(lambda: noisy(model, EXAMPLES, replace(plan, uses_adapter_muon=False))) > 6 * by_muon


def test_a_frozen_factor_and_the_first_step_of_a_warmup_do_not_move(model):
    lora_A, lora_B, _ = changes(model, replace(PLAN, freezes_lora_A=True))
    assert (lengths(lora_A).any(), lengths(lora_B).all()) == (False, True)
    assert not any(lengths(each).any() for each in changes(model, replace(PLAN, warmup_steps=5)))


def test_a_users_trainer_takes_the_same_step(model, tmp_path):
    def own(model, plan):
        arguments = TrainingArguments(tmp_path, use_cpu=True, report_to="none", remove_unused_columns=False)
        trainer = Trainer(model.live, arguments, default_data_collator, EXAMPLES)
        with applying_plan(trainer, plan, 8):
            trainer.train()

    for found, expected in zip(changes(model, trains=own), changes(model), strict=True):
        assert distance(found, expected) < 0.05


def test_zero_factors_and_zero_weights_leave_a_usable_step(model):
    whole = random_adapter(model.spec, 8)
    modules = {name: Factors(each.lora_A, 0 * each.lora_B) for name, each in whole.modules.items()}
    next(iter(model.layers.values())).get_base_layer().weight.data.zero_()
    lora_A, lora_B, _ = changes(model, whole=replace(whole, modules=modules))
    assert (lengths(lora_A).any(), lengths(lora_B).all()) == (False, True)

"""Local training under the default recipe: Muon for the cores, a frozen head, and adjusted logits."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from tiny_models import DISTILBERT_ORDER, random_adapter, remainder_above, save_distilbert
from transformers import Trainer, TrainerCallback, TrainingArguments, default_data_collator

from raflora.common.lora.adapter import (
    CORE,
    Adapter,
    slice_adapter,
)
from raflora.common.lora.drift import NO_DRIFT
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.families import layer_factor
from raflora.common.recipe.versions import FOURTH
from raflora.worker.config import ModelConfig
from raflora.worker.trainer.custom.plan_overrides import applying_plan
from raflora.worker.trainer.model.adapter import load_model, read_adapter, write_adapter
from raflora.worker.trainer.optim import muon
from raflora.worker.trainer.optim.core_muon import CoreMuon, Damping
from raflora.worker.trainer.optim.logit_adjustment import adjusted_logits
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions

pytestmark = pytest.mark.torch

PLAN = TrainingPlan(1e-3, 1, 0.0, 8, 0.0, max_grad_norm=1e-3, warmup_steps=0, seed=1, muon_step=0.05)
PLAN = replace(PLAN, recipe_name="1 min_slope=1e-9")  # the untrained model's loss is nearly flat
FROZEN = replace(PLAN, freezes_head=True)
TOKENS = np.random.default_rng(0).integers(1, 8, (8, 6)).tolist()
EXAMPLES = [{"input_ids": ids, "labels": number % 2} for number, ids in enumerate(TOKENS)]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    folder = save_distilbert(tmp_path_factory.mktemp("distilbert"))
    return load_model(ModelConfig(path=str(folder), device="cpu", offline=True), DISTILBERT_ORDER)


def start(model, gain=1.0, drift=NO_DRIFT):
    """Load a slice with cores. The head's rows imply the class shares 1/4, 1/4 and 1/2."""
    whole = random_adapter(model.spec, 6)
    weight = gain * whole.tensors["classifier.weight"]
    weight[2] = -(weight[0] + weight[1]) / 2
    whole = Adapter(whole.modules, {**whole.tensors, "classifier.weight": weight})
    own = slice_adapter(whole, 2, scaling=1.0)
    write_adapter(model, own, scaling=1.0, remainder=remainder_above(whole, 2), has_extra_core=True, drift=drift)
    return own


def trained(model, plan, memory_batch=None, gain=1.0, drift=NO_DRIFT):
    start(model, gain, drift)
    train(
        model,
        EXAMPLES,
        plan,
        collator=default_data_collator,
        report=lambda *_: None,
        options=TrainingOptions(memory_batch=memory_batch),
    )
    return read_adapter(model)


def cores_of(adapter):
    return np.stack([tensor for name, tensor in adapter.tensors.items() if name.endswith(CORE)])


def test_newton_schulz_keeps_the_singular_vectors_and_levels_the_values():
    left, right = (torch.linalg.qr(torch.randn(8, 8, generator=torch.Generator().manual_seed(n)))[0] for n in (1, 2))
    matrix = left @ torch.diag(torch.logspace(0, -2, 8)) @ right
    found, zero = muon.orthogonalized(torch.stack([1e-6 * matrix, 0 * matrix]))
    between = left.T @ found @ right.T
    assert 0.6 < between.diag().min() < between.diag().max() < 1.25
    torch.testing.assert_close(between, torch.diag(between.diag()), atol=1e-3, rtol=0)
    assert not zero.any()


def test_a_step_has_the_planned_spectral_norm_whatever_the_micro_batch(model):
    cores = cores_of(trained(model, FROZEN))
    np.testing.assert_allclose(np.linalg.norm(cores, 2, axis=(1, 2)), PLAN.muon_step, rtol=0.3)
    np.testing.assert_allclose(cores_of(trained(model, FROZEN, memory_batch=2)), cores, atol=2e-4)


def core_muon(cores):
    optimizer = CoreMuon(cores, replace(FROZEN, muon_step=0.1, warmup_steps=0), Damping())
    optimizer.param_groups[0].update(done=0, total_steps=1)
    return optimizer


def test_steps_that_overflow_leave_no_trace_in_the_next():
    def core_after(overflows):
        core = torch.zeros(3, 3, requires_grad=True)
        optimizer = core_muon({"q": core})
        for _ in range(overflows):
            core.grad = torch.full((3, 3), torch.nan)
            optimizer.step()
        core.grad = torch.eye(3)
        optimizer.step()
        return core.detach()

    torch.testing.assert_close(core_after(4), core_after(0))


def test_a_steeper_loss_gets_a_smaller_step_although_gradients_are_clipped(model):
    steep, steeper = (np.linalg.norm(cores_of(trained(model, FROZEN, gain=gain))) for gain in (1e5, 1e6))
    assert steep / steeper == pytest.approx(10, rel=0.1)


def test_a_vanishing_gradient_gets_a_vanishing_step(model):
    plan = replace(FROZEN, recipe_name="1")
    flat, flatter = (np.linalg.norm(cores_of(trained(model, plan, gain=gain))) for gain in (1e-2, 1e-3))
    assert flat / flatter == pytest.approx(10, rel=0.1)


def test_a_site_whose_only_class_is_already_predicted_hardly_moves_the_adapter(model):
    def changes(label):
        given = start(model, gain=1e-4)
        model.heads["classifier"].bias.data[0] = 8.0
        examples = [{**example, "labels": label} for example in EXAMPLES]
        train(
            model,
            examples,
            FROZEN,
            collator=default_data_collator,
            report=lambda *_: None,
            options=TrainingOptions(memory_batch=4),
        )
        found = read_adapter(model)
        name = model.spec.modules[0].name
        return np.abs(cores_of(found)).max(), np.abs(found.modules[name].lora_B - given.modules[name].lora_B).max()

    np.testing.assert_array_less(100 * np.array(changes(0)), changes(1))


def test_a_long_round_takes_smaller_steps(model):
    usual = cores_of(trained(model, FROZEN))
    long = replace(FROZEN, recipe_name=f"{FROZEN.recipe_name} full_steps=0.25")
    np.testing.assert_allclose(cores_of(trained(model, long)), usual / 2, atol=1e-6)


@pytest.mark.parametrize(
    "plan",
    [
        replace(PLAN, muon_step=1e-3),
        replace(PLAN, learning_rate=1e-4, muon_step=0.0, recipe_name="5", uses_adapter_muon=True),
    ],
)
def test_the_drift_is_added_step_by_step_and_is_not_uploaded(model, tmp_path, plan):
    class Watcher(TrainerCallback):
        def on_step_end(self, *_, **__):
            seen.append(cores_of(read_adapter(model)))

    generator = np.random.default_rng(0)
    seen = []
    drift = {f"{m.name}{CORE}": generator.standard_normal((6, 6), np.float32) for m in model.spec.modules}
    start(model, drift=drift)
    arguments = TrainingArguments(str(tmp_path), use_cpu=True, report_to="none", disable_tqdm=True)
    trainer = Trainer(model.live, arguments, train_dataset=EXAMPLES, callbacks=[Watcher()])
    with applying_plan(trainer, replace(plan, corrects_drift=True, local_steps=2), at_most=4):
        trainer.train()
    whole = np.stack(list(drift.values()))
    uploaded = cores_of(read_adapter(model))
    np.testing.assert_allclose(seen, [whole / 2, whole], atol=0.01)
    assert 1e-4 < np.abs(uploaded).max() < 0.01


def test_with_drift_correction_a_short_round_moves_the_cores_further_and_the_slice_less(model):
    given = start(model)
    name = model.spec.modules[0].name
    plain, corrected = (trained(model, replace(FROZEN, corrects_drift=is_on)) for is_on in (False, True))
    np.testing.assert_allclose(cores_of(corrected), 2 * cores_of(plain), atol=1e-6)
    full, shortened = (
        np.abs(each.modules[name].lora_B - given.modules[name].lora_B).max() for each in (plain, corrected)
    )
    assert shortened / full == pytest.approx(FOURTH.corrected_slice_rate, rel=0.01)


def test_a_frozen_head_is_returned_unchanged_and_is_trainable_again_afterward(model):
    given = start(model)
    for plan, is_kept in ((FROZEN, True), (PLAN, False)):
        found = trained(model, plan)
        assert {np.array_equal(found.tensors[name], tensor) for name, tensor in given.tensors.items()} == {is_kept}


def test_dropout_is_off_only_below_a_frozen_head(model):
    def is_seed_free(plan):
        one, other = (cores_of(trained(model, replace(plan, seed=seed))) for seed in (1, 2))
        return np.allclose(one, other, atol=2e-4)

    assert (is_seed_free(FROZEN), is_seed_free(PLAN)) == (True, False)


@pytest.mark.parametrize("class_counts", [(), (4, 4, 0)])
def test_logits_are_shifted_toward_the_site_s_classes_during_training_only(model, class_counts):
    start(model)
    inputs = torch.tensor(TOKENS)
    with adjusted_logits(model, EXAMPLES, class_counts):
        adjusted = model.live.eval()(input_ids=inputs).logits
    shift = (adjusted - model.live(input_ids=inputs).logits).detach().numpy()
    np.testing.assert_allclose(shift, np.tile(np.log([1.9, 1.9, 0.1]), (8, 1)), atol=1e-3)


def test_a_user_s_trainer_steps_the_cores_with_muon_and_the_rest_with_its_optimizer(model, tmp_path):
    given = start(model)
    arguments = TrainingArguments(str(tmp_path), optim="sgd", use_cpu=True, report_to="none", disable_tqdm=True)
    trainer = Trainer(model.live, arguments, train_dataset=EXAMPLES)
    with applying_plan(trainer, replace(PLAN, max_grad_norm=1.0, learning_rate=0.1), at_most=4):
        trainer.train()
    found = read_adapter(model)
    np.testing.assert_allclose(np.linalg.norm(cores_of(found), 2, axis=(1, 2)), PLAN.muon_step, rtol=0.3)
    assert not np.array_equal(found.tensors["classifier.bias"], given.tensors["classifier.bias"])
    assert trainer.args.max_grad_norm == arguments.max_grad_norm == 1.0


def test_only_the_large_weights_of_t5_take_longer_steps():
    t5 = "base_model.model.encoder.block.0.layer.0.SelfAttention"
    names = (f"{t5}.q.beside.weight", f"{t5}.q.core", f"{t5}.v.core", "decoder.block.1.layer.2.DenseReluDense.wo")
    assert [layer_factor(name) for name in (*names, "encoder.layer.0.attention.v")] == [1, 1, 16, 16, 1]


def test_a_regression_does_not_overshoot_a_small_error(tmp_path):
    order = replace(DISTILBERT_ORDER, task="regression", labels=("dose=0..4",))
    model = load_model(ModelConfig(path=str(save_distilbert(tmp_path)), device="cpu", offline=True), order)
    whole = random_adapter(model.spec, 6)
    whole = Adapter(whole.modules, {**whole.tensors, "classifier.weight": 100 * whole.tensors["classifier.weight"]})
    own = slice_adapter(whole, 2, scaling=1.0)
    write_adapter(model, own, scaling=1.0, remainder=remainder_above(whole, 2), has_extra_core=True)

    def predicted():
        with torch.no_grad():
            return model.live.eval()(input_ids=torch.tensor(TOKENS)).logits

    targets = predicted() + 0.01
    examples = [{"input_ids": ids, "labels": each} for ids, each in zip(TOKENS, targets.tolist(), strict=True)]
    plan = replace(FROZEN, muon_step=0.3, max_grad_norm=1.0)
    train(model, examples, plan, collator=default_data_collator, report=lambda *_: None)
    assert (predicted() - targets).square().mean() < 0.01**2


def test_a_core_stays_in_place_while_its_layer_is_skipped():
    cores = {name: torch.zeros(4, 4, requires_grad=True) for name in ("used", "skipped")}
    optimizer = core_muon(cores)
    for core in cores.values():
        core.grad = torch.eye(4)
    optimizer.step()
    after_one_step = cores["skipped"].detach().clone()
    cores["skipped"].grad = None
    optimizer.step()
    assert torch.equal(cores["skipped"], after_one_step)
    assert cores["used"].norm() > 1.5 * after_one_step.norm() > 0

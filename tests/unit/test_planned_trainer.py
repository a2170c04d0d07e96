"""Applying the federation's training plan to a user's Trainer, and reporting the settings that it overrides."""

from pathlib import Path
from typing import Any

import pytest
import torch
from own_trainer import Weighted, examples, model_in, trainer_of
from tiny_models import save_bert
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments

from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.trainer.custom.federate import _order_from, _warn_custom_sampling
from raflora.worker.trainer.custom.plan_overrides import applying_plan, overridden_settings

pytestmark = pytest.mark.torch

PLAN = TrainingPlan(
    learning_rate=0.01,
    local_steps=3,
    local_epochs=0.0,
    batch_size=8,
    weight_decay=0.0,
    max_grad_norm=1.0,
    warmup_steps=0,
    seed=1,
)


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return save_bert(tmp_path_factory.mktemp("bert"))


def arguments(folder: Path, **more: Any) -> TrainingArguments:
    return TrainingArguments(output_dir=str(folder), use_cpu=True, report_to="none", disable_tqdm=True, **more)


class Seen(list[Any]):
    """A dataset that records which rows were read."""

    def __init__(self) -> None:
        super().__init__(examples(1000, 1))
        self.taken: list[int] = []

    def __getitem__(self, number: Any) -> Any:
        self.taken.append(number)
        return super().__getitem__(number)


def rows_of_rounds(trainer: Trainer, seen: Seen, seeds: range) -> list[set[int]]:
    rounds = []
    for seed in seeds:
        seen.taken.clear()
        with applying_plan(trainer, TrainingPlan(**{**vars(PLAN), "seed": seed}), 8):
            trainer.train()
        rounds.append(set(seen.taken))
    return rounds


@pytest.mark.parametrize("more", [{}, {"data_seed": 5}, {"accelerator_config": {"use_seedable_sampler": False}}])
def test_each_round_sees_other_examples_and_a_repeated_one_the_same(
    base: Path, tmp_path: Path, more: dict[str, Any]
) -> None:
    seen = Seen()
    trainer = Weighted(model=model_in(base), args=arguments(tmp_path, **more), train_dataset=seen)
    rounds = rows_of_rounds(trainer, seen, range(4))
    assert len(set.union(*rounds)) > 80  # of 4 times 24
    assert rows_of_rounds(trainer, seen, range(2)) == rounds[:2]


class Rates(TrainerCallback):
    """The learning rate of each step."""

    def __init__(self) -> None:
        self.found: list[float] = []

    def on_pre_optimizer_step(self, *_: Any, optimizer: Any = None, **__: Any) -> None:
        self.found += [group["lr"] for group in optimizer.param_groups]


def test_a_custom_optimizer_uses_the_learning_rate_of_the_plan(base: Path, tmp_path: Path) -> None:
    rates = Rates()
    own = (torch.optim.SGD, {"lr": 0.5, "momentum": 0.9})
    trainer = trainer_of(base, tmp_path, optimizer_cls_and_kwargs=own, callbacks=[rates])
    with applying_plan(trainer, PLAN, 4):
        trainer.train()
    assert set(rates.found) == {0.01}
    assert trainer.optimizer_cls_and_kwargs == own
    assert "lr=0.5 of optimizer_cls_and_kwargs" in overridden_settings(trainer, PLAN)


def test_the_model_that_was_joined_is_trained_whatever_model_init_makes(base: Path, tmp_path: Path) -> None:
    trainer = Weighted(model_init=lambda: model_in(base), args=arguments(tmp_path), train_dataset=examples(24, 1))
    joined = trainer.model
    before = trainer.model.classifier.weight.detach().clone()
    with applying_plan(trainer, PLAN, 4):
        trainer.train()
    assert trainer.model is joined
    assert not torch.equal(trainer.model.classifier.weight, before)
    assert trainer.model_init is not None
    assert "model_init" in overridden_settings(trainer, PLAN)


def test_settings_that_would_end_a_round_early_are_overridden_and_reported(base: Path, tmp_path: Path) -> None:
    best: dict[str, Any] = {"eval_strategy": "epoch", "save_strategy": "epoch", "load_best_model_at_end": True}
    args = arguments(tmp_path, metric_for_best_model="eval_loss", num_train_epochs=9, **best)
    data = {"train_dataset": examples(24, 1), "eval_dataset": examples(10, 2)}
    trainer = Weighted(model=model_in(base), args=args, callbacks=[EarlyStoppingCallback(1)], **data)
    before = args.to_dict()
    callbacks = list(trainer.callback_handler.callbacks)
    assert overridden_settings(trainer, PLAN) == [
        "num_train_epochs=9",
        "save_strategy='epoch'",
        "eval_strategy='epoch'",
        "load_best_model_at_end=True",
        "EarlyStoppingCallback",
    ]
    with applying_plan(trainer, PLAN, 8):
        trainer.train()
    assert trainer.state.global_step == 3
    assert not list(tmp_path.glob("checkpoint-*"))
    assert args.to_dict() == before
    assert trainer.callback_handler.callbacks == callbacks


def test_default_settings_are_not_reported_as_overridden(base: Path, tmp_path: Path) -> None:
    trainer = Weighted(model=model_in(base), args=arguments(tmp_path), train_dataset=examples(24, 1))
    assert overridden_settings(trainer, PLAN) == []


def test_a_batch_is_divided_among_the_gpus_of_one_process(base: Path, tmp_path: Path) -> None:
    trainer = trainer_of(base, tmp_path)
    trainer.args._n_gpu = 2  # as with DataParallel on two GPUs
    with applying_plan(trainer, PLAN, 3):
        assert trainer.get_total_train_batch_size(trainer.args) == PLAN.batch_size
        assert trainer.args.per_device_train_batch_size == 2


class Plain(Weighted):
    """The model's own loss."""

    compute_loss = Trainer.compute_loss


@pytest.mark.parametrize("kind", [Weighted, Plain])
def test_gradient_accumulation_gives_the_same_update_as_a_full_batch(
    base: Path, tmp_path: Path, kind: type[Trainer]
) -> None:
    learnt = []
    for at_most in (8, 2):
        model = model_in(base)
        model.config.problem_type = None
        for module in model.modules():
            if isinstance(module, torch.nn.Dropout):
                module.p = 0.0
        args = arguments(tmp_path, optim="sgd")
        trainer = kind(model=model, args=args, train_dataset=examples(64, 1)[::2])  # one class, so equal weights
        before = model.classifier.weight.detach().clone()
        with applying_plan(trainer, TrainingPlan(**{**vars(PLAN), "max_grad_norm": 0.0}), at_most):
            trainer.train()
        learnt.append(model.classifier.weight.detach() - before)
    torch.testing.assert_close(learnt[1], learnt[0], rtol=1e-3, atol=1e-6)


class Draws(Weighted):
    """A trainer with a random loss, as with data augmentation."""

    def compute_loss(self, *args: Any, **more: Any) -> Any:
        return super().compute_loss(*args, **more) * (1 + torch.rand(()))


def test_a_random_loss_is_not_mistaken_for_a_loss_scaled_for_accumulation(base: Path, tmp_path: Path) -> None:
    trainer = Draws(model=model_in(base), args=arguments(tmp_path), train_dataset=examples(24, 1))
    with applying_plan(trainer, PLAN, 2):
        assert trainer.loss_is_scaled_for_ga is False


def test_sequential_sampling_resumes_where_the_last_round_ended(base: Path, tmp_path: Path) -> None:
    usual, in_order = (
        Weighted(model=model_in(base), args=arguments(tmp_path, **more), train_dataset=examples(5, 1))
        for more in ({}, {"train_sampling_strategy": "sequential"})
    )
    assert [_order_from(in_order, seen) for seen in (0, 3, 13)] == [(0, 1, 2, 3, 4), (3, 4, 0, 1, 2), (3, 4, 0, 1, 2)]
    assert _order_from(usual, 3) == ()


class Chooses(Weighted):
    def _get_train_sampler(self, *_: Any) -> Any:
        return torch.utils.data.SequentialSampler(self.train_dataset)


def test_a_custom_sampler_with_short_rounds_causes_a_warning_about_the_seed(
    base: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for kind, count in ((Weighted, 1000), (Chooses, 24), (Chooses, 1000)):
        trainer = kind(model=model_in(base), args=arguments(tmp_path), train_dataset=examples(count, 1))
        _warn_custom_sampling(trainer, PLAN)
    [told] = caplog.messages
    assert "a round uses 24 of this trainer's 1000 examples, chosen by Chooses._get_train_sampler" in told

"""Temporary overrides that apply the federation's training plan to a user's Trainer for one round.

Only the settings that the plan controls, and those that would stop a round early or reinitialize the model, change.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import MISSING, fields, replace
from math import isclose
from typing import Any

import torch
from transformers import EarlyStoppingCallback, set_seed

from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.classifier import slice_rate
from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.batches import MAX_SEED
from raflora.worker.trainer.checkpoint_files import Resumable
from raflora.worker.trainer.custom.muon_callback import taking_muon_steps
from raflora.worker.trainer.model.core_with_slice import named_cores
from raflora.worker.trainer.out_of_memory import largest_divisor

# Reset values for the state that trl's generating trainers keep between rounds: completions and their weights' step.
_GENERATION_STATE = {"_step": 0, "_buffered_inputs": None, "_last_loaded_step": -1}


@contextmanager
def applying_plan(trainer: Any, plan: TrainingPlan, at_most: int) -> Iterator[list[Resumable]]:
    """Make `trainer.train()` follow the plan within the context, with at most `at_most` examples per device at once.

    The optimizer is recreated, as in every round. Yields the parts that a checkpoint must hold.
    """
    seed = plan.seed % MAX_SEED
    if plan.muon_step and named_cores(trainer.model):  # the trainer's optimizer is left with the slice
        share = slice_rate(plan.recipe, corrects_drift=plan.corrects_drift)
        plan = replace(plan, learning_rate=plan.learning_rate * share)
    handler = trainer.callback_handler
    with ExitStack() as stack:
        stack.callback(_sync_batch_size, trainer)  # runs last, after the trainer's own arguments are restored
        for target, values in (
            (trainer.args, _arguments(trainer.args, plan, at_most)),
            # This option would shrink the batch; `federate` finds a micro-batch size that fits instead.
            (trainer.args, {"auto_find_batch_size": False}),
            (trainer, {"model_init": None, **_optimizer(trainer, plan)}),  # a new model would lack the adapter
            (handler, {"callbacks": [each for each in handler.callbacks if not _stops_early(each)]}),
            # The Trainer copies data_seed here on creation; otherwise every round would start with the same examples.
            (trainer.accelerator.dataloader_config, {"data_seed": seed}),
        ):
            stack.enter_context(override_attributes(target, values))
        parts = stack.enter_context(taking_muon_steps(trainer, plan))
        _sync_batch_size(trainer)
        trainer.optimizer = trainer.lr_scheduler = None
        trainer.model_wrapped = trainer.model
        if hasattr(trainer.args, "steps_per_generation"):
            vars(trainer).update({name: value for name, value in _GENERATION_STATE.items() if hasattr(trainer, name)})
        if trainer.args.gradient_accumulation_steps > 1 and trainer.loss_is_scaled_for_ga is None:
            trainer.loss_is_scaled_for_ga = _is_of_whole_batch(trainer)
        set_seed(seed)  # seeds samplers and dropout, as the Trainer's constructor does
        yield parts


def overridden_settings(trainer: Any, plan: TrainingPlan) -> list[str]:
    """List the trainer's non-default settings that the plan overrides, with their current values."""
    args = trainer.args
    usual = {f.name: f.default if f.default_factory is MISSING else f.default_factory() for f in fields(args)}
    found = []
    for name, value in _arguments(args, plan, args.per_device_train_batch_size).items():
        given = _plain(getattr(args, name))
        if given not in (_plain(usual.get(name)), _plain(value)):
            found.append(f"{name}={given!r}")
    if "lr" in (trainer.optimizer_cls_and_kwargs or ({}, {}))[1]:
        found.append(f"lr={trainer.optimizer_cls_and_kwargs[1]['lr']!r} of optimizer_cls_and_kwargs")
    found += ["model_init"] * (trainer.model_init is not None)
    return found + [type(each).__name__ for each in trainer.callback_handler.callbacks if _stops_early(each)]


def _arguments(args: Any, plan: TrainingPlan, at_most: int) -> dict[str, Any]:
    seed = plan.seed % MAX_SEED
    return {
        "learning_rate": plan.learning_rate,
        "max_steps": plan.local_steps or -1,
        "num_train_epochs": plan.local_epochs,
        "weight_decay": plan.weight_decay,
        "max_grad_norm": plan.max_grad_norm,
        "warmup_steps": plan.warmup_steps,
        "lr_scheduler_type": "constant_with_warmup",  # the federation decays the learning rate across rounds
        "seed": seed,
        "data_seed": seed,
        "save_strategy": "no",
        "ignore_data_skip": False,
        "eval_strategy": "no",
        "eval_on_start": False,
        "load_best_model_at_end": False,
        **_batches(args, plan.batch_size, at_most),
    }


def _batches(args: Any, batch_size: int, at_most: int) -> dict[str, int]:
    """Split the federation's batch into micro-batches that fit. Trainers that generate keep their own batch sizes."""
    if hasattr(args, "steps_per_generation"):
        return {}
    devices = args.world_size * max(1, args.n_gpu)  # one process may replicate the model on several GPUs
    share, rest = divmod(batch_size, devices)
    if rest or not share:
        raise InvalidRequest(f"plan: a batch of {batch_size} cannot be divided among {devices} processes or GPUs")
    part = largest_divisor(share, at_most=at_most)
    return {"per_device_train_batch_size": part, "gradient_accumulation_steps": share // part}


def _optimizer(trainer: Any, plan: TrainingPlan) -> dict[str, Any]:
    """Set the learning rate in `optimizer_cls_and_kwargs`, because such an optimizer ignores the training arguments."""
    if trainer.optimizer_cls_and_kwargs is None:
        return {}
    kind, keywords = trainer.optimizer_cls_and_kwargs
    return {"optimizer_cls_and_kwargs": (kind, {**keywords, "lr": plan.learning_rate})}


def _is_of_whole_batch(trainer: Any) -> bool | None:
    """Return whether a micro-batch's loss is already normalized over the whole batch, or None if that is not known yet.

    The Trainer assumes so whenever the model's forward accepts `**kwargs`. But classifiers and many custom losses
    return the micro-batch's own mean, and the gradient would then grow with the number of accumulation steps.
    """
    if hasattr(trainer, "_metrics"):  # trl's trainers declare it themselves, and a probe would pollute their metrics
        return None
    inputs = trainer._prepare_inputs(next(iter(trainer.get_train_dataloader())))
    trainer.model.eval()

    def loss_of(count: int) -> float:
        set_seed(0)  # randomness in the loss must not make the two calls differ
        items = torch.tensor(count, device=trainer.args.device)
        return float(trainer.compute_loss(trainer.model, dict(inputs), num_items_in_batch=items))

    with torch.no_grad(), trainer.compute_loss_context_manager():
        one = loss_of(1)
        other = loss_of(2)
    return None if one == 0 else not isclose(one, other, rel_tol=0.01)


def _sync_batch_size(trainer: Any) -> None:
    trainer._train_batch_size = trainer.args.train_batch_size  # the Trainer caches this value on creation


def _stops_early(callback: Any) -> bool:
    """Return whether the callback does early stopping, which needs in-round evaluations and keeps state over rounds."""
    return isinstance(callback, EarlyStoppingCallback)


def _plain(value: Any) -> Any:
    """Return an enum's value, or the argument unchanged if it is not an enum."""
    return getattr(value, "value", value)

"""The federation's plan in a Trainer that somebody has already, for as long as a round lasts; and what is said of it.

What the plan decides, and what would end a round early or begin its model anew, is set aside; all else stays.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import MISSING, fields
from math import isclose
from typing import Any

import torch
from transformers import EarlyStoppingCallback, set_seed

from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.trainer.fitting import largest_divisor
from raflora.worker.trainer.training import MAX_SEED

# What trl's trainers that generate have left over from the last round: answers, and which weights gave them.
_OF_GENERATION = {"_step": 0, "_buffered_inputs": None, "_last_loaded_step": -1}


@contextmanager
def planned(trainer: Any, plan: TrainingPlan, at_most: int) -> Iterator[None]:
    """While it lasts `trainer.train()` does what the plan says, with `at_most` examples at once on each device.

    Its optimizer is new, as in every round.
    """
    seed = plan.seed % MAX_SEED
    with ExitStack() as stack:
        stack.callback(_take_batch, trainer)  # at last, when the arguments are its own again
        for thing, values in (
            (trainer.args, _arguments(trainer.args, plan, at_most)),
            # It would make the batch smaller; `federate` finds parts of it that fit.
            (trainer.args, {"auto_find_batch_size": False}),
            (trainer, {"model_init": None, **_optimizer(trainer, plan)}),  # a new model would have no adapter of ours
            (trainer.callback_handler, {"callbacks": [c for c in _callbacks(trainer) if not _stops_early(c)]}),
            # The Trainer hands data_seed on when it is made; each train() would begin with the same examples.
            (trainer.accelerator.dataloader_config, {"data_seed": seed}),
        ):
            stack.enter_context(changed(thing, values))
        _take_batch(trainer)
        trainer.optimizer = trainer.lr_scheduler = None
        trainer.model_wrapped = trainer.model
        if hasattr(trainer.args, "steps_per_generation"):
            vars(trainer).update({name: value for name, value in _OF_GENERATION.items() if hasattr(trainer, name)})
        if trainer.args.gradient_accumulation_steps > 1 and trainer.loss_is_scaled_for_ga is None:
            trainer.loss_is_scaled_for_ga = _is_of_whole_batch(trainer)
        set_seed(seed)  # as a Trainer does when it is made: samplers and dropout draw from it
        yield


def set_aside(trainer: Any, plan: TrainingPlan) -> list[str]:
    """What somebody has set and a federation decides, as it stands in the trainer."""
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
    return found + [type(callback).__name__ for callback in _callbacks(trainer) if _stops_early(callback)]


@contextmanager
def changed(thing: Any, values: Mapping[str, Any]) -> Iterator[None]:
    """While it lasts an object has these attributes; then its own again, or its class's."""
    before = {name: vars(thing)[name] for name in values if name in vars(thing)}
    for name, value in values.items():
        setattr(thing, name, value)
    try:
        yield
    finally:
        for name in values:
            delattr(thing, name)
        for name, value in before.items():
            setattr(thing, name, value)


def _arguments(args: Any, plan: TrainingPlan, at_most: int) -> dict[str, Any]:
    seed = plan.seed % MAX_SEED
    return {
        "learning_rate": plan.learning_rate,
        "max_steps": plan.local_steps or -1,
        "num_train_epochs": plan.local_epochs,
        "weight_decay": plan.weight_decay,
        "max_grad_norm": plan.max_grad_norm,
        "warmup_steps": plan.warmup_steps,
        "lr_scheduler_type": "constant_with_warmup",  # the federation lowers the rate over the rounds
        "seed": seed,
        "data_seed": seed,
        "save_strategy": "no",
        "eval_strategy": "no",
        "eval_on_start": False,
        "load_best_model_at_end": False,
        **_batches(args, plan.batch_size, at_most),
    }


def _batches(args: Any, batch_size: int, at_most: int) -> dict[str, int]:
    """The federation's batch in parts of what fits here; as it is where examples are generated in such batches."""
    if hasattr(args, "steps_per_generation"):
        return {}
    devices = args.world_size * max(1, args.n_gpu)  # one process may copy the model to several GPUs
    share, rest = divmod(batch_size, devices)
    if rest or not share:
        raise InvalidRequest(f"plan: a batch of {batch_size} cannot be divided among {devices} processes or GPUs")
    part = largest_divisor(share, at_most=at_most)
    return {"per_device_train_batch_size": part, "gradient_accumulation_steps": share // part}


def _optimizer(trainer: Any, plan: TrainingPlan) -> dict[str, Any]:
    """An optimizer of one's own takes nothing but its keywords."""
    if trainer.optimizer_cls_and_kwargs is None:
        return {}
    kind, keywords = trainer.optimizer_cls_and_kwargs
    return {"optimizer_cls_and_kwargs": (kind, {**keywords, "lr": plan.learning_rate})}


def _is_of_whole_batch(trainer: Any) -> bool | None:
    """Whether the loss of a part is its share of the whole batch's, or a mean of its own, which has to be divided.

    The Trainer takes the first for granted wherever a model's forward has `**kwargs`; classifiers do not divide, nor do
    many losses of one's own, and the gradient would grow with the number of parts. None: not known yet.
    """
    if hasattr(trainer, "_metrics"):  # trl's say so themselves, and keep what each loss measured
        return None
    inputs = trainer._prepare_inputs(next(iter(trainer.get_train_dataloader())))
    trainer.model.eval()

    def loss_of(count: int) -> float:
        set_seed(0)  # what a loss draws must not tell the two apart
        items = torch.tensor(count, device=trainer.args.device)
        return float(trainer.compute_loss(trainer.model, dict(inputs), num_items_in_batch=items))

    with torch.no_grad(), trainer.compute_loss_context_manager():
        one, other = loss_of(1), loss_of(2)
    return None if one == 0 else not isclose(one, other, rel_tol=0.01)


def _take_batch(trainer: Any) -> None:
    trainer._train_batch_size = trainer.args.train_batch_size  # which it has read when it was made


def _callbacks(trainer: Any) -> list[Any]:
    return list(trainer.callback_handler.callbacks)


def _stops_early(callback: Any) -> bool:
    """It wants evaluations within a training, and would keep from later rounds what earlier ones measured."""
    return isinstance(callback, EarlyStoppingCallback)


def _plain(value: Any) -> Any:
    """An option's word, whether it is an enum by now or not."""
    return getattr(value, "value", value)

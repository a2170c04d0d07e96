"""`raflora.federate`: one line around a Trainer that somebody has already, whatever its task, loss and data are."""

import gc
import logging
import re
from collections.abc import Iterator, Mapping, Sized
from contextlib import contextmanager
from functools import partial
from math import isfinite
from os import PathLike
from typing import Any

from torch.utils.data import IterableDataset, Subset
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.trainer.custom.by_record import by_record
from raflora.worker.trainer.custom.join import Round, joined
from raflora.worker.trainer.custom.measured import OUTCOMES, Measured, Metrics
from raflora.worker.trainer.custom.planned import planned, set_aside
from raflora.worker.trainer.custom.private import check_trainer, privately
from raflora.worker.trainer.fitting import MicroBatch
from raflora.worker.trainer.training import SPEED

log = logging.getLogger(__name__)  # standard: a script that sets up nothing sees it in its terminal

_UNFIT = re.compile("[^a-z0-9_]")  # in the name of a metric
_LONGEST_NAME = 63


def federate(trainer: Any, settings: "str | PathLike[str]") -> None:
    """Trains with the federation until it is over; the trainer's model then holds the result.

    raflora.federate(trainer, "worker.toml")     # in the place of trainer.train()

    `trainer` is transformers' Trainer, trl's, or one of your own that inherits from them; `settings` are those of
    `raflora join`. Model, data, loss, collator, precision and callbacks stay yours. The federation's plan says how long
    a round is, its learning rate, batch size, weight decay, warmup and seed. With an eval_dataset every published
    adapter is evaluated, too. No checkpoints are written in between. Under a policy.privacy every record is a batch of
    its own, whose gradient is clipped; what cannot be covered is refused by name.

    Raises what `raflora worker` would end with (raflora.errors).
    """
    _check(trainer)
    num_test_examples = _count(trainer.eval_dataset)
    site = joined(
        settings,
        trainer.model,
        partial(check_trainer, trainer),
        num_examples=_count(trainer.train_dataset),
        evaluate=(lambda: _measured(trainer)) if num_test_examples else None,
        num_test_examples=num_test_examples,
    )
    with site, _little_garbage():
        trainer.model = trainer.model_wrapped = site.model  # so that save_model() writes the adapter
        if (trainer.args.gradient_checkpointing_kwargs or {}).get("use_reentrant"):
            site.model.enable_input_require_grads()  # else no gradient comes through to the adapter
        whole, memory, is_first, seen = trainer.train_dataset, MicroBatch(), True, 0
        for round in site:
            if is_first:
                _tell_what_is_set_aside(trainer, round.plan)
                _tell_who_chooses_examples(trainer, round.plan)
            trainer.train_dataset = _part_of(whole, round.examples or _order_from(trainer, seen))
            result = _trained(trainer, round, memory, _Watch(round, tells=is_first))
            is_first, seen = False, seen + result.global_step * round.plan.batch_size
            if round.is_wanted:
                loss = float(result.training_loss)
                round.submit(metrics={"train_loss": loss} if isfinite(loss) else {})


def _trained(trainer: Any, round: Round, memory: MicroBatch, watch: "_Watch") -> Any:
    """What `trainer.train()` gives, after a training as the round's plan has it."""

    def train(at_most: int) -> Any:
        with planned(trainer, round.plan, at_most), privately(trainer, round.privacy):
            return trainer.train()

    def begin_anew(at_most: int) -> Any:
        round._restore()  # what ran out of memory has trained a part of it
        return train(at_most)

    at_once = trainer.args.per_device_train_batch_size
    trainer.add_callback(watch)
    try:
        if not trainer.args.auto_find_batch_size or round.privacy is not None:
            return train(at_once)
        device = str(trainer.args.device)
        return memory.fit(begin_anew, batch_size=at_once, doing=f"training at LoRA rank {round.rank}", device=device)[0]
    finally:
        trainer.remove_callback(watch)


def _tell_what_is_set_aside(trainer: Any, plan: TrainingPlan) -> None:
    if aside := set_aside(trainer, plan):
        batches = f"{plan.local_steps} steps of {plan.batch_size} examples"
        length = batches if plan.local_steps else f"{plan.local_epochs:g} epochs in batches of {plan.batch_size}"
        log.warning(
            "federate: the federation decides in the place of this trainer's %s; a round has %s at the "
            "learning rate %g",
            ", ".join(aside),
            length,
            plan.learning_rate,
        )


def _order_from(trainer: Any, seen: int) -> tuple[int, ...]:
    """All rows from where the last round ended, if the trainer takes them in their order; else none: as they are."""
    if trainer.args.train_sampling_strategy != "sequential" or isinstance(trainer.train_dataset, IterableDataset):
        return ()
    count = len(trainer.train_dataset)
    return (*range(seen % count, count), *range(seen % count))


def _tell_who_chooses_examples(trainer: Any, plan: TrainingPlan) -> None:
    """Each round begins anew, so what chooses the same first examples each time would never get to the others."""
    if not plan.local_steps or plan.local_steps * plan.batch_size >= len(trainer.train_dataset):
        return
    choosing = ["its IterableDataset"] if isinstance(trainer.train_dataset, IterableDataset) else []
    for name in ("get_train_dataloader", "_get_train_sampler"):
        module = getattr(getattr(trainer, name), "__module__", "")
        if module.partition(".")[0] not in {"transformers", "trl"}:
            choosing.append(f"{type(trainer).__name__}.{name}")
    if choosing:
        log.warning(
            "federate: a round sees %d of this trainer's %d examples, which %s chooses; let that depend on args.seed, "
            "which differs in every round, or all rounds may see the same ones",
            plan.local_steps * plan.batch_size,
            len(trainer.train_dataset),
            " and ".join(choosing),
        )


def _check(trainer: Any) -> None:
    """Raises InvalidRequest for a trainer whose training cannot be divided into rounds."""
    if not all(hasattr(trainer, name) for name in ("train", "evaluate", "add_callback", "train_dataset", "args")):
        raise InvalidRequest(
            f"federate: {type(trainer).__name__} is no Trainer of transformers or trl; for a loop of your own there is "
            "raflora.join"
        )
    if trainer.train_dataset is None or not isinstance(trainer.train_dataset, Sized):
        raise InvalidRequest("federate: the trainer's train_dataset has no length; the federation weighs sites by it")
    if getattr(trainer, "is_fsdp_enabled", False) or getattr(trainer, "is_deepspeed_enabled", False):
        raise InvalidRequest(
            "federate: the model is divided by FSDP or DeepSpeed, so that no process holds the whole adapter; "
            "`raflora worker` does that for the built-in tasks (docs/several-gpus.md)"
        )
    if trainer.optimizer is not None and not trainer.state.global_step:
        raise InvalidRequest(
            "federate: the trainer was given an optimizer, which knows no parameters of the federation's adapter; give "
            "optimizer_cls_and_kwargs=(AdamW, {...}) instead of optimizers=(...)"
        )


def _part_of(dataset: Any, examples: tuple[int, ...]) -> Any:
    """What a simulated client has of it; a real site has all."""
    if not examples:
        return dataset
    return dataset.select(examples) if hasattr(dataset, "select") else Subset(dataset, examples)


def _count(dataset: Any) -> int:
    """Of several evaluation sets, as the Trainer takes them by name, all together."""
    if isinstance(dataset, Mapping):
        return sum(_count(part) for part in dataset.values())
    return len(dataset) if isinstance(dataset, Sized) else 0


def _measured(trainer: Any) -> Measured:
    """What the trainer's own evaluation measures, without its speed; and of its records, for who asks."""
    with by_record(trainer) as records:
        metrics = _metrics_of(trainer.evaluate())
    return {**metrics, OUTCOMES: lambda: records.outcomes(metrics)}


def _metrics_of(found: Mapping[str, Any]) -> Metrics:
    measured = {name: value for name, value in found.items() if name not in SPEED and isinstance(value, int | float)}
    return {metric_name(name): float(value) for name, value in measured.items()}


def metric_name(name: str) -> str:
    """As coordinators take it: "eval_Macro F1" is macro_f1; what would begin with a digit, and the loss, keep eval_."""
    fit = _UNFIT.sub("_", name.lower())
    short = fit.removeprefix("eval_")
    return (short if short[:1].isalpha() and short != "loss" else fit)[:_LONGEST_NAME]


@contextmanager
def _little_garbage() -> Iterator[None]:
    """While it lasts the collector leaves alone what is there: the Trainer calls it in every round, and to look at all
    of the libraries takes it a quarter of a second.
    """
    if gc.get_freeze_count():  # somebody has seen to it, and would find it undone
        yield
        return
    gc.collect()
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


class _Watch(TrainerCallback):
    """Tells the operator how far a round is, and ends it when nobody waits for it any more."""

    def __init__(self, round: Round, *, tells: bool) -> None:
        self._round = round
        self._tells = tells  # what is the same in every round is told once
        self._loss = 0.0

    def on_train_begin(self, args: TrainingArguments, *_: Any, optimizer: Any = None, **__: Any) -> None:
        """When the trainer has made its optimizer."""
        rates = {float(group.get("initial_lr", group["lr"])) for group in getattr(optimizer, "param_groups", ())}
        if self._tells and rates and args.learning_rate not in rates:
            log.warning(
                "federate: this trainer's own optimizer learns at the rate %s and not at the federation's %g; take it "
                "from args.learning_rate",
                ", ".join(f"{rate:g}" for rate in sorted(rates)),
                args.learning_rate,
            )

    def on_train_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:  # noqa: ARG002
        """Whatever ended it."""
        if state.global_step < state.max_steps and self._round.is_wanted:
            log.warning(
                "federate: round %d ended after %d of its %d steps, for a callback of this trainer stops it, or its "
                "data ended; the federation counts it as a whole one",
                self._round.number,
                state.global_step,
                state.max_steps,
            )

    def on_log(
        self,
        args: TrainingArguments,  # noqa: ARG002
        state: TrainerState,  # noqa: ARG002
        control: TrainerControl,  # noqa: ARG002 # the Trainer passes all by position
        logs: Mapping[str, float] | None = None,
        **_: Any,
    ) -> None:
        """As often as the trainer logs."""
        self._loss = float((logs or {}).get("loss", self._loss))

    def on_step_end(
        self,
        args: TrainingArguments,  # noqa: ARG002
        state: TrainerState,
        control: TrainerControl,
        **_: Any,
    ) -> None:
        """After each optimizer step."""
        self._round.progress(state.global_step, state.max_steps, self._loss)
        control.should_training_stop = control.should_training_stop or not self._round.is_wanted

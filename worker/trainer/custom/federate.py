"""`raflora.federate`: federated training with an existing Trainer, for any task, loss and data."""

import gc
import logging
import re
import time
from collections.abc import Iterator, Mapping, Sized
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from math import isfinite
from os import PathLike
from typing import Any

from torch.utils.data import IterableDataset, Subset
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.partial_training import TimeLimit
from raflora.common.secure_aggregation.training_roster import steps_in
from raflora.worker.trainer.attributes import with_callback
from raflora.worker.trainer.custom.by_record import recording_predictions
from raflora.worker.trainer.custom.checkpoints import Checkpoints
from raflora.worker.trainer.custom.distributed import AcceleratorGroup
from raflora.worker.trainer.custom.dp import applying_dp_sgd, check_trainer
from raflora.worker.trainer.custom.join import Round, Site
from raflora.worker.trainer.custom.metrics import OUTCOMES, EvaluationResult, Metrics
from raflora.worker.trainer.custom.plan_overrides import applying_plan, overridden_settings
from raflora.worker.trainer.custom.resuming import Resumption, is_overridden
from raflora.worker.trainer.model.frozen_head import head_frozen
from raflora.worker.trainer.out_of_memory import MicroBatch
from raflora.worker.trainer.time_limit import StopInTime

log = logging.getLogger(__name__)  # not structlog, so warnings reach the terminal without any logging setup

_INVALID_CHARACTERS = re.compile("[^a-z0-9_]")  # characters that are not allowed in a metric name
_LONGEST_NAME = 63
_TIMING_METRICS = {"eval_runtime", "eval_samples_per_second", "eval_steps_per_second", "eval_model_preparation_time"}


def federate(trainer: Any, settings: str | PathLike[str]) -> None:
    """Train an existing `Trainer` in a federation. Call this function instead of `trainer.train()`.

    The call returns when the federation has finished. `trainer.model` is then a `PeftModel` with the final adapter.

    The model, data, loss, collator, precision and callbacks remain the trainer's. The federation's training plan sets
    the length of a round, the learning rate, batch size, weight decay, warmup and seed. With
    `training.core_optimizer = "muon"`, Muon replaces the trainer's optimizer for the core matrices, and with
    `training.optimizer = "muon"` also for the LoRA factors. If the trainer has
    an `eval_dataset`, the site also evaluates every published adapter. If a round's time runs out, the site uploads
    what it has trained. Checkpoints go to the site's `state_dir` instead of `output_dir`, and a script that is started
    again goes on from the latest one.

    If the settings contain `policy.privacy`, training uses DP-SGD: each record is processed as a separate batch, and
    its gradient is clipped. Trainer options that would break the privacy guarantee are rejected.

    Args:
        trainer: A `Trainer` from transformers or trl, or an instance of a subclass.
        settings: Path to the site's settings file, as for `raflora.join`.

    Raises:
        InvalidRequest: If `trainer` is not a `Trainer`, its `train_dataset` is empty or has no length, it uses FSDP
            or DeepSpeed, or it was given an optimizer instance; or if the federation's batch size is not divisible
            by the number of devices.
        ConfigError: If the settings file is missing or invalid.
        BaseModelMismatch: If the base model differs from the federation's.
        RafloraError: If the model cannot take the federation's adapter (`reason` is `"model_error"`), if the trainer
            is incompatible with `policy.privacy` (`"not_private"`), or on any other error that would stop
            `raflora worker`.

    Examples:
        >>> raflora.federate(trainer, "worker.toml")
        >>> trainer.save_model("adapter")
    """
    _check(trainer)
    num_test_examples = _count(trainer.eval_dataset)
    site = Site(
        settings,
        trainer.model,
        partial(check_trainer, trainer),
        num_examples=_count(trainer.train_dataset),
        evaluate=(lambda: _evaluate(trainer)) if num_test_examples else None,
        num_test_examples=num_test_examples,
    )
    with site, _frozen_gc():
        trainer.model = trainer.model_wrapped = site.model  # so that save_model() writes the adapter
        if (trainer.args.activation_checkpointing_kwargs or {}).get("use_reentrant"):
            site.model.enable_input_require_grads()  # otherwise no gradient reaches the adapter
        dataset = trainer.train_dataset
        resumption = Resumption(trainer, site._checkpoint_seconds)
        site._why_no_checkpoints = resumption.obstacle
        memory = MicroBatch()
        is_first = True
        seen = 0
        for round in site:
            if is_first:
                _warn_overridden(trainer, round.plan)
                _warn_custom_sampling(trainer, round.plan)
                # A restarted script must come to the same rows as its checkpoint.
                seen = max(0, round.number - 1) * steps_in(round.plan, len(dataset)) * round.plan.batch_size
            rows = round.examples or _order_from(trainer, seen)
            trainer.train_dataset = _part_of(dataset, rows)
            checkpoints = resumption.checkpoints(round._request.checkpoint_dir, rows)
            result = _train_round(trainer, round, memory, checkpoints, warns=is_first)
            is_first = False
            seen = seen + result.global_step * round.plan.batch_size
            if round.is_wanted:
                loss = float(result.training_loss)
                round.submit(metrics={"train_loss": loss} if isfinite(loss) else {})


def _train_round(
    trainer: Any, round: Round, memory: MicroBatch, checkpoints: Checkpoints | None, *, warns: bool
) -> Any:
    """Train one round according to its plan and return the result of `trainer.train()`."""

    def train(at_most: int) -> Any:
        frozen = head_frozen(round._site._live) if round.plan.freezes_head else nullcontext()
        with (
            frozen,
            applying_plan(trainer, round.plan, at_most) as of_plan,
            applying_dp_sgd(trainer, round.privacy) as of_privacy,
            checkpoints.resuming(trainer, of_plan + of_privacy) if checkpoints else nullcontext() as saved,
        ):
            if not (checkpoints and saved):
                return trainer.train()
            round._began = time.monotonic() - checkpoints.earlier_seconds
            return trainer.train(saved)._replace(training_loss=checkpoints.mean_loss)

    def restart(at_most: int) -> Any:
        round._restore()  # an attempt that ran out of memory may have changed the adapter
        return train(at_most)

    at_once = trainer.args.per_device_train_batch_size
    with ExitStack() as callbacks:
        if (limit := round._request.time_limit) is not None:
            callbacks.enter_context(with_callback(trainer, _StopRoundInTime(round, limit, trainer.accelerator)))
        callbacks.enter_context(with_callback(trainer, _RoundCallback(round, warns=warns)))
        if not trainer.args.auto_find_batch_size or round.privacy is not None:
            return train(at_once)
        device = str(trainer.args.device)
        return memory.fit(restart, batch_size=at_once, doing=f"training at LoRA rank {round.rank}", device=device)[0]


def _warn_overridden(trainer: Any, plan: TrainingPlan) -> None:
    if overridden := overridden_settings(trainer, plan):
        batches = f"{plan.local_steps} steps of {plan.batch_size} examples"
        length = batches if plan.local_steps else f"{plan.local_epochs:g} epochs in batches of {plan.batch_size}"
        log.warning(
            "federate: the federation overrides this trainer's %s; a round has %s at learning rate %g",
            ", ".join(overridden),
            length,
            plan.learning_rate,
        )


def _order_from(trainer: Any, seen: int) -> tuple[int, ...]:
    """Return all row indices, starting where the last round stopped, for a sequential sampler; otherwise ()."""
    if trainer.args.train_sampling_strategy != "sequential" or isinstance(trainer.train_dataset, IterableDataset):
        return ()
    count = len(trainer.train_dataset)
    return (*range(seen % count, count), *range(seen % count))


def _warn_custom_sampling(trainer: Any, plan: TrainingPlan) -> None:
    """Warn about custom sampling: it restarts every round, so a fixed order would never reach the later examples."""
    if not plan.local_steps or plan.local_steps * plan.batch_size >= len(trainer.train_dataset):
        return
    choosing = ["its IterableDataset"] if isinstance(trainer.train_dataset, IterableDataset) else []
    for name in ("get_train_dataloader", "_get_train_sampler"):
        if is_overridden(trainer, name):
            choosing.append(f"{type(trainer).__name__}.{name}")
    if choosing:
        log.warning(
            "federate: a round uses %d of this trainer's %d examples, chosen by %s; make the choice depend on "
            "args.seed, which changes every round, or all rounds may use the same examples",
            plan.local_steps * plan.batch_size,
            len(trainer.train_dataset),
            " and ".join(choosing),
        )


def _check(trainer: Any) -> None:
    """Raise InvalidRequest if the trainer's training cannot be split into rounds."""
    if not all(hasattr(trainer, name) for name in ("train", "evaluate", "add_callback", "train_dataset", "args")):
        raise InvalidRequest(
            f"federate: {type(trainer).__name__} is not a transformers or trl Trainer; use raflora.join for a custom "
            "training loop"
        )
    if trainer.train_dataset is None or not isinstance(trainer.train_dataset, Sized):
        raise InvalidRequest("federate: the trainer's train_dataset has no length, which is needed to weight this site")
    if getattr(trainer, "is_fsdp_enabled", False) or getattr(trainer, "is_deepspeed_enabled", False):
        raise InvalidRequest(
            "federate: the model is sharded by FSDP or DeepSpeed, so no process holds the full adapter; "
            "`raflora worker` supports sharding for the built-in tasks (`raflora docs multi-gpu`)"
        )
    if trainer.optimizer is not None and not trainer.state.global_step:
        raise InvalidRequest(
            "federate: the trainer was given an optimizer, which lacks the parameters of the federation's adapter; "
            "pass optimizer_cls_and_kwargs=(AdamW, {...}) instead of optimizers=(...)"
        )


def _part_of(dataset: Any, examples: tuple[int, ...]) -> Any:
    """Return the given rows of the dataset, such as a simulated client's; the whole dataset if none are given."""
    if not examples:
        return dataset
    return dataset.select(examples) if hasattr(dataset, "select") else Subset(dataset, examples)


def _count(dataset: Any) -> int:
    """Return the number of examples in a dataset, or the total in a dict of evaluation datasets."""
    if isinstance(dataset, Mapping):
        return sum(_count(part) for part in dataset.values())
    return len(dataset) if isinstance(dataset, Sized) else 0


def _evaluate(trainer: Any) -> EvaluationResult:
    """Evaluate and return the trainer's metrics without timings, plus a function that computes per-record outcomes."""
    with recording_predictions(trainer) as records:
        metrics = _metrics_of(trainer.evaluate())
    return {**metrics, OUTCOMES: lambda: records.outcomes(metrics)}


def _metrics_of(found: Mapping[str, Any]) -> Metrics:
    measured = {
        name: value for name, value in found.items() if name not in _TIMING_METRICS and isinstance(value, int | float)
    }
    return {metric_name(name): float(value) for name, value in measured.items()}


def metric_name(name: str) -> str:
    """Convert a metric name to a form that the coordinator accepts, such as "eval_Macro F1" to "macro_f1".

    The loss, and names that would not start with a letter, keep the `eval_` prefix.
    """
    fit = _INVALID_CHARACTERS.sub("_", name.lower())
    short = fit.removeprefix("eval_")
    return (short if short[:1].isalpha() and short != "loss" else fit)[:_LONGEST_NAME]


@contextmanager
def _frozen_gc() -> Iterator[None]:
    """Exclude existing objects from garbage collection within the context.

    The Trainer runs a collection every round, and scanning the objects of all libraries takes a quarter of a second.
    """
    if gc.get_freeze_count():  # the caller has already frozen objects; gc.unfreeze() would undo that
        yield
        return
    gc.collect()
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


class _StopRoundInTime(TrainerCallback):
    """A callback that stops the training in time, and makes the round's update a partial one."""

    def __init__(self, round: Round, limit: TimeLimit, accelerator: Any) -> None:
        self._stop = StopInTime(limit, AcceleratorGroup(accelerator).agree)
        self._round = round

    def on_train_begin(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:  # noqa: ARG002
        """Start to measure the steps."""
        self._stop.begin(state.global_step, state.max_steps)

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:  # noqa: ARG002
        """Stop if any process would be late."""
        control.should_training_stop |= self._stop.is_late(state.global_step)

    def on_train_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:  # noqa: ARG002
        """Note the steps that were taken."""
        taken = self._stop.stopped_after
        self._round._partial_steps = (taken, state.max_steps) if taken else None


class _RoundCallback(TrainerCallback):
    """A callback that reports a round's progress and stops training when the round is no longer wanted."""

    def __init__(self, round: Round, *, warns: bool) -> None:
        self._round = round
        self._warns = warns  # a warning that would be the same in every round is logged only once
        self._loss = 0.0

    def on_train_begin(self, args: TrainingArguments, *_: Any, optimizer: Any = None, **__: Any) -> None:
        """Warn if the trainer's optimizer ignores the federation's learning rate."""
        rates = {float(group.get("initial_lr", group["lr"])) for group in getattr(optimizer, "param_groups", ())}
        if self._warns and rates and args.learning_rate not in rates:
            log.warning(
                "federate: this trainer's custom optimizer uses learning rate %s, not the federation's %g; read it "
                "from args.learning_rate",
                ", ".join(f"{rate:g}" for rate in sorted(rates)),
                args.learning_rate,
            )

    def on_train_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:  # noqa: ARG002
        """Warn if training stopped before the planned number of steps."""
        if state.global_step < state.max_steps and self._round.is_wanted and not self._round._partial_steps:
            log.warning(
                "federate: round %d ended after %d of its %d steps, because a callback stopped it or the data ran "
                "out; the federation counts it as a full round",
                self._round.number,
                state.global_step,
                state.max_steps,
            )

    def on_log(self, *_: Any, logs: Mapping[str, float] | None = None, **__: Any) -> None:
        """Record the most recently logged loss."""
        self._loss = float((logs or {}).get("loss", self._loss))

    def on_step_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **_: Any) -> None:  # noqa: ARG002
        """Report progress after each optimizer step, and stop if the round is no longer wanted."""
        self._round.progress(state.global_step, state.max_steps, self._loss)
        control.should_training_stop = control.should_training_stop or not self._round.is_wanted

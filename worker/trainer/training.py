"""One round of local training or evaluation of the live adapter, using transformers' Trainer.

Each round has a new optimizer and a constant learning rate; the coordinator decays the rate across rounds. On a CPU,
the same adapter, plan and data give identical bytes. The Trainer writes no checkpoints, log files or tracker reports.
"""

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch
from torch import nn
from transformers import (
    EvalPrediction,
    PrinterCallback,
    TrainerCallback,
    TrainerControl,
    TrainerState,
    TrainingArguments,
)

from raflora.common.errors import InvalidRequest
from raflora.common.lora.adapter import shrunk_rank
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.cursor import GAP, RoundBlocks
from raflora.common.recipe.epoch_parts import part_indices, plan_for_site
from raflora.common.reports.calibration import tempered_losses
from raflora.common.reports.quantities import CALIBRATION
from raflora.common.tasks import task_spec
from raflora.worker.data.loading import Example
from raflora.worker.trainer.accelerator import tensor_cores
from raflora.worker.trainer.attributes import with_callback
from raflora.worker.trainer.checkpoints import Checkpoints, Resumable
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.distributed.group_training import for_group, per_process_batch, share_of
from raflora.worker.trainer.flashcard_step import Deck, FlashcardStep
from raflora.worker.trainer.loss_scale import kept_loss_scale
from raflora.worker.trainer.model.adapter import AdaptedModel, freeze_token_layers, live_factors, set_dropout
from raflora.worker.trainer.model.core_with_slice import fused_cores
from raflora.worker.trainer.model.frozen_head import head_frozen
from raflora.worker.trainer.model.shared_tokens import can_share
from raflora.worker.trainer.optim.kept_momentum import KeptMomentum
from raflora.worker.trainer.optim.logit_adjustment import adjusted_logits
from raflora.worker.trainer.optim.muon import Whitening
from raflora.worker.trainer.optim.step import StepOptions, muon_steps
from raflora.worker.trainer.out_of_memory import largest_divisor
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.replay_step import Conversations, ReplayStep
from raflora.worker.trainer.tasks.task import Collator, subset_of
from raflora.worker.trainer.tasks.trainers import ExactTrainer
from raflora.worker.trainer_protocol import Diverged

MAX_SEED = 1 << 32  # numpy's limit


@dataclass(frozen=True)
class WorkOutcome:
    """The metrics and duration of a round of local training or evaluation."""

    metrics: Mapping[str, float]
    seconds: float
    tempered_losses: tuple[float, ...] = ()  # of a classifier's evaluation: the mean loss at each of TEMPERATURES
    num_labels: int = 0  # behind `tempered_losses`


@dataclass(frozen=True)
class Pruning:
    """HetLoRA's regularizer, which pushes weak trailing directions toward zero so that they can be pruned.

    The loss term is penalty * sum over modules of ||lora_B[:, t:]||_F ||lora_A[t:]||_F, with t = floor(share * rank).
    If t = 0, there is no rank to shrink to, and the term is omitted.
    """

    share: float  # fraction of its rank to which a client may shrink
    penalty: float


class TrainerCache:
    """A one-entry cache of a model's Trainer, reused if only the data, seed and learning rate change.

    Creating a Trainer takes as long as several steps of a small model, which matters with many small simulated clients.
    """

    def __init__(self) -> None:
        self._settings: Mapping[str, Any] = {}
        self._trainer: Any = None

    def take(self, settings: Mapping[str, Any]) -> Any:
        """Remove and return the cached Trainer, or None if its settings differ.

        The caller puts it back only after success, so a Trainer whose training was interrupted is never reused.
        """
        trainer = self._trainer
        self._trainer = None
        return trainer if settings == self._settings else None

    def put(self, trainer: Any, settings: Mapping[str, Any]) -> None:
        """Cache the Trainer for the next call of `take`."""
        self._trainer = trainer
        self._settings = settings


@dataclass(frozen=True)
class TrainingOptions:
    """How a site runs a plan. DP-SGD reads only the first two fields."""

    # The number of examples that fit in memory at once; None: all. The plan's batch is accumulated from equal
    # micro-batches of at most that size, so the effective batch is the same on every machine.
    memory_batch: int | None = None
    group: Group = SINGLE_PROCESS  # each of its processes trains, and computes its part of each batch
    blocks: RoundBlocks | None = None  # train once on these, in their order
    decays: bool = False  # the learning rate falls linearly to zero after the warmup
    pruning: Pruning | None = None  # train_loss includes its regularizer
    replay: Conversations | None = None
    flashcards: Deck | None = None
    shares_tokens: bool = False  # see shared_tokens.py; a probe repeats one example, and must measure the worst case
    momentum: KeptMomentum | None = None
    whitening: Whitening | None = None  # it is checkpointed even if the plan does not use it
    class_counts: Sequence[int] = ()  # saves counting the labels for the logit adjustment
    stop: TrainerCallback | None = None  # it may end the training early
    checkpoints: Checkpoints | None = None
    cache: TrainerCache | None = None  # for callers that train many clients in sequence


def train(
    model: AdaptedModel,
    examples: Sequence[Example],
    plan: TrainingPlan,
    *,
    collator: Collator,
    report: Report,
    options: TrainingOptions = TrainingOptions(),
) -> WorkOutcome:
    """Train the live adapter in place. Raises Diverged."""
    if plan.batch_size < 1 or (plan.local_steps < 1 and plan.local_epochs <= 0):
        raise InvalidRequest(f"plan: nothing to do in {plan}")
    group = options.group
    checkpoints = options.checkpoints
    pruning = options.pruning
    plan, drawn, gaps = _for_this_round(plan, examples, options.blocks)
    cache = None if gaps else options.cache
    set_dropout(model, plan.lora_dropout)
    settings = _trainer_settings(plan, options)
    trainer = cache.take(settings) if cache else None
    seed = plan.seed % MAX_SEED
    if trainer is None:
        arguments = _arguments(model, **settings, seed=seed, data_seed=seed, learning_rate=plan.learning_rate)
        kind = for_group(model.task.trainer_class, group, gaps)
        trainer = _trainer(model, arguments, collator, [_ProgressCallback(report)], kind, train_dataset=drawn)
    else:
        trainer.begin_anew(model.live, drawn, seed=seed, learning_rate=plan.learning_rate)
        trainer.remove_callback(_ProgressCallback)
        trainer.add_callback(_ProgressCallback(report))
    prunes = pruning is not None and shrunk_rank(model.rank, pruning.share) > 0
    trainer.extra_loss = (lambda: _pruning_loss(model, pruning)) if pruning and prunes else None
    shares_tokens = options.shares_tokens and group.size == 1
    trainer.shares_tokens = shares_tokens and can_share(model.base)
    started = time.monotonic()
    adjusts = plan.freezes_head and not options.decays  # only personalization decays, and it should learn the class mix
    adjusted = adjusted_logits(model, examples, options.class_counts, plan.recipe) if adjusts else nullcontext(0.0)
    cards = options.flashcards and FlashcardStep(trainer, options.flashcards, len(examples), group)
    with (
        with_callback(trainer, options.stop) if options.stop else nullcontext(),
        with_callback(trainer, ReplayStep(trainer, options.replay, group)) if options.replay else nullcontext(),
        with_callback(trainer, cards) if cards else nullcontext(),
        frozen_by_plan(model, plan),
        fused_cores(model.remainder if group.size == 1 else ()),  # sharding hooks into the layers' own modules
        model.without_repeated_work() if shares_tokens else nullcontext(),
        kept_loss_scale(trainer, model),
        adjusted as full_loss,
        _steps(trainer, model, plan, options, full_loss) as parts,
        checkpoints.resuming(trainer, parts) if checkpoints else nullcontext() as saved,
    ):
        result = _run(trainer, tensor_cores(model.device)(lambda: trainer.train(saved)))
    seconds = time.monotonic() - started
    check_finite(trainer.model)
    if cache and isinstance(trainer, ExactTrainer):
        cache.put(trainer, settings)
    if checkpoints and saved:
        return WorkOutcome({"train_loss": checkpoints.mean_loss}, checkpoints.earlier_seconds + seconds)
    return WorkOutcome({"train_loss": float(result.training_loss)}, seconds)


def _for_this_round(
    plan: TrainingPlan, examples: Sequence[Example], blocks: RoundBlocks | None
) -> tuple[TrainingPlan, Sequence[Example], set[int]]:
    """Return the plan for the examples that the round draws from, these examples, and the places to leave out."""
    own = plan_for_site(plan, len(examples))
    if blocks is not None:
        indices = blocks.indices(plan.seed)
        gaps = {place for place, index in enumerate(indices) if index == GAP}
        return replace(own, local_epochs=1.0), subset_of(examples, [max(0, index) for index in indices]), gaps
    return own, subset_of(examples, part_indices(own, len(examples))) if plan.has_parts else examples, set()


@contextmanager
def _steps(
    trainer: Any, model: AdaptedModel, plan: TrainingPlan, options: TrainingOptions, full_loss: float
) -> Iterator[list[Resumable]]:
    whitening = options.whitening
    step = StepOptions(
        group=options.group,
        momentum=options.momentum,
        full_loss=full_loss,
        is_squared_error=task_spec(model.task.name).is_squared_error,
        whitening=whitening if plan.uses_moments else None,
        slows_slice=True,
    )
    with muon_steps(trainer, model.live, plan, step) as parts:
        yield [*parts, whitening] if whitening else parts


def check_finite(model: nn.Module) -> None:
    """Raise Diverged if a trainable parameter contains NaN or infinity."""
    for name, parameter in model.named_parameters():
        if not parameter.requires_grad or math.isfinite(parameter.detach().sum()):  # much faster than elementwise
            continue
        if not bool(torch.isfinite(parameter).all()):
            raise Diverged(f"{name} contains values that are not finite after training; lower the learning rate")


def evaluate(
    model: AdaptedModel,
    examples: Sequence[Example],
    *,
    collator: Collator,
    memory_batch: int | None,
    report: Report,
    group: Group = SINGLE_PROCESS,
    look: Callable[[EvalPrediction], None] = lambda _: None,
) -> WorkOutcome:
    """Return the live adapter's `eval_loss` and the task's metrics on these examples. Raises Diverged.

    In a process group, each process evaluates a part, and all get the overall metrics. `look` receives the predictions.
    """
    mine, share = share_of(examples, group)

    def measure(prediction: EvalPrediction) -> dict[str, float]:
        gathered = share.gathered(prediction)
        look(gathered)
        return model.task.metrics(gathered)

    most = model.task.evaluation_batch
    arguments = _arguments(model, per_device_eval_batch_size=min(memory_batch or most, most))
    trainer = _trainer(
        model, arguments, collator, [_ProgressCallback(report)], eval_dataset=mine, compute_metrics=measure
    )
    started = time.monotonic()
    tempered = _TemperedLosses()
    has_logits = task_spec(model.task.name).target in CALIBRATION.targets
    with (
        trainer.model.register_forward_hook(tempered, with_kwargs=True) if has_logits else nullcontext(),
        model.without_repeated_work() if group.size == 1 else nullcontext(),
    ):
        found = _run(trainer, trainer.evaluate)
    seconds = time.monotonic() - started
    found["eval_loss"] = share.mean(found["eval_loss"])
    if not math.isfinite(found["eval_loss"]):
        raise Diverged(f"the evaluation loss is {found['eval_loss']}")
    measured = {name for name in found if name.startswith("eval_")} - TIMING_METRICS
    metrics = {name.removeprefix("eval_"): float(found[name]) for name in measured}
    metrics["eval_loss"] = metrics.pop("loss")
    # Every process takes part in this sum, even one without labels. A placeholder example counts for nothing.
    labels, *losses = group.gather_rows(tempered.sums[None] * bool(share.count)).sum(axis=0).tolist()
    return WorkOutcome(metrics, seconds, tuple(loss / labels for loss in losses if labels), int(labels))


# Timing metrics that the Trainer adds to the task's metrics.
TIMING_METRICS = {
    "eval_runtime",
    "eval_samples_per_second",
    "eval_steps_per_second",
    "eval_model_preparation_time",
}


class _TemperedLosses:
    """A forward hook that adds up a classifier's losses at every temperature, so that no logits are kept."""

    def __init__(self) -> None:
        self.sums = np.zeros(CALIBRATION.size)  # the number of labels, then the loss at each temperature

    def __call__(self, _: nn.Module, __: Any, inputs: Mapping[str, torch.Tensor], outputs: Any) -> None:
        labels = inputs["labels"].cpu()
        logits = outputs["logits"].detach().float().cpu()
        self.sums += [
            int((labels >= 0).sum()),
            *tempered_losses(logits[labels >= 0].numpy(), labels[labels >= 0].numpy()),
        ]


class _ProgressCallback(TrainerCallback):
    """A callback that reports progress and raises Diverged at the first non-finite loss."""

    def __init__(self, report: Report) -> None:
        self._report = report
        self._predicted = 0
        self._loss = 0.0

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,  # noqa: ARG002 # the Trainer passes it positionally
        logs: Mapping[str, float] | None = None,
        **_: Any,
    ) -> None:
        """Check the loss and report progress after each optimizer step."""
        loss = (logs or {}).get("loss")
        if loss is None:
            return
        if not math.isfinite(loss):
            overflow = '; or the model overflows in float16: set model.dtype = "float32"' if args.fp16 else ""
            raise Diverged(
                f"the training loss is {loss} at step {state.global_step} of {state.max_steps}; "
                f"the learning rate was {args.learning_rate:g}, a smaller one may help{overflow}"
            )
        self._loss = loss
        self._report(state.global_step, state.max_steps, loss)

    def on_substep_end(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:  # noqa: ARG002
        """Report after each micro-batch, so that a large accumulated batch still sends progress and can be stopped."""
        self._report(state.global_step, state.max_steps, self._loss)

    def on_prediction_step(self, *_: Any, eval_dataloader: Any = None, **__: Any) -> None:
        """Report progress after each evaluation batch."""
        self._predicted += 1
        self._report(self._predicted, len(eval_dataloader), 0.0)


def _trainer_settings(plan: TrainingPlan, options: TrainingOptions) -> dict[str, Any]:
    """Return the training arguments that a cached Trainer must share with this plan."""
    group = options.group
    per_process = per_process_batch(plan.batch_size, group.size)
    part = largest_divisor(per_process, at_most=options.memory_batch or per_process)
    return {
        "per_device_train_batch_size": part * group.size,  # the micro-batch of the whole process group
        "gradient_accumulation_steps": per_process // part,
        "lr_scheduler_type": "linear" if options.decays else "constant_with_warmup",
        "warmup_steps": plan.warmup_steps,
        "weight_decay": plan.weight_decay,
        "max_grad_norm": plan.max_grad_norm,
        "logging_strategy": "steps",
        "logging_steps": 1,
        "logging_nan_inf_filter": False,  # a non-finite loss must be reported, not replaced by an average
        **({"max_steps": plan.local_steps} if plan.local_steps else {"num_train_epochs": plan.local_epochs}),
        **({"train_sampling_strategy": "sequential"} if options.blocks else {}),
    }


def _arguments(model: AdaptedModel, **more: Any) -> Any:
    if model.has_host_factors and model.dtype == torch.float16:
        more["optim"] = "adamw_torch"  # the fused one would read the GPU's overflow flag before it has arrived
    return model.task.trainer_class.arguments_class(
        **more,
        chosen=model.device,
        use_cpu=model.device.type == "cpu",
        bf16=model.dtype == torch.bfloat16,
        fp16=model.dtype == torch.float16,
        save_strategy="no",
        eval_strategy="no",
        report_to="none",
        disable_tqdm=True,
        remove_unused_columns=False,
        label_names=["labels"],
        dataloader_pin_memory=model.device.type == "cuda",
    )


def _trainer(
    model: AdaptedModel,
    arguments: TrainingArguments,
    collator: Collator,
    callbacks: list[TrainerCallback],
    kind: Any = None,
    **more: Any,
) -> Any:
    trainer = (kind or model.task.trainer_class)(
        model=model.live, args=arguments, data_collator=collator, callbacks=callbacks, **more
    )
    trainer.remove_callback(PrinterCallback)
    trainer.accelerator.device_placement = False  # accelerate's counterpart of OneDevice.place_model_on_device
    return trainer


@contextmanager
def frozen_by_plan(model: AdaptedModel, plan: TrainingPlan) -> Iterator[None]:
    """Freeze the parts of the adapter that the plan does not train, within the context."""
    with (
        lora_A_frozen(model) if plan.freezes_lora_A else nullcontext(),
        head_frozen(model) if plan.freezes_head else nullcontext(),
        _token_layers_frozen(model) if plan.freezes_token_layers else nullcontext(),
    ):
        yield


@contextmanager
def _token_layers_frozen(model: AdaptedModel) -> Iterator[None]:
    frozen = freeze_token_layers(model)
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(True)


@contextmanager
def lora_A_frozen(model: AdaptedModel) -> Iterator[None]:
    """Freeze lora_A within the context, so that the optimizer sees only lora_B and the modules_to_save."""
    frozen = [lora_A for lora_A, _ in live_factors(model)]
    for lora_A in frozen:
        lora_A.requires_grad_(False)
    try:
        yield
    finally:
        # The live model is reused for later rounds and other ranks.
        for lora_A in frozen:
            lora_A.requires_grad_(True)


def _pruning_loss(model: AdaptedModel, pruning: Pruning) -> torch.Tensor:
    kept = shrunk_rank(model.rank, pruning.share)
    tails = [
        torch.linalg.matrix_norm(lora_B[:, kept:]) * torch.linalg.matrix_norm(lora_A[kept:])
        for lora_A, lora_B in live_factors(model)
    ]
    return pruning.penalty * torch.stack(tails).sum()


def _run(trainer: Any, work: Callable[[], Any]) -> Any:
    """Run `work`, then close the trainer and release the gradients, even after an error."""
    try:
        return work()
    finally:
        trainer.close()
        trainer.model.zero_grad()

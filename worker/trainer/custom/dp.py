"""DP-SGD for a user's existing Trainer, and checks that reject incompatible options by name.

Each step selects records by Poisson sampling, clips each record's gradient and adds noise. The trainer keeps its own
optimizer, precision and callbacks.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from transformers import Trainer

from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.checkpoint_files import Resumable, Tensors
from raflora.worker.trainer.custom.record_gradients import RecordGradients
from raflora.worker.trainer.dp.dp_sgd import Mechanism, RandomBytes, check_model, clip_factors
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate
from raflora.worker.trainer_protocol import Privacy

_SAMPLING_METHODS = ("get_train_dataloader", "_get_train_sampler")  # Trainer methods that select a batch's records
_STEPS_IN_BACKWARD = ("lomo", "layerwise")  # substrings of the names of optimizers that step during the backward pass


def check_trainer(trainer: Any) -> None:
    """Raise NotPrivate, before any privacy budget is spent, listing every incompatible option and its fix."""
    if obstacles := list(_obstacles(trainer)):
        raise NotPrivate(f"policy.privacy: {'; '.join(obstacles)}")
    check_model(trainer.model)


def _obstacles(trainer: Any) -> Iterator[str]:
    args = trainer.args
    if args.world_size > 1:
        yield f"{args.world_size} processes train together, each with its own noise; start the script as one process"
    if trainer.accelerator.mixed_precision == "fp16":
        yield "with fp16 the gradient of a single record is lost to rounding; set bf16=True, or neither"
    if getattr(args, "packing", False):
        yield "packing puts several records into one row of the data; set packing=False"
    if getattr(trainer, "calculate_KL", False):
        yield f"the loss {args.loss_type!r} compares each answer with another record's; choose another loss_type"
    optimizer = str(getattr(args.optim, "value", args.optim))
    if any(word in optimizer for word in _STEPS_IN_BACKWARD):
        yield f"the optimizer {optimizer!r} applies gradients before noise is added; choose another optim"
    for name in _SAMPLING_METHODS:
        if getattr(getattr(trainer, name), "__func__", None) is not getattr(Trainer, name):
            yield f"{type(trainer).__name__}.{name} selects batches, but DP-SGD must sample them; remove the override"


@contextmanager
def applying_dp_sgd(
    trainer: Any, privacy: Privacy | None, random_bytes: RandomBytes = os.urandom
) -> Iterator[list[Resumable]]:
    """Make `trainer.train()` run the DP-SGD steps recorded in the site's privacy ledger, within the context.

    Has no effect if `privacy` is None. Yields the parts that a checkpoint must hold. Raises NotPrivate.
    """
    if privacy is None:
        yield []
        return
    records = RecordGradients(trainer)
    steps = _DpTrainingStep(trainer, records, Mechanism(privacy, len(records), random_bytes))
    methods = {
        "training_step": steps.take,
        "get_train_dataloader": lambda: [()] * privacy.steps,  # each step samples its own records
    }
    plan = {
        "max_steps": privacy.steps,
        "gradient_accumulation_steps": 1,
        "max_grad_norm": 0.0,  # gradients are already clipped per record
        "ignore_data_skip": True,  # a resumed round has no batches to skip
        "auto_find_batch_size": False,  # a restart would run steps that the ledger has not recorded
    }
    with override_attributes(trainer, methods), override_attributes(trainer.args, plan):
        yield [steps]
    if steps.made != trainer.state.global_step:
        raise NotPrivate(
            f"policy.privacy: {type(trainer).__name__}.train() made {trainer.state.global_step} steps, of which "
            f"{steps.made} went through training_step; the privacy guarantee does not cover the others"
        )


class _DpTrainingStep:
    """A DP-SGD replacement for a trainer's `training_step`."""

    def __init__(self, trainer: Any, records: RecordGradients, mechanism: Mechanism) -> None:
        self._trainer = trainer
        self._records = records
        self._mechanism = mechanism
        self._tried_model: Any = None
        self.made = 0

    def snapshot(self) -> Tensors:
        """See Resumable. Raises NotPrivate, because after a restart the steps so far could not be checked."""
        self._records.try_again(self._tried_model)
        return {"dp/steps": torch.tensor(self.made)}

    def restore(self, saved: Tensors) -> None:
        """See Resumable."""
        self.made = int(saved["dp/steps"])

    def take(self, model: Any, _batch: Any, _num_items: Any = None) -> torch.Tensor:
        """Set the model's gradients for one DP-SGD step and return the records' mean loss. Raises NotPrivate."""
        privacy = self._mechanism.privacy
        if self.made == privacy.steps:
            raise NotPrivate(
                f"policy.privacy: the trainer makes more steps than the ledger records for this round ({self.made}); "
                "let train() iterate over its data only once"
            )
        if self._tried_model is None:
            self._check_optimizer()
            self._records.try_out(model)
            self._tried_model = model
        self.made += 1
        chosen = self._mechanism.draw().tolist()
        sums = {parameter: torch.zeros_like(parameter, dtype=torch.float32) for parameter in self._records.trained}
        losses = torch.zeros((), device=self._trainer.args.device)
        for number in chosen:
            gradients, loss = self._records.gradients(model, number)
            share = clip_factors(torch.nn.utils.get_total_norm(gradients.values()), privacy.clip)
            for parameter, gradient in gradients.items():
                counts = share.to(gradient.device)
                sums[parameter] += torch.where(counts > 0, counts * gradient, 0.0)
            losses += loss
        if self.made == privacy.steps:
            self._records.try_again(model)
        self._mechanism.put_gradients(sums)
        return losses / max(1, len(chosen))

    def _check_optimizer(self) -> None:
        known = set(self._records.trained)
        for group in self._trainer.optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.requires_grad and parameter not in known:
                    raise NotPrivate(
                        f"policy.privacy: the optimizer trains a tensor {tuple(parameter.shape)} outside the model, "
                        "which would get no noise; make it a part of the model, or freeze it"
                    )

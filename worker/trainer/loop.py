"""The training loop of every built-in task, except under DP-SGD (dp/training.py).

Each round has new optimizers. After any warmup, only personalization lowers the learning rate within a round; the
coordinator lowers it across rounds. On a CPU, the same adapter, plan and data give identical bytes, also after a
checkpoint. In a language model's default step, the host waits for the device once, for the loss, and in float16 also
to learn whether the gradients overflowed.
"""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from math import isfinite

import torch
from accelerate.utils import set_seed

from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.data.loading import Example
from raflora.worker.trainer.batches import MAX_SEED, Batches, prepare_ahead
from raflora.worker.trainer.checkpoints import LoopCheckpoints
from raflora.worker.trainer.distributed.group_training import GradientSum
from raflora.worker.trainer.loss_scale import LossScale
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.folded_factors import FoldedFactors
from raflora.worker.trainer.optim.step import MuonSteps
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.terms import Pass, Terms
from raflora.worker.trainer.training_options import TrainingOptions, WorkOutcome
from raflora.worker.trainer_protocol import Diverged


@dataclass(frozen=True)
class TrainingLoop:
    """One round's steps on the parameters that require a gradient."""

    model: AdaptedModel
    plan: TrainingPlan
    muon: MuonSteps
    factors: FoldedFactors
    options: TrainingOptions
    report: Report

    def run(self, examples: Sequence[Example], collator: Collator) -> WorkOutcome:
        """Take the steps, and return their mean loss. Raises Diverged."""
        started = time.monotonic()
        options = self.options
        set_seed(self.plan.seed % MAX_SEED)
        batches = Batches(self.plan, len(examples), options.blocks)
        terms = Terms(self.model, examples, self.plan, collator, options)
        gradient_sum = GradientSum(self._trained, options.group)
        total = batches.num_steps

        optimizers = [self.muon.optimizer, self._adamw]
        checkpoints = LoopCheckpoints(options.checkpoints, self.model, optimizers, [*self.muon.parts, self._scale])
        done = checkpoints.saved.step
        batches.skip(done)
        loss_sum = checkpoints.restore()
        if options.stop:
            options.stop.begin(done, total)

        loss = 0.0
        for batch, following in batches:
            passes = terms.passes(done, batch)
            prepare_ahead(examples, terms.own_examples(following), self.model.device)
            own_loss = self._forward_and_backward(passes, between=partial(self.report, done, total, loss))
            step_loss = gradient_sum.add_up(own_loss)  # the gradients too, if there are several processes
            self._optimizer_step(done, total, step_loss)
            done += 1

            loss = step_loss.item()
            if not isfinite(loss):
                raise self._divergence(loss, done, total)
            loss_sum += loss
            is_last = done == total or (options.stop is not None and options.stop.is_late(done))
            self.report(done, total, loss)
            if is_last:
                break
            checkpoints.save_if_due(done, loss_sum)

        self._scale.keep(done)
        return WorkOutcome({"train_loss": loss_sum / done}, checkpoints.earlier_seconds + time.monotonic() - started)

    def _forward_and_backward(self, passes: Sequence[Pass], between: Callable[[], None]) -> torch.Tensor:
        """Give the parameters the gradient of all passes, and return the loss that the site reports."""
        device = self.model.device
        dtype = self.model.dtype
        loss = torch.zeros((), device=device)
        self.factors.fold()  # each layer's slice, remainder and core become one pair of factors
        for number, compute_losses in enumerate(passes):
            if number:  # a long step still shows progress, and can be stopped
                between()
            with torch.autocast(device.type, dtype, enabled=dtype != torch.float32):
                objective, reported = compute_losses()
            torch.autograd.backward(self._scale.scaled(objective))
            self.factors.unfold()  # the pairs' gradients go to the parameters
            loss += reported
        return loss

    def _optimizer_step(self, done: int, total: int, loss: torch.Tensor) -> None:
        """Muon moves its matrices by the unclipped gradients, and AdamW all other parameters."""
        plan = self.plan
        if self._scale.unscale(self._trained):
            rate = plan.learning_rate * _schedule(done, total, plan.warmup_steps, decays=self.options.decays)
            adamw_share = self.muon.step(done, total, rate, read_loss=loss.item)
            if self._adamw:
                if plan.max_grad_norm > 0:
                    torch.nn.utils.clip_grad_norm_(self._trained, plan.max_grad_norm)
                for group in self._adamw.param_groups:
                    group["lr"] = rate * adamw_share
                self._adamw.step()
        self.muon.correct_drift(total)
        for parameter in self._trained:
            parameter.grad = None

    @cached_property
    def _trained(self) -> list[torch.Tensor]:
        return [parameter for parameter in self.model.live.parameters() if parameter.requires_grad]

    @cached_property
    def _adamw(self) -> torch.optim.Optimizer | None:
        others = [parameter for parameter in self._trained if parameter not in self.muon.parameters]
        groups = [
            {"params": [each for each in others if each.ndim > 1], "weight_decay": self.plan.weight_decay},
            {"params": [each for each in others if each.ndim <= 1], "weight_decay": 0.0},  # biases and norms
        ]
        return torch.optim.AdamW(groups, self.plan.learning_rate, fused=True) if others else None

    @cached_property
    def _scale(self) -> LossScale:
        return LossScale(self.model)

    def _divergence(self, loss: float, step: int, total: int) -> Diverged:
        is_float16 = self.model.dtype == torch.float16
        overflow = '; or the model overflows in float16: set model.dtype = "float32"' if is_float16 else ""
        return Diverged(
            f"the training loss is {loss} at step {step} of {total}; "
            f"the learning rate was {self.plan.learning_rate:g}, a smaller one may help{overflow}"
        )


def _schedule(done: int, total: int, warmup_steps: int, *, decays: bool) -> float:
    """Return the share of the plan's learning rate for the step after so many."""
    if done < warmup_steps:
        return done / warmup_steps
    return (total - done) / (total - warmup_steps) if decays else 1.0

"""Muon for the core matrices that are trained with a slice: momentum, orthogonalized by Newton-Schulz iterations.

A step changes every singular direction of a core's gradient by about the same amount, so the weak directions learn as
fast as the strong ones. With the orthogonalized momentum O, the gradient G and S steps in the round:

    K -= muon_step  min(1, MAX_SLOPE / slope, slope / MIN_SLOPE)  min(1, sqrt(16 / S))  O

The slope, the sum of <G, O> over the cores, is the fall of the loss per unit step. It grows with the number of adapted
layers and differs tenfold between models, so bounding it lets one setting serve all. It vanishes once the records are
fitted, and the steps then shrink too. The last factor keeps a long round from drifting further than a short one, since
the noise of S steps grows with sqrt(S).

With `full_loss`, MAX_SLOPE and all steps, AdamW's too, are also multiplied by min(1, loss / full_loss). A site with one
class always gains from moving every input toward that class. With steps of a fixed size it would never yield to the
sites that this harms, and the model would end up predicting one class.

A squared error grows without bound when a step overshoots, and a ridge head leaves little of it. With
`is_squared_error`, all steps are therefore shortened until the fall that the slope predicts is at most the loss, as
with a Polyak step.

T5's weights are 7 to 20 times larger than those of its queries, which include the attention's scale. The queries
dominate the slope, so the other layers take longer steps than it allows.

With `plan.corrects_drift`, each step also adds its part of the drift (common/lora/drift.py), and the round's end
removes it again. The last factor is then min(2, sqrt(32 / S)), and AdamW's steps are shortened.

The iteration's coefficients are from Jordan et al., "Muon" (2024). `torch.optim.Muon` is not used: it computes in
bfloat16, which is slow on most CPUs and on older GPUs, and it handles one matrix at a time.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from transformers import TrainerCallback, TrainerState, TrainingArguments

from raflora.common.lora.adapter import Array
from raflora.common.lora.core_matrix import CORE_STEP, muon_step_factor
from raflora.common.lora.drift import SLICE_RATE
from raflora.common.lora.training_plan import TrainingPlan
from raflora.worker.trainer.model.core_with_slice import core_drifts, core_parameters

MOMENTUM = 0.8  # lower than Muon's usual 0.95, because a round may have only a few steps
MIN_SLOPE, MAX_SLOPE = 1.0, 4.0
_SLOPE_DECAY = 0.95  # per step; the slope is a decaying maximum, so that one easy batch does not get a large step
_T5_FACTOR = 16.0
_ITERATIONS = 5
_COEFFICIENTS = 3.4445, -4.7750, 2.0315


@contextmanager
def muon_for_cores(
    trainer: Any, model: torch.nn.Module, plan: TrainingPlan, full_loss: float = 0.0, *, is_squared_error: bool = False
) -> Iterator[None]:
    """Within the context, make the Trainer step the model's core matrices with Muon, if the plan says so."""
    cores = core_parameters(model) if plan.muon_step else []
    if not cores:
        yield
        return
    muon = _Muon(cores, plan, full_loss, _layer_factors(model, cores), is_squared_error)
    correction = _DriftCorrection(cores, core_drifts(model))
    training_step, replaced = trainer.training_step, vars(trainer).get("training_step")

    def recording_step(*given: Any, **named: Any) -> Any:
        # No callback sees the gradients before they are clipped, which would hide the slope.
        loss = training_step(*given, **named)
        scaler = trainer.accelerator.scaler
        muon.record(loss, 1.0 if scaler is None else scaler.get_scale())
        return loss

    trainer.training_step = recording_step
    trainer.add_callback(muon)
    trainer.add_callback(correction)
    try:
        yield
    finally:
        correction.undo()
        trainer.remove_callback(correction)
        trainer.remove_callback(muon)
        del trainer.training_step
        if replaced is not None:
            trainer.training_step = replaced


def orthogonalized(matrices: torch.Tensor) -> torch.Tensor:
    """Return a batch of square matrices with their singular values, except for tiny ones, moved close to 1."""
    linear, cubic, quintic = _COEFFICIENTS
    result: torch.Tensor = matrices / torch.linalg.matrix_norm(matrices, keepdim=True).clamp(min=1e-20)
    for _ in range(_ITERATIONS):
        gram = result @ result.mT
        result = torch.baddbmm(result, torch.baddbmm(gram, gram, gram, beta=cubic, alpha=quintic), result, beta=linear)
    return result


def _layer_factors(model: torch.nn.Module, cores: list[torch.Tensor]) -> list[float]:
    """Return the relative step size of each core. It follows the names, since weights may be quantized or sharded."""
    is_t5 = hasattr(getattr(model, "config", None), "d_kv")
    queries = {id(parameter) for name, parameter in model.named_parameters() if ".q." in name}
    return [_T5_FACTOR if is_t5 and id(core) not in queries else 1.0 for core in cores]


class _Muon(TrainerCallback):
    """A callback that steps the cores and removes their gradients, so that any optimizer of the Trainer skips them."""

    def __init__(
        self,
        cores: list[torch.Tensor],
        plan: TrainingPlan,
        full_loss: float,
        factors: list[float],
        is_squared_error: bool,
    ) -> None:
        self._cores = cores
        self._factors = cores[0].new_tensor(factors)[:, None, None]
        self._plan = plan
        self._full_loss = full_loss
        self._is_squared_error = is_squared_error
        self._velocity = cores[0].new_zeros(len(cores), *cores[0].shape)
        self._gradients = torch.zeros_like(self._velocity)
        self._slope = cores[0].new_zeros(())
        self._loss = 0.0  # a decaying maximum, like the slope
        self._losses: list[torch.Tensor] = []  # of this step's micro-batches

    def record(self, loss: torch.Tensor, loss_scale: float) -> None:
        """Keep a micro-batch's share of the loss, and the gradients accumulated so far as gradients of K."""
        self._losses.append(loss.detach())
        found = [torch.zeros_like(core) if core.grad is None else core.grad for core in self._cores]
        self._gradients = torch.stack([each.to(self._velocity.device) for each in found]) / (loss_scale * CORE_STEP)

    def on_pre_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **given: Any) -> None:
        """Take a step with Nesterov momentum."""
        is_finite = self._gradients.isfinite().all()  # in float16, the Trainer skips a step that overflowed
        gradients = torch.where(is_finite, self._gradients, 0.0)
        self._velocity.mul_(MOMENTUM).add_(gradients)
        directions = orthogonalized(gradients.add(self._velocity, alpha=MOMENTUM))
        self._slope = torch.maximum(_SLOPE_DECAY * self._slope, (gradients * directions).sum())
        warmed_up = min(1.0, state.global_step / args.warmup_steps) if args.warmup_steps else 1.0
        corrects = self._plan.corrects_drift
        size = self._plan.muon_step * warmed_up * muon_step_factor(state.max_steps, corrects_drift=corrects)
        self._note_loss()
        unfitted = min(1.0, self._loss / self._full_loss) if self._full_loss else 1.0
        share = torch.minimum(unfitted * MAX_SLOPE / self._slope.clamp(min=1e-20), self._slope / MIN_SLOPE).clamp(max=1)
        kept = unfitted
        if self._is_squared_error:
            kept *= min(1.0, self._loss / max(float(size * share * self._slope), 1e-20))
        of_adamw = kept * (SLICE_RATE if corrects else 1.0)
        for group in given["optimizer"].param_groups if of_adamw < 1 else ():
            group["lr"] *= of_adamw  # the scheduler sets it again after the step
        directions *= self._factors * is_finite * size * kept * share / CORE_STEP
        for core, step in zip(self._cores, directions, strict=True):
            core.detach().sub_(step.to(core.device))
            core.grad = None

    def _note_loss(self) -> None:
        """Fold this step's losses into the decaying maximum, if it is needed. Reading them waits for the GPU."""
        losses, self._losses = self._losses, []
        if self._full_loss or self._is_squared_error:
            self._loss = max(_SLOPE_DECAY * self._loss, float(torch.stack(losses).sum()))


class _DriftCorrection(TrainerCallback):
    """A callback that adds the drift to the cores in equal parts, one after each step."""

    def __init__(self, cores: list[torch.Tensor], drifts: list[Array]) -> None:
        pairs = zip(cores, drifts, strict=True) if drifts else ()
        self._drifts = [(core, core.new_tensor(drift) / CORE_STEP) for core, drift in pairs]
        self._added = 0.0

    def on_optimizer_step(self, args: TrainingArguments, state: TrainerState, *_: Any, **__: Any) -> None:  # noqa: ARG002
        """Add one step's part."""
        self._add(1.0 / state.max_steps)

    def undo(self) -> None:
        """Remove what was added, so that the cores hold only the site's own steps."""
        self._add(-self._added)

    def _add(self, part: float) -> None:
        self._added += part
        for core, drift in self._drifts:
            core.detach().add_(drift.to(core.device), alpha=part)

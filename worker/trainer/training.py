"""One round of local training: the state that the model is in while loop.py takes the steps."""

import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext

import torch
from peft.helpers import disable_input_dtype_casting
from torch import nn

from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.epoch_parts import plan_for_site
from raflora.common.tasks import task_spec
from raflora.worker.data.loading import Example
from raflora.worker.trainer.accelerator import tensor_cores
from raflora.worker.trainer.loop import TrainingLoop
from raflora.worker.trainer.model.adapter import AdaptedModel, freeze_token_layers, live_factors, set_dropout
from raflora.worker.trainer.model.folded_factors import folded_factors
from raflora.worker.trainer.model.frozen_head import head_frozen
from raflora.worker.trainer.optim.core_muon import Damping
from raflora.worker.trainer.optim.logit_adjustment import adjusted_logits
from raflora.worker.trainer.optim.step import StepOptions, muon_steps
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training_options import TrainingOptions, WorkOutcome
from raflora.worker.trainer_protocol import Diverged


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
    plan = plan_for_site(plan, len(examples))
    set_dropout(model, plan.lora_dropout)
    model.live.train()
    with ExitStack() as state:
        state.callback(model.live.zero_grad)  # also after an error, which may be a lack of memory
        state.enter_context(frozen_by_plan(model, plan))
        state.enter_context(tensor_cores(model.device))
        state.enter_context(disable_input_dtype_casting(model.live))  # PEFT would copy each input to float32
        if options.shares_tokens and options.group.size == 1:
            state.enter_context(model.without_repeated_work())
        full_loss = 0.0
        if plan.freezes_head and not options.decays:  # only personalization decays, and it should learn the class mix
            full_loss = state.enter_context(adjusted_logits(model, examples, options.class_counts, plan.recipe))
        damping = Damping(full_loss, task_spec(model.task.name).is_squared_error)
        steps = StepOptions(options.group, damping, slows_slice=True)
        muon = state.enter_context(muon_steps(model.live, plan, steps))
        factors = state.enter_context(folded_factors(model, is_sharded=options.group.is_sharded))
        outcome = TrainingLoop(model, plan, muon, factors, options, report).run(examples, collator)
        check_finite(model.live)
    return outcome


def check_finite(model: nn.Module) -> None:
    """Raise Diverged if a trainable parameter contains NaN or infinity."""
    trained = {name: parameter.detach() for name, parameter in model.named_parameters() if parameter.requires_grad}
    if math.isfinite(nn.utils.get_total_norm(trained.values())):  # much faster than elementwise
        return
    for name, parameter in trained.items():
        if not bool(torch.isfinite(parameter).all()):
            raise Diverged(f"{name} contains values that are not finite after training; lower the learning rate")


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

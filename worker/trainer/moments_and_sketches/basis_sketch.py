"""Collection of a site's basis sketch, in training steps that change nothing."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import numpy as np
import structlog
import torch
from torch import nn

from raflora.common.lora.adapter import Adapter, Factors, ModuleShape
from raflora.common.lora.core_matrix import directions
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.moments_and_sketches.basis_sketch import bounded
from raflora.common.recipe.partial_training import TimeLimit
from raflora.common.secure_aggregation.roster import MIN_BATCHES
from raflora.worker.data.loading import Example
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.moments_and_sketches.input_moments import counted_directions
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.time_limit import StopInTime
from raflora.worker.trainer.training import train
from raflora.worker.trainer.training_options import TrainingOptions

_MAX_EXAMPLES = 256  # the leading directions hardly change with more

log = structlog.get_logger()


class _Observed(torch.autograd.Function):
    """The identity on a layer's output, whose backward pass calls a function with the layer's input and the gradient.

    The input is saved through autograd. It then shares the memory of the one that LoRA saves, and gradient
    checkpointing drops it and computes it again. A tensor hook would hold the inputs of all layers at once.
    """

    @staticmethod
    def forward(ctx: Any, *arguments: Any) -> Any:
        output, inputs, ctx.observe = arguments
        ctx.save_for_backward(inputs)
        return output.clone()  # a view could not be changed in place

    @staticmethod
    def backward(ctx: Any, *gradients: Any) -> Any:
        ctx.observe(*ctx.saved_tensors, *gradients)
        return *gradients, None, None


class _LayerSketch:
    """A forward hook that adds up one layer's sketch. It lives on the CPU, since it is larger than the site's slice."""

    def __init__(self, module: ModuleShape, rank: int) -> None:
        fixed = directions(module, rank)
        self._into = torch.from_numpy(np.array(fixed.lora_A))
        self._out = torch.from_numpy(np.array(fixed.lora_B))
        self.of_inputs = torch.zeros_like(self._into)
        self.of_gradients = torch.zeros_like(self._out)

    def __call__(self, _: nn.Module, inputs: tuple[torch.Tensor, ...], output: Any) -> Any:
        if not output.requires_grad:  # in DPO's pass with the reference model
            return output
        return _Observed.apply(output, inputs[0].detach(), self._add)

    def result(self) -> Factors:
        """Return the sketch as it is sent."""
        return bounded(Factors(self.of_inputs.numpy(), self.of_gradients.numpy()))

    def _add(self, inputs: torch.Tensor, gradients: torch.Tensor) -> None:
        units = counted_directions(inputs, gradients)
        gradients = gradients.flatten(0, -2).float()
        gradients = torch.nan_to_num(gradients / gradients.norm(), posinf=0.0, neginf=0.0)  # float16 may overflow
        self.of_inputs += ((units @ self._into.to(units.device).T).T @ units).cpu()
        self.of_gradients += (gradients.T @ (gradients @ self._out.to(units.device))).cpu()


def collect_sketch(
    model: AdaptedModel,
    examples: Sequence[Example],
    plan: TrainingPlan,
    rank: int,
    *,
    collator: Collator,
    memory_batch: int | None,
    report: Report,
    group: Group = SINGLE_PROCESS,
    time_limit: TimeLimit | None = None,
) -> Adapter:
    """Return the sketch of this rank under the loaded adapter. The plan gives the batch size and the seed.

    The sketch of a token layer (model/token_layers.py) is zero. The other arguments are as in `train` and its options.
    In a process group, all processes get the sketch of the whole.
    """
    steps = -(-min(len(examples), _MAX_EXAMPLES) // plan.batch_size)
    idle = replace(plan, learning_rate=0.0, local_steps=steps, muon_step=0.0, warmup_steps=0, lora_dropout=0.0)
    stop = StopInTime(time_limit, group.agree, range(0, steps, MIN_BATCHES)) if time_limit else None
    sketches = {module.name: _LayerSketch(module, rank) for module in model.spec.modules}
    sketched = {name: layer for name, layer in model.layers.items() if not model.is_token_layer(name)}
    with ExitStack() as hooks:
        for name, layer in sketched.items():
            hooks.enter_context(layer.register_forward_hook(sketches[name]))
        options = TrainingOptions(memory_batch, group, stop=stop)
        train(model, examples, idle, collator=collator, report=report, options=options)
    if stop and stop.stopped_after:
        log.warning("out of time; the sketch has fewer records", batches=stop.stopped_after, of=steps)
    group.agree()
    for sketch in sketches.values():
        group.add_up(sketch.of_inputs)
        group.add_up(sketch.of_gradients)
    return Adapter({name: sketches.pop(name).result() for name in list(sketches)}, {})  # which frees each layer's sums

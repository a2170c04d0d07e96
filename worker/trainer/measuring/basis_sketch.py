"""Collection of a site's basis sketch (common/lora/basis_sketch.py), in training steps that change nothing."""

from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import structlog
import torch
from torch import nn

from raflora.common.lora.adapter import Adapter, Factors, ModuleShape
from raflora.common.lora.basis_sketch import bounded
from raflora.common.lora.core_matrix import directions
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.partial_training import TimeLimit
from raflora.common.secure_aggregation.roster import MIN_BATCHES
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.moment_sums import counted_directions
from raflora.worker.trainer.tasks.data import Example
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.time_limit import StopInTime
from raflora.worker.trainer.training import Report, train

_MAX_EXAMPLES = 256  # the leading directions hardly change with more

log = structlog.get_logger()


class _LayerSketch:
    """A forward hook that adds up one layer's sketch. It lives on the CPU, since it is larger than the site's slice."""

    def __init__(self, module: ModuleShape, rank: int) -> None:
        fixed = directions(module, rank)
        self._into = torch.from_numpy(np.array(fixed.lora_A))
        self._out = torch.from_numpy(np.array(fixed.lora_B))
        self.of_inputs = torch.zeros_like(self._into)
        self.of_gradients = torch.zeros_like(self._out)

    def __call__(self, _: nn.Module, inputs: tuple[torch.Tensor, ...], output: Any) -> None:
        if output.requires_grad:  # not in DPO's pass with the reference model
            # On the GPU, the inputs would take the memory that gradient checkpointing saves.
            output.register_hook(partial(self._add, inputs[0].detach().cpu()))

    def _add(self, inputs: torch.Tensor, gradients: torch.Tensor) -> None:
        units = counted_directions(inputs.to(gradients.device), gradients)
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

    The sketch of a token layer (model/token_layers.py) is zero. The other arguments are those of `train`. In a process
    group, all processes get the sketch of the whole.
    """
    steps = -(-min(len(examples), _MAX_EXAMPLES) // plan.batch_size)
    idle = replace(plan, learning_rate=0.0, local_steps=steps, muon_step=0.0, warmup_steps=0, lora_dropout=0.0)
    stop = StopInTime(time_limit, group.agree, range(0, steps, MIN_BATCHES)) if time_limit else None
    sketches = {module.name: _LayerSketch(module, rank) for module in model.spec.modules}
    sketched = {name: layer for name, layer in model.layers.items() if not model.is_token_layer(name)}
    with ExitStack() as hooks:
        for name, layer in sketched.items():
            hooks.enter_context(layer.register_forward_hook(sketches[name]))
        train(
            model, examples, idle, collator=collator, memory_batch=memory_batch, report=report, group=group, stop=stop
        )
    if stop and stop.stopped_after:
        log.warning("out of time; the sketch has fewer records", batches=stop.stopped_after, of=steps)
    group.agree()
    for sketch in sketches.values():
        group.add_up(sketch.of_inputs)
        group.add_up(sketch.of_gradients)
    found = {name: bounded(Factors(s.of_inputs.numpy(), s.of_gradients.numpy())) for name, s in sketches.items()}
    return Adapter(found, {})

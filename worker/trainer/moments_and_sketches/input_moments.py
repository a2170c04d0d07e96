"""The training of a slice whose update also holds input moments (common/moments_and_sketches/moments.py)."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from raflora.common.lora.adapter import Adapter, Array
from raflora.common.moments_and_sketches.moments import factor_of, name_of_moments
from raflora.common.system.threads import single_threaded_blas
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.core_with_slice import CoreBeside
from raflora.worker.trainer.moments_and_sketches.whitening import InputWhitening
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.slice_training import SliceTask, train_slice
from raflora.worker.trainer.training_options import TrainingOptions, WorkOutcome


class InputMoments:
    """Each core's sum of z z^T, to which every backward pass adds until another slice is loaded.

    The sum of a token layer stays zero, which is sent as the identity and whitens nothing.
    """

    def __init__(self, model: AdaptedModel) -> None:
        self._cores = [each for each in model.remainder if isinstance(each, CoreBeside)]
        self.sums = {core.parameter: torch.zeros_like(core.parameter, dtype=torch.float32) for core in self._cores}
        for core in self._cores:
            core.observe_inputs(partial(_add_products, self.sums[core.parameter]))

    def added_to(self, options: TrainingOptions) -> TrainingOptions:
        """Return the options with whitening by these moments, and without shared tokens, since every token counts."""
        whitening = InputWhitening(self.sums, options.group) if self.sums else None
        return replace(options, whitening=whitening, shares_tokens=False)

    def factors(self, group: Group = SINGLE_PROCESS) -> dict[str, Array]:
        """Return the moments of all of the site's processes, by wire name."""
        group.agree()
        found = {}
        with single_threaded_blas():  # the result can depend on the number of threads
            for core in self._cores:
                products = self.sums[core.parameter].cpu().double()
                group.add_up(products)
                found[name_of_moments(core.name)] = factor_of(products.numpy())
        return found


def train_slice_with_moments(
    model: AdaptedModel,
    task: SliceTask,
    train: Callable[..., WorkOutcome],
    *,
    report: Report,
    options: TrainingOptions = TrainingOptions(),
) -> tuple[Adapter, WorkOutcome]:
    """Train as `train_slice` does. Only this function whitens, because a whitened core reveals the moments."""
    moments: dict[str, Array] = {}

    def collecting(*arguments: Any, options: TrainingOptions, **others: Any) -> WorkOutcome:
        collected = InputMoments(model)  # the cores exist only once the slice is loaded
        outcome = train(*arguments, options=collected.added_to(options), **others)
        moments.update(collected.factors(options.group))
        return outcome

    update, outcome = train_slice(model, task, collecting, report=report, options=options)
    return replace(update, tensors={**update.tensors, **moments}), outcome


def counted_directions(inputs: torch.Tensor, gradients: torch.Tensor) -> torch.Tensor:
    """Return each token's input as a float32 unit vector, [tokens, width], or as zeros if the token does not count.

    A token counts if the loss depends on the layer's output for it. That leaves out padding in any architecture, with
    no need to know its attention masks. Unit vectors keep single tokens with huge activations from hiding all others.
    """
    inputs = inputs.detach().flatten(0, -2).float()
    lengths = torch.linalg.vector_norm(inputs, dim=1, keepdim=True)
    counts = (gradients.flatten(0, -2).abs().amax(dim=1, keepdim=True) > 0) & (lengths > 0)
    return torch.where(counts, inputs / lengths, 0.0)


def _add_products(total: torch.Tensor, inputs: torch.Tensor, gradients: torch.Tensor) -> None:
    directions = counted_directions(inputs, gradients)
    total.addmm_(directions.T, directions)

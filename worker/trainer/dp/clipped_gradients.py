"""The per-example gradients of a built-in task, clipped and summed in micro-batches."""

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import torch

from raflora.worker.data.loading import Example
from raflora.worker.trainer.dp.dp_sgd import clip_factors
from raflora.worker.trainer.dp.per_sample_gradients import ExampleGradients, Gradients, NotPrivate
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.frozen_head import dropout_off
from raflora.worker.trainer.tasks.task import Collator

_TOLERANCE = {torch.float32: 1e-2}  # tolerance relative to a gradient's norm; other dtypes round more
_LOW_PRECISION_TOLERANCE = 0.2


class ClippedGradients:
    """The computation of clipped per-example gradients, in micro-batches."""

    def __init__(self, model: AdaptedModel, collator: Collator, collected: ExampleGradients, at_once: int) -> None:
        self._model = model
        self._collator = collator
        self._at_once = at_once
        self.collected = collected

    def parts_of(self, chosen: Any) -> Iterator[Any]:
        """Split the batch into micro-batches of nearly equal size. An empty batch yields none."""
        yield from np.array_split(chosen, math.ceil(len(chosen) / self._at_once)) if len(chosen) else ()

    def add(self, sums: dict[torch.Tensor, torch.Tensor], examples: list[Example], clip: float) -> float:
        """Add the examples' clipped gradients to `sums` and return the sum of their losses."""
        self._model.live.train()
        found, losses = self._gradients(examples)
        shares = clip_factors(self._norms_of(found, len(examples)), clip)
        for parameter, gradients in found.items():
            sums[parameter] += gradients.total(shares)
        return float(losses.sum())

    def add_as_one(
        self, sums: dict[torch.Tensor, torch.Tensor], examples: Sequence[Example], unit: Sequence[int], clip: float
    ) -> float:
        """Like `add`, but clip the sum of the gradients of the examples with these indices."""
        own = {parameter: torch.zeros_like(total) for parameter, total in sums.items()}
        loss = sum(self.add(own, [examples[n] for n in part.tolist()], math.inf) for part in self.parts_of(unit))
        share = clip_factors(torch.nn.utils.get_total_norm(own.values()), clip)
        for parameter, total in own.items():
            sums[parameter] += torch.where(share > 0, share * total, 0.0)
        return loss

    def dense(self, examples: list[Example], parameters: Sequence[torch.Tensor]) -> torch.Tensor:
        """Return each example's unclipped gradients of these parameters and its loss, [examples, values + 1]."""
        self._model.live.train()
        (found, losses) = self._gradients(examples)
        count = len(examples)
        parts = (found[p].dense().flatten(1) if p in found else p.new_zeros(count, p.numel()) for p in parameters)
        return torch.cat([*parts, losses[:, None].float()], dim=1)

    def try_out(self, examples: list[Example]) -> None:
        """Raise NotPrivate unless each example has the same gradient in a batch as on its own.

        This catches architectures that mix the examples of a batch in ways that the static checks miss.
        """
        for module in self._model.live.modules():  # dropout would differ between the passes
            module.training = bool(getattr(module, "gradient_checkpointing", False))  # which needs training mode
        with dropout_off(self._model):
            self._compare_with_singles(examples)

    def _compare_with_singles(self, examples: list[Example]) -> None:
        batched, _ = self._gradients(examples)
        norms = self._norms_of(batched, len(examples))
        for number, example in enumerate(examples):
            single, _ = self._gradients([example])
            errors = [(batched[p].dense()[number] - single[p].dense()[0]).norm() for p in batched if p in single]
            allowed = _TOLERANCE.get(self._model.dtype, _LOW_PRECISION_TOLERANCE)
            is_same = torch.stack(errors).norm() <= allowed * norms[number] + 1e-6
            if batched.keys() != single.keys() or not bool(is_same):
                raise NotPrivate(
                    f"policy.privacy: in a {type(self._model.base).__name__} the examples of a batch change each "
                    "other's gradients, so the influence of one record cannot be bounded; use another base model"
                )
            del single  # or it would be held while the next one is computed

    def _norms_of(self, gradients: Gradients, num_examples: int) -> torch.Tensor:
        """Return the norm of each example's gradient over all trainable parameters."""
        squares = torch.zeros(num_examples, device=self._model.device)
        for each in gradients.values():
            squares += each.squares()
        return squares.sqrt()

    def _gradients(self, examples: list[Example]) -> tuple[Gradients, torch.Tensor]:
        model = self._model
        dtype = self._model.dtype
        inputs = {name: value.to(model.device) for name, value in self._collator(examples).items()}
        self.collected.expect(len(examples))
        with torch.autocast(model.device.type, dtype, enabled=dtype != torch.float32):
            losses = model.task.example_losses(model.live, inputs)
        losses.sum().backward()  # type: ignore[no-untyped-call]
        return self.collected.taken(), losses.detach()

"""Per-record gradients from a user's Trainer, and checks that the records' gradients are independent.

Each record passes through the trainer's own training step as a batch of one, so its gradient is exact for any loss and
any layers. This module does not clip gradients or add noise.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from transformers import set_seed

from raflora.worker.trainer.batches import MAX_SEED
from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate

_TOLERANCE = 1e-3  # relative difference allowed between two passes: the summation order on GPUs varies
_MAX_UNEXPLAINED = 0.1  # fraction of a batch's gradient that its records need not explain: padding has a small effect
_TINY = 1e-12  # a gradient's norm that counts as zero

Gradients = Mapping[torch.Tensor, torch.Tensor]  # by parameter, in float32


class RecordGradients:
    """Per-record gradients of a trainer's dataset. Create this object before `training_step` is replaced."""

    def __init__(self, trainer: Any) -> None:
        loader = trainer.get_train_dataloader()  # provides the dataset and collator as the Trainer prepares them
        self._trainer = trainer
        self._training_step = trainer.training_step
        self._dataset = loader.dataset
        self._collate = loader.collate_fn
        self.trained: tuple[torch.Tensor, ...] = tuple(p for p in trainer.model.parameters() if p.requires_grad)

    def __len__(self) -> int:
        return len(self._dataset)

    def gradients(self, model: Any, *numbers: int) -> tuple[Gradients, torch.Tensor]:
        """Return the gradients and the loss of a batch of these records. Unused parameters are omitted."""
        trainer = self._trainer
        batch = self._collate([self._dataset[number] for number in numbers])
        batches, num_items = trainer.get_batch_samples(iter([batch]), 1, trainer.args.device)
        loss = self._training_step(model, batches[0], num_items)
        found = {parameter: parameter.grad.float() for parameter in self.trained if parameter.grad is not None}
        for parameter in self.trained:
            parameter.grad = None
        return found, loss

    def try_out(self, model: Any) -> None:
        """Raise NotPrivate if the gradients of the first and last record are not independent of each other."""
        self._check_stateless(model)
        self._first = [parameter.detach().clone() for parameter in self.trained], self._flat_gradient(model, 0)
        # With a batch size of 1, the loss cannot compare records with each other.
        if len(self) > 1 and self._trainer.args.per_device_train_batch_size > 1:
            self._check_batch_independence(model)

    def try_again(self, model: Any) -> None:
        """Raise NotPrivate if, at the weights of `try_out`, a record's gradient has changed since that call."""
        first, before = self._first
        now = [parameter.detach().clone() for parameter in self.trained]
        self._set_weights(first)
        try:
            if _differ(before, self._flat_gradient(model, 0)):
                raise self._stateful_error()
        finally:
            self._set_weights(now)

    def _set_weights(self, values: Sequence[torch.Tensor]) -> None:
        with torch.no_grad():
            for parameter, value in zip(self.trained, values, strict=True):
                parameter.copy_(value)

    def _stateful_error(self) -> NotPrivate:
        return NotPrivate(
            f"policy.privacy: {type(self._trainer).__name__} keeps state between training steps (a running mean, a "
            "queue, an optimizer that steps by itself), so one record affects the gradients of others; make the loss "
            "depend only on the model and the record"
        )

    def _check_stateless(self, model: Any) -> None:
        before = [parameter.detach().clone() for parameter in self.trained]
        kept = [(buffer, buffer._version) for buffer in self._trainer.model.buffers()]  # counts in-place writes
        first, _, again = (self._flat_gradient(model, number) for number in (0, len(self) - 1, 0))
        has_written = any(buffer._version != version for buffer, version in kept)
        if has_written or _differ(first, again) or not all(map(torch.equal, before, self.trained, strict=True)):
            raise self._stateful_error()

    def _check_batch_independence(self, model: Any) -> None:
        with self._trainer.model.register_forward_pre_hook(_without_dropout):  # dropout differs in every batch
            separate = torch.stack([self._flat_gradient(model, number) for number in (0, len(self) - 1)])
            batched = self._flat_gradient(model, 0, len(self) - 1)
            if _unexplained(batched, separate) <= _MAX_UNEXPLAINED:
                return
            is_random = _differ(separate[0], self._flat_gradient(model, 0, seed_offset=1))
        if not is_random:
            raise NotPrivate(
                f"policy.privacy: the loss of {type(self._trainer).__name__} compares the records of a batch with each "
                "other, so there is no per-record gradient to clip; use a loss that is a mean over records"
            )

    def _flat_gradient(self, model: Any, *numbers: int, seed_offset: int = 0) -> torch.Tensor:
        """Return the flattened gradient of these records. The same `seed_offset` gives the same random numbers."""
        set_seed((self._trainer.args.seed + seed_offset) % MAX_SEED)
        found, _ = self.gradients(model, *numbers)
        rows = [found.get(p, torch.zeros_like(p, dtype=torch.float32)).flatten() for p in self.trained]
        return torch.cat([row.to(rows[0].device) for row in rows]).nan_to_num()


def _differ(one: torch.Tensor, other: torch.Tensor) -> bool:
    return float((one - other).norm()) > _TOLERANCE * float(one.norm())


def _unexplained(whole: torch.Tensor, parts: torch.Tensor) -> float:
    """Return the fraction of a gradient's norm that lies outside the span of the two rows of `parts`.

    This uses Gram-Schmidt, because the normal equations lose all precision if the rows are nearly parallel.
    """
    first, second = parts
    outside = _orthogonal_part(_orthogonal_part(whole, first), _orthogonal_part(second, first))
    return float(outside.norm() / whole.norm().clamp_min(_TINY))


def _orthogonal_part(vector: torch.Tensor, direction: torch.Tensor) -> torch.Tensor:
    unit = torch.nn.functional.normalize(direction, dim=0, eps=_TINY * _TOLERANCE)
    return vector - (vector @ unit) * unit


def _without_dropout(model: torch.nn.Module, _: Any) -> None:
    """Switch to evaluation mode, except for modules with gradient checkpointing, which needs training mode."""
    for module in model.modules():
        module.training = bool(getattr(module, "gradient_checkpointing", False))

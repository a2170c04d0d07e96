"""What each single record teaches, as a site's own Trainer computes it; and whether that is all there is to learn.

A record goes through the trainer's own training step as a batch of its own, so its gradient is exact, whatever loss and
layers there are. Nothing here knows of noise.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from transformers import set_seed

from raflora.worker.trainer.dp.per_sample_gradients import NotPrivate
from raflora.worker.trainer.training import MAX_SEED

_MAY_DIFFER = 1e-3  # of a gradient's norm, from one pass to the next: GPUs add in another order each time
_MAY_BE_SHARED = 0.1  # of what a batch teaches, beyond what its records do: padding changes a little

Gradients = Mapping[torch.Tensor, torch.Tensor]  # by parameter, in float32


class OneByOne:
    """The records of a trainer. Made before anything takes the place of its own training step."""

    def __init__(self, trainer: Any) -> None:
        loader = trainer.get_train_dataloader()  # its data and collator are as the Trainer prepares them
        self._trainer = trainer
        self._own_step = trainer.training_step
        self._dataset = loader.dataset
        self._collate = loader.collate_fn
        self.trained: tuple[torch.Tensor, ...] = tuple(p for p in trainer.model.parameters() if p.requires_grad)

    def __len__(self) -> int:
        return len(self._dataset)

    def gradients(self, model: Any, *numbers: int) -> tuple[Gradients, torch.Tensor]:
        """Of a batch of these records, and its loss; what they do not touch is left out."""
        trainer = self._trainer
        batch = self._collate([self._dataset[number] for number in numbers])
        batches, num_items = trainer.get_batch_samples(iter([batch]), 1, trainer.args.device)
        loss = self._own_step(model, batches[0], num_items)
        found = {parameter: parameter.grad.float() for parameter in self.trained if parameter.grad is not None}
        for parameter in self.trained:
            parameter.grad = None
        return found, loss

    def try_out(self, model: Any) -> None:
        """Raises NotPrivate if the first and the last record do not stand for themselves."""
        self._check_memory(model)
        self._first = [parameter.detach().clone() for parameter in self.trained], self._taught(model, 0)
        # Who never computes two at a time cannot hold them against each other.
        if len(self) > 1 and self._trainer.args.per_device_train_batch_size > 1:
            self._check_company(model)

    def try_again(self, model: Any) -> None:
        """Raises NotPrivate if a record teaches the model of `try_out` something else, now that others were seen."""
        first, before = self._first
        now = [parameter.detach().clone() for parameter in self.trained]
        self._put(first)
        try:
            if _differ(before, self._taught(model, 0)):
                raise self._remembers()
        finally:
            self._put(now)

    def _put(self, values: Sequence[torch.Tensor]) -> None:
        with torch.no_grad():
            for parameter, value in zip(self.trained, values, strict=True):
                parameter.copy_(value)

    def _remembers(self) -> NotPrivate:
        return NotPrivate(
            f"policy.privacy: {type(self._trainer).__name__} remembers records in its training step (a running mean, a "
            "queue, an optimizer that steps by itself), so one of them changes what others teach; let the loss depend "
            "on the model and the record alone"
        )

    def _check_memory(self, model: Any) -> None:
        before = [parameter.detach().clone() for parameter in self.trained]
        kept = [(buffer, buffer._version) for buffer in self._trainer.model.buffers()]  # torch counts what is written
        first, _, again = (self._taught(model, number) for number in (0, len(self) - 1, 0))
        has_written = any(buffer._version != version for buffer, version in kept)
        if has_written or _differ(first, again) or not all(map(torch.equal, before, self.trained)):
            raise self._remembers()

    def _check_company(self, model: Any) -> None:
        quiet = self._trainer.model.register_forward_pre_hook(_without_dropout)  # which differs in every batch
        try:
            alone = torch.stack([self._taught(model, number) for number in (0, len(self) - 1)])
            together = self._taught(model, 0, len(self) - 1)
            if _unexplained(together, alone) <= _MAY_BE_SHARED:
                return
            is_random = _differ(alone[0], self._taught(model, 0, chance=1))
        finally:
            quiet.remove()
        if not is_random:
            raise NotPrivate(
                f"policy.privacy: the loss of {type(self._trainer).__name__} holds the records of a batch against each "
                "other, so no single one has a gradient to be cut; write a loss that is a mean over records"
            )

    def _taught(self, model: Any, *numbers: int, chance: int = 0) -> torch.Tensor:
        """The gradient of these records in one row, with the same random numbers for the same chance."""
        set_seed((self._trainer.args.seed + chance) % MAX_SEED)
        found, _ = self.gradients(model, *numbers)
        rows = [found.get(p, torch.zeros_like(p, dtype=torch.float32)).flatten() for p in self.trained]
        return torch.cat([row.to(rows[0].device) for row in rows]).nan_to_num()


def _differ(one: torch.Tensor, other: torch.Tensor) -> bool:
    return float((one - other).norm()) > _MAY_DIFFER * float(one.norm())


def _unexplained(whole: torch.Tensor, parts: torch.Tensor) -> float:
    """The share of a gradient that no weighted sum of others [number, :] gives."""
    weights = torch.linalg.pinv(parts @ parts.T, hermitian=True) @ (parts @ whole)
    return float((whole - weights @ parts).norm() / whole.norm().clamp_min(1e-12))


def _without_dropout(model: torch.nn.Module, _: Any) -> None:
    """As in evaluation, but what recomputes to save memory goes on with it."""
    for module in model.modules():
        module.training = bool(getattr(module, "gradient_checkpointing", False))

"""Data-parallel training and evaluation: each process computes its part of every batch, and the gradients are summed.

Every process runs the whole round with the same example order as a single process would, but sees only its part of
each batch. The summed gradient equals the batch gradient for any number of processes; nothing is averaged twice. This
module is independent of the task.
"""

from collections.abc import Sequence, Set
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset
from transformers import EvalPrediction

from raflora.common.errors import InvalidRequest
from raflora.worker.trainer.attributes import override_attributes
from raflora.worker.trainer.distributed.group import Group

_PLACEHOLDER = "raflora_no_part"  # marks a placeholder batch, which takes part in the step but contributes nothing


def _collate_part(examples: Sequence[Any], collator: Any, group: Group, gaps: Set[int], numbers: list[int]) -> Any:
    """Collate this process's part of a batch, or a one-example placeholder if a short batch leaves it no examples."""
    mine = [numbers[place] for place in part_of(len(numbers), group) if numbers[place] not in gaps]
    batch = collator([examples[number] for number in mine or numbers[:1]])
    return batch if mine else {**batch, _PLACEHOLDER: True}


class GroupSteps:
    """A Trainer mixin for data-parallel training steps. It must precede the Trainer class in the bases."""

    group: Group
    gaps: Set[int] = frozenset()  # the places in the dataset that no process trains on
    train_dataset: Any
    data_collator: Any
    _flat: torch.Tensor | None = None  # buffer for all gradients and the loss; allocated early, while memory is free
    _loss: torch.Tensor | None = None

    def get_train_dataloader(self) -> Any:
        """Return a data loader with the single-process batch order that yields this process's part of each batch."""
        collator = partial(_collate_part, self.train_dataset, self.data_collator, self.group, self.gaps)
        # The loader draws indices, so that a process does not prepare the examples of other processes.
        with override_attributes(self, {"train_dataset": range(len(self.train_dataset)), "data_collator": collator}):
            return super().get_train_dataloader()  # type: ignore[misc] # defined by the Trainer

    def compute_loss(self, model: Any, inputs: Any, *rest: Any, **more: Any) -> Any:
        """Return this part's contribution to the mean loss of the whole batch."""
        is_none = inputs.pop(_PLACEHOLDER, False)
        found = super().compute_loss(model, inputs, *rest, **more)  # type: ignore[misc] # defined by the Trainer
        if not is_none:
            return found
        return (0 * found[0], *found[1:]) if isinstance(found, tuple) else 0 * found

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> torch.Tensor:
        """Accumulate local gradients. After the last micro-batch, sum them over the group and return the batch loss."""
        trained = [p for p in model.parameters() if p.requires_grad]
        if self._flat is None and self.group.size > 1:
            self._flat = torch.zeros(sum(p.numel() for p in trained) + 1, device=trained[0].device)
            self.group.agree()
            self.group.add_up(self._flat)  # NCCL allocates its own memory, outside torch's, on the first all-reduce
        loss: torch.Tensor = super().training_step(model, inputs, num_items_in_batch)  # type: ignore[misc]
        self._loss = loss if self._loss is None else self._loss + loss
        if not self.accelerator.sync_gradients:  # type: ignore[attr-defined]
            return torch.zeros_like(loss)
        self.group.agree()
        total = self._sum(trained, self._loss)
        self._loss = None
        return total

    def _get_num_items_in_batch(self, batch_samples: list[Any], device: torch.device) -> Any:
        counted = [batch for batch in batch_samples if _PLACEHOLDER not in batch]
        mine = super()._get_num_items_in_batch(counted, device)  # type: ignore[misc]
        return torch.tensor(self.group.agree(int(mine or 0)), device=device)

    def _sum(self, trained: Sequence[torch.nn.Parameter], loss: torch.Tensor) -> torch.Tensor:
        """Replace every gradient with its sum over the group, and return the summed loss."""
        flat = self._flat
        if flat is None:  # a single process has the sums already
            return loss
        places = flat[:-1].split_with_sizes([p.numel() for p in trained])
        flat.zero_()
        for parameter, place in zip(trained, places, strict=True):
            if parameter.grad is not None:
                place.copy_(parameter.grad.reshape(-1))
        flat[-1] = loss
        self.group.add_up(flat)
        for parameter, place in zip(trained, places, strict=True):
            if parameter.grad is not None:
                parameter.grad.copy_(place.view_as(parameter))
            elif bool(place.any()):
                parameter.grad = place.view_as(parameter).to(parameter, copy=True)
        return flat[-1].to(loss, copy=True)


@dataclass(frozen=True)
class EvaluationShare:
    """This process's part of an evaluation: a contiguous range of the examples."""

    group: Group
    count: int  # number of real examples in this part, excluding a placeholder

    def gathered(self, prediction: EvalPrediction) -> EvalPrediction:
        """Gather the predictions of all processes, in example order. Raises like `Group.together`."""
        if self.group.size == 1:
            return prediction
        return EvalPrediction(self._rows(prediction.predictions), self._rows(prediction.label_ids))

    def mean(self, value: float) -> float:
        """Return the mean over all examples, given the mean over this process's examples."""
        if self.group.size == 1:
            return value
        rows = self.group.gather_rows(np.array([[value * self.count, self.count]]))
        return float(rows[:, 0].sum() / rows[:, 1].sum())

    def of_all(self, rows: Sequence[Any]) -> np.ndarray[Any, Any]:
        """Gather the rows of all processes, one per example."""
        return self.group.gather_rows(np.asarray(rows)[: self.count])

    def _rows(self, rows: Any) -> Any:
        return tuple(map(self._rows, rows)) if isinstance(rows, tuple) else self.of_all(rows)


def share_of[Item](items: Sequence[Item], group: Group) -> tuple[Sequence[Item], EvaluationShare]:
    """Return a lazy view of this process's items. It has at least one item, so that all processes run the same code."""
    if group.size == 1:
        return items, EvaluationShare(group, len(items))
    mine = part_of(len(items), group)
    share: Any = Subset(items, mine or range(1))  # type: ignore[arg-type] # any indexable object works
    return share, EvaluationShare(group, len(mine))


def part_of(count: int, group: Group) -> range:
    """Return this process's range when `count` items are split as evenly as possible, in rank order."""
    return range(count * group.rank // group.size, count * (group.rank + 1) // group.size)


class UnevenBatch(InvalidRequest):
    """The batch size is not divisible by the worker's number of processes. The message reveals no site data."""

    reason = "uneven_batch"


def per_process_batch(batch_size: int, processes: int) -> int:
    """Return the number of examples per process in a batch. Raises UnevenBatch."""
    if batch_size % processes:
        below = batch_size // processes * processes
        near = [str(size) for size in (below, below + processes) if size]
        raise UnevenBatch(
            f"plan: a batch of {batch_size} cannot be shared evenly by the {processes} processes of this worker; "
            f"ask the operator for training.batch_size {' or '.join(near)}, or launch a number of processes that "
            f"divides {batch_size}"
        )
    return batch_size // processes


def for_group(trainer_class: Any, group: Group, gaps: Set[int] = frozenset()) -> Any:
    """Return a data-parallel subclass of the Trainer class. A single process needs it only to leave out `gaps`."""
    if group.size == 1 and not gaps:
        return trainer_class
    return type(f"Group{trainer_class.__name__}", (GroupSteps, trainer_class), {"group": group, "gaps": gaps})

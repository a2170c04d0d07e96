"""Data-parallel training and evaluation: each process computes its part of every batch, and the gradients are summed.

Every process runs the whole round with the same example order as a single process would, but sees only its part of
each batch. The summed gradient equals the batch gradient for any number of processes; nothing is averaged twice. This
module is independent of the task.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset
from transformers import EvalPrediction

from raflora.common.errors import InvalidRequest
from raflora.worker.trainer.distributed.group import Group


class GradientSum:
    """Adds up the gradients and the loss of a step over the group."""

    def __init__(self, trained: Sequence[torch.Tensor], group: Group) -> None:
        """The buffer is allocated now, while memory is free."""
        self._trained = trained
        self._group = group
        if group.size > 1:
            self._flat = torch.zeros(sum(each.numel() for each in trained) + 1, device=trained[0].device)
            group.agree()
            group.add_up(self._flat)  # NCCL allocates its own memory, outside torch's, on the first all-reduce

    def add_up(self, loss: torch.Tensor) -> torch.Tensor:
        """Replace every gradient with its sum, and return the summed loss."""
        if self._group.size == 1:
            return loss
        flat = self._flat
        places = flat[:-1].split_with_sizes([each.numel() for each in self._trained])
        flat.zero_()
        for parameter, place in zip(self._trained, places, strict=True):
            if parameter.grad is not None:
                place.copy_(parameter.grad.reshape(-1))
        flat[-1] = loss
        self._group.agree()
        self._group.add_up(flat)
        for parameter, place in zip(self._trained, places, strict=True):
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

"""The quantities (common/reports/quantities.py) that are sums of one vector per test example.

Each has a function in `EXAMPLE_VALUES`. An evaluation adds its vectors up, and a private one clips them first.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import torch

from raflora.common.lora.head_statistics import Numbers
from raflora.common.privacy.scores import num_rows
from raflora.common.reports import quantities
from raflora.common.tasks import Target, task_spec
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.modes import adapters_off
from raflora.worker.trainer.tasks.record_scores import entities_in

# Takes a model in evaluation mode and a collated batch, and returns [examples, values]. An example's values must not
# depend on the rest of the batch.
type ExampleValues = Callable[[AdaptedModel, Mapping[str, Any]], Numbers]


def right_and_wrong(model: AdaptedModel, batch: Mapping[str, Any]) -> Numbers:
    """Return how much of each example is right and wrong, in the two places of its row (common/privacy/scores.py)."""
    rows = num_rows(model.task.name, model.labels)
    answers = _answers(model, batch, rows)
    values = np.zeros((len(answers), rows, 2))
    for own, (row, right, wrong) in zip(values, answers, strict=True):
        own[row] = right, wrong
    return values.reshape(len(answers), -1)


EXAMPLE_VALUES: dict[str, ExampleValues] = {
    quantities.NOISED_COUNTS.name: right_and_wrong,
}


def _answers(model: AdaptedModel, batch: Mapping[str, Any], rows: int) -> list[tuple[int, float, float]]:
    """Return each example's row, and how much of it is right and wrong. For an F1, an error counts half."""
    target = task_spec(model.task.name).target
    if target in (Target.TEXT, Target.PREFERENCE):
        inputs = {name: value.to(model.device) for name, value in batch.items()}
        losses = model.task.example_losses(model.live, inputs)
        reference = torch.tensor(math.log(2))
        if target is Target.TEXT:
            with adapters_off(model.live):
                reference = model.task.example_losses(model.live, inputs)
        wins = (torch.sign(reference.to(losses) - losses).nan_to_num(-1.0) + 1) / 2
        return [(0, win, 1 - win) for win in wins.tolist()]
    found = []
    for logits, labels in zip(*logits_and_labels(model, batch), strict=True):
        if target is Target.TAGS:
            true, given = (
                set(entities_in(tags[labels >= 0].tolist(), model.labels)) for tags in (labels, logits.argmax(-1))
            )
            found.append((0, float(len(true & given)), len(true ^ given) / 2))
        elif target is Target.LABEL_SET:
            is_given = (logits > 0) & (labels >= 0)
            found.append((0, float(np.sum(is_given & (labels > 0))), float(np.sum(is_given ^ (labels > 0))) / 2))
        else:
            error = np.fmin(1, abs(logits[0] - labels[0]) / 4) if target is Target.NUMBER else logits.argmax() != labels
            found.append((int(labels) if rows > 1 else 0, 1 - float(error), float(error)))
    return found


def logits_and_labels(model: AdaptedModel, batch: Mapping[str, Any]) -> tuple[Numbers, Numbers]:
    """Return a batch's logits and labels."""
    logits = model.live(**{name: value.to(model.device) for name, value in batch.items() if name != "labels"}).logits
    return logits.cpu().double().numpy(), batch["labels"].numpy()

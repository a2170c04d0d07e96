"""The live adapter's loss and its task's metrics on some examples."""

import math
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader
from transformers import EvalPrediction
from transformers.trainer_pt_utils import nested_concat, nested_numpify

from raflora.common.reports.calibration import tempered_losses
from raflora.common.reports.quantities import CALIBRATION
from raflora.common.tasks import task_spec
from raflora.worker.data.loading import Example
from raflora.worker.trainer.batches import prepare_ahead, to_device
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.distributed.group_training import share_of
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.task import IGNORE_INDEX, Collator
from raflora.worker.trainer.training_options import WorkOutcome
from raflora.worker.trainer_protocol import Diverged


def evaluate(
    model: AdaptedModel,
    examples: Sequence[Example],
    *,
    collator: Collator,
    memory_batch: int | None,
    report: Report,
    group: Group = SINGLE_PROCESS,
    look: Callable[[EvalPrediction], None] = lambda _: None,
) -> WorkOutcome:
    """Return the live adapter's `eval_loss` and the task's metrics on these examples. Raises Diverged.

    In a process group, each process evaluates a part, and all get the overall metrics. `look` receives the predictions.
    """
    started = time.monotonic()
    mine, share = share_of(examples, group)
    most = model.task.evaluation_batch
    batches: Any = DataLoader(mine, min(memory_batch or most, most), collate_fn=collator)  # type: ignore[arg-type]
    prepare_ahead(mine, range(len(mine)), model.device)
    tempered = _TemperedLosses()
    has_logits = task_spec(model.task.name).target in CALIBRATION.targets
    with (
        evaluation_mode(model.live),
        model.live.register_forward_hook(tempered, with_kwargs=True) if has_logits else nullcontext(),
        model.without_repeated_work() if group.size == 1 else nullcontext(),
    ):
        loss_sum, prediction = _predict(model, batches, report)
    gathered = share.gathered(prediction)
    look(gathered)
    metrics = {name: float(value) for name, value in model.task.metrics(gathered).items()}
    loss = metrics.pop("loss") if "loss" in metrics else share.mean(loss_sum / len(mine))
    if not math.isfinite(loss):
        raise Diverged(f"the evaluation loss is {loss}")
    # Every process takes part in this sum, even one without labels. A placeholder example counts for nothing.
    labels, *losses = group.gather_rows(tempered.sums[None] * bool(share.count)).sum(axis=0).tolist()
    means = tuple(each / labels for each in losses if labels)
    return WorkOutcome({**metrics, "eval_loss": loss}, time.monotonic() - started, means, int(labels))


def _predict(model: AdaptedModel, batches: Any, report: Report) -> tuple[float, EvalPrediction]:
    """Return the sum of the examples' losses, and their predictions. Shorter rows are padded like labels."""
    loss_sum = 0.0
    found: Any = None
    for number, batch in enumerate(batches, start=1):
        loss, predictions, labels = model.task.objective.predict(model.live, to_device(batch, model.device))
        loss_sum += 0.0 if loss is None else float(loss) * len(labels)
        own = nested_numpify((predictions, labels))  # type: ignore[no-untyped-call]
        found = own if found is None else nested_concat(found, own, IGNORE_INDEX)  # type: ignore[no-untyped-call]
        report(number, len(batches), 0.0)
    return loss_sum, EvalPrediction(*found)


class _TemperedLosses:
    """A forward hook that adds up a classifier's losses at every temperature, so that no logits are kept."""

    def __init__(self) -> None:
        self.sums = np.zeros(CALIBRATION.size)  # the number of labels, then the loss at each temperature

    def __call__(self, _: nn.Module, __: Any, inputs: Mapping[str, torch.Tensor], outputs: Any) -> None:
        labels = inputs["labels"].cpu()
        logits = outputs["logits"].detach().float().cpu()
        self.sums += [
            int((labels >= 0).sum()),
            *tempered_losses(logits[labels >= 0].numpy(), labels[labels >= 0].numpy()),
        ]

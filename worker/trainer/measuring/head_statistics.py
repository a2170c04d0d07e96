"""Collection of a site's head statistics (common/lora/head_statistics.py) in one pass over its training data."""

from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch.nn import functional

from raflora.common.lora.head_statistics import HeadStatistics, OutputLayer
from raflora.common.lora.ridge_head import without_small_groups
from raflora.common.reports.counting import UNKNOWN
from raflora.common.tasks import Target, task_spec
from raflora.worker.data.loading import Example
from raflora.worker.trainer.checkpoint_files import Checkpoint, CheckpointFiles, Tensors
from raflora.worker.trainer.distributed.group import SINGLE_PROCESS, Group
from raflora.worker.trainer.distributed.group_training import part_of
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.frozen_head import output_module
from raflora.worker.trainer.modes import adapters_off, evaluation_mode
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.tasks.task import Collator


def collect_statistics(
    model: AdaptedModel,
    examples: Sequence[Example],
    layer: OutputLayer,
    *,
    collator: Collator,
    batch_size: int,
    min_records: int,
    report: Report,
    group: Group = SINGLE_PROCESS,
    class_counts: Sequence[int] = (),
    checkpoints: CheckpointFiles | None = None,
) -> HeadStatistics:
    """Return the statistics of the base model's features, using the head that is loaded and ignoring the LoRA factors.

    A class with fewer than `min_records` records is withheld: it contributes to none of the sums. In a process group,
    each process reads a part of the examples, and all get the statistics of the whole. `class_counts` saves a pass
    over the examples, which may have to decode every image.
    """
    records: Any = (len(examples),) if layer.num_targets else class_counts
    records = records or Counter(label for example in examples for label in set(np.ravel(example["labels"]).tolist()))
    classes = layer.num_classes
    width = layer.width
    mine = part_of(len(examples), group)
    sent = torch.tensor([label for label in range(classes) if records[label] >= max(1, min_records)], dtype=torch.long)
    counts, sums, moment = (torch.zeros(shape).double() for shape in ((classes,), (classes, width), (width, width)))
    has_label_sets = task_spec(model.task.name).target is Target.LABEL_SET
    unknown = torch.zeros(layer.num_targets, layer.num_features + 1).double()
    totals = {"counts": counts, "sums": sums, "moment": moment, "unknown": unknown}
    files = checkpoints.of_pass("statistics") if checkpoints else None
    with evaluation_mode(model.live), features_as_logits(model, layer):
        for numbers in _remaining_batches(mine, batch_size, totals, files, report):
            batch = collator([examples[number] for number in numbers])
            labels = batch.pop("labels")
            found = model.live(**{name: value.to(model.device) for name, value in batch.items()}).logits
            if has_label_sets:
                unknown += (labels == UNKNOWN).double().T @ functional.pad(found.cpu().double(), (0, 1), value=1.0)
                labels = labels.clamp(min=0)
            if layer.num_targets:
                found = torch.cat((found.cpu().float(), labels), dim=1)
                labels = torch.zeros(len(labels)).long()
            labels = labels.flatten()
            is_sent = torch.isin(labels, sent)  # also excludes the tokens that have no label
            features = found.flatten(0, -2).cpu()[is_sent].double()
            labels = labels[is_sent]
            counts += torch.bincount(labels, minlength=classes)
            sums.index_add_(0, labels, features)
            moment.addmm_(features.T, features)
    group.agree()
    for tensor in (counts, sums, moment, *([unknown] if has_label_sets else [])):
        group.add_up(tensor)
    statistics = HeadStatistics(counts.numpy(), sums.numpy(), moment.numpy())
    return without_small_groups(statistics, layer, min_records, unknown.numpy()) if has_label_sets else statistics


def _remaining_batches(
    numbers: range, batch_size: int, totals: Tensors, files: CheckpointFiles | None, report: Report
) -> Iterator[range]:
    """Restore the totals from any checkpoint, and yield the batches that the caller must still add to them."""
    saved = files.load() if files else Checkpoint()
    for name, total in saved.tensors.items():
        totals[name].copy_(total)
    starts = range(saved.step, len(numbers), batch_size)
    for start in starts:
        yield numbers[start : start + batch_size]
        report(start // batch_size + 1, saved.step // batch_size + len(starts), 0.0)
        if files and files.is_due():
            files.save(Checkpoint(start + batch_size, totals))


@contextmanager
def features_as_logits(model: AdaptedModel, layer: OutputLayer) -> Iterator[None]:
    """Switch LoRA off and make the output layer return its input, which the model then pools as it pools logits."""
    output = output_module(model, layer)
    with output.register_forward_hook(lambda _layer, inputs, _logits: inputs[0]), adapters_off(model.live):
        yield

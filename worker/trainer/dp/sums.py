"""The exact values of a site's noised sums (common/privacy/queries.py), each in one pass over a split.

No unit moves a sum by more than 1. The agent adds the noise.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice

import numpy as np
import torch

from raflora.common.errors import InvalidRequest
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.lora.head_statistics import Numbers, output_layer_for
from raflora.common.privacy.head_sums import HeadSum, Whitening, target_rows
from raflora.common.privacy.queries import MAX_LOG_SLOPE, SLOPE_WEIGHT, Query, SumRequest, gradient_size
from raflora.common.privacy.scores import num_rows
from raflora.common.reports.quantities import NOISED_COUNTS, QUANTITIES, Quantity
from raflora.common.tasks import Target, task_spec
from raflora.worker.data.loading import Example, LazyExamples
from raflora.worker.trainer.checkpoint_files import Checkpoint, CheckpointFiles
from raflora.worker.trainer.dp.clipped_gradients import ClippedGradients
from raflora.worker.trainer.dp.dp_sgd import check_model
from raflora.worker.trainer.dp.per_sample_gradients import example_gradients
from raflora.worker.trainer.dp.trial import needs_single_examples
from raflora.worker.trainer.measuring.example_values import EXAMPLE_VALUES, logits_and_labels
from raflora.worker.trainer.measuring.head_statistics import features_as_logits
from raflora.worker.trainer.model.adapter import AdaptedModel
from raflora.worker.trainer.model.core import live_cores
from raflora.worker.trainer.model.frozen_head import head_frozen
from raflora.worker.trainer.modes import evaluation_mode
from raflora.worker.trainer.progress import Report
from raflora.worker.trainer.record_digest import digest_of_records
from raflora.worker.trainer.tasks.task import Collator

SUM_BATCH = 32  # examples at a time, unless a site says otherwise


@dataclass(frozen=True)
class Summed:
    """The examples of a split."""

    examples: Sequence[Example]
    units: Sequence[Sequence[int]]  # the indices of each unit's examples
    collator: Collator
    quantities: Sequence[str] = ()  # those that a sum over the test split holds after its counts
    checkpoints: CheckpointFiles | None = None


def clipped_sum(model: AdaptedModel, summed: Summed, request: SumRequest, batch_size: int, report: Report) -> Numbers:
    """Return the sum under the loaded adapter. Raises NotPrivate or InvalidRequest."""
    with head_frozen(model):
        at_once = 1 if needs_single_examples(model) else batch_size
    units = summed.units
    if model.base.main_input_name == "input_ids" and not isinstance(summed.examples, LazyExamples):  # less padding
        units = sorted(units, key=lambda unit: len(summed.examples[unit[0]]["input_ids"]))
    ordered = replace(summed, units=units)

    def begin(name: str) -> _Pass:
        return _Pass(ordered, name, at_once, report)

    if request.query is Query.GRADIENTS:
        return _gradients(model, summed, begin(request.query))
    with evaluation_mode(model.live):
        if request.query is Query.TEST:
            wanted = (NOISED_COUNTS, *(QUANTITIES[name] for name in summed.quantities))
            return np.concatenate([_test_sum(model, summed.collator, one, begin(one.name)) for one in wanted])
        return _head_sum(model, summed.collator, request, begin(request.query))


class _Pass:
    """A pass over the units that its checkpoint lacks. Checkpoints lie between units, so each is clipped once."""

    def __init__(self, summed: Summed, name: str, at_once: int, report: Report) -> None:
        self._summed = summed
        self._at_once = at_once
        self._report = report
        files = summed.checkpoints
        # In another order of the units, one could be added twice.
        self._files = files.of_pass(f"{name}-{digest_of_records(summed.units)}") if files else None
        self._saved = self._files.load() if self._files else Checkpoint()
        self._earlier = self._saved.tensors.get("sum")  # the next checkpoint deletes its file

    def by_unit[Result](
        self, compute: Callable[[list[Example]], Iterable[Result]], added: Callable[[], Numbers]
    ) -> Iterator[Iterator[Result]]:
        """Yield the results of each unit's examples. `added` returns the sum of the units that were yielded."""
        results = self._results(compute)
        for done, unit in enumerate(self._summed.units[self._saved.step :], start=self._saved.step + 1):
            yield islice(results, len(unit))
            if self._files and self._files.is_due():
                self._files.save(Checkpoint(done, {"sum": torch.from_numpy(self.with_earlier(added()))}))

    def with_earlier(self, added: Numbers) -> Numbers:
        """Add the sum of the units before the checkpoint."""
        return added if self._earlier is None else added + self._earlier.numpy()

    def _results[Result](self, compute: Callable[[list[Example]], Iterable[Result]]) -> Iterator[Result]:
        units = self._summed.units
        order = [number for unit in units for number in unit]
        first = sum(map(len, units[: self._saved.step]))
        starts = range(first, len(order), self._at_once)
        for start in starts:
            self._report(start // self._at_once + 1, first // self._at_once + len(starts), 0.0)
            yield from compute([self._summed.examples[number] for number in order[start : start + self._at_once]])


def _gradients(model: AdaptedModel, summed: Summed, run: _Pass) -> Numbers:
    """Scale each unit's gradient to a length that follows its loss, so that no clipping norm has to be tuned.

    The length is twice the probability of a wrong answer, and at most 1. If all had the length 1, the records that are
    already right would go on pulling every input toward the most frequent class.
    """
    named = live_cores(model.layers, model.adapter_name)
    cores = [named[name_of_core(module.name)] for module in model.spec.modules]
    check_model(model.live)
    total = np.zeros(gradient_size(model.spec, model.rank))
    with head_frozen(model), example_gradients(model.live) as collected:
        work = ClippedGradients(model, summed.collator, collected, at_once=1)  # `by_unit` makes the batches
        for rows in run.by_unit(lambda examples: work.dense(examples, cores).cpu().numpy(), total.copy):
            own = np.zeros(len(total) - 1)
            count = 0
            for row in rows:
                own = own + row
                count = count + 1
            length = float(np.linalg.norm(own[:-1]))
            error = -math.expm1(-max(0.0, own[-1]) / count)
            if 0 < length < math.inf and error > 0:
                total[:-2] += own[:-1] * (math.sqrt(1 - 2 * SLOPE_WEIGHT**2) * min(1.0, 2 * error) / length)
                log_slope = min(1.0, max(-1.0, math.log(length / count / error) / MAX_LOG_SLOPE))
                total[-2:] += SLOPE_WEIGHT * log_slope, SLOPE_WEIGHT
    return run.with_earlier(total)


def _head_sum(model: AdaptedModel, collator: Collator, request: SumRequest, run: _Pass) -> Numbers:
    layer = output_layer_for(model.spec, model.task.name, len(model.labels))
    target = task_spec(model.task.name).target
    if layer is None:
        raise InvalidRequest("trainer: a sum for the head, but the model has no output layer")
    total = HeadSum(request.query, layer, Whitening.from_bytes(request.whitening, layer.num_features))

    def vectors(examples: list[Example]) -> list[tuple[Numbers, Numbers]]:
        pairs = zip(*logits_and_labels(model, collator(examples)), strict=True)
        if target is Target.TAGS:
            return [(features[labels >= 0], labels[labels >= 0]) for features, labels in pairs]
        return [(features[None], labels[None]) for features, labels in pairs]

    with features_as_logits(model, layer):
        for pairs in run.by_unit(vectors, total.values):
            features, labels = map(np.concatenate, zip(*pairs, strict=True))
            total.add(features, target_rows(labels, layer, of_labels=target is Target.LABEL_SET))
    return run.with_earlier(total.values())


def _test_sum(model: AdaptedModel, collator: Collator, quantity: Quantity, run: _Pass) -> Numbers:
    """Return the sum of the units' values, each clipped to `quantity.clip` and measured in units of it."""
    compute = EXAMPLE_VALUES[quantity.name]
    total = np.zeros(quantity.size or 2 * num_rows(model.task.name, model.labels))
    for rows in run.by_unit(lambda examples: list(compute(model, collator(examples))), total.copy):
        own = sum(rows, start=np.zeros_like(total))
        length = float(np.linalg.norm(own))
        if math.isfinite(length):
            total += own / max(quantity.clip, length)
    return run.with_earlier(total)

"""The exact values of a site's noised sums (common/privacy/queries.py), each in one pass over a split.

No unit moves a sum by more than 1. The agent adds the noise.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any, TypeVar

import numpy as np

from raflora.common.errors import InvalidRequest
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.lora.head_statistics import Numbers, output_layer_for
from raflora.common.privacy.head_sums import HeadSum, Whitening, target_rows
from raflora.common.privacy.queries import MAX_LOG_SLOPE, SLOPE_WEIGHT, Query, SumRequest, gradient_size
from raflora.common.privacy.scores import num_rows
from raflora.common.reports.quantities import NOISED_COUNTS, QUANTITIES, Quantity
from raflora.common.tasks import Target, task_spec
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
from raflora.worker.trainer.tasks.data import Example, LazyExamples
from raflora.worker.trainer.tasks.task import Collator
from raflora.worker.trainer.training import Report

SUM_BATCH = 32  # examples at a time, unless a site says otherwise
Result = TypeVar("Result")
_ByUnit = Callable[..., Iterator[Iterator[Any]]]


@dataclass(frozen=True)
class Summed:
    """The examples of a split."""

    examples: Sequence[Example]
    units: Sequence[Sequence[int]]  # the indices of each unit's examples
    collator: Collator
    quantities: Sequence[str] = ()  # those that a sum over the test split holds after its counts


def clipped_sum(model: AdaptedModel, summed: Summed, request: SumRequest, batch_size: int, report: Report) -> Numbers:
    """Return the sum under the loaded adapter. Raises NotPrivate or InvalidRequest."""
    with head_frozen(model):
        at_once = 1 if needs_single_examples(model) else batch_size
    units = summed.units
    if model.base.main_input_name == "input_ids" and not isinstance(summed.examples, LazyExamples):  # less padding
        units = sorted(units, key=lambda unit: len(summed.examples[unit[0]]["input_ids"]))
    order = [number for unit in units for number in unit]

    def by_unit(compute: Callable[[list[Example]], Sequence[Result]]) -> Iterator[Iterator[Result]]:
        def results() -> Iterator[Result]:
            for step, start in enumerate(starts := range(0, len(order), at_once), start=1):
                report(step, len(starts), 0.0)
                yield from compute([summed.examples[number] for number in order[start : start + at_once]])

        found = results()
        return (islice(found, len(unit)) for unit in units)

    if request.query is Query.GRADIENTS:
        return _gradients(model, summed, by_unit)
    with evaluation_mode(model.live):
        if request.query is Query.TEST:
            wanted = (NOISED_COUNTS, *(QUANTITIES[name] for name in summed.quantities))
            return np.concatenate([_test_sum(model, summed.collator, one, by_unit) for one in wanted])
        return _head_sum(model, summed.collator, request, by_unit)


def _gradients(model: AdaptedModel, summed: Summed, by_unit: _ByUnit) -> Numbers:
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
        for rows in by_unit(lambda examples: work.dense(examples, cores).cpu().numpy()):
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
    return total


def _head_sum(model: AdaptedModel, collator: Collator, request: SumRequest, by_unit: _ByUnit) -> Numbers:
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
        for pairs in by_unit(vectors):
            features, labels = map(np.concatenate, zip(*pairs, strict=True))
            total.add(features, target_rows(labels, layer, of_labels=target is Target.LABEL_SET))
    return total.values()


def _test_sum(model: AdaptedModel, collator: Collator, quantity: Quantity, by_unit: _ByUnit) -> Numbers:
    """Return the sum of the units' values, each clipped to `quantity.clip` and measured in units of it."""
    compute = EXAMPLE_VALUES[quantity.name]
    total = np.zeros(quantity.size or 2 * num_rows(model.task.name, model.labels))
    for rows in by_unit(lambda examples: list(compute(model, collator(examples)))):
        own = sum(rows, start=np.zeros_like(total))
        length = float(np.linalg.norm(own))
        if math.isfinite(length):
            total += own / max(quantity.clip, length)
    return total

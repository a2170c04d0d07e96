"""What a site could do alone besides repeating the federation's rounds. No I/O.

The federation's schedule suits the data of all sites together, and can leave one site's adapter far from converged. A
site alone would also fit a linear classifier to the frozen model's features, and train for longer at several learning
rates. The local-only baseline is the best of these attempts.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from raflora.common.lora.adapter import Adapter, AdapterSpec
from raflora.common.lora.head_statistics import HeadStatistics, Numbers, OutputLayer, output_layer_for
from raflora.common.lora.ridge_head import with_ridge_head
from raflora.common.lora.statistics_file import MAX_WIDTH
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.system.threads import single_threaded_blas
from raflora.worker.agent.personalization.recipe import Stage, local_only, single_run

EXTRA_EPOCHS = 10
MAX_EXTRA_STEPS = 300
RATE_FACTOR = 5.0  # a federation's rate is low, so that its sites stay close to each other
MAX_RAISED_RATE = 5e-3  # the factor raises no learning rate above this
SEARCHED_RATES = (1, 4, 16)  # multiples of the extra stage's rate; the search ends at the first multiple without a gain
_MAX_SEARCHED_RATE = 5e-2
_MARGIN = 5.0  # the mean lead of the true class's logit; a more confident head would leave training no gradient
_RIDGE = 1e-6  # relative to the features' mean square, for records that do not vary within their classes


def extra_stage(rounds: Sequence[TrainingPlan], num_examples: int, *, has_own_head: bool) -> Stage:
    """Return the additional training of a site alone.

    It starts from the site's own head if there is one, and otherwise continues the baseline, at a raised learning rate.
    """
    last = rounds[-1]
    rate = max(plan.learning_rate for plan in rounds)
    steps = min(MAX_EXTRA_STEPS, EXTRA_EPOCHS * math.ceil(num_examples / last.batch_size))
    if not has_own_head:
        rate = max(rate, min(RATE_FACTOR * rate, MAX_RAISED_RATE))
    return local_only(single_run(last, rate, steps))


def searched_stages(stage: Stage) -> dict[int, Stage]:
    """Return the stages of the learning rate search, by their multiple of this stage's rate."""
    rates = {factor: factor * stage.plan.learning_rate for factor in SEARCHED_RATES}
    tried = {factor: rate for factor, rate in rates.items() if factor == 1 or rate <= _MAX_SEARCHED_RATE}
    return {factor: replace(stage, plan=replace(stage.plan, learning_rate=rate)) for factor, rate in tried.items()}


def own_head_layer(spec: AdapterSpec, num_classes: int, task: str = "sequence-classification") -> OutputLayer | None:
    """Return the output layer that a site can compute from its records, or None if the adapter has none."""
    layer = output_layer_for(spec, task, num_classes)
    return layer if layer is not None and layer.width <= MAX_WIDTH else None


def with_own_head(adapter: Adapter, layer: OutputLayer, statistics: HeadStatistics) -> Adapter | None:
    """Return the adapter with a shrinkage linear discriminant of one site's records, or None if there is none.

    Unlike a federation's closed-form head, it accepts classes with a single record and rules out those with none.
    """
    if layer.num_targets:  # a regression has one, and label sets have several
        return with_ridge_head(adapter, layer, statistics, of_labels=layer.num_targets > 1)
    counts = statistics.counts
    moment = statistics.second_moment
    if np.count_nonzero(counts) < 2 or not np.trace(moment) > 0:
        return None
    with single_threaded_blas():  # the result can depend on the number of threads
        weight, bias = _discriminant(statistics)
        if not layer.has_bias:  # the direction u with u . x = 1 stands in for the bias
            ridge = _RIDGE * np.trace(moment) * np.eye(layer.width)
            weight = weight + np.outer(bias, np.linalg.solve(moment + ridge, statistics.sums.sum(axis=0)))
    head = {f"{layer.name}.weight": weight, **({f"{layer.name}.bias": bias} if layer.has_bias else {})}
    return Adapter(adapter.modules, {**adapter.tensors, **{name: v.astype(np.float32) for name, v in head.items()}})


def _discriminant(statistics: HeadStatistics) -> tuple[Numbers, Numbers]:
    """Return the weight [classes, width] and the bias [classes]."""
    counts = statistics.counts
    total = statistics.counts.sum()
    is_known = statistics.counts > 0
    means = statistics.sums / np.maximum(counts, 1.0)[:, None]
    center = statistics.sums.sum(axis=0) / total
    within = (statistics.second_moment - means.T @ statistics.sums) / max(1.0, total - is_known.sum())
    shrinkage = (max(0.0, np.trace(within)) + _RIDGE * np.trace(statistics.second_moment) / total) / len(within)
    offsets = (means - center) * is_known[:, None]
    weight = np.linalg.solve(within + shrinkage * np.eye(len(within)), offsets.T).T
    distances = np.sum(weight * offsets, axis=1)
    bias = np.log(np.maximum(counts, 1.0) / total) - distances / 2 - weight @ center
    at_means = (means @ weight.T + bias)[is_known][:, is_known]
    margin = (np.diag(at_means) - at_means.mean(axis=1)).mean()
    scale = _MARGIN / max(_MARGIN, float(margin))
    return scale * weight, np.where(is_known, scale * bias, scale * at_means.min() - _MARGIN)

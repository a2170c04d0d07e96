"""The coordinator's side of a private federation: which noised sum a task asks for, and what follows from each sum.

Shares and step sizes depend only on what the sites have announced, and on sums that they have already released.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from math import ceil, exp, floor, sqrt

import numpy as np

from raflora.common.lora.adapter import Adapter
from raflora.common.lora.core_matrix import name_of_core
from raflora.common.lora.head_statistics import OutputLayer
from raflora.common.privacy.head_sums import Whitening
from raflora.common.privacy.noise import Budget, whole_variance
from raflora.common.privacy.queries import HEAD_QUERIES, MAX_LOG_SLOPE, SLOPE_WEIGHT, Query, SumRequest, gradient_size
from raflora.common.recipe.private import (
    head_share,
    head_shares,
    head_signal,
    noisy_size,
    orthogonal_step,
    private_step,
    step_signal,
)
from raflora.common.secure_aggregation.quantization import Numbers
from raflora.common.secure_aggregation.roster import Member
from raflora.common.secure_aggregation.wide_sum import STEP
from raflora.common.system.threads import single_threaded_blas
from raflora.common.tasks import Target, task_spec
from raflora.coordinator.aggregation import private_head
from raflora.coordinator.aggregation.secure_aggregation import MaskedSum
from raflora.coordinator.federation.rounds import Kind, OpenRound
from raflora.coordinator.federation.state import Client, State
from raflora.coordinator.federation.transitions.audits import is_scorer
from raflora.coordinator.manifest import Manifest

_TAG_DILUTION = 4  # the words outside entities take up most of a record's clipped contribution


@dataclass(frozen=True)
class _GainCurve:
    """The share of the gain over chance that remains, as a function of the head's signal."""

    most: float  # with any amount of data
    half_signal: float  # at which half of that remains
    fewest_classes: int  # fewer count as this many, because two classes can be as hard to tell apart as many


# Nobody knows beforehand how well the base model separates the classes. These two curves enclose the results in
# docs/results/epsilon.csv. Those in forecast.csv test them, so never fit the curves to these.
_HARD = _GainCurve(most=0.75, half_signal=0.55, fewest_classes=40)
_EASY = _GainCurve(most=1.0, half_signal=0.35, fewest_classes=10)
_RANGE_STEPS = 20  # a range is rounded outward to 5 points


@dataclass(frozen=True, eq=False)
class Unmasked:
    """A noised sum."""

    values: Numbers
    variance: float  # of each value's noise
    members: tuple[Member, ...]  # whose vectors it holds


def sum_request(manifest: Manifest, state: State, opened: OpenRound, whitening: bytes = b"") -> SumRequest:
    """Return what the open round asks of every site. `whitening` is what the head's earlier sums have given."""
    left = max(0, opened.num_rounds - opened.number)
    every = state.known_rules.evaluate_every
    if opened.kind is Kind.TRAIN:
        return SumRequest(Query.GRADIENTS, 1 / (left + 1))
    if opened.kind is Kind.EVALUATE:
        later = -(-opened.num_rounds // every) - opened.number // every if left and every else 0
        later += not state.is_scoring and any(is_scorer(state, client) for client in state.enrolled_to_train)
        return SumRequest(Query.TEST, 1 / (later + 1))
    sites = [state.clients[each.client_id] for each in opened.assignments]
    query = Query(state.head_query)
    return SumRequest(query, shares_of_head(manifest, sites)[HEAD_QUERIES.index(query)], whitening)


def shares_of_head(manifest: Manifest, sites: Sequence[Client]) -> tuple[float, float, float]:
    """Return the `head_shares` for these sites."""
    signal = signal_of_head(_layer_of(manifest), manifest.model.task, *announced(sites))
    return head_shares(manifest.recipe, signal, rounds_gain=do_rounds_gain(manifest, sites))


def do_rounds_gain(manifest: Manifest, sites: Sequence[Client]) -> bool:
    """Predict whether the rounds would improve on the head, with the budget that it leaves them."""
    recipe = manifest.recipe
    records, variance = announced(sites)
    left = 1 - head_share(recipe, signal_of_head(_layer_of(manifest), manifest.model.task, records, variance))
    size = noisy_size(recipe, gradient_size(manifest.spec, manifest.adapter.global_rank))
    return sqrt(left) * step_signal(records, size, variance) >= recipe.min_step_signal


def announced(sites: Sequence[Client]) -> tuple[int, float]:
    """Return the sites' records, and the variance in a sum that spent their whole budgets."""
    claims = (site.profile.privacy for site in sites)
    budgets = tuple(claim and Budget(claim.epsilon, claim.delta, claim.shares_noise) for claim in claims)
    return sum(site.profile.num_examples for site in sites), _whole_variance(budgets)


def signal_of_head(layer: OutputLayer, task: str, records: int, variance: float, *, fewest: int = 2) -> float:
    """Return the `head_signal` of an output layer, with at least `fewest` classes. A number counts as two."""
    classes = max(2, layer.num_classes, layer.num_targets)
    classes *= _TAG_DILUTION if task_spec(task).target is Target.TAGS else 1
    return head_signal(records, max(fewest, classes), layer.num_features, variance)


def expected_gain(layer: OutputLayer, task: str, units: int, variance: float) -> tuple[float, float]:
    """Return the least and the most of the gain over chance that so many persons or records are expected to keep."""

    def kept(curve: _GainCurve) -> float:
        signal = signal_of_head(layer, task, units, variance, fewest=curve.fewest_classes)
        return curve.most * signal**2 / (signal**2 + curve.half_signal**2)

    return floor(_RANGE_STEPS * kept(_HARD)) / _RANGE_STEPS, ceil(_RANGE_STEPS * kept(_EASY)) / _RANGE_STEPS


def after_head_sum(manifest: Manifest, adapter: Adapter, request: SumRequest, total: Unmasked) -> tuple[Adapter, bytes]:
    """Return the adapter and the whitening after one of the head's sums. Only the last changes the adapter."""
    layer = _layer_of(manifest)
    recipe = manifest.recipe
    found = private_head.read_sum(total.values, total.variance, request.query, layer)
    used = Whitening.from_bytes(request.whitening, layer.num_features)
    target = task_spec(manifest.model.task).target
    with single_threaded_blas():
        if request.query is Query.CLASSES:
            return private_head.with_private_head(
                adapter, layer, found, used, target=target, recipe=recipe
            ), request.whitening
        if request.query is Query.MEAN:
            return adapter, private_head.centering(found).to_bytes()
        return adapter, private_head.whitening(found, used, recipe).to_bytes()


def step_of(manifest: Manifest, opened: OpenRound, total: Unmasked) -> MaskedSum:
    """Return the change of the cores: a step against the sum of the gradients, whose own length does not matter."""
    rank = manifest.adapter.global_rank
    modules = manifest.spec.modules
    recipe = manifest.recipe
    values = total.values[:-2]
    (logs, count) = total.values[-2:]
    noise = sqrt(total.variance)
    # One standard deviation of the noise is added, so that an error in the slope rather shortens the step.
    slope = exp(MAX_LOG_SLOPE * min(1.0, max(-1.0, (logs + noise) / max(count, noise, SLOPE_WEIGHT))))
    size = noisy_size(recipe, len(values))
    signal = step_signal(sum(each.num_examples for each in total.members), size, total.variance / opened.num_rounds)
    rate = manifest.learning_rate(opened.number, num_rounds=opened.num_rounds, training=opened.training)
    if manifest.aggregation.private_step == "orthogonal":
        steps = -orthogonal_step(recipe, rate, signal, slope) * _orthogonalized(values, rank, total.variance)
    else:
        length = private_step(recipe, rate, signal, slope, directions=len(modules) * rank)
        square = float(np.sum(values**2))
        # Only the noise that counts takes up the step's length.
        square = max(square - (len(values) - size) * total.variance, square * (size / len(values)))
        steps = -values * (length / sqrt(max(square, 1e-30)))
    changes = {tensor.name: np.zeros(tensor.shape) for tensor in manifest.spec.tensors}
    for module, step in zip(modules, np.split(steps, len(modules)), strict=True):
        changes[name_of_core(module.name)] = step / manifest.scaling(rank)
    members = tuple(replace(each, rank=rank) for each in total.members)  # a wide sum's roster has no ranks
    return MaskedSum(changes, 0.0, None, members)


def _orthogonalized(values: Numbers, rank: int, variance: float) -> Numbers:
    """Set each core's singular values to 1, as Muon does, but to less where they hardly exceed those of the noise."""
    of_noise = sqrt(rank * (variance + STEP**2))  # the root mean square; a sum without noise is still rounded
    with single_threaded_blas():
        left, strengths, right = np.linalg.svd(values.reshape(-1, rank, rank))
        cores: Numbers = (left * (strengths / np.hypot(strengths, of_noise))[:, None, :]) @ right
    return cores.ravel()


def _layer_of(manifest: Manifest) -> OutputLayer:
    return manifest.statistics_layout.layer


_whole_variance = lru_cache(maxsize=4)(whole_variance)  # every task of an exchange asks for it

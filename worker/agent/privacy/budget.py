"""Privacy budgeting as pure functions: choose the next round's noise multiplier, or refuse the round."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from raflora.common.privacy.noise import DEFAULT_DELTA
from raflora.common.secure_aggregation.messages import MAX_OFFERED_NOISE
from raflora.worker.agent.guard.policy import PolicyRefused, steps_of
from raflora.worker.agent.messages import Task
from raflora.worker.agent.privacy.accounting import Steps, compute_epsilon, noise_for
from raflora.worker.policy_config import PrivacyPolicy
from raflora.worker.trainer_protocol import Privacy

MAX_ROUNDS = 100_000  # maximum number of rounds to plan for, whatever the coordinator announces
# A round that needs this multiple of a fresh budget's noise learns nothing and only spends the rest.
_MAX_NOISE_RATIO = 4.0
_WELL_USED = 0.97  # the previous noise multiplier is kept if it would use at least this fraction of the budget


@dataclass(frozen=True)
class PrivacySpent:
    """The privacy budget spent so far."""

    epsilon: float
    delta: float


def delta_of(policy: PrivacyPolicy, num_examples: int) -> float:
    """Return the configured delta, or the conventional default for this number of records."""
    return policy.delta if policy.delta is not None else 1 / (10 * max(1, num_examples))


def sum_delta(policy: PrivacyPolicy, num_examples: int) -> float:
    """Return the delta in a private federation."""
    return policy.delta or min(DEFAULT_DELTA, delta_of(policy, num_examples))


def sum_noise(epsilon: float, delta: float, costs: Sequence[Steps], share: float) -> float:
    """Return the noise multiplier of a sum that spends this share of what `costs` leave, or infinity."""
    noise = noise_for(epsilon, delta, spent=costs, planned=[(1.0, 1)]) / math.sqrt(share)
    return noise if noise <= MAX_OFFERED_NOISE else math.inf


def spent_by(costs: Sequence[Steps], delta: float) -> PrivacySpent:
    """Return the total privacy cost of these trainings."""
    return PrivacySpent(compute_epsilon(costs, delta), delta)


def privacy_for(
    policy: PrivacyPolicy,
    task: Task,
    num_examples: int,
    costs: Sequence[Steps],
    first: Steps | None = None,
    *,
    counts: Sequence[Steps] = (),
) -> Privacy:
    """Return DP-SGD parameters with which all remaining rounds fit in the privacy budget. Raises PolicyRefused.

    No round has less noise or costs more than the federation's `first`, whatever the coordinator announces later.
    `costs` are those of earlier rounds, and `counts` those of the noised counts.
    """
    steps = steps_of(task.plan, num_examples)
    rate = min(1.0, task.plan.batch_size / num_examples)
    left = _rounds_left(policy, task, len(costs))
    delta = delta_of(policy, num_examples)
    noise = _noise(policy.epsilon, delta, costs, Steps(1.0, rate, int(steps) * left), counts)
    if math.isinf(noise):
        # The coordinator sees this message. The exact epsilon spent would reveal the number of records.
        raise PolicyRefused(
            f"site policy: round {task.round} is not trained: the privacy budget is used up (epsilon "
            f"{policy.epsilon:g} in {len(costs)} rounds), and another update would be only noise"
        )
    if first is not None:
        noise = max(noise, first.noise)
        if rate > first.sampling_rate or steps > first.count:
            noise = max(
                noise, noise_for(compute_epsilon([first], delta), delta, spent=(), planned=[(rate, int(steps))])
            )
    return Privacy(noise=noise, clip=policy.clip, sampling_rate=rate, steps=int(steps))


def _rounds_left(policy: PrivacyPolicy, task: Task, num_trained: int) -> int:
    """Return the number of remaining rounds, including this one."""
    if policy.rounds is None and not task.num_rounds:
        raise PolicyRefused(
            "site policy: this coordinator does not say how many rounds there will be, so the privacy budget cannot be "
            "divided among them; set policy.privacy.rounds"
        )
    left = task.num_rounds - task.round + 1 if policy.rounds is None else policy.rounds - num_trained
    return min(max(left, 1), MAX_ROUNDS)


def _noise(epsilon: float, delta: float, costs: Sequence[Steps], planned: Steps, counts: Sequence[Steps]) -> float:
    """Return the noise multiplier, reusing the last one if it fits: equal rounds are faster to compose and to read."""
    rate = planned.sampling_rate
    count = planned.count
    if costs and costs[-1].sampling_rate == rate:
        last = costs[-1].noise
        if _WELL_USED * epsilon <= compute_epsilon([*counts, *costs, Steps(last, rate, count)], delta) <= epsilon:
            return last
    noise = noise_for(epsilon, delta, spent=[*counts, *costs], planned=[(rate, count)])
    if costs and not math.isinf(noise):
        is_worthless = compute_epsilon([Steps(noise / _MAX_NOISE_RATIO, rate, count)], delta) <= epsilon
        return math.inf if is_worthless else noise
    return noise

"""How a site trains for itself: the steps on top of the federation's adapter, and the same work done alone."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from raflora.common.lora.training_plan import TrainingPlan

ROUNDS_AT_HOME = 2  # the steps at home are as many as the last so many rounds had
WARM_UP = 0.1  # of the steps at home


@dataclass(frozen=True)
class Stage:
    """A stretch of training with one optimizer."""

    plan: TrainingPlan  # with its number of steps
    decays: bool = False  # the learning rate sinks to nothing
    round: int = 0  # of the federation, whose plan it repeats


def leg_at_home(rounds: Sequence[TrainingPlan]) -> Stage:
    """The last steps, on this site's records alone, after these rounds.

    The coordinator has lowered the rate towards the end, which suits many sites' mean and is too slow for one site: it
    begins again where the federation began, and sinks to nothing.
    """
    steps = sum(plan.local_steps for plan in rounds[-ROUNDS_AT_HOME:])
    rate = max(plan.learning_rate for plan in rounds)
    plan = replace(rounds[-1], learning_rate=rate, local_steps=steps, warmup_steps=round(WARM_UP * steps))
    return Stage(plan, decays=True)


def rounds_at_home(rounds: Mapping[int, TrainingPlan]) -> Sequence[Stage]:
    """The same for a site's own code, which knows nothing but rounds: the rate sinks from one to the next."""
    last = sorted(rounds)[-ROUNDS_AT_HOME:]
    rate = max(plan.learning_rate for plan in rounds.values())
    shares = [1 - (place + 0.5) / len(last) for place in range(len(last))]
    return [
        # With another seed, so that it sees other examples than it saw in that round.
        Stage(replace(rounds[number], learning_rate=rate * share, seed=rounds[number].seed ^ 1), round=number)
        for number, share in zip(last, shares, strict=True)
    ]


def rest_of(leg: Stage, steps_done: int) -> Stage:
    """What is left of a stretch that was broken off; a rate that decays goes on from where it was."""
    if not steps_done:
        return leg
    plan, left = leg.plan, leg.plan.local_steps - steps_done
    warm_up = max(0, plan.warmup_steps - steps_done)
    share = left / (plan.local_steps - plan.warmup_steps) if leg.decays and not warm_up else 1.0
    plan = replace(plan, local_steps=left, warmup_steps=warm_up, learning_rate=plan.learning_rate * share)
    return replace(leg, plan=plan)

"""The size of Muon's step, and what follows from it: how far a round can move a core matrix, and the core's weight.

With the orthogonalized momentum O, a step is K -= step_size(factors) O. The coordinator and the optimizer
each know some of the factors, and multiply them in through this module. Only the last two depend on the site's data
(worker/trainer/optim/muon.py). They are at most 1, so everybody knows how far a round can move a core.
"""

from dataclasses import dataclass
from math import inf, sqrt
from typing import Any

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.versions import FOURTH, Recipe

MAX_MUON_STEP = 10.0  # workers reject a plan with a larger step


@dataclass(frozen=True)
class StepFactors:
    """Every factor of Muon's step, in the order of the product. One that does not apply, or not yet, is 1."""

    # The coordinator's, whose product is the plan's `muon_step` (`planned_step`)
    rate: float  # the round's learning rate; at a site, the plan's `muon_step`
    skew: float = 1.0  # less if each site has only a few of the classes
    ratio: float = 1.0  # of Muon's step to the learning rate
    sites: float = 1.0  # less if few sites correct their drift
    rounds: float = 1.0  # less if the coordinator has divided the passes into more rounds
    limit: float = inf  # on the product up to here
    # The optimizer's, for one step (`scheduled_factors`)
    warmup: float = 1.0
    length: float = 1.0  # less in a round of many steps
    layer: Any = 1.0  # by the model's family (families.py); the optimizer gives a tensor with one value per core
    damping: float = 1.0  # less as the loss vanishes
    slope: Any = 1.0  # less where the loss is very steep or nearly flat; the optimizer gives a tensor


def step_size(factors: StepFactors) -> Any:
    """Return the spectral norm of the step. Another order of the product would change the last bits of adapters."""
    product = factors.rate * factors.skew * factors.ratio * factors.sites
    planned = min(product * factors.rounds, factors.limit)
    scheduled = planned * factors.warmup * factors.length
    return scheduled * factors.layer * factors.damping * factors.slope


@dataclass(frozen=True)
class RoundFacts:
    """What the coordinator knows of a round when it chooses the step."""

    task: str
    learning_rate: float
    skew: float  # see `rate_under_skew`
    corrected_sites: int  # the size of the cohort if it corrects drift, or 0
    shortening: float = 1.0  # the length of a round that the coordinator has planned, over that of a whole one


def planned_step(recipe: Recipe, facts: RoundFacts) -> float:
    """Return the `muon_step` of a round's plans."""
    factors = StepFactors(
        rate=facts.learning_rate,
        skew=facts.skew,
        ratio=recipe.muon_ratio,
        sites=site_factor(facts.corrected_sites, recipe) if facts.corrected_sites else 1.0,
        rounds=facts.shortening**recipe.shortening_power,
        limit=MAX_MUON_STEP,
    )
    return float(step_size(factors))


def scheduled_factors(plan: TrainingPlan, done: int, steps: int) -> StepFactors:
    """Return the factors that do not depend on the data, for the step after `done` of a round's `steps`."""
    return StepFactors(
        rate=plan.muon_step,
        warmup=min(1.0, done / plan.warmup_steps) if plan.warmup_steps else 1.0,
        length=length_factor(steps, plan.recipe, corrects_drift=plan.corrects_drift),
    )


def muon_reach(plan: TrainingPlan, steps: int) -> float:
    """Return a bound on the spectral norm of a core after so many steps, for a `layer` factor of 1. 0 without Muon.

    It also bounds every entry. The root mean square of the entries is at most this over sqrt(rank).
    """
    distance = full_steps(plan.recipe, steps, corrects_drift=plan.corrects_drift)
    return plan.recipe.muon_headroom * plan.muon_step * distance


def core_divisor(plan: TrainingPlan, steps: int) -> float:
    """Return what a site's number of records is divided by in the mean of the cores, as in FedNova (arXiv 2007.07481).

    A large site has more weight and also moves further, so the small sites' data would otherwise hardly be learned.
    """
    if not plan.muon_step or plan.omits_step_weights or not plan.recipe.weighs_by_steps:
        return 1.0
    return full_steps(plan.recipe, steps, corrects_drift=plan.corrects_drift)


def full_steps(recipe: Recipe, steps: int, *, corrects_drift: bool) -> float:
    """Return how many full steps a round amounts to."""
    return max(1, steps) * length_factor(max(1, steps), recipe, corrects_drift=corrects_drift)


def site_factor(num_sites: int, recipe: Recipe = FOURTH) -> float:
    """Return the factor `sites` in a round of this many sites that correct drift."""
    return min(1.0, sqrt(num_sites / recipe.corrected_sites))


def length_factor(steps: int, recipe: Recipe = FOURTH, *, corrects_drift: bool = False) -> float:
    """Return the factor `length` in a round with this many steps."""
    most = recipe.corrected_step if corrects_drift else 1.0
    return min(most, sqrt(most * recipe.full_steps / steps))

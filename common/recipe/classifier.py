"""Recipe 4, for classifiers and all other tasks but language models: AdamW trains the slices, and Muon the cores. Pure.

With the orthogonalized momentum O, a step is K -= step_size(factors) O. The coordinator and the optimizer each know
some of the factors. Only the last two depend on the site's data (worker/trainer/optim/muon.py). They are at most 1, so
everybody knows how far a round can move a core. docs/decisions/0037 says how the constants were chosen.
"""

from dataclasses import dataclass
from math import inf, sqrt
from typing import Any

from raflora.common.recipe.shared import Defaults, Plan, SharedConstants

MAX_MUON_STEP = 10.0  # workers reject a plan with a larger step

# A written text has many targets, so a batch of 4 suffices.
# fmt: off
#                        head   step     momen- parts batch rounds
#                               weights  tum
CLASSIFIER =    Defaults(True,  True,    True,  1,    8,    8)
MULTI_LABEL =   Defaults(True,  True,    False, 1,    8,    8)
REGRESSION =    Defaults(True,  False,   True,  1,    8,    8)
TEXT_TO_TEXT =  Defaults(False, False,   True,  1,    4,    40)
PREFERENCES =   Defaults(False, False,   True,  1,    4,    40)
CUSTOM_SCRIPT = Defaults(False, True,    True,  1,    8,    40)
# fmt: on


@dataclass(frozen=True)
class ClassifierConstants(SharedConstants):
    """The constants of recipe 4, which also decide any other recipe's closed-form head."""

    # Muon's step
    muon_ratio: float = 300.0  # the spectral norm of the largest step, over the learning rate
    full_steps: float = 16.0  # the noise of S steps grows with sqrt(S), so a round with more takes shorter ones
    shortening_power: float = 0.5  # a planned round's share keeps the step that `full_steps` gives a whole one
    min_slope: float = 1.0  # the slope vanishes once the records are fitted, and the steps then shrink too
    max_slope: float = 4.0  # the slope differs tenfold between models, so bounding it lets one setting serve all
    slope_decay: float = 0.95  # slope and loss are decaying maxima, so that one easy batch does not get a large step
    slice_rate: float = 1.0  # the share of the learning rate for everything that Muon does not train
    full_rate_layers: float = 12.0  # with more layers below a frozen head, the slices' rate falls in proportion

    # Drift correction (common/lora/drift.py)
    drift_share: float = 0.8  # less than all, because the steps shrink from round to round
    corrected_step: float = 2.0  # corrected sites stay close to each other, which allows longer steps
    corrected_sites: float = 10.0  # fewer sites average out less of the longer steps' noise
    corrected_slice_rate: float = 0.3  # a slice drifts out of the core's span, where nothing corrects it

    # Aggregation
    weighs_by_steps: bool = True  # False: a large site counts twice in the cores, by its weight and by its distance

    # The closed-form head. A margin is the mean distance of the true class's logit above the mean logit.
    head_shrinkage: float = 1.0  # the weight of the identity in the covariance, relative to the mean variance
    calibrated_margin: float = 11.0  # the most that calibration gives; real classes have heavier tails than Gaussians
    many_classes: float = 50.0  # from `few_classes` up to this, the adapter has ever more to learn,
    few_classes_margin: float = 2.5  # and the less confidence the head keeps, to leave the adapter a gradient
    many_classes_margin: float = 1.5
    # A head with few classes reads only a few directions. If it weights them heavily, tiny changes of the adapter fit
    # the training records, and the features learn nothing that generalizes.
    two_classes_confidence: float = 0.2  # the most that it keeps of its calibrated logits; with `few_classes`, all
    token_margin: float = 4.0  # in NER, the frequent class O takes up most of the margin
    label_gap: float = 8.0  # with label sets, between the mean logits of a label's records and of the others
    hidden_gain: float = 0.5  # a hidden layer computes gain x + offset, where ReLU, GELU and tanh are nearly linear;
    hidden_offset: float = 0.25  # both are as large as in a random layer, so that the head can still be trained

    # Label skew. The mix is the sites' label impurity over the overall one.
    skewed_mix: float = 0.7  # below it, sites see so few contrasts that large steps only distort the features
    even_mix: float = 0.9  # above it, the learning rate is not lowered
    prior_smoothing: float = 0.1  # the overall shares' weight in a site's, which keeps absent classes as negatives
    max_logit_offset: float = 3.0  # a class that the head was computed without has an overall share of nearly zero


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


def planned_step(recipe: ClassifierConstants, facts: RoundFacts) -> float:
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


def scheduled_factors(plan: Plan[ClassifierConstants], done: int, steps: int) -> StepFactors:
    """Return the factors that do not depend on the data, for the step after `done` of a round's `steps`."""
    return StepFactors(
        rate=plan.muon_step,
        warmup=min(1.0, done / plan.warmup_steps) if plan.warmup_steps else 1.0,
        length=length_factor(steps, plan.recipe, corrects_drift=plan.corrects_drift),
    )


def muon_reach(plan: Plan[ClassifierConstants], steps: int) -> float:
    """Return a bound on the spectral norm of a core after so many steps, for a `layer` factor of 1. 0 without Muon.

    It also bounds every entry. The root mean square of the entries is at most this over sqrt(rank).
    """
    distance = full_steps(plan.recipe, steps, corrects_drift=plan.corrects_drift)
    return plan.recipe.muon_headroom * plan.muon_step * distance


def core_divisor(plan: Plan[ClassifierConstants], steps: int) -> float:
    """Return what a site's number of records is divided by in the mean of the cores, as in FedNova (arXiv 2007.07481).

    A large site has more weight and also moves further, so the small sites' data would otherwise hardly be learned.
    """
    if not plan.muon_step or plan.omits_step_weights or not plan.recipe.weighs_by_steps:
        return 1.0
    return full_steps(plan.recipe, steps, corrects_drift=plan.corrects_drift)


def full_steps(recipe: ClassifierConstants, steps: int, *, corrects_drift: bool) -> float:
    """Return how many full steps a round amounts to."""
    return max(1, steps) * length_factor(max(1, steps), recipe, corrects_drift=corrects_drift)


def site_factor(num_sites: int, recipe: ClassifierConstants) -> float:
    """Return the factor `sites` in a round of this many sites that correct drift."""
    return min(1.0, sqrt(num_sites / recipe.corrected_sites))


def length_factor(steps: int, recipe: ClassifierConstants, *, corrects_drift: bool = False) -> float:
    """Return the factor `length` in a round with this many steps."""
    most = recipe.corrected_step if corrects_drift else 1.0
    return min(most, sqrt(most * recipe.full_steps / steps))


def slice_rate(recipe: ClassifierConstants, *, corrects_drift: bool) -> float:
    """Return the share of the learning rate at which the slice is trained beside Muon."""
    return recipe.corrected_slice_rate if corrects_drift else recipe.slice_rate


def rate_under_skew(recipe: ClassifierConstants, mix: float) -> float:
    """Return the factor on all sites' learning rates. One factor for all keeps their mean unbiased."""
    return _interpolated(mix, (recipe.skewed_mix, recipe.even_mix), (recipe.min_skew_factor, 1.0))


def rate_below_head(recipe: ClassifierConstants, skew: float, num_layers: int) -> float:
    """Return the factor on AdamW's learning rate beside Muon and below a frozen head. `skew` is `rate_under_skew`.

    The steps of all layers add up. The slope bounds that sum for Muon, but not for the slices.
    """
    return max(recipe.min_skew_factor, skew * min(1.0, recipe.full_rate_layers / num_layers))


def head_margin(recipe: ClassifierConstants, num_classes: int, skew: float, *, of_tokens: bool) -> float:
    """Return the largest margin of the published head. The less the sites will train, the more it keeps."""
    classes = (recipe.few_classes, recipe.many_classes)
    margins = (recipe.few_classes_margin, recipe.many_classes_margin)
    return float((recipe.token_margin if of_tokens else _interpolated(num_classes, classes, margins)) / skew**0.5)


def head_confidence(recipe: ClassifierConstants, num_classes: int, skew: float) -> float:
    """Return the largest share of its calibrated logits that the published head keeps, whatever its margin."""
    share = _interpolated(num_classes, (2, recipe.few_classes), (recipe.two_classes_confidence, 1.0))
    return min(1.0, float(share / skew**0.5))


def _interpolated(x: float, xs: tuple[float, float], ys: tuple[float, float]) -> float:
    """Return `numpy.interp` between two points. The state machine imports this file, and so it has no numpy."""
    if x >= xs[1]:
        return ys[1]
    return float((ys[1] - ys[0]) / (xs[1] - xs[0]) * (max(x, xs[0]) - xs[0]) + ys[0])

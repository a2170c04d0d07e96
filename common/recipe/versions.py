"""The constants of the training recipe's rules, with their reasons. docs/decisions/0037 says how they were chosen.

A federation's manifest names its version, so an upgrade cannot change a running federation. Never edit a released
version: add one to `VERSIONS` that replaces some fields.
"""

from collections.abc import Mapping
from dataclasses import dataclass, fields, replace
from functools import lru_cache
from math import inf, sqrt
from typing import Any, ClassVar

from raflora.common.errors import ConfigError


@dataclass(frozen=True)
class Recipe:
    """The numbers of one version. The defaults are version 4."""

    # A core is stored as K / core_step, so that AdamW moves it this much faster than a factor. No version changes that.
    core_step: ClassVar[float] = 5.0

    # Muon's step (step_size.py)
    muon_ratio: float = 300.0  # the spectral norm of the largest step, over the learning rate
    full_steps: float = 16.0  # the noise of S steps grows with sqrt(S), so a round with more takes shorter ones
    shortening_power: float = 0.5  # a planned round's share keeps the step that `full_steps` gives a whole one
    muon_momentum: float = 0.8  # below Muon's usual 0.95, because a round may have only a few steps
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
    sites_without_momentum: float = 3.0  # so few sites fit their records without it, and overfit with it
    few_classes_sites: float = 10.0  # the same below a closed-form head of few classes, whose sites move alike
    max_momentum: float = 0.7  # with more, the adapter overshoots in the few rounds that a federation has
    unclipped_layers: float = 4.0  # with more layers, none comes near `largest_step`, so a secure site clips earlier
    muon_headroom: float = 1.5  # Newton-Schulz overshoots by a fifth, and a site may round its number of records

    # The closed-form head. A margin is the mean distance of the true class's logit above the mean logit.
    head_shrinkage: float = 1.0  # the weight of the identity in the covariance, relative to the mean variance
    calibrated_margin: float = 11.0  # the most that calibration gives; real classes have heavier tails than Gaussians
    few_classes: float = 10.0  # the more classes, the more the adapter has to learn,
    many_classes: float = 50.0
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
    min_skew_factor: float = 0.05
    prior_smoothing: float = 0.1  # the overall shares' weight in a site's, which keeps absent classes as negatives
    max_logit_offset: float = 3.0  # a class that the head was computed without has an overall share of nearly zero

    # A private federation (common/privacy/). Shares of the budget are measured in 1 / noise^2.
    mean_share: float = 0.05  # of the head's share, for the center;
    moments_share: float = 0.2  # for the whitening; the class sums get the rest
    whitening_floor: float = 0.3  # added to the eigenvalues, relative to their mean plus half the noise's largest
    direction_variance: float = 1.5  # along a class mean, relative to the mean over all directions
    private_margin: float = 4.0  # the means of many classes share the directions that whitening misses
    count_margin: float = 5.0  # a class's noised count is half trusted at this many standard deviations
    head_signal: float = 9.0  # the head gets the share at which a class's sum is this many times its noise,
    min_head_share: float = 0.2  # but within these limits
    max_head_share: float = 0.95
    private_step: float = 450.0  # a step's Frobenius norm at a slope of 1, over the learning rate
    slope_power: float = 0.35  # it falls with this power of the slope; at 1, steep models hardly learn
    max_private_step: float = 100.0  # its largest root mean square singular value, over the learning rate
    half_step_signal: float = 5.0  # the step halves when the sum of all steps is this many times its noise
    size_power: float = 0.5  # beyond one block, the harm of a step's noise grows with this power of its size
    min_step_signal: float = 3.0  # below it, the rounds add nothing to a head, which then gets its largest share

    # `aggregation.private_step = "orthogonal"`. docs/decisions/0049 has the reasons.
    orthogonal_step: float = 90.0  # a step's spectral norm at a slope of 1, over the learning rate
    orthogonal_slope_power: float = 0.8  # the best step falls almost in proportion to the slope
    orthogonal_half_signal: float = 1.0  # takes the place of `half_step_signal`

    # The rules that recipe 5, the default of language and vision-language models, turns on
    nesterov_momentum: bool = False  # the sites start from where the momentum will carry the adapter
    clips_by_factor: bool = False  # lora_A, lora_B and the cores are each judged against their own median
    unit_rows: bool = False  # a slice's lora_A has rows of unit length; False: both factors have equal lengths
    splits_epochs: bool = False  # `training.epoch_parts` applies
    transfers_changes: bool = False  # `adapter.transfer = "changes"` applies
    ends_with_local_pass: bool = False  # a site personalizes by one more pass of the rounds' task

    # `training.optimizer = "muon"` (adapter_steps.py). A step is a spectral norm over the learning rate.
    weight_step: float = 0.0  # of lora_B, relative to the base model's weights
    direction_step: float = 0.0  # of lora_A, whose rows have unit length
    max_rank_factor: float = 0.0  # lora_B's step grows by sqrt(global rank / rank), but at most by this
    core_share: float = 0.0  # a core's step over lora_B's
    largest_step: float = 0.0  # the largest root mean square of a step's entries; it defines a secure sum's words
    full_round_steps: float = 4.0  # the noise of S steps grows with sqrt(S), so a round with more takes shorter ones
    orthogonalizations: float = 3.0  # more would also raise a gradient's weakest directions, which are mostly noise

    # Rounds (round_plan.py) and their transfers
    min_round_blocks: float = 4.0  # at the largest site, since AdamW starts anew in each round
    overhead_share: float = 0.1  # of a round's time, for transfers and aggregation
    full_rate_rounds: float = inf  # the noise of R rounds grows with sqrt(R), so a longer run has a lower rate

    def rank_factor(self, rank_share: float) -> float:
        """Return the factor on the steps of lora_B and the core. A step in fewer directions is longer."""
        return min(self.max_rank_factor, 1 / sqrt(rank_share))


FOURTH = Recipe()
# Slices learn as fast as cores, and no slope bounds a step.
_FIFTH = replace(
    FOURTH,
    muon_ratio=0.0,
    weight_step=80.0,
    direction_step=60.0,
    max_rank_factor=4.0,
    core_share=0.5,
    largest_step=16.0,
    unit_rows=True,
    nesterov_momentum=True,
    clips_by_factor=True,
    # It gains more from short rounds, and moves fewer bytes in each.
    splits_epochs=True,
    min_round_blocks=1.0,
    overhead_share=0.25,
    full_rate_rounds=20.0,
    transfers_changes=True,
    ends_with_local_pass=True,
)
VERSIONS: Mapping[str, Recipe] = {
    **dict.fromkeys(("1", "2", "3"), FOURTH),  # stored manifests and plans have these names
    "4": FOURTH,
    "5": _FIFTH,
}
LATEST = "4"
WITH_ADAPTER_MUON = "5"  # takes the place of LATEST with `training.optimizer = "muon"`

# The constants that no site reads. A version that changes only these needs no upgraded workers.
_COORDINATOR_ONLY = (
    "size_power",
    "min_step_signal",
    "full_rate_layers",
    "full_rate_rounds",
    "unit_rows",
    "nesterov_momentum",
    "clips_by_factor",
    "min_round_blocks",
    "overhead_share",
    "transfers_changes",
)
_NAMED_AS_THEY_ARE = ("1", "2", "3")


def name_for_sites(name: str) -> str:
    """Return the name in a training plan: that of the oldest version with which sites would do the same.

    Workers refuse a version that they do not know. The name enters a plan's digest, which must never change.
    """
    if name in _NAMED_AS_THEY_ARE or name not in VERSIONS:
        return name
    candidates = (other for other in VERSIONS if other not in _NAMED_AS_THEY_ARE[:-1])
    return next(other for other in candidates if _read_by_sites(VERSIONS[other]) == _read_by_sites(VERSIONS[name]))


def _read_by_sites(recipe: Recipe) -> dict[str, object]:
    return {name: value for name, value in vars(recipe).items() if name not in _COORDINATOR_ONLY}


@lru_cache(maxsize=64)
def recipe_named(name: str) -> Recipe:
    """Return the recipe for a version, or for an experiment's "VERSION FIELD=VALUE ...". Raises ConfigError.

    A switch is 0 or 1. An empty name stands for version 4.
    """
    version, *overrides = name.split() or ["4"]
    if version not in VERSIONS:
        raise ConfigError(f"recipe {version!r}: this release knows {', '.join(VERSIONS)}; upgrade raflora")
    changes = dict(override.split("=") for override in overrides)
    known: dict[str, Any] = {field.name: bool if field.type is bool else float for field in fields(Recipe)}
    try:
        return replace(VERSIONS[version], **{key: known[key](float(value)) for key, value in changes.items()})
    except KeyError, ValueError:
        raise ConfigError(f"recipe: {' '.join(overrides)}; expected numbers for some of {', '.join(known)}") from None

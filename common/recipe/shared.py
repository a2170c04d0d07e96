"""What the recipes have in common: a few constants, server momentum, and the form of a task's defaults. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt
from typing import ClassVar, Literal, Protocol


@dataclass(frozen=True)
class SharedConstants:
    """The constants that more than one recipe reads, with the values of the classifiers' recipe."""

    # A core is stored as K / core_step, so that AdamW moves it this much faster than a factor. No version changes that.
    core_step: ClassVar[float] = 5.0

    muon_momentum: float = 0.8  # below Muon's usual 0.95, because a round may have only a few steps
    muon_headroom: float = 1.5  # Newton-Schulz overshoots by a fifth, and a site may round its number of records
    min_skew_factor: float = 0.05  # the lowest factor on the learning rate

    # Server momentum
    sites_without_momentum: float = 3.0  # so few sites fit their records without it, and overfit with it
    few_classes_sites: float = 10.0  # the same below a closed-form head of few classes, whose sites move alike
    max_momentum: float = 0.7  # with more, the adapter overshoots in the few rounds that a federation has
    few_classes: float = 10.0

    # The length of the rounds
    min_round_blocks: float = 4.0  # at the largest site, since AdamW starts anew in each round
    overhead_share: float = 0.1  # of a round's time, for transfers and aggregation
    splits_epochs: bool = False  # `training.epoch_parts` applies


@dataclass(frozen=True)
class Defaults:
    """How a kind of task is trained without a privacy budget, by rank slices with a core matrix."""

    head: bool  # the head is computed in closed form
    step_weights: bool  # a site's core matrices count less the further its steps have moved them
    momentum: bool  # at the coordinator
    parts: int  # the rounds that share an epoch
    batch_size: int
    rounds: int
    recipe: Literal["chat", "classifier"] = "classifier"  # Muon trains the core matrices, and in "chat" the slices too
    transfer: Literal["values", "changes"] = "values"
    large_model_rank: int = 128  # the largest global rank from about 1.5B parameters on
    min_round_records: int = 0  # of all sites together
    skips_small_sites: bool = False
    max_passes: int = 0  # until the facts are learned, and while the held-out records clearly improve
    uses_replay: bool = False
    freezes_token_layers: bool = True  # docs/decisions/0043
    learning_rate: str = "1e-3"  # as it is written


class Plan[Constants](Protocol):
    """What the rules read of a `TrainingPlan`, which names its recipe and so cannot be imported here."""

    @property
    def recipe(self) -> Constants:
        """See TrainingPlan."""

    @property
    def learning_rate(self) -> float:
        """See TrainingPlan."""

    @property
    def muon_step(self) -> float:
        """See TrainingPlan."""

    @property
    def step_bound(self) -> float:
        """See TrainingPlan."""

    @property
    def warmup_steps(self) -> int:
        """See TrainingPlan."""

    @property
    def corrects_drift(self) -> bool:
        """See TrainingPlan."""

    @property
    def omits_step_weights(self) -> bool:
        """See TrainingPlan."""


def server_momentum(recipe: SharedConstants, num_examples: Sequence[int], num_classes: int = 0) -> float:
    """Return the coefficient beta of `aggregation.momentum = "auto"`, for a round whose updates have these weights.

    The mean of K unrelated updates is sqrt(K) times shorter than each of them, and momentum lengthens steps by up to
    1 / (1 - beta). This keeps the step at that of `sites_without_momentum`, with K the effective number of sites.
    `num_classes` is that of a closed-form head.
    """
    sites = sum(num_examples) ** 2 / sum(count**2 for count in num_examples)
    without = recipe.few_classes_sites if 2 <= num_classes < recipe.few_classes else recipe.sites_without_momentum
    return min(recipe.max_momentum, max(0.0, 1.0 - sqrt(without / sites)))

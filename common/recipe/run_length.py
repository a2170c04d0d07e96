"""The limit and the learning rate of a language model's run with `training.decay = "cooldown"`. Pure.

Both count the records that are really trained: a site with too few for all parts of a pass repeats them.
docs/decisions/0045 has the reasons.
"""

from collections.abc import Sequence
from math import sqrt

from raflora.common.recipe.round_plan import blocks_per_part
from raflora.common.recipe.versions import VERSIONS, WITH_ADAPTER_MUON

USUAL_LEARNING_RATE = 1e-3  # what `raflora init` writes for a language model; only this one is raised
GROWTH = 1.5  # of the passes, so that the next decision comes where the run would have ended
PLATEAU_RECORDS = 24_000  # trained in a run up to whose length missing facts add passes even without progress
USUAL_REPEATS = 12  # of a record, for which a short run's rate is chosen, and beyond which only facts add passes
_USUAL_RECORDS = 20 * 256  # trained in a run from whose length on `rate_in_long_run` lowers the rate
_MAX_RATE_FACTOR = 3.0  # above it, a round counts as likely to diverge


def repeats_per_pass(records: Sequence[int], epoch_parts: int, batch_size: int) -> float:
    """Return how often one pass trains an average record of sites with so many."""
    trained = sum(count * max(1.0, epoch_parts / blocks_per_part(count, 1, batch_size)) for count in records)
    return trained / sum(records) if trained else 1.0


def rate_in_short_run(trained_records: float, rank_share: float) -> float:
    """Return the factor on the learning rate. A run's noise grows with the root of its length."""
    return min(rate_limit(rank_share), round(max(1.0, sqrt(_USUAL_RECORDS / trained_records)), 1))


def rate_limit(rank_share: float) -> float:
    """Return the highest factor on the learning rate, if the lowest rank is this share of the global rank.

    A site with a small share of the global rank takes longer steps already. The product of both factors is at most
    `max_rank_factor`, since longer steps make the model forget.
    """
    recipe = VERSIONS[WITH_ADAPTER_MUON]
    return round(min(_MAX_RATE_FACTOR, recipe.max_rank_factor / recipe.rank_factor(rank_share)), 1)

"""The limit of a language model's run with `training.decay = "cooldown"`. Pure.

It counts the records that are really trained: a site with too few for all parts of a pass repeats them.
docs/decisions/0045 has the reasons.
"""

from collections.abc import Sequence

from raflora.common.recipe.round_plan import blocks_per_part

GROWTH = 1.5  # of the passes, so that the next decision comes where the run would have ended
PLATEAU_RECORDS = 24_000  # trained in a run up to whose length missing facts add passes even without progress
USUAL_REPEATS = 12  # of a record, beyond which only facts add passes


def repeats_per_pass(records: Sequence[int], epoch_parts: int, batch_size: int) -> float:
    """Return how often one pass trains an average record of sites with so many."""
    trained = sum(count * max(1.0, epoch_parts / blocks_per_part(count, 1, batch_size)) for count in records)
    return trained / sum(records) if trained else 1.0

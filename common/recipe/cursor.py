"""A site's position in its shuffled records, from which each round continues. Pure.

Each part of an epoch (epoch_parts.py) is divided into fixed, disjoint blocks of at least four batches. A round trains
on whole blocks, and a partial update ends between two. The records of any two rounds therefore differ by whole blocks,
and the difference of two rounds' sums over records never describes only a few records.
"""

from dataclasses import dataclass
from itertools import accumulate, count, pairwise
from math import ceil, floor

import numpy as np

from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.epoch_parts import parts_of, shuffled
from raflora.common.secure_aggregation.roster import MIN_BATCHES

GAP = -1  # fills the last batch of a pass, so that no later batch spans two blocks
_TOLERANCE = 1e-4  # in batches; three thirds of a pass must reach its end


@dataclass(frozen=True)
class Cursor:
    """Where a round begins."""

    position: float = 0.0  # the passes over the records so far
    min_batches: int = MIN_BATCHES  # in a block


@dataclass(frozen=True)
class RoundBlocks:
    """The blocks of one round."""

    blocks: tuple[range, ...]  # of batches, which are counted over all passes
    end: float  # the position after all of them
    num_examples: int
    batch_size: int

    @property
    def stops(self) -> list[int]:
        """The numbers of steps after which a block ends."""
        return list(accumulate(map(len, self.blocks)))

    def position_after(self, stopped_after: int) -> float:
        """Return where the next round begins, if this one has stopped after so many steps. 0: it has taken all."""
        return (self.blocks[0].start + stopped_after) / self._batches_per_pass if stopped_after else self.end

    def indices(self, seed: int) -> list[int]:
        """Return the examples in training order, and GAP where a batch is short. The seed shuffles each block."""
        order = shuffled(self.num_examples)
        generator = np.random.default_rng(seed)
        found: list[int] = []
        for block in self.blocks:
            found += [GAP] * (-len(found) % self.batch_size)
            start = block.start % self._batches_per_pass * self.batch_size
            found += generator.permutation(order[start : start + len(block) * self.batch_size]).tolist()
        return found

    @property
    def _batches_per_pass(self) -> int:
        return ceil(self.num_examples / self.batch_size)


def round_blocks(cursor: Cursor, plan: TrainingPlan, num_examples: int) -> RoundBlocks:
    """Return the blocks for the plan's share of a pass, and at least one. What is rounded off is trained next time."""
    parts = parts_of(num_examples, plan.epoch_parts if plan.has_parts else 1, plan.batch_size)
    of_a_pass = [block for part in parts for block in _blocks_in(part, plan.batch_size, cursor.min_batches)]
    per_pass = of_a_pass[-1].stop
    end = cursor.position + plan.local_epochs / len(parts)
    offsets = count(floor(cursor.position) * per_pass, per_pass)
    blocks: list[range] = []
    for block in (range(offset + each.start, offset + each.stop) for offset in offsets for each in of_a_pass):
        if blocks and block.stop > end * per_pass + _TOLERANCE:
            break
        if block.stop > cursor.position * per_pass + _TOLERANCE:
            blocks.append(block)
    return RoundBlocks(tuple(blocks), max(end, blocks[-1].stop / per_pass), num_examples, plan.batch_size)


def _blocks_in(part: range, batch_size: int, min_batches: int) -> list[range]:
    first = part.start // batch_size
    batches = ceil(len(part) / batch_size)
    blocks = max(1, batches // min_batches)
    return [range(*ends) for ends in pairwise(first + number * batches // blocks for number in range(blocks + 1))]

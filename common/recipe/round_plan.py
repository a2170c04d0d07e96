"""The division of a federation's passes into rounds, by the sites' sizes, speeds and links. Pure.

Work is counted like `training.local_epochs`: 1 is one pass over a part of each site's records (epoch_parts.py).
docs/decisions/0045 has the reasons.
"""

from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, floor, inf

from raflora.common.recipe.versions import FOURTH
from raflora.common.secure_aggregation.roster import MIN_BATCHES

MAX_EPOCH_PARTS = 4  # with more, a coordinator could shorten some sites' updates until they no longer hide the others
MAX_ROUNDS = 1000  # the state and every status grow with them
EVALUATIONS = 10  # in a run
_PLANNED_SHARE = 0.8  # of a time limit, for the work that no site can cut short
_TOLERANCE = 1e-6


@dataclass(frozen=True)
class SiteWork:
    """What one unit of work is for a site."""

    name: str
    blocks: int  # see cursor.py
    seconds: float = 0.0  # 0: not known
    may_skip: bool = False  # see skipping.py
    block_records: int = 0  # on average


@dataclass(frozen=True)
class Workload:
    """What is left to do, and who does it."""

    work: float
    sites: Sequence[SiteWork]
    overhead_seconds: float = 0.0  # of a round, besides its longest training; 0: not known
    seconds_left: float = inf
    is_masked: bool = False
    max_rounds: int = MAX_ROUNDS
    min_blocks: int = int(FOURTH.min_round_blocks)  # per round, at the largest site
    overhead_share: float = FOURTH.overhead_share
    min_records: int = 0  # per round, at all sites together

    @property
    def slowest_seconds(self) -> float:
        """The time of the slowest site for one unit of work."""
        return max(site.seconds for site in self.sites)

    @property
    def smallest(self) -> SiteWork:
        """The smallest site that trains in every round."""
        return min((site for site in self.sites if not site.may_skip), key=lambda site: site.blocks)

    @property
    def least_work(self) -> float:
        """The work of a round in which that site trains one block."""
        return 1 / self.smallest.blocks

    def records_in(self, local_epochs: float) -> int:
        """Return the records of the smallest round with this much work, in which every site rounds its blocks down."""
        return sum(floor(site.blocks * local_epochs + _TOLERANCE) * site.block_records for site in self.sites)

    def skipping(self, plan: RoundPlan) -> list[SiteWork]:
        """Return the sites that skip some of these rounds."""
        return [site for site in self.sites if site.may_skip and site.blocks * plan.local_epochs < 1 - _TOLERANCE]


@dataclass(frozen=True)
class RoundPlan:
    """A number of equal rounds."""

    rounds: int
    local_epochs: float
    reason: str = ""  # why the rounds are not shorter


def min_batches_for(min_examples: int, batch_size: int) -> int:
    """Return the batches in a block that has so many examples, even if its last batch has only one."""
    return max(MIN_BATCHES, 1 + ceil((min_examples - 1) / batch_size))


def repeats_per_pass(records: Sequence[int], epoch_parts: int, batch_size: int) -> float:
    """Return how often one pass trains an average record of sites with so many."""
    trained = sum(count * max(1.0, epoch_parts / blocks_per_part(count, 1, batch_size)) for count in records)
    return trained / sum(records) if trained else 1.0


def blocks_per_part(num_examples: int, num_parts: int, batch_size: int, min_examples: int = 1) -> int:
    """Return the number of blocks in a site's smallest part."""
    batches = ceil(num_examples / batch_size) // num_parts
    return max(1, batches // min_batches_for(min_examples, batch_size))


def plan_rounds(load: Workload) -> RoundPlan:
    """Return the shortest rounds that the sites allow. Only a time limit makes them longer than one unit of work."""
    usable_seconds = _PLANNED_SHARE * load.seconds_left
    work = load.work
    if load.is_masked and load.slowest_seconds:  # no site of a secure sum does much less than the others
        work = min(work, MAX_EPOCH_PARTS * usable_seconds / load.slowest_seconds)
    smallest = load.smallest
    seconds = min(work * load.slowest_seconds / (1 - load.overhead_share), load.seconds_left)
    overhead = f"transfers and aggregation may take only {load.overhead_share:.0%} of the time (rounds.overhead_share)"
    bounds = {
        "the sites have few records": work * max(site.blocks for site in load.sites) / load.min_blocks,
        f"{smallest.name} has few records": work * smallest.blocks,
        overhead: _ratio(load.overhead_share * seconds, load.overhead_seconds),
        f"a run has at most {MAX_ROUNDS} rounds": load.max_rounds,
        f"a round should have {load.min_records} records (rounds.min_records)": _most_large_rounds(load, work),
    }
    reason = min(bounds, key=lambda name: bounds[name])
    rounds = max(1, ceil(work - _TOLERANCE), floor(bounds[reason] + _TOLERANCE))
    one_block = max(site.seconds / site.blocks for site in load.sites)
    in_time = _ratio(usable_seconds, one_block + load.overhead_seconds)
    if in_time < rounds:
        rounds = max(1, floor(in_time))
        reason = "no more rounds fit into the time limit"
    return RoundPlan(rounds, max(work / rounds, load.least_work), reason)


def training_seconds_of(site: SiteWork, load: Workload, plan: RoundPlan) -> float:
    """Return how long a site trains in each round: for all of its work, for its share of the time, or for the least."""
    complete = plan.local_epochs * site.seconds
    least = max(site.seconds / site.blocks, complete / MAX_EPOCH_PARTS if load.is_masked else 0.0)
    return min(complete, max(least, load.seconds_left / plan.rounds - load.overhead_seconds))


def duration_of(load: Workload, plan: RoundPlan) -> float:
    """Return the time that the rounds take."""
    longest = max(training_seconds_of(site, load, plan) for site in load.sites)
    return plan.rounds * (longest + load.overhead_seconds)


def evaluation_interval(num_rounds: int) -> int:
    """Return the `evaluate_every` at which a run is evaluated about ten times."""
    return max(1, round(num_rounds / EVALUATIONS))


def _most_large_rounds(load: Workload, work: float) -> int:
    """Return the largest number of rounds that each have `min_records`."""
    candidates = range(1, MAX_ROUNDS + 1)
    return bisect_left(candidates, True, key=lambda rounds: load.records_in(work / rounds) < load.min_records)


def _ratio(seconds: float, each: float) -> float:
    return seconds / each if each else inf

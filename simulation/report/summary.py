"""Summary statistics of the result rows: means and their spread over seeds, per arm and stage. Pure.

Means cover the finished runs, and the number of unfinished runs is always reported with them. Accuracies are measured
on the test split after the last round, never an earlier one. This module does not round, format or plot.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean, stdev

from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.watching.warnings import is_diverging
from raflora.simulation.data.population import rank_counts
from raflora.simulation.experiment import Arm, ClientsSection, ExperimentConfig
from raflora.simulation.results import ALONE, WITHOUT_FEDERATION, PartitionRow, Results, RoundRow, RunKey, RunRow
from raflora.simulation.schedule import BEST, FINISHED, SAME

EARLY_ROUNDS = (1, 12)  # the rounds whose energy is reported in addition to the last round's
NOT_MEASURED = "diverged: the last evaluation was not finite"
MIN_SEEDS = 3  # with fewer seeds, no difference is significant

# Student's t, two-sided at 95 %, by degrees of freedom. Between two entries the earlier, stricter one applies.
_STUDENT_95: Mapping[int, float] = {
    **{1: 12.706, 2: 4.303, 3: 3.182, 4: 2.776, 5: 2.571, 6: 2.447, 7: 2.365, 8: 2.306, 9: 2.262, 10: 2.228},
    **{12: 2.179, 15: 2.131, 20: 2.086, 30: 2.042, 60: 2.000, 120: 1.980},
}


@dataclass(frozen=True)
class Spread:
    """A mean and standard deviation over seeds; NaN if nothing was measured."""

    mean: float
    sd: float  # the sample standard deviation (n - 1 in the denominator); NaN for fewer than two seeds
    n: int

    @property
    def standard_error(self) -> float:
        """The standard error of the mean over seeds. It excludes the sampling error of the test set."""
        return self.sd / math.sqrt(self.n) if self.n else math.nan

    @property
    def margin(self) -> float:
        """The half-width of the mean's 95 % Student's t interval; infinite for fewer than three seeds."""
        if self.n < MIN_SEEDS:
            return math.inf
        degrees = self.n - 1
        return _STUDENT_95[max(known for known in _STUDENT_95 if known <= degrees)] * self.standard_error

    @property
    def is_clear(self) -> bool:
        """Whether the mean's 95 % confidence interval excludes zero."""
        return abs(self.mean) > self.margin

    def is_within(self, bound: float) -> bool:
        """Return whether the mean's 95 % confidence interval lies between `-bound` and `bound`."""
        return abs(self.mean) + self.margin < bound


@dataclass(frozen=True)
class ArmSettings:
    """The properties of an arm that come from the experiment's settings."""

    set: str = ""  # the arm's overrides as text, if any; only arms with equal overrides are compared
    clients_of_rank: Mapping[int, int] | None = None  # None: the experiment is not known
    is_plain: bool = True  # whether all options of the method are at their defaults


@dataclass(frozen=True)
class ArmSummary:
    """The summary of one arm in one stage."""

    stage: str
    arm: str
    method: str
    learning_rate: float
    decay: str
    smallest_rank: int
    global_rank: int
    census: ArmSettings
    finished: int  # runs
    lost: tuple[str, ...]  # one reason per run that did not finish: "diverged: ..." or "stopped: ..."
    accuracy: Spread  # the global adapter at its full rank
    own_ranks: Spread  # mean over all clients of the accuracy of the slice that each receives
    own_ranks_of_seed: Mapping[int, float]
    accuracy_at_rank: Mapping[int, Spread]
    slice_of_seed: Mapping[int, Mapping[int, float]]  # [rank][seed], the values that accuracy_at_rank summarizes
    accuracy_of_seed: Mapping[int, float]
    rho: Spread
    effective_rank: Spread
    energy_above: Mapping[int, Spread]  # the share above the smallest rank in rounds 1, 12 and the last
    rounds: int
    norm: Spread  # the norm of the last global update
    running_away: int  # finished runs whose norm kept doubling while the loss rose
    download_bytes: float  # mean over finished runs
    upload_bytes: float
    seconds: float

    @property
    def is_reference(self) -> bool:
        """Whether all clients have the same rank."""
        return self.smallest_rank == self.global_rank

    @property
    def level(self) -> int:
        """The rank that all clients share, or 0 for mixed ranks. Methods are compared only at equal levels."""
        return self.global_rank if self.is_reference else 0

    @property
    def diverged(self) -> int:
        """The number of runs that diverged."""
        return sum(reason.startswith("diverged") for reason in self.lost)


@dataclass(frozen=True)
class Difference:
    """An arm's accuracy minus a baseline's, paired by seed."""

    arm: str
    baseline: str
    difference: Spread  # as a fraction: 0.01 is one point
    wins: int  # the number of seeds in which the arm is more accurate
    at_own_ranks: Spread  # the difference in accuracy at the clients' own ranks

    @property
    def is_clear(self) -> bool:
        """Whether the 95 % confidence interval of the paired differences excludes zero, with at least three seeds."""
        return self.difference.is_clear


def spread_of(values: Iterable[float]) -> Spread:
    """Return the mean and standard deviation, treating non-finite values as not measured."""
    found = [value for value in values if math.isfinite(value)]
    if not found:
        return Spread(math.nan, math.nan, 0)
    return Spread(fmean(found), stdev(found) if len(found) > 1 else math.nan, len(found))


def summarize(results: Results, experiment: ExperimentConfig | None = None) -> tuple[ArmSummary, ...]:
    """Return one summary per arm for the stages "same" and "best", in the experiment's order; other arms come last.

    Without an experiment, all arms count as having equal settings, and accuracy at the clients' own ranks is unknown.
    """
    groups: dict[tuple[str, str], list[RunRow]] = {}
    for run in results.runs:
        if run.key.stage in (SAME, BEST):
            groups.setdefault((run.key.stage, run.key.arm), []).append(run)
    arms = {arm.name: arm for arm in experiment.arms} if experiment else {}
    order = {arm: index for index, arm in enumerate(arms)}
    ordered = sorted(groups, key=lambda at: (at[0] != SAME, order.get(at[1], len(order))))
    census = {name: _arm_settings(experiment, arm) for name, arm in arms.items()} if experiment else {}
    views = views_of(results)
    return tuple(
        _summary([(run, views[run.key]) for run in groups[at]], census.get(at[1], ArmSettings())) for at in ordered
    )


def differences(summaries: Sequence[ArmSummary], baseline: str) -> tuple[Difference, ...]:
    """Compare every other arm of one stage with the baseline, over the seeds that both finished."""
    base = next(each for each in summaries if each.arm == baseline)
    return tuple(difference(other, base) for other in summaries if other.arm != baseline)


def difference(arm: ArmSummary, base: ArmSummary) -> Difference:
    """Return the accuracy of `arm` minus that of `base`, over the seeds that both finished."""
    gaps = _paired(arm.accuracy_of_seed, base.accuracy_of_seed)
    own = _paired(arm.own_ranks_of_seed, base.own_ranks_of_seed)
    return Difference(arm.arm, base.arm, spread_of(gaps), sum(gap > 0 for gap in gaps), spread_of(own))


def difference_at_rank(arm: ArmSummary, base: ArmSummary, rank: int) -> Spread:
    """Return the paired difference in accuracy between the slices of one rank."""
    return spread_of(_paired(arm.slice_of_seed.get(rank, {}), base.slice_of_seed.get(rank, {})))


def _paired(one: Mapping[int, float], other: Mapping[int, float]) -> list[float]:
    return [one[seed] - other[seed] for seed in sorted(set(one) & set(other))]


def rivals_of(summaries: Sequence[ArmSummary]) -> tuple[ArmSummary, ...]:
    """Return the arms that can be ranked: federated, with mixed ranks, evaluated, and with every run finished."""
    federations = (each for each in summaries if each.method not in WITHOUT_FEDERATION)
    return tuple(each for each in federations if not each.is_reference and each.accuracy.n and not each.lost)


def energy_above(partitions: Iterable[PartitionRow], smallest_rank: int) -> float:
    """Return a round's share of energy above the smallest rank. Summing the partitions is more precise than 1 - rho."""
    return math.fsum(row.energy_share for row in partitions if row.low >= smallest_rank)


def is_running_away(rounds: Sequence[RoundRow]) -> bool:
    """Return whether a coordinator would have warned in any round that the global adapter seems to diverge.

    Such a run may still finish. In a healthy run, the norm grows by a third to a half in ten rounds as the loss falls.
    """
    norms = [row.norm for row in rounds]
    losses = [row.train_loss for row in rounds]
    return any(is_diverging(norms[:end], losses[:end]) for end in range(1, len(rounds) + 1))


@dataclass
class RunView:
    """One run's rows, gathered in one pass over all of them."""

    rounds: list[RoundRow]
    above: dict[int, list[PartitionRow]]  # by round
    test: dict[int, dict[int, float]]  # [round][rank]

    def final(self, run: RunRow) -> Mapping[int, float]:
        """Return the accuracy by rank after the run's last round; empty if that round was not evaluated."""
        return self.test.get(run.rounds, {})


def views_of(results: Results) -> Mapping[RunKey, RunView]:
    """Group the rows by run."""
    views = {run.key: RunView([], {}, {}) for run in results.runs}
    for round_row in results.rounds:
        if round_row.key in views:
            views[round_row.key].rounds.append(round_row)
    for partition in results.partitions:
        if partition.key in views:
            views[partition.key].above.setdefault(partition.round, []).append(partition)
    for accuracy in results.accuracy:
        if accuracy.key in views and accuracy.split == "test":
            views[accuracy.key].test.setdefault(accuracy.round, {})[accuracy.rank] = accuracy.accuracy
    for view in views.values():
        view.rounds.sort(key=lambda row: row.round)
    return views


def count_by_rank(clients: ClientsSection) -> dict[int, int]:
    """Return the number of clients of each rank."""
    counts: dict[int, int] = {}
    for rank, count in zip(clients.ranks, rank_counts(clients.ranks, clients.rank_weights, clients.count), strict=True):
        counts[rank] = counts.get(rank, 0) + count
    return counts


def _arm_settings(experiment: ExperimentConfig, arm: Arm) -> ArmSettings:
    clients_of_rank = count_by_rank(experiment.for_arm(arm).clients)
    words = ", ".join(f"{key} = {value}" for key, value in sorted(arm.set.items()))
    return ArmSettings(words, clients_of_rank, arm.options == MethodOptions(arm.method))


def _summary(runs: Sequence[tuple[RunRow, RunView]], census: ArmSettings) -> ArmSummary:
    first = runs[0][0]
    finished = [(run, view) for run, view in runs if run.status == FINISHED and run.global_rank in view.final(run)]
    last = [view.rounds[-1] for _, view in finished if view.rounds]
    ranks = sorted({rank for run, view in finished for rank in view.final(run)})
    full_rank = {run.key.seed: view.final(run)[run.global_rank] for run, view in finished}
    slices = {
        rank: {run.key.seed: view.final(run)[rank] for run, view in finished if rank in view.final(run)}
        for rank in ranks
    }
    own_ranks = {run.key.seed: _at_own_ranks(view.final(run), census.clients_of_rank) for run, view in finished}
    own_ranks = {seed: accuracy for seed, accuracy in own_ranks.items() if math.isfinite(accuracy)}
    if first.method == ALONE:
        full_rank = own_ranks  # there is no global adapter
    return ArmSummary(
        stage=first.key.stage,
        arm=first.key.arm,
        method=first.method,
        learning_rate=first.key.learning_rate,
        decay=first.key.decay,
        smallest_rank=first.smallest_rank,
        global_rank=first.global_rank,
        census=census,
        finished=len(finished),
        lost=tuple(
            NOT_MEASURED if run.status == FINISHED else run.status for run, view in runs if (run, view) not in finished
        ),
        accuracy=spread_of(full_rank.values()),
        own_ranks=spread_of(own_ranks.values()),
        own_ranks_of_seed=own_ranks,
        accuracy_at_rank={rank: spread_of(of_seed.values()) for rank, of_seed in slices.items()},
        slice_of_seed=slices,
        accuracy_of_seed=full_rank,
        rho=spread_of(row.rho for row in last),
        effective_rank=spread_of(row.effective_rank for row in last),
        energy_above=_energies(finished),
        rounds=max((run.rounds for run, _ in runs), default=0),
        norm=spread_of(row.norm for row in last),
        running_away=sum(is_running_away(view.rounds) for _, view in finished),
        download_bytes=spread_of(run.download_bytes for run, _ in finished).mean,
        upload_bytes=spread_of(run.upload_bytes for run, _ in finished).mean,
        seconds=spread_of(run.seconds for run, _ in finished).mean,
    )


def _at_own_ranks(final: Mapping[int, float], clients_of_rank: Mapping[int, int] | None) -> float:
    """Return the mean accuracy over all clients; NaN if any client's rank was not evaluated."""
    held = {rank: count for rank, count in (clients_of_rank or {}).items() if count}
    if not held or not set(held) <= set(final):
        return math.nan
    return sum(count * final[rank] for rank, count in held.items()) / sum(held.values())


def _energies(finished: Sequence[tuple[RunRow, RunView]]) -> Mapping[int, Spread]:
    num_rounds = max((run.rounds for run, _ in finished), default=0)
    wanted = sorted({number for number in (*EARLY_ROUNDS, num_rounds) if 1 <= number <= num_rounds})
    return {
        number: spread_of(
            energy_above(view.above[number], run.smallest_rank) for run, view in finished if number in view.above
        )
        for number in wanted
    }

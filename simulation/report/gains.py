"""Per-arm summaries, over clients and seeds, of what each client gains over local-only training. Pure.

All clients have equal weight, regardless of how many records they hold.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from raflora.simulation.report.summary import Spread, spread_of
from raflora.simulation.report.tables import Table, points, signed_points, spread_text
from raflora.simulation.results import ALONE, GainRow, Results

TOGETHER = "together"
HOME = "home"


@dataclass(frozen=True)
class GainSummary:
    """The gains of one arm in one stage: means over the clients, with their spread over seeds."""

    stage: str
    arm: str
    clients: int  # per seed
    alone: Spread
    together: Spread  # the global adapter as each client receives it
    home: Spread  # the personalized adapter: fine-tuned or with the class prior, as each client selected
    kept: Spread  # the adapter that each client selected among the three
    gained: Spread  # selected minus local-only
    worse_together: Spread  # the fraction of clients for which the global adapter is worse than local-only
    worse_kept: Spread  # the fraction of clients for which the selected adapter is worse than local-only
    clearly_worse: int  # the number of clients, over all seeds, whose selected adapter is significantly worse


def accuracy_kept(row: GainRow) -> float:
    """Return the accuracy of the adapter that the client selected."""
    return {ALONE: row.alone, TOGETHER: row.together, HOME: row.home}[row.kept]


def is_clearly_worse(row: GainRow) -> bool:
    """Return whether the selected adapter is worse than local-only by more than the 95 % confidence interval."""
    give_or_take = {ALONE: math.inf, TOGETHER: row.together_give_or_take, HOME: row.home_give_or_take}[row.kept]
    return row.alone - accuracy_kept(row) > give_or_take


def summarize_gains(results: Results) -> tuple[GainSummary, ...]:
    """Return one summary per arm with gain rows, in row order. Clients without test records are excluded."""
    found: dict[tuple[str, str], dict[int, list[GainRow]]] = {}
    for row in results.gains:
        if row.num_test and math.isfinite(row.alone):
            found.setdefault((row.key.stage, row.key.arm), {}).setdefault(row.key.seed, []).append(row)
    return tuple(_summary(stage, arm, by_seed) for (stage, arm), by_seed in found.items())


def _summary(stage: str, arm: str, by_seed: Mapping[int, Sequence[GainRow]]) -> GainSummary:
    def over(measure: Callable[[GainRow], float]) -> Spread:
        return spread_of(fmean(map(measure, rows)) for rows in by_seed.values())

    rows = [row for of_seed in by_seed.values() for row in of_seed]
    return GainSummary(
        stage=stage,
        arm=arm,
        clients=max(map(len, by_seed.values())),
        alone=over(lambda row: row.alone),
        together=over(lambda row: row.together),
        home=over(lambda row: row.home),
        kept=over(accuracy_kept),
        gained=over(lambda row: accuracy_kept(row) - row.alone),
        worse_together=over(lambda row: row.together < row.alone),
        worse_kept=over(lambda row: accuracy_kept(row) < row.alone),
        clearly_worse=sum(map(is_clearly_worse, rows)),
    )


HEADINGS = (
    "arm",
    "local-only, %",
    "global adapter, %",
    "personalized, %",
    "selected, %",
    "selected over local-only, points",
    "% of clients worse than local-only: global adapter",
    "selected adapter",
    "significantly worse",
)


def gains_table(summaries: Sequence[GainSummary]) -> Table | None:
    """Return the table, or None if nothing was measured."""
    if not summaries:
        return None
    caption = (
        "Does each client benefit? Accuracy on each client's own test split, mean over clients. Local-only: trained "
        "from the original base model, at the client's rank, the best of three attempts. Selected: the adapter that "
        "each client picks among the three on its validation split. Significantly worse: clients, over all seeds, "
        "whose selected adapter is worse than local-only by more than the 95 % confidence interval on their test split."
    )
    rows = [
        [
            each.arm,
            *(spread_text(accuracy, points) for accuracy in (each.alone, each.together, each.home, each.kept)),
            spread_text(each.gained, signed_points),
            *(spread_text(share, points) for share in (each.worse_together, each.worse_kept)),
            f"{each.clearly_worse} of {each.clients * each.alone.n}",
        ]
        for each in summaries
    ]
    return Table(caption, HEADINGS, rows)

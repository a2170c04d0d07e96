"""Does a federation pay for each client? Per arm, over clients and seeds. Pure.

Clients weigh alike, however many records they hold: a small site is a site.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean

from raflora.simulation.report.summary import Spread, spread_of
from raflora.simulation.report.tables import points, signed_points, spread_text, table_of
from raflora.simulation.results import ALONE, GainRow, Results

TOGETHER, HOME = "together", "home"


@dataclass(frozen=True)
class GainSummary:
    """One arm in one stage: means over the clients, spread over seeds."""

    stage: str
    arm: str
    clients: int  # of a seed
    alone: Spread
    together: Spread  # the federation's adapter, as each client gets it
    home: Spread  # and some more steps on its own records
    kept: Spread  # what each client chose among the three
    gained: Spread  # of what is kept, over alone
    worse_together: Spread  # the share of clients for whom the federation's adapter is worse than alone
    worse_kept: Spread  # the same of what they keep
    clearly_worse: int  # clients of all seeds for which what they keep is worse by more than its uncertainty


def accuracy_kept(row: GainRow) -> float:
    """Of what the client chose."""
    return {ALONE: row.alone, TOGETHER: row.together, HOME: row.home}[row.kept]


def is_clearly_worse(row: GainRow) -> bool:
    """Whether what it keeps is worse than alone by more than the uncertainty of its own test records."""
    give_or_take = {ALONE: math.inf, TOGETHER: row.together_give_or_take, HOME: row.home_give_or_take}[row.kept]
    return row.alone - accuracy_kept(row) > give_or_take


def summarise_gains(results: Results) -> tuple[GainSummary, ...]:
    """One summary for each arm that measured them, as they came; clients without test records are left out."""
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
    "alone, %",
    "federation's adapter, %",
    "with steps at home, %",
    "kept, %",
    "kept over alone, points",
    "worse off than alone, % of clients: federation's adapter",
    "what they keep",
    "clearly worse",
)


def gains_table(summaries: Sequence[GainSummary]) -> str:
    """As HTML; empty where nothing was measured."""
    if not summaries:
        return ""
    caption = (
        "Does it pay for each client? Accuracies on each client's own test records, mean over clients. Alone: from the "
        "untouched base, at its rank, for as many steps. Kept: what each chooses among the three by its validation "
        "part. Clearly worse: clients of all seeds for which what they keep is worse than alone by more than the "
        "uncertainty of their own test records (95 %)."
    )
    return table_of(caption, HEADINGS, [cells_of(each) for each in summaries])


def cells_of(summary: GainSummary) -> list[str]:
    """Under the headings."""
    return [
        summary.arm,
        spread_text(summary.alone, points),
        spread_text(summary.together, points),
        spread_text(summary.home, points),
        spread_text(summary.kept, points),
        spread_text(summary.gained, signed_points),
        spread_text(summary.worse_together, points),
        spread_text(summary.worse_kept, points),
        f"{summary.clearly_worse} of {summary.clients * summary.alone.n}",
    ]

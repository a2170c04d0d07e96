"""The default without its rules, on validation records. testbed_runs.py explains the words."""

from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.testbed import MODEL
from benchmarks.yardstick.tables import EQUAL, RECORDS, UNEQUAL, Row, mean_right
from benchmarks.yardstick.tasks import TASKS, TUNING_SEED


@dataclass(frozen=True)
class Ablation:
    """A rule, the words that switch it off, and the federation in which it is tried."""

    rule: str
    words: str
    layout: str = UNEQUAL
    records: int = RECORDS
    shared_words: str = ""  # which its control has too

    @property
    def arms(self) -> tuple[str, str]:
        """The arms with and without the rule."""
        control = f"default {self.shared_words or 'secure'}"
        return control, " ".join(filter(None, ("default", self.shared_words, self.words)))


_NO_MOMENTUM = "aggregation.momentum=0"
_NO_SHRINKAGE = "aggregation.shrinkage='unset'"
_FULL_RATE = "full_rate_rounds=1000"
_NO_PARTS = "training.epoch_parts=1"
_WITHOUT_FOUR = f"{_NO_MOMENTUM} {_NO_SHRINKAGE} {_FULL_RATE} {_NO_PARTS}"
_PLAIN = "aggregation.masked=false aggregation.secure_reports=false aggregation.method='raflora'"
ABLATIONS = (
    Ablation("Added passes", "rounds.max_passes='unset'"),
    Ablation("The cooldown", "training.final_fraction=1"),
    Ablation("Step weights", "aggregation.step_weights='unset'"),
    Ablation("Longer steps at a low rank", "max_rank_factor=1"),
    Ablation("Server momentum", _NO_MOMENTUM),
    Ablation("Server momentum", _NO_MOMENTUM, "18-equal", 1200),
    Ablation("A lower rate in a long run", _FULL_RATE),
    Ablation("A lower rate in a long run", _FULL_RATE, EQUAL, 4000),
    Ablation("Shrinkage", _NO_SHRINKAGE),
    Ablation("Shrinkage, in a federation without secure aggregation", _NO_SHRINKAGE, "3-unequal", shared_words=_PLAIN),
    Ablation("Three rounds per pass", _NO_PARTS),
    Ablation("Momentum, the lower rate, shrinkage and three rounds", _WITHOUT_FOUR),
    Ablation("The lower rate and three rounds", _WITHOUT_FOUR, EQUAL),  # the other two do not act there
    Ablation("Small sites skip rounds", "rounds.skip_small_sites=false"),
    Ablation("Clipping", "aggregation.max_change='unset'"),
    Ablation("Secure aggregation and its limit on ranks", _PLAIN, "3-unequal"),
)


def ablation_arms(layout: str, records: int) -> list[str]:
    """Return the arms of the ablations that are tried in such a federation."""
    return [arm for each in ABLATIONS if (each.layout, each.records) == (layout, records) for arm in each.arms]


def ablation_table(rows: Sequence[Row]) -> list[list[str]]:
    """Return the right answers with and without each rule that was tried."""
    tried = (row for row in rows if (row["model"], row["seed"]) == (MODEL, TUNING_SEED))
    percents = {(row["task"], row["layout"], row["records"], row["arm"]): 100 * mean_right(row) for row in tried}
    table = [["Rule switched off", "Sites, ranks, records", *TASKS]]
    for each in ABLATIONS:
        pairs = [[percents.get((task, each.layout, each.records, arm)) for arm in each.arms] for task in TASKS]
        cells = ["-" if None in pair else "{:.0f} → {:.0f}".format(*pair) for pair in pairs]
        if set(cells) != {"-"}:
            table.append([each.rule, f"{each.layout.replace('-', ', ')}, {each.records:,}", *cells])
    return table

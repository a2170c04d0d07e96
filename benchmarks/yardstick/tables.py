"""The yardstick's tables, from the rows of its results file. Each begins with its heading."""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.testbed import MODEL
from benchmarks.yardstick.tasks import FACTS, TASKS, TUNING_SEED
from benchmarks.yardstick.tuning import TUNED_AS

type Row = dict[str, Any]

PUBLISHED = Path(__file__).resolve().parents[2] / "docs/results/yardstick.jsonl"
RECORDS = 600
EQUAL = "3-equal"
UNEQUAL = "6-unequal"
# By title, the kind of arm and its layout.
HEADLINE = {
    "Pooled, tuned": ("pooled", EQUAL),
    "FedAvg, tuned, 3 sites of rank 32": ("fedavg", EQUAL),
    "raFLoRA, 3 sites of rank 32": ("default", EQUAL),
    "raFLoRA, 4 sites of rank 16 and 2 of rank 4": ("default", UNEQUAL),
    "raFLoRA, 3 sites held to rank 4": ("default", "3-unequal"),
}
RUNS = {"Always the same answer": ("constant", EQUAL), "Each of 3 sites alone": ("alone", EQUAL), **HEADLINE}
# By the rule that it lacks, an arm. They are compared on validation records, where the ranks differ.
ABLATIONS = {
    "None": "default",
    "Step weights": "default aggregation.step_weights='unset'",
    "Three rounds per pass": "default training.epoch_parts=1",
    "Added passes": "default rounds.max_passes='unset'",
    "The cooldown": "default training.final_fraction=1",
    "Longer steps at a low rank": "default max_rank_factor=1",
    "A lower rate in a long run": "default full_rate_rounds=1000",
    "Small sites skip rounds": "default rounds.skip_small_sites=false",
    "Server momentum": "default aggregation.momentum=0",
    "Shrinkage": "default aggregation.shrinkage='unset'",
    "Clipping": "default aggregation.max_change='unset'",
}
_MISSING = "not run"


def rows_in(results: Path = PUBLISHED, model: str = MODEL, records: int = RECORDS) -> list[Row]:
    """Read the rows of one model and number of records."""
    rows = map(json.loads, results.read_text().splitlines())
    return [row for row in rows if (row["model"], row["records"]) == (model, records)]


def mean_right(row: Row) -> float:
    """Return the share of right answers, in which each site's topics count equally."""
    return fmean(row["right"].values())


def reported(rows: Iterable[Row], task: str, kind: str, layout: str) -> list[Row]:
    """Return one run per seed: of the unchanged default, or of the baseline that was best on validation records."""
    own = [row for row in rows if (row["task"], row["layout"]) == (task, layout)]
    tried = [row for row in own if row["seed"] == TUNING_SEED and row["arm"].split()[0] == TUNED_AS.get(kind)]
    settings = max(tried, key=mean_right)["arm"].split()[1:] if tried else []
    return [row for row in own if row["arm"].split() == [kind, *settings] and row["seed"] < TUNING_SEED]


def compared_tasks(rows: Sequence[Row]) -> list[str]:
    """Return the public tasks that have every run of the headline."""
    return [task for task in TASKS if task != FACTS and all(reported(rows, task, *run) for run in HEADLINE.values())]


def score_table(rows: Sequence[Row]) -> list[list[str]]:
    """Return the right answers of the model that all sites share."""
    table = [["Right answers in %", *TASKS]]
    for title, (kind, layout) in RUNS.items():
        table.append([title, *(_percent(map(mean_right, reported(rows, task, kind, layout))) for task in TASKS)])
    return table


def site_table(rows: Sequence[Row]) -> list[list[str]]:
    """Return the right answers of the three equal sites' own models, on their own topics and on the others'."""
    table = [["A site's model, in %", *TASKS]]
    for topics, is_own in (("Own topics", True), ("The others' topics", False)):
        for how, kind in (("alone", "alone"), ("with raFLoRA", "default")):
            runs = (reported(rows, task, kind, EQUAL) for task in TASKS)
            cells = (_percent(_right_at_sites(row, is_own=is_own) for row in seeds) for seeds in runs)
            table.append([f"{topics}, {how}", *cells])
    return table


def _right_at_sites(row: Row, *, is_own: bool) -> float:
    scores = ((site, *each) for site, right in row["sites"].items() for each in right.items())
    return fmean(share for site, owner, share in scores if (site == owner) == is_own)


def ablation_table(rows: Sequence[Row]) -> list[list[str]]:
    """Return the right validation answers and the loss of six unequal sites, where run."""
    runs = {(row["arm"], row["task"]): row for row in rows if (row["seed"], row["layout"]) == (TUNING_SEED, UNEQUAL)}
    tasks = [task for task in TASKS if ("default", task) in runs]
    table = [["Rule switched off", *tasks]]
    for rule, arm in ABLATIONS.items():
        cells = [_outcome(runs[arm, task]) if (arm, task) in runs else _MISSING for task in tasks]
        if set(cells) - {_MISSING}:
            table.append([rule, *cells])
    return table


def _outcome(row: Row) -> str:
    return f"{100 * mean_right(row):.0f} %, loss {row['loss']:.2f}"


def time_table(rows: Sequence[Row]) -> list[list[str]]:
    """Return the mean passes and CPU seconds of three equal sites."""
    table = [["CPU seconds", "FedAvg", "raFLoRA", "raFLoRA, to FedAvg's score", "Passes of FedAvg; of raFLoRA"]]
    for task in TASKS:
        fedavg = {row["seed"]: row for row in reported(rows, task, "fedavg", EQUAL)}
        pairs = [(fedavg[row["seed"]], row) for row in reported(rows, task, "default", EQUAL) if row["seed"] in fedavg]
        if pairs:
            seconds = (f"{fmean(pair[place]['seconds'] for pair in pairs):.0f}" for place in (0, 1))
            passes = f"{pairs[0][0]['arm'].split()[-1]}; {fmean(own['passes'] for _, own in pairs):.0f}"
            table.append([task, *seconds, _time_to_match(pairs), passes])
    return table


def _time_to_match(pairs: Sequence[tuple[Row, Row]]) -> str:
    """Count the rounds up to the first evaluated one that scores as well, and the local passes."""
    found = []
    for fedavg, own in pairs:
        if reached := [seconds for _, seconds, right in own["curve"] if right >= round(mean_right(fedavg), 3)]:
            found.append(reached[0] + own["local_pass_seconds"])
    if len(found) < len(pairs):
        return f"not reached in {len(pairs) - len(found)} of {len(pairs)}"
    return f"{fmean(found):.0f}"


def _percent(shares: Iterable[float]) -> str:
    percents = [100 * share for share in shares]
    span = f" ({min(percents):.0f} to {max(percents):.0f})" if len(percents) > 1 else ""
    return f"{fmean(percents):.0f}{span}" if percents else _MISSING


TABLES = (score_table, site_table, time_table, ablation_table)

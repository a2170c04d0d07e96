"""The yardstick's tables, from the rows of its results file. Each begins with its heading."""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.yardstick.tasks import TASKS, TUNING_SEED

type Row = dict[str, Any]

PUBLISHED = Path(__file__).resolve().parents[2] / "docs/results/yardstick.jsonl"
EQUAL = "3-equal"
# By title, the kind of arm and its layout.
RUNS = {
    "Pooled, tuned": ("pooled", EQUAL),
    "FedAvg, tuned, 3 sites of rank 32": ("fedavg", EQUAL),
    "raFLoRA, 3 sites of rank 32": ("default", EQUAL),
    "raFLoRA, 4 sites of rank 16 and 2 of rank 4": ("default", "6-unequal"),
    "raFLoRA, 3 sites held to rank 4": ("default", "3-unequal"),
}
_MISSING = "not run"


def rows_in(results: Path) -> list[Row]:
    """Read a results file."""
    return [json.loads(line) for line in results.read_text().splitlines()]


def mean_right(row: Row) -> float:
    """Return the share of right answers, in which each site's topics count equally."""
    return fmean(row["right"].values())


def reported(rows: Iterable[Row], task: str, kind: str, layout: str) -> list[Row]:
    """Return one run per seed: of the unchanged default, or of the baseline that was best on validation records."""
    own = [row for row in rows if (row["task"], row["layout"]) == (task, layout)]
    tried = [row for row in own if row["seed"] == TUNING_SEED and row["arm"].split()[0] == kind != "default"]
    arm = max(tried, key=mean_right)["arm"] if tried else kind
    return [row for row in own if row["arm"] == arm and row["seed"] < TUNING_SEED]


def compared_tasks(rows: Sequence[Row]) -> list[str]:
    """Return the tasks that have every run."""
    return [task for task in TASKS if all(reported(rows, task, *run) for run in RUNS.values())]


def score_table(rows: Sequence[Row]) -> list[list[str]]:
    """Return the right answers of the model that all sites share."""
    table = [["Right answers in %", *TASKS]]
    for title, (kind, layout) in RUNS.items():
        table.append([title, *(_percent(map(mean_right, reported(rows, task, kind, layout))) for task in TASKS)])
    return table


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

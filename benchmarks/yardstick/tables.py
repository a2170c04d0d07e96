"""The yardstick's tables, from the rows of its results file. Each begins with its heading."""

import json
from collections.abc import Iterable, Sequence
from itertools import product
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
_MISSING = "not run"


def all_rows(results: Path = PUBLISHED) -> list[Row]:
    """Read a results file."""
    return list(map(json.loads, results.read_text().splitlines()))


def rows_in(results: Path = PUBLISHED, model: str = MODEL, records: int = RECORDS) -> list[Row]:
    """Read the rows of one model and number of records. A baseline counts only where the default had its records."""
    rows = [row for row in all_rows(results) if (row["model"], row["records"]) == (model, records)]
    draws = {(row["task"], row["seed"]) for row in rows if row["arm"] in ("default", "real")}
    return [row for row in rows if row["seed"] >= TUNING_SEED or (row["task"], row["seed"]) in draws]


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


def real_table(rows: Sequence[Row]) -> list[list[str]]:
    """Return the right answers and the whole CPU time of the real federations of three equal sites."""
    table = [["Real federation", "Right answers in %", "CPU seconds"]]
    for task, (title, kind) in product(TASKS, (("FedAvg, tuned", "real-fedavg"), ("raFLoRA", "real"))):
        if runs := reported(rows, task, kind, EQUAL):
            seconds = fmean(row["seconds"] for row in runs)
            table.append([f"{task}: {title}", _percent(map(mean_right, runs)), f"{seconds:.0f}"])
    return table


def _percent(shares: Iterable[float]) -> str:
    percents = [100 * share for share in shares]
    span = f" ({min(percents):.0f} to {max(percents):.0f})" if len(percents) > 1 else ""
    return f"{fmean(percents):.0f}{span}" if percents else _MISSING


TABLES = (score_table, site_table, time_table, real_table)

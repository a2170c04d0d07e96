"""The default beside tuned FedAvg and pooled training: `python -m benchmarks.yardstick DATA`.

Simulated sites train the testbed (testbed.py) on the tasks of tasks.py, with the worker's training code, the
coordinator's state machine and secure sums. An arm is one of

  default              what `raflora init` writes, until the run ends by itself, and then each site's local pass
  default WORDS        the same with the words of testbed_runs.py, which switch a rule off, and without the local pass
  fedavg RATE PASSES   the mean of the factors at the smallest site's rank, with AdamW
  pooled RATE PASSES   all records on one machine at the global rank, with AdamW
  alone RATE PASSES    each site with its own records at its own rank, with AdamW
  fedavg, pooled       the same with the rate and the passes that score best on validation records (tuning.py)
  alone                the same with those of pooled training
  constant             always a site's most frequent training answer
  real, real-fedavg    the default and FedAvg with real processes on the published model (real.py), in runs/yardstick
  ablations            the default with and without each rule that ablations.py tries in this layout and size

Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks import testbed
from benchmarks.common.report import print_table
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.testbed_sites import Testbed
from benchmarks.yardstick.ablations import ablation_arms, ablation_table
from benchmarks.yardstick.arms import LAYOUTS, Figures, load_testbed, run_arm
from benchmarks.yardstick.real import run_real_arm
from benchmarks.yardstick.tables import EQUAL, RECORDS, TABLES, UNEQUAL, all_rows, mean_right, rows_in
from benchmarks.yardstick.tasks import FACTS, TASKS, TUNING_SEED, Draw, draw
from benchmarks.yardstick.tuning import START_RATES, TUNED_AS, Tuned, tune
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.trainer.quiet import silence_libraries

_START_PASSES = 6
_START_PASSES_OF_FACTS = 24  # their files are small, and the first passes teach none
_OF_EQUAL_RANKS = ("pooled", "alone", "constant")
_REAL_RUNS = Path("runs/yardstick")


def main(arguments: Sequence[str] | None = None) -> None:
    """Run what the results file lacks, and print its tables."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder of the prepared datasets")
    parser.add_argument("--tasks", nargs="*", choices=TASKS, default=TASKS)
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=[EQUAL, "3-unequal", "6-equal", UNEQUAL])
    parser.add_argument("--model", choices=(testbed.MODEL, testbed.CHAT_MODEL), default=testbed.MODEL)
    parser.add_argument("--records", type=int, default=RECORDS, help="of all sites together")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--arms", nargs="+", default=["default", "pooled", "fedavg", "alone", "constant"])
    parser.add_argument("--results", type=Path, default=Path("runs/yardstick.jsonl"))
    given = parser.parse_args(arguments)
    if "ablations" in given.arms and given.seeds != [TUNING_SEED]:
        parser.error(f"the ablations are scored on validation records, so give --seeds {TUNING_SEED}")
    silence_libraries()
    set_up_logs("text", "error")
    for seed, task, layout in product(given.seeds, given.tasks, given.layouts):
        names = (name for name in given.arms if layout == EQUAL or name.split()[0] not in _OF_EQUAL_RANKS)
        arms = [arm for name in names for arm in _arms_named(given, task, layout, name)]
        with _runner(given, task, layout, seed) as run:
            for arm in arms:
                run(arm)
    rows = rows_in(given.results, given.model, given.records)
    for heading, *table in (*(build(rows) for build in TABLES), ablation_table(all_rows(given.results))):
        print_table(heading, table)


def _arms_named(given: argparse.Namespace, task: str, layout: str, name: str) -> list[str]:
    if name == "ablations":
        return ablation_arms(layout, given.records)
    if (kind := TUNED_AS.get(name)) is None:
        return [name]
    start = Tuned(START_RATES[kind], _START_PASSES_OF_FACTS if task == FACTS else _START_PASSES)
    with _runner(given, task, layout, TUNING_SEED) as run:
        return [tune(start, lambda each: mean_right(run(each.arm(kind)))).arm(name)]


@contextmanager
def _runner(given: argparse.Namespace, task: str, layout: str, seed: int) -> Iterator[Callable[[str], Figures]]:
    """Yield the function that returns an arm's row. The model is loaded only if one is missing."""
    setting = {"task": task, "model": given.model, "records": given.records, "layout": layout, "seed": seed}
    with TemporaryDirectory() as folder:

        @cache
        def drawn() -> Draw:
            return draw(task, given.data, num_records=given.records, num_sites=LAYOUTS[layout].num_sites, seed=seed)

        @cache
        def bed() -> Testbed:
            return load_testbed(drawn(), LAYOUTS[layout], Path(folder), given.model, holds_out=task != FACTS)

        def figures_of(arm: str) -> Figures:
            if arm.startswith("real"):
                kept = _REAL_RUNS / f"{task}-{arm.replace(' ', '-')}-{time.strftime('%Y%m%d-%H%M%S')}"
                return run_real_arm(drawn(), LAYOUTS[layout], kept, given.model, arm)
            return run_arm(bed(), seed, arm)

        def run(arm: str) -> Figures:
            rows = run_missing_arms(given.results, setting, [arm], figures_of)
            return next(row for row in rows if (setting | {"arm": arm}).items() <= row.items())

        yield run


if __name__ == "__main__":
    main()

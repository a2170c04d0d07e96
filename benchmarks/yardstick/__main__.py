"""The default beside tuned FedAvg and pooled training: `python -m benchmarks.yardstick DATA`."""

import argparse
from collections.abc import Sequence
from functools import cache
from itertools import product
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks import testbed
from benchmarks.common.resumable_arms import run_missing_arms
from benchmarks.testbed_sites import Testbed
from benchmarks.yardstick.arms import LAYOUTS, load_testbed, run_arm
from benchmarks.yardstick.tasks import FACTS, TASKS, draw
from raflora.common.telemetry.logs import set_up_logs
from raflora.worker.trainer.quiet import silence_libraries


def main(arguments: Sequence[str] | None = None) -> None:
    """Run what the results file lacks."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder of the prepared datasets")
    parser.add_argument("--tasks", nargs="*", choices=TASKS, default=TASKS)
    parser.add_argument("--layouts", nargs="+", choices=LAYOUTS, default=list(LAYOUTS))
    parser.add_argument("--records", type=int, default=600, help="of all sites together")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--arms", nargs="+", default=["default", "fedavg", "pooled"])
    parser.add_argument("--results", type=Path, default=Path("runs/yardstick.jsonl"))
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    for seed, task, layout in product(given.seeds, given.tasks, given.layouts):
        _run(given, task, layout, seed, given.arms)


def _run(given: argparse.Namespace, task: str, layout: str, seed: int, arms: Sequence[str]) -> list[dict[str, Any]]:
    setting = {"task": task, "model": testbed.MODEL, "records": given.records, "layout": layout, "seed": seed}
    with TemporaryDirectory() as folder:

        @cache
        def bed() -> Testbed:
            drawn = draw(task, given.data, num_records=given.records, num_sites=LAYOUTS[layout].num_sites, seed=seed)
            return load_testbed(drawn, LAYOUTS[layout], Path(folder), holds_out=task != FACTS)

        return run_missing_arms(given.results, setting, arms, lambda arm: run_arm(bed(), seed, arm))


if __name__ == "__main__":
    main()

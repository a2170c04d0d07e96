"""Sites whose speeds differ 30-fold, on a simulated clock: `python -m benchmarks.slow_sites DATA`.

Four industries of MultiDoGO are the sites, and their sizes differ tenfold. They teach the testbed (testbed.py) to write
a request's intent and slots as JSON, with the defaults of `raflora init`. The slowest site is once the largest and once
the smallest. The deadline is what the second slowest needs for a round, and half as much again.

Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks import testbed
from benchmarks.common.report import print_table
from benchmarks.testbed_sites import DEFAULTS, SHARES, Testbed, default_config, load_testbed
from raflora.common.recipe.round_plan import evaluation_interval
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.manifest import Manifest
from raflora.simulation.engine.federation import Setup, initialize_federation, publish_next
from raflora.simulation.engine.timing import Speed
from raflora.worker.trainer.quiet import silence_libraries

SLOWEST = {"largest": "airline", "smallest": "software"}
ARMS = ("default", "finish-in", "drop")  # "finish-in" has a quarter of the time, and "drop" the rules up to 0.6.0
EQUAL_SPEEDS = ("none", "default")
_SLOW = Speed(1.0, bytes_per_second=1.25e6)  # 10 Mbit/s
_FAST = Speed(30.0, bytes_per_second=1.25e7)

Row = dict[str, Any]


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the arms, print the slowest site's test loss and the duration of each, and plot the loss over time."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder that holds multidogo/")
    parser.add_argument("--records", type=int, default=2000, help="of the largest site")
    parser.add_argument("--results", type=Path, default=Path("runs/slow-sites.jsonl"))
    parser.add_argument("--figure", type=Path)
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    given.results.parent.mkdir(parents=True, exist_ok=True)
    given.results.touch()
    rows = [
        row for line in given.results.read_text().splitlines() if (row := json.loads(line))["records"] == given.records
    ]
    done = {(row["slowest"], row["arm"]) for row in rows}
    missing = [case for case in (*product(SLOWEST, ARMS), EQUAL_SPEEDS) if case not in done]
    with TemporaryDirectory() as folder:
        bench = load_testbed(given.data, SHARES, given.records, Path(folder)) if missing else None
        for slowest, arm in missing:
            assert bench is not None
            rows.append(
                {"records": given.records, "slowest": slowest, "arm": arm, **run(bench, SLOWEST.get(slowest, ""), arm)}
            )
            with given.results.open("a") as file:
                print(json.dumps(rows[-1]), file=file)
    _print(rows)
    if given.figure:
        _plot(rows, given.figure)


def run(bench: Testbed, slowest: str, arm: str) -> Row:
    """Run one federation. Return the time and each site's test loss after about ten of its rounds."""
    speeds = {site.client_id: _SLOW if site.client_id == slowest else _FAST for site in bench.sites}
    speeds = {name: replace(speed, uploads_partial_updates=arm != "drop") for name, speed in speeds.items()}
    per_pass = {site.client_id: site.num_examples / speeds[site.client_id].examples_per_second for site in bench.sites}
    passes = DEFAULTS.rounds / DEFAULTS.parts
    *_, second_longest, longest = sorted(per_pass.values())
    rounds = {
        "passes": passes,
        "quorum": 2,
        "round_deadline_seconds": 1.5 * second_longest / DEFAULTS.parts,
        "finish_in": f"{passes * longest / 4:.0f}s" if arm == "finish-in" else "off",
        **({"num_rounds": DEFAULTS.rounds} if arm == "drop" else {"max_wait_seconds": 72_000}),
    }
    work = bench.work
    setup = Setup(
        Manifest.of(default_config(rounds), work.spec, work.base_model_digest),
        bench.sites,
        work,
        speeds=speeds,
    )
    checkpoint = initialize_federation(setup).checkpoint
    curve = []
    while not checkpoint.is_over:
        checkpoint = publish_next(setup, checkpoint).checkpoint
        state = checkpoint.state
        if checkpoint.is_over or not state.round % evaluation_interval(state.known_rules.num_rounds):
            curve.append({"seconds": round(checkpoint.now, 1), **bench.losses(checkpoint.adapter, "test")})
    missed = sum(len(bench.sites) - len(record.contributions) for record in checkpoint.state.history)
    return {"own_seconds": passes * longest, "rounds": checkpoint.state.round, "missed": missed, "curve": curve}


def _print(rows: Sequence[Row]) -> None:
    table = []
    for row in rows:
        last = row["curve"][-1]
        duration = f"{last['seconds'] / row['own_seconds']:.2f}"
        losses = (f"{last[name]:.3f}" for name in SHARES)
        table.append((row["slowest"], row["arm"], f"{row['missed']} of {row['rounds']}", duration, *losses))
    columns = ("slowest site", "arm", "missed rounds", "duration / longest training", *SHARES)
    print_table(columns, table, title=f"{testbed.MODEL} on MultiDoGO: test loss by site")


def _plot(rows: Sequence[Mapping[str, Any]], file: Path) -> None:
    from matplotlib.figure import Figure  # noqa: PLC0415 - only for a figure

    figure = Figure(figsize=(9, 3.4), layout="constrained")
    for axes, (slowest, name) in zip(figure.subplots(1, 2), SLOWEST.items(), strict=True):
        for row in (row for row in rows if row["slowest"] == slowest):
            minutes = [point["seconds"] / 60 for point in row["curve"]]
            axes.plot(minutes, [point[name] for point in row["curve"]], marker="o", markersize=3, label=row["arm"])
        axes.set(title=f"The slowest site is the {slowest}", xlabel="simulated minutes", ylabel="its test loss")
        axes.set_ylim(bottom=0)
        axes.legend()
    figure.savefig(file, dpi=110)


if __name__ == "__main__":
    main()

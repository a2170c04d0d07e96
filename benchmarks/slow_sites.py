"""Sites whose speeds differ 30-fold, on a simulated clock: `python -m benchmarks.slow_sites DATA`.

Four industries of MultiDoGO are the sites, and their sizes differ tenfold. They teach the testbed (testbed.py) to write
a request's intent and slots as JSON, with the defaults of `raflora init`. The slowest site is once the largest and once
the smallest. The deadline is what the second slowest needs for a round, and half as much again.

Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from benchmarks import testbed
from benchmarks.common.report import print_table
from raflora.common.recipe.defaults import defaults_of
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.defaults import default_settings
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.local_work import EvaluationSet
from raflora.simulation.clients.torch_work import Examples, TorchWork
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.federation import Setup, initialize_federation, publish_next
from raflora.simulation.engine.timing import Speed
from raflora.worker.config import DataConfig, ModelConfig
from raflora.worker.trainer.model.adapter import load_model
from raflora.worker.trainer.quiet import silence_libraries
from raflora.worker.trainer.tasks.data import load_data
from raflora.worker.trainer_protocol import ModelOrder

TASK = "causal-lm"
GLOBAL_RANK = 32
SHARES = {"airline": 1.0, "finance": 0.45, "media": 0.2, "software": 0.1}  # of the largest site's records
SLOWEST = {"largest": "airline", "smallest": "software"}
ARMS = ("wait", "drop", "finish-in")  # the default; the rules up to 0.6.0; a quarter of the default's time
_SLOW = Speed(1.0, bytes_per_second=1.25e6)  # 10 Mbit/s
_FAST = Speed(30.0, bytes_per_second=1.25e7)
_MAX_TOKENS = 60
_TEST_RECORDS = 150  # per site

Row = dict[str, Any]


@dataclass(frozen=True)
class Bench:
    """The model with all records, and the sites. A site's `validation` holds its test records."""

    work: TorchWork
    sites: Sequence[SimulatedClient]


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
    missing = [(s, arm) for s in SLOWEST for arm in ARMS if not any((r["slowest"], r["arm"]) == (s, arm) for r in rows)]
    with TemporaryDirectory() as folder:
        bench = _bench(given.data / "multidogo", given.records, Path(folder)) if missing else None
        for slowest, arm in missing:
            assert bench is not None
            rows.append({"records": given.records, "slowest": slowest, "arm": arm, **run(bench, SLOWEST[slowest], arm)})
            with given.results.open("a") as file:
                print(json.dumps(rows[-1]), file=file)
    _print(rows)
    if given.figure:
        _plot(rows, given.figure)


def run(bench: Bench, slowest: str, arm: str) -> Row:
    """Run one federation. Return the time and each site's test loss after every round."""
    speeds = {site.client_id: _SLOW if site.client_id == slowest else _FAST for site in bench.sites}
    speeds = {name: replace(speed, uploads_partial_updates=arm != "drop") for name, speed in speeds.items()}
    row = defaults_of(TASK)
    per_round = {
        site.client_id: site.num_examples / row.parts / speeds[site.client_id].examples_per_second
        for site in bench.sites
    }
    own_seconds = row.rounds * per_round.pop(slowest)
    rounds = {
        "num_rounds": row.rounds,
        "min_clients": len(bench.sites),
        "quorum": 2,
        "evaluate_every": 0,
        "round_deadline_seconds": 1.5 * max(per_round.values()),
        "max_wait_seconds": 0 if arm == "drop" else 72_000,
        "finish_in": f"{own_seconds / 4:.0f}s" if arm == "finish-in" else "off",
    }
    settings = default_settings(GLOBAL_RANK, TASK)
    settings["adapter"]["target_modules"] = ["all-linear"]
    config = CoordinatorConfig.model_validate(
        {"name": "slow", "model": {"base_model": testbed.MODEL, "task": TASK}, "rounds": rounds, **settings}
    )
    work = bench.work
    setup = Setup(Manifest.of(config, work.spec, work.base_model_digest), bench.sites, work, speeds=speeds)
    checkpoint = initialize_federation(setup).checkpoint
    curve = []
    while not checkpoint.is_over:
        checkpoint = publish_next(setup, checkpoint).checkpoint
        tests = {site.client_id: EvaluationSet("validation", site.validation) for site in bench.sites}
        losses = {name: work.evaluate(checkpoint.adapter, test, scaling=1.0).loss for name, test in tests.items()}
        curve.append({"seconds": round(checkpoint.now, 1), **{name: round(loss, 4) for name, loss in losses.items()}})
    missed = sum(len(bench.sites) - len(record.contributions) for record in checkpoint.state.history)
    return {"own_seconds": own_seconds, "missed": missed, "curve": curve}


def _bench(data: Path, largest: int, folder: Path) -> Bench:
    train = [_pairs(data / "train.jsonl", name, round(share * largest)) for name, share in SHARES.items()]
    test = [_pairs(data / "test.jsonl", name, _TEST_RECORDS) for name in SHARES]
    pairs = [pair for part in (*train, *test) for pair in part]
    testbed.save_model(pairs, folder / "model")
    file = folder / "records.jsonl"
    file.write_text("".join(json.dumps(testbed.record_of(pair)) + "\n" for pair in pairs))
    order = ModelOrder(TASK, (), ("all-linear",), (), lora_rank=8, seed=0)
    model = load_model(ModelConfig(path=str(folder / "model"), device="cpu", offline=True), order)
    config = DataConfig(train=str(file), test=str(file), prompt_column="prompt", response_column="response")
    preparation = model.task.prepare(model.folder, model.base, model.labels, config)
    examples = load_data(config, preparation, seed=0, offline=True, task=TASK).train
    assert len(examples) == len(pairs), "the sites are ranges of the records"
    ranges = [np.arange(*ends) for ends in pairwise(np.cumsum([0, *map(len, (*train, *test))]))]
    sites = [SimulatedClient(name, 8, ranges[n], ranges[len(SHARES) + n]) for n, name in enumerate(SHARES)]
    return Bench(TorchWork(model, Examples(examples, (), preparation.collator)), sites)


def _pairs(file: Path, site: str, count: int) -> list[testbed.Pair]:
    rows = [row for line in file.read_text().splitlines() if (row := json.loads(line))["site"] == site]
    pairs = testbed.tokenized([row["request"] for row in rows], [row["json"] for row in rows])
    short = [pair for pair in pairs if sum(map(len, pair)) <= _MAX_TOKENS]
    if len(short) < count:
        raise SystemExit(f"{file} has {len(short)} short records of {site}, but {count} are needed")
    return short[:count]


def _print(rows: Sequence[Row]) -> None:
    table = []
    for row in rows:
        slowest = SLOWEST[row["slowest"]]
        last = row["curve"][-1]
        others = np.mean([last[name] for name in SHARES if name != slowest])
        duration = last["seconds"] / row["own_seconds"]
        table.append(
            (row["slowest"], row["arm"], str(row["missed"]), f"{duration:.2f}", f"{last[slowest]:.3f}", f"{others:.3f}")
        )
    columns = ("slowest site", "arm", "missed rounds", "duration / its own training", "its loss", "the others' loss")
    print_table(columns, table, title=f"{testbed.MODEL} on MultiDoGO")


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

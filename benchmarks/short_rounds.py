"""Rounds that the coordinator plans, beside fixed ones with the same passes: `python -m benchmarks.short_rounds DATA`.

The model, data and sites are those of a built-in experiment. Transfers take no time, so the rounds are as short as the
sites' sizes allow.
Results are appended to a file as they arrive, and a later run omits those that it finds there.
"""

import argparse
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from benchmarks.common.report import print_table
from benchmarks.common.resumable_arms import run_missing_arms
from raflora.cli.studies.resolution import ExperimentOptions, resolve_experiment
from raflora.common.telemetry.logs import set_up_logs
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.manifest import Manifest, num_rounds_of
from raflora.simulation.clients.local_work import EvaluationSet, LocalWork
from raflora.simulation.data.population import SimulatedClient, make_population
from raflora.simulation.data.prepare import Files, prepare
from raflora.simulation.engine.evaluation import evaluation_rows
from raflora.simulation.engine.federation import Setup, initialize_federation, publish_next
from raflora.simulation.engine.play import run_resources
from raflora.simulation.engine.run import coordinator_config
from raflora.simulation.schedule import untuned_plans
from raflora.worker.trainer.quiet import silence_libraries

_SHOWN = ("setting", "arm", "rounds", "validation_loss", "test_loss", "test_accuracy")


@dataclass(frozen=True)
class Setting:
    """A federation with fixed rounds, and its test records."""

    config: CoordinatorConfig
    work: LocalWork
    sites: Sequence[SimulatedClient]
    test: EvaluationSet


def main(arguments: Sequence[str] | None = None) -> None:
    """Run the arms, and print all results of the file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder that holds the data sets")
    parser.add_argument("--experiment", nargs="+", required=True, metavar="NAME_AND_KEY=VALUE")
    parser.add_argument("--arms", nargs="+", default=["fixed", "planned"], help='or such as "planned muon_ratio=100"')
    parser.add_argument("--results", type=Path, default=Path("runs/short-rounds.jsonl"))
    given = parser.parse_args(arguments)
    silence_libraries()
    set_up_logs("text", "error")
    name = " ".join(given.experiment)
    with TemporaryDirectory() as folder:
        setting = _of_experiment(given, Path(folder))
        rows = run_missing_arms(given.results, {"setting": name}, given.arms, lambda arm: run(setting, arm))
    print_table(_SHOWN, [[str(row.get(key, "")) for key in _SHOWN] for row in rows])


def run(setting: Setting, arm: str) -> dict[str, Any]:
    """Run one federation, and return the scores of its last adapter."""
    kind, *constants = arm.split()
    work = setting.work
    manifest = Manifest.of(setting.config, work.spec, work.base_model_digest)
    manifest = replace(manifest, recipe_name=" ".join([manifest.recipe_name, *constants]))
    if kind == "planned":
        passes = num_rounds_of(manifest) / manifest.epoch_parts
        manifest = replace(manifest, rounds=manifest.rounds.model_copy(update={"num_rounds": None, "passes": passes}))
    setup = Setup(manifest, setting.sites, work)
    checkpoint = initialize_federation(setup).checkpoint
    while not checkpoint.is_over:
        checkpoint = publish_next(setup, checkpoint).checkpoint
    if checkpoint.state.is_paused:
        raise SystemExit(f"{arm}: {checkpoint.state.pause_reason}")
    validation = EvaluationSet("validation", np.concatenate([site.validation for site in setting.sites]))
    scores = evaluation_rows(
        lambda records: work.evaluate(checkpoint.adapter, records, scaling=1.0),
        (validation, setting.test),
        number=0,
        rank=0,
    )
    found = {"records": sum(site.num_examples for site in setting.sites), "rounds": checkpoint.state.round}
    for split, row in zip(("validation", "test"), scores, strict=True):
        found |= {f"{split}_{key}": round(row[key], 4) for key in ("loss", "calibrated_loss", "accuracy") if key in row}
    return found


def _of_experiment(given: argparse.Namespace, folder: Path) -> Setting:
    name, *overrides = given.experiment
    chosen = resolve_experiment(name, ExperimentOptions(arms=("default",), data=given.data, overrides=tuple(overrides)))
    plan = untuned_plans(chosen.config)[0]
    files = Files(chosen.folder, Path("runs/cache").absolute(), folder / "base")
    material = run_resources(plan, prepare(chosen.config, files, lambda *_: None))
    clients = plan.experiment.clients
    validation = plan.experiment.data.validation
    sites = make_population(material.train_labels, material.train_groups, clients, validation=validation, seed=0)
    work = material.work(max(clients.ranks))
    per_rank = sum(module.in_features + module.out_features for module in work.spec.modules)
    config = coordinator_config(plan, material, sites, narrowest_layer=work.spec.largest_rank, per_rank=per_rank)
    return Setting(config, work, sites, EvaluationSet("test"))


if __name__ == "__main__":
    main()

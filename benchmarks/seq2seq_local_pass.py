"""A language model's local pass beside the fine-tuning of other tasks: `python -m benchmarks.seq2seq_local_pass DATA`.

Both follow the same federation, the default of the experiment `rules-seq2seq`, with a test split at each site.
This task has no loss per record, so every site goes half of the way to the end of its pass.
"""

import argparse
import sys
import tomllib
from collections.abc import Sequence
from importlib.resources import files
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.report import print_table
from raflora.coordinator.manifest import Manifest
from raflora.simulation.clients.distribution import AdapterDistributor
from raflora.simulation.data.population import make_population
from raflora.simulation.data.prepare import Files, prepare
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.federation import initialize_federation, publish_next
from raflora.simulation.engine.personalization import FinishedFederation, gain_of_local_pass, gains_of
from raflora.simulation.engine.play import run_resources
from raflora.simulation.engine.run import coordinator_config
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.schedule import RunPlan, untuned_plans
from raflora.worker.trainer.quiet import silence_libraries

_RECORDS = 480
_VALIDATION = 0.1
_TEST = 0.5


def main(arguments: Sequence[str] | None = None) -> None:
    """Print each site's ROUGE-L."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", help="the folder that holds the data sets")
    data = parser.parse_args(arguments).data
    silence_libraries()
    settings = tomllib.loads((files("raflora.simulation") / "experiments/rules-seq2seq.toml").read_text())
    settings["data"] |= {"folder": data, "max_train": _RECORDS}
    run = untuned_plans(ExperimentConfig.model_validate(settings))[0]
    with TemporaryDirectory() as folder:
        finished = _federate(run, Files(Path(data), Path(folder, "cache"), Path(folder, "base")))
        handout = AdapterDistributor(finished.setup.manifest, finished.checkpoint.adapter)
        fine_tuned = gains_of(run.key, finished, lambda done: print(f"fine-tuning: site {done}", file=sys.stderr))
        rows = []
        for site, usual in zip(finished.setup.population, fine_tuned, strict=True):
            print(f"local pass: site {len(rows) + 1}", file=sys.stderr)
            other = gain_of_local_pass(run.key, finished, site, handout.for_rank(site.rank))
            scores = usual.alone, other.alone, usual.together, usual.home, other.home
            rows.append([*map(str, (site.rank, site.num_examples, usual.num_test)), *(f"{s:.1%}" for s in scores)])
    print_table(("rank", "records", "tested", "alone", "alone, one run", "global", "fine-tuned", "local pass"), rows)


def _federate(run: RunPlan, folders: Files) -> FinishedFederation:
    resources = run_resources(run, prepare(run.experiment, folders, lambda *_: None))
    sites = make_population(
        resources.train_labels,
        resources.train_groups,
        run.experiment.clients,
        validation=_VALIDATION,
        test=_TEST,
        seed=0,
    )
    work = resources.work(max(site.rank for site in sites))
    setup = Setup(
        Manifest.of(coordinator_config(run, resources, sites), work.spec, work.base_model_digest), sites, work
    )
    checkpoint = initialize_federation(setup).checkpoint
    while not checkpoint.is_over:
        print(f"round {checkpoint.state.round + 1}", file=sys.stderr)
        checkpoint = publish_next(setup, checkpoint).checkpoint
    return FinishedFederation(setup, checkpoint)


if __name__ == "__main__":
    main()

"""What the default leaks on the real sources: `python -m benchmarks.leakage DATA`, after `raflora compare real`.

Each site's training records are tested against its validation split, under the last adapter of seed 0. The sites'
histograms are added up, as `raflora audit --all-sites` does.
"""

import csv
import sys
from pathlib import Path

import numpy as np

from benchmarks.common.finished_run import load_run
from raflora.cli.studies.resolution import RESULTS, pooled_benchmark
from raflora.common.reports.leakage import Findings, findings_from, leakage_vector
from raflora.simulation.data.population import make_population
from raflora.worker.data.loading import LocalData
from raflora.worker.trainer.measuring.leakage import measure_leakage


def findings_on(name: str, data: Path) -> Findings | None:
    """Test the default's finished run of one experiment."""
    run = load_run(RESULTS / name, "default", data)
    experiment = run.experiment
    prepared = run.prepared
    model = run.model
    collator = prepared.collator_for(model)
    total = []
    labels = prepared.train_labels.tolist()
    held_out = experiment.data.validation
    for site in make_population(labels, prepared.train_groups, experiment.clients, validation=held_out, test=0, seed=0):
        train, test = ([prepared.train_examples[n] for n in own.tolist()] for own in (site.train, site.validation))
        measured = measure_leakage(model, LocalData(train, test), collator, 16, lambda *_: None)
        total.append(leakage_vector(measured.counts(), measured.verbatim))
    return findings_from(np.sum(total, axis=0).tolist())


def main(data: str, *names: str) -> None:
    """Print a CSV row for each experiment and attack."""
    table = csv.writer(sys.stdout, lineterminator="\n")
    table.writerow("experiment verdict train test attack auc auc_low auc_high found rare_train rare_test".split())  # noqa: SIM905
    for name in names or pooled_benchmark("real"):
        found = findings_on(name, Path(data))
        for attack, one in found.attacks.items() if found else ():
            figures = (one.auc.value, one.auc.low, one.auc.high, one.found and one.found.value)
            rare = [split.rare for split in found.verbatim] if found.verbatim else [None, None]
            rounded = (None if each is None else round(each, 3) for each in figures)
            table.writerow([name, found.verdict, found.num_train, found.num_test, attack, *rounded, *rare])


if __name__ == "__main__":
    main(*sys.argv[1:])

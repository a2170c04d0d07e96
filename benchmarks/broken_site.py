"""Measure how update clipping affects honest sites and a faulty one: `python -m benchmarks.broken_site digits`.

Each named experiment runs with honest clients only, and with one client that multiplies its change by 1,000, with and
without clipping. The runs use raFLoRA with the full adapter, `sqrt-share` and the `max_change` that `raflora init`
writes. `--set` overrides a setting, as in `raflora simulate`.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from benchmarks.common.processes import set_up
from benchmarks.common.report import print_table
from raflora.cli.studies.resolution import ExperimentOptions, resolve_experiment
from raflora.common.lora.adapter import Adapter, Array, Factors
from raflora.coordinator.federation.events import AdapterPublished
from raflora.coordinator.global_adapter.merging import report_from_json
from raflora.coordinator.stores.event_codec import event_of
from raflora.coordinator.stores.journal import SqlJournal
from raflora.simulation.clients.local_work import LocalTask, LocalUpdate
from raflora.simulation.clients.torch_work import TorchWork, load_work
from raflora.simulation.data.prepare import Files, PreparedExperiment, prepare
from raflora.simulation.engine.play import execute_on_model
from raflora.simulation.experiment import Arm, ExperimentConfig
from raflora.simulation.results import read_results
from raflora.simulation.schedule import first_plans

BROKEN = "client-0000"
FACTOR = np.float32(1000)
MAX_CHANGE = 4.0  # as `raflora init` writes it
_ARM = Arm(name="clipped", method="raflora", shrinkage="sqrt-share", download="whole", max_change=MAX_CHANGE)


class BrokenWork:
    """A wrapper around the clients' training that multiplies one client's change by FACTOR."""

    def __init__(self, work: TorchWork) -> None:
        self.spec = work.spec
        self.base_model_digest = work.base_model_digest
        self.evaluate = work.evaluate
        self.put_base = work.put_base
        self._work = work

    def train(self, task: LocalTask) -> LocalUpdate:
        """Train one client, and scale its change if it is the faulty one."""
        trained = self._work.train(task)
        if task.client.client_id != BROKEN:
            return trained
        begun = task.adapter
        ended = trained.adapter
        modules = {
            name: Factors(_off(f.lora_A, ended.modules[name].lora_A), _off(f.lora_B, ended.modules[name].lora_B))
            for name, f in begun.modules.items()
        }
        tensors = {name: _off(tensor, ended.tensors[name]) for name, tensor in begun.tensors.items()}
        return replace(trained, adapter=Adapter(modules, tensors))


@dataclass(frozen=True)
class Played:
    """The outcome of one run."""

    status: str
    accuracy: float  # at the global rank, after the last round
    clipped: tuple[str, ...]  # the clipped clients, with one entry per client and round
    furthest: float  # the largest change of an update, as a multiple of the median


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the experiments and print the results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("experiments", nargs="+")
    parser.add_argument("--data", type=Path, help="base folder of relative data paths (default: RAFLORA_DATA)")
    parser.add_argument("--set", action="append", default=[], metavar="KEY=VALUE")
    given = parser.parse_args(arguments)
    set_up()
    rows = []
    for name in given.experiments:
        chosen = resolve_experiment(name, ExperimentOptions(data=given.data, overrides=tuple(given.set)))
        experiment = chosen.config.model_copy(update={"seeds": chosen.config.seeds[:1], "arms": (_ARM,)})
        with tempfile.TemporaryDirectory() as folder:
            files = Files(chosen.folder, Path("runs/cache").absolute(), Path(folder) / "base")
            prepared = prepare(experiment, files, lambda *_: None)
            rows += _rows(name, experiment, prepared, Path(folder))
    print_table(("experiment", "clients", "accuracy", "largest change", "clipped"), rows)
    return 0


def _rows(name: str, experiment: ExperimentConfig, prepared: PreparedExperiment, folder: Path) -> list[list[str]]:
    unbounded = experiment.model_copy(update={"arms": (_ARM.model_copy(update={"max_change": None}),)})
    work = load_work(prepared, lora_rank=max(experiment.clients.ranks))
    runs = {
        "honest": _played(experiment, prepared, folder / "honest", work),
        "one broken": _played(experiment, prepared, folder / "clipped", BrokenWork(work)),
        "one broken, max_change unset": _played(unbounded, prepared, folder / "not-clipped", BrokenWork(work)),
    }
    return [
        [
            name,
            clients,
            f"{run.accuracy:.1%}" if run.status == "finished" else run.status.partition(":")[0],
            f"{run.furthest:.3g} x usual" if run.furthest else "",
            ", ".join(f"{client} in {run.clipped.count(client)} rounds" for client in sorted(set(run.clipped))),
        ]
        for clients, run in runs.items()
    ]


def _played(
    experiment: ExperimentConfig, prepared: PreparedExperiment, folder: Path, work: TorchWork | BrokenWork
) -> Played:
    (plan,) = first_plans(experiment.model_copy(update={"tuning": type(experiment.tuning)()}))
    run = execute_on_model(plan, prepared, folder, work=work)
    measured = [row.accuracy for row in read_results(folder).accuracy if row.rank == run.global_rank]
    journal = SqlJournal(f"sqlite:///{folder / 'journal.sqlite'}")
    try:
        published = [e for entry in journal.read(experiment.name) if isinstance(e := event_of(entry), AdapterPublished)]
    finally:
        journal.close()
    clippings = [report_from_json(event.report_json)[0].clipping for event in published]
    return Played(
        status=run.status,
        accuracy=measured[-1] if measured else 0.0,
        clipped=tuple(client for clipping in clippings for client in clipping.worst),
        furthest=max((clipping.furthest for clipping in clippings), default=0.0),
    )


def _off(before: Array, after: Array) -> Array:
    return before + FACTOR * (after - before)


if __name__ == "__main__":
    sys.exit(main())

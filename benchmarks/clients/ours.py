"""raFLoRA's side of the benchmark: one simulation run, with the round times read from its journal.

python -m benchmarks.clients.ours FOLDER WORKERS [--ray]
"""

import json
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rich.console import Console

from benchmarks.clients.material import experiment_of, read_setting
from raflora.cli.studies.screen import SimulationScreen
from raflora.coordinator.federation.events import AdapterPublished
from raflora.coordinator.stores.event_codec import event_of
from raflora.coordinator.stores.journal import SqlJournal
from raflora.simulation.executors.pool import Backend
from raflora.simulation.executors.process_backend import ProcessBackend
from raflora.simulation.executors.ray_backend import RayBackend
from raflora.simulation.executors.resources import ExperimentPaths
from raflora.simulation.runner import run_experiment
from raflora.simulation.schedule import first_plans

_STORE_BYTES = 100_000_000


def main(folder: Path, workers: int, *, on_ray: bool) -> None:
    """Print the duration of every round."""
    experiment = experiment_of(read_setting(folder))
    with tempfile.TemporaryDirectory(dir=folder) as results, SimulationScreen(Console(stderr=True)) as screen:
        place = ExperimentPaths(folder, Path(results), folder / "cache")
        with _backend(place, workers, on_ray=on_ray) as backend:
            run_experiment(experiment, place, 1, screen, backend)
        (plan,) = first_plans(experiment)
        journal = SqlJournal(f"sqlite:///{place.of_run(plan) / 'journal.sqlite'}")
        events = [event_of(entry) for entry in journal.read(experiment.name)]
        journal.close()
    reports = [json.loads(event.report_json) for event in events if isinstance(event, AdapterPublished)]
    print(json.dumps({"round_seconds": [report["simulation"]["seconds"] for report in reports]}), flush=True)


@contextmanager
def _backend(place: ExperimentPaths, workers: int, *, on_ray: bool) -> Iterator[Backend | None]:
    """Return the backend, or None for one worker without Ray, in which case the run trains its clients itself."""
    if not on_ray:
        yield ProcessBackend(place, workers) if workers > 1 else None
        return
    import ray  # noqa: PLC0415

    ray.init(num_cpus=workers, include_dashboard=False, object_store_memory=_STORE_BYTES, log_to_driver=False)
    yield RayBackend("auto", place, with_gpu=False)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]), on_ray="--ray" in sys.argv)

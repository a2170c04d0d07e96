"""The last adapter of a simulated federation, on its base model."""

from dataclasses import dataclass
from pathlib import Path

from raflora.cli.studies.simulate import CACHE
from raflora.common.errors import ConfigError
from raflora.common.lora.codec import Layout, decode
from raflora.common.lora.core_matrix import core_spec
from raflora.coordinator.stores.blobs import FileBlobs
from raflora.coordinator.stores.journal import SqlJournal
from raflora.coordinator.stores.replay import replay
from raflora.simulation.data.prepare import PreparedExperiment
from raflora.simulation.engine.run_store import FINISHED_FILE
from raflora.simulation.executors.resources import ExperimentPaths, ResourceCache
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.runner import read_outcome
from raflora.simulation.schedule import TUNING
from raflora.worker.trainer.model.adapter import AdaptedModel, load_model, write_adapter


@dataclass(frozen=True)
class FinishedRun:
    """A run's settings, its data and its trained model."""

    experiment: ExperimentConfig
    prepared: PreparedExperiment
    model: AdaptedModel


def load_run(results: Path, arm: str, data: Path) -> FinishedRun:
    """Load an arm's run with seed 0 from a results folder. `data` holds the datasets. Raises ConfigError."""
    experiment = read_outcome(results)[0]
    experiment = experiment.model_copy(update={"data": experiment.data.model_copy(update={"folder": data.absolute()})})
    finished = (marker.parent for marker in results.glob(f"runs/*/{arm}_*_0/{FINISHED_FILE}"))
    run = next((each for each in finished if each.parent.name != TUNING), None)
    if run is None:
        raise ConfigError(f"{results}: arm {arm!r} has no finished run with seed 0; run `raflora compare` first")
    state = replay(experiment.name, SqlJournal(f"sqlite:///{run / 'journal.sqlite'}"))[0]
    if state.rules is None:
        raise ConfigError(f"arm {arm!r} is no federation, so it has kept no adapter")
    place = ExperimentPaths(data, results.absolute(), CACHE.absolute())
    prepared = ResourceCache(place, lambda *_: None).prepared(experiment)
    rank = state.rules.global_rank
    model = load_model(prepared.model_config, prepared.order(lora_rank=rank, seed=0))
    spec = core_spec(model.spec, rank) if state.rules.trains_core else model.spec
    content = FileBlobs(run / "blobs").verify(state.adapter_digest).read_bytes()
    write_adapter(model, decode(content, Layout(spec, rank), arm), scaling=1.0)
    return FinishedRun(experiment, prepared, model)

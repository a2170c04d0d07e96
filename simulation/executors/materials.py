"""Where an experiment lies, and the model and data that a process has loaded for it and keeps for its next order."""

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raflora.common.errors import RafloraError
from raflora.simulation.clients.local_work import LocalWork
from raflora.simulation.data.feature_files import Told
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.schedule import RunPlan


@dataclass(frozen=True)
class RunPlace:
    """Where an experiment lies and where its results go."""

    experiment_folder: Path  # in which the experiment's file is
    folder: Path  # of the results
    cache: Path  # of encoded records, shared by experiments

    def of_run(self, plan: RunPlan) -> Path:
        """One run's folder."""
        key = plan.key
        return self.folder / "runs" / key.stage / f"{key.arm}_{key.learning_rate!r}_{key.decay}_{key.seed}"

    def base_of(self, experiment: ExperimentConfig) -> Path:
        """Where a base model goes that is made for this model and data."""
        return self.folder / "base" / material_of(experiment)


def material_of(experiment: ExperimentConfig) -> str:
    """Names the model and the data alike for experiments that train on the same."""
    clients = experiment.clients.model_dump_json(include={"group_column", "groups_file"})
    data = experiment.data.model_dump_json(exclude=experiment.data.unset)
    content = experiment.model.model_dump_json() + data + clients
    return hashlib.sha256(content.encode()).hexdigest()[:12]


class Materials:
    """What one process has loaded; torch comes with the first experiment."""

    def __init__(self, place: RunPlace, encoded: Told) -> None:
        self._place = place
        self._encoded = encoded
        self._material = ""  # what is prepared
        self._prepared: Any = None
        self._work: Any = None  # the model, loaded for ranks up to _work_rank
        self._work_rank = 0

    def prepared(self, experiment: ExperimentConfig, found: ExperimentConfig | None = None) -> Any:
        """The PreparedExperiment of this model and data; `found` names the same files as they lie here.

        Raises what `prepare` raises.
        """
        material = material_of(experiment)
        if material == self._material:
            return self._prepared
        # Seconds, which only this process pays; and one thread each, for there are several of it.
        import threadpoolctl  # noqa: PLC0415
        import torch  # noqa: PLC0415

        from raflora.simulation.data.prepare import Files, prepare  # noqa: PLC0415
        from raflora.worker.trainer.quiet import silence_libraries  # noqa: PLC0415

        torch.set_num_threads(1)
        threadpoolctl.threadpool_limits(1)
        silence_libraries()
        files = Files(self._place.experiment_folder, self._place.cache, self._place.base_of(experiment))
        self._prepared = prepare(found or experiment, files, self._encoded)
        self._material, self._work, self._work_rank = material, None, 0
        return self._prepared

    def work(self, experiment: ExperimentConfig, found: ExperimentConfig | None = None) -> LocalWork:
        """The loaded model, for all ranks of this experiment. Raises what `work_of` raises, too."""
        prepared = self.prepared(experiment, found)
        from raflora.simulation.engine.play import work_of  # noqa: PLC0415 - torch, see above

        rank = max(experiment.clients.ranks)
        if rank > self._work_rank:
            self._work, self._work_rank = work_of(found or experiment, prepared, lora_rank=rank), rank
        work: LocalWork = self._work
        return work


def sentence_of(error: Exception) -> str:
    """What is told of an order that failed."""
    if isinstance(error, OSError):
        return f"{error.filename or 'a file'}: {error.strerror or error}"
    return str(error) if isinstance(error, RafloraError) else f"{type(error).__name__}: {error}"

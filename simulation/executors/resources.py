"""The folders of an experiment, and the per-process cache of its loaded model and data."""

import hashlib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from raflora.common.errors import RafloraError
from raflora.common.settings import disable_native_jit
from raflora.simulation.clients.local_work import LocalWork
from raflora.simulation.data.feature_files import EncodingCallback
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.schedule import RunPlan


@dataclass(frozen=True)
class ExperimentPaths:
    """The folders of an experiment's file, results and cache."""

    experiment_folder: Path  # contains the experiment file
    folder: Path  # the results folder
    cache: Path  # encoded records, shared between experiments

    def of_run(self, plan: RunPlan) -> Path:
        """Return the folder of one run."""
        key = plan.key
        return self.folder / "runs" / key.stage / f"{key.arm}_{key.learning_rate!r}_{key.decay}_{key.seed}"

    def base_of(self, experiment: ExperimentConfig) -> Path:
        """Return the folder for a base model that is generated for this model and data."""
        return self.folder / "base" / resource_key(experiment)


def resource_key(experiment: ExperimentConfig) -> str:
    """Return a key that is equal for experiments with the same model and data."""
    clients = experiment.clients.model_dump_json(include={"group_column", "groups_file"})
    data = experiment.data.model_dump_json(exclude=experiment.data.unset)
    content = experiment.model.model_dump_json() + data + clients
    return hashlib.sha256(content.encode()).hexdigest()[:12]


class ResourceCache:
    """The model and data that one process has loaded. torch is imported on first use."""

    def __init__(self, place: ExperimentPaths, encoded: EncodingCallback) -> None:
        self._place = place
        self._encoded = encoded
        self._material = ""  # the key of the prepared model and data
        self._prepared: Any = None
        self._work: Any = None  # the model, loaded for ranks up to _work_rank
        self._work_rank = 0
        self._is_private = False  # DP-SGD may need another precision

    def prepared(self, experiment: ExperimentConfig, found: ExperimentConfig | None = None) -> Any:
        """Return the PreparedExperiment for this model and data.

        `found` is the same experiment with this node's file paths. Raises the same errors as `prepare`.
        """
        material = resource_key(experiment)
        if material == self._material:
            return self._prepared
        disable_native_jit()
        # These imports take seconds, so only this process does them. It uses one thread because several run at once.
        import threadpoolctl  # noqa: PLC0415
        import torch  # noqa: PLC0415

        from raflora.simulation.data.prepare import Files, prepare  # noqa: PLC0415
        from raflora.worker.trainer.quiet import silence_libraries  # noqa: PLC0415

        torch.set_num_threads(1)
        threadpoolctl.threadpool_limits(1)
        silence_libraries()
        files = Files(self._place.experiment_folder, self._place.cache, self._place.base_of(experiment))
        self._prepared = prepare(found or experiment, files, self._encoded)
        self._material = material
        self._work = None
        self._work_rank = 0
        return self._prepared

    def work(self, experiment: ExperimentConfig, found: ExperimentConfig | None = None) -> LocalWork:
        """Return the model, loaded for all ranks of this experiment. Also raises the errors of `work_of`."""
        prepared = self.prepared(experiment, found)
        from raflora.simulation.engine.play import work_of  # noqa: PLC0415 - imports torch; see above

        rank = max(experiment.clients.ranks)
        is_private = bool(experiment.privacy.epsilon)
        if rank > self._work_rank or is_private != self._is_private:
            self._work = work_of(found or experiment, prepared, lora_rank=rank)
            self._work_rank = rank
            self._is_private = is_private
        work: LocalWork = self._work
        return work


def describe_error(error: Exception) -> str:
    """Return the message for a request that failed with this error."""
    if isinstance(error, OSError):
        return f"{error.filename or 'a file'}: {error.strerror or error}"
    return str(error) if isinstance(error, RafloraError) else f"{type(error).__name__}: {error}"

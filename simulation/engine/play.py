"""One run on the real model: what `raflora simulate` does again and again."""

from pathlib import Path

from raflora.coordinator.config import BaseModelConfig
from raflora.simulation.clients.custom_work import OwnWork
from raflora.simulation.clients.local_work import LocalWork
from raflora.simulation.clients.torch_work import load_work
from raflora.simulation.data.prepare import PreparedExperiment
from raflora.simulation.engine.run import Material, OnProgress, play_on
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.results import RunRow
from raflora.simulation.schedule import RunPlan


def play(
    run: RunPlan,
    prepared: PreparedExperiment,
    folder: Path,
    on_progress: OnProgress = lambda _: None,
    work: LocalWork | None = None,
) -> RunRow:
    """Plays one run to its end, or reads it if it is finished; its rows lie in the folder afterwards.

    `work` is a model that an earlier run of the same `prepared` has loaded (`load_work`), to be used again. Raises
    what `play_on` raises, and ModelError.
    """
    return play_on(run, material_from(run, prepared, work), folder, on_progress)


def material_from(run: RunPlan, prepared: PreparedExperiment, work: LocalWork | None = None) -> Material:
    """What all runs on this data and model are made of."""
    return Material(
        model=base_model_of(run.experiment, prepared),
        target_modules=prepared.target_modules,
        modules_to_save=prepared.modules_to_save,
        train_labels=prepared.train_labels.tolist(),
        train_groups=prepared.train_groups,
        contents=prepared.contents,
        work=lambda rank: work_of(run.experiment, prepared, lora_rank=rank) if work is None else work,
    )


def base_model_of(experiment: ExperimentConfig, prepared: PreparedExperiment) -> BaseModelConfig:
    """As a coordinator's settings name it."""
    # The manifest's task is one of those that a coordinator knows, and these are they.
    return BaseModelConfig.model_validate(
        {"base_model": experiment.model.path, "task": prepared.task, "labels": prepared.labels}
    )


def work_of(experiment: ExperimentConfig, prepared: PreparedExperiment, *, lora_rank: int) -> LocalWork:
    """Who trains for all clients: the worker's own training, or the experiment's script. Raises as both do."""
    if experiment.model.script:
        return OwnWork(experiment.model.script, prepared.order(lora_rank=lora_rank, seed=0))
    return load_work(prepared, lora_rank=lora_rank)

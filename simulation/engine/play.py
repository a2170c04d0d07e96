"""Execution of one run on the real model, the unit of work of `raflora simulate`."""

from pathlib import Path

from raflora.coordinator.config import BaseModelConfig
from raflora.simulation.clients.custom_work import CustomScriptWork
from raflora.simulation.clients.local_work import LocalWork
from raflora.simulation.clients.torch_work import load_work
from raflora.simulation.data.prepare import PreparedExperiment
from raflora.simulation.engine.run import ModelAndData, OnProgress, RunResources, execute_run
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.results import RunRow
from raflora.simulation.schedule import RunPlan


def execute_on_model(
    run: RunPlan,
    prepared: PreparedExperiment,
    folder: Path,
    on_progress: OnProgress = lambda _: None,
    work: LocalWork | None = None,
) -> RunRow:
    """Execute a run to completion, or read it if it has finished. Afterward, the folder holds its rows.

    `work` is a model to reuse, which an earlier run with the same `prepared` loaded with `load_work`. Raises ModelError
    and the errors of `execute_run`.
    """
    return execute_run(run, run_resources(run, prepared, work), folder, on_progress)


def run_resources(run: RunPlan, prepared: PreparedExperiment, work: LocalWork | None = None) -> RunResources:
    """Return the resources that all runs on this model and data share."""
    return RunResources(
        **vars(describe(run.experiment, prepared)),
        work=lambda rank: work_of(run.experiment, prepared, lora_rank=rank) if work is None else work,
    )


def describe(experiment: ExperimentConfig, prepared: PreparedExperiment) -> ModelAndData:
    """Describe the model as a coordinator would have it, and the data without their examples."""
    # The prepared task is always one of those that a coordinator accepts in a manifest.
    model = {"base_model": experiment.model.path, "task": prepared.task, "labels": prepared.labels}
    return ModelAndData(
        model=BaseModelConfig.model_validate(model),
        target_modules=prepared.target_modules,
        modules_to_save=prepared.modules_to_save,
        train_labels=prepared.train_labels.tolist(),
        train_groups=prepared.train_groups,
        contents=prepared.contents,
    )


def work_of(experiment: ExperimentConfig, prepared: PreparedExperiment, *, lora_rank: int) -> LocalWork:
    """Return the LocalWork for all clients: the worker's built-in training, or the experiment's custom script."""
    if experiment.model.script:
        return CustomScriptWork(experiment.model.script, prepared.order(lora_rank=lora_rank, seed=0))
    return load_work(prepared, lora_rank=lora_rank, is_private=bool(experiment.privacy.epsilon))

"""Resolution of the experiment on a command line, given as a file or as the name of a built-in experiment.

This module only reads settings and never imports torch.
"""

import math
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import ValidationError

from raflora.common.errors import ConfigError
from raflora.common.settings import environment_keys, load_settings
from raflora.common.system.resource_limits import usable_cores
from raflora.common.tasks import task_spec
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.schedule import first_plans

BUILT_IN = Path(__file__).resolve().parents[2] / "simulation" / "experiments"
RESULTS = Path("runs")
POOLED_BENCHMARK = "pooled"
# Each stands for the built-in experiments that begin with it.
BENCHMARKS = ("real", "classifiers", "language", "vision", "epsilon", "rules", POOLED_BENCHMARK)

# Seconds per optimizer step on one CPU core. They were measured once on a busy machine and are only rough estimates.
_SECONDS_PER_STEP = {"features": 0.003, "layers": 0.2, "images": 0.015, "model": 1.5, "language": 1.4}
_SECONDS_PER_TASK = 0.05  # the fixed cost of setting up a training
_ASSUMED_EXAMPLES = 10_000  # assumed for a dataset whose size is unknown until it is read


@dataclass(frozen=True)
class ExperimentOptions:
    """The command-line options that change an experiment's settings."""

    seeds: tuple[int, ...] = ()
    arms: tuple[str, ...] = ()
    data: Path | None = None
    overrides: tuple[str, ...] = ()  # KEY=VALUE


@dataclass(frozen=True)
class ResolvedExperiment:
    """An experiment's settings and the folder that contains its file."""

    config: ExperimentConfig
    folder: Path
    decided: tuple[str, ...] = ()  # keys set by the command line or the environment

    @property
    def on_cpu(self) -> ResolvedExperiment:
        """The variant for a machine without a GPU."""
        others = {key: value for key, value in self.config.without_gpu.items() if key not in self.decided}
        return replace(self, config=self.config.model_copy(update={"without_gpu": others}).on_cpu())


def built_in_names() -> tuple[str, ...]:
    """Return the names of the built-in experiments."""
    return tuple(sorted(path.stem for path in BUILT_IN.glob("*.toml")))


def pooled_benchmark(benchmark: str = POOLED_BENCHMARK) -> tuple[str, ...]:
    """Return the names of the built-in experiments of one of BENCHMARKS."""
    return tuple(name for name in built_in_names() if name.startswith(f"{benchmark}-"))


def file_of(name: str) -> Path:
    """Return the experiment file for a path or a built-in name. Raises ConfigError if there is none."""
    path = Path(name)
    if path.is_file():
        return path
    if name in built_in_names():
        return BUILT_IN / f"{name}.toml"
    if name in BENCHMARKS:
        last = pooled_benchmark(name)[-1]
        raise ConfigError(f"{name}: is a set of experiments; run `raflora compare {name}`, or one such as {last}")
    known = ", ".join(built_in_names())
    raise ConfigError(f"{name}: no such file or built-in experiment; the built-in experiments are {known}")


def resolve_experiment(name: str, wanted: ExperimentOptions = ExperimentOptions()) -> ResolvedExperiment:
    """Load an experiment and apply the command-line options. Raises ConfigError if the result is invalid."""
    path = file_of(name)
    config = load_settings(ExperimentConfig, path, overrides=wanted.overrides)
    changes: dict[str, object] = {}
    if wanted.seeds:
        changes["seeds"] = list(wanted.seeds)
    if wanted.arms:
        known = [arm.name for arm in config.arms]
        unknown = [arm for arm in wanted.arms if arm not in known]
        if unknown:
            raise ConfigError(f"--arms {unknown[0]}: the arms of {path.stem} are {', '.join(known)}")
        changes["arms"] = [arm.model_dump() for arm in config.arms if arm.name in wanted.arms]
    if wanted.data is not None:
        if not wanted.data.is_dir():
            raise ConfigError(f"--data {wanted.data}: there is no such folder")
        changes["data"] = config.data.model_dump() | {"folder": wanted.data.absolute()}
    try:
        config = ExperimentConfig.model_validate(config.model_dump() | changes)
        first_plans(config)  # validate each arm's settings before anything is loaded
    except ValidationError as error:
        raise ConfigError(f"{path}: {error.errors()[0]['msg'].removeprefix('Value error, ')}") from None
    decided = (*environment_keys(), *changes, *(override.partition("=")[0] for override in wanted.overrides))
    for key in ("training.learning_rate", "training.decay"):
        if key in decided and config.tuning.decides_every_rate:
            raise ConfigError(
                f'{key}: every arm of {path.stem} uses the value chosen by tuning; add --set "tuning.learning_rates=[]"'
            )
    return ResolvedExperiment(config, path.absolute().parent, decided)


def check_files(chosen: ResolvedExperiment) -> None:
    """Raise ConfigError if a local data file is missing. Datasets on the Hugging Face Hub are not checked."""
    from raflora.simulation.executors.inputs import data_files  # noqa: PLC0415 - imports the trainer's modules

    try:
        for arm in chosen.config.arms:
            list(data_files(chosen.config.for_arm(arm), chosen.folder))
    except ConfigError as error:
        raise ConfigError(f"{error}; pass the folder with --data (see `raflora docs datasets`)") from None


def number_of_runs(experiment: ExperimentConfig) -> int:
    """Count the runs of all stages, including "best" runs that are identical to a "same" run."""
    best = sum(len(experiment.seeds_of(arm)) for arm in experiment.arms) if experiment.tuning.learning_rates else 0
    return len(first_plans(experiment)) + best


def jobs_for(experiment: ExperimentConfig) -> int:
    """Return the default number of processes: one per available CPU core, and at most one per run."""
    return max(1, min(usable_cores(), number_of_runs(experiment)))


def rough_seconds(experiment: ExperimentConfig) -> float:
    """Estimate the time for all runs in sequence on one CPU core, excluding the time to encode texts."""
    model = experiment.model
    data = experiment.data
    clients = experiment.clients
    training = experiment.training
    if not task_spec(model.task).has_head:
        kind = "language"
    elif model.class_name_head or model.trained_layers:
        kind = "layers" if model.trained_layers else "features"
    else:
        kind = "images" if data.train == "digits" else "model"
    examples = (data.max_train or _ASSUMED_EXAMPLES) / clients.count
    steps = training.local_steps or math.ceil(training.local_epochs * examples / training.batch_size)
    task_seconds = _SECONDS_PER_TASK + steps * _SECONDS_PER_STEP[kind]
    first = [plan.experiment.fewest_rounds for plan in first_plans(experiment)]
    rounds = sum(first) + (number_of_runs(experiment) - len(first)) * experiment.fewest_rounds
    return rounds * clients.per_round * task_seconds

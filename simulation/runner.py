"""The experiment runner, which executes the remaining runs in parallel and writes the combined result tables.

An experiment can be interrupted at any time and resumed with the same call. A failed run is reported and does not
affect other runs. Only the child processes import torch, and only if there is something left to run. The runner never
writes to a folder whose runs have other settings, and two calls never write to one folder at the same time.
"""

import json
import math
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from statistics import fmean
from typing import Protocol

from raflora.common.errors import ConfigError, RafloraError, StateInUse
from raflora.common.system.durable import write_durably
from raflora.coordinator.stores.lock import StateLock, lock_state_folder
from raflora.simulation.engine.run import RunProgress, settings_of
from raflora.simulation.engine.run_store import FINISHED_FILE, SETTINGS_FILE, finished_results
from raflora.simulation.executors.pool import Backend
from raflora.simulation.executors.resources import ExperimentPaths, resource_key
from raflora.simulation.executors.run_processes import EncodingProgress, Prepare, ProcessExecutor, Ready, RequestFailed
from raflora.simulation.executors.run_threads import Observer, ThreadExecutor
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.results import ALONE, Results, RunKey, RunRow, read_results, write_results
from raflora.simulation.schedule import (
    RunPlan,
    TuningChoice,
    best_plans,
    choices_of,
    first_plans,
    twin_of,
    untuned_plans,
)

EXPERIMENT_FILE = "experiment.json"
WRITE_SECONDS = 30.0  # minimum interval between writes of the combined tables, which grow with every run


class RunsFailed(RafloraError):
    """Every run of the experiment failed."""

    reason = "runs_failed"


class ExperimentObserver(Observer, Protocol):
    """A receiver of an experiment's progress reports."""

    def planned(self, plans: Sequence[RunPlan], already: int) -> None:
        """Report newly planned runs, of which `already` were finished by an earlier call."""

    def preparing(self, done: int, total: int) -> None:
        """Report how many records are encoded; (0, 0) while the model and data are still loading."""

    def started(self, plan: RunPlan) -> None:
        """Report that a run has started."""

    def moved(self, plan: RunPlan, progress: RunProgress) -> None:
        """Report the progress of a run."""

    def finished(self, plan: RunPlan, row: RunRow, accuracy: float) -> None:
        """Report that a run has finished, with its accuracy at the global rank (NaN if not measured)."""

    def failed(self, plan: RunPlan, sentence: str) -> None:
        """Report that a run has failed."""


@dataclass(frozen=True)
class ExperimentOutcome:
    """The results, tuning choices and failed runs of an experiment."""

    results: Results
    choices: tuple[TuningChoice, ...]
    failures: tuple[tuple[RunPlan, str], ...]  # with the reason


def run_experiment(
    experiment: ExperimentConfig,
    place: ExperimentPaths,
    jobs: int,
    audience: ExperimentObserver,
    backend: Backend | None = None,
) -> ExperimentOutcome:
    """Execute all unfinished runs, `jobs` at a time, and add their rows to the tables in the results folder.

    With a backend (`backend`), `jobs` is ignored: the backend's trainers do the work, and several of them train the
    clients of one run in parallel.

    Raises ConfigError if the folder belongs to another experiment or is in use by another call, and RunsFailed if
    every run failed.
    """
    plans = first_plans(experiment)
    with _locked(place.folder):
        unwanted = untuned_plans(experiment) if experiment.tuning.decides_every_rate else ()
        finished = _finished_before(experiment, plans + unwanted, place)
        plans += tuple(plan for plan in unwanted if plan.key in finished)  # kept, so their twins need not run
        write_durably(place.folder / EXPERIMENT_FILE, (experiment.model_dump_json(indent=2) + "\n").encode())
        executor = ProcessExecutor(place, jobs) if backend is None else ThreadExecutor(place, backend, audience)
        with executor:
            dispatcher = _RunDispatcher(executor, place, audience, finished)
            try:
                dispatcher.execute(plans)
                choices = choices_of(experiment, dispatcher.results)
                later = [(plan, twin_of(plan, plans)) for plan in best_plans(experiment, choices)]
                dispatcher.copy((plan, twin) for plan, twin in later if twin is not None)
                dispatcher.execute([plan for plan, twin in later if twin is None])
            finally:
                write_results(dispatcher.results, place.folder)
    if dispatcher.failures and not dispatcher.results.runs:
        plan, sentence = dispatcher.failures[0]
        raise RunsFailed(f"every run failed; {name_of(plan)}: {sentence}")
    return ExperimentOutcome(dispatcher.results, choices, tuple(dispatcher.failures))


def read_experiment(folder: Path) -> ExperimentConfig | None:
    """Return the settings last used for a results folder, or None if they are missing or of another version."""
    try:
        return ExperimentConfig.model_validate_json((folder / EXPERIMENT_FILE).read_bytes())
    except OSError, ValueError:
        return None


def read_outcome(folder: Path) -> tuple[ExperimentConfig, ExperimentOutcome]:
    """Read the settings and results in a results folder. Raises ConfigError if it is not a results folder."""
    try:
        experiment = ExperimentConfig.model_validate_json((folder / EXPERIMENT_FILE).read_bytes())
    except FileNotFoundError:
        raise ConfigError(f"{folder}: no results of `raflora simulate` ({EXPERIMENT_FILE} is missing)") from None
    except ValueError as error:
        raise ConfigError(f"{folder / EXPERIMENT_FILE}: not valid for this version of raflora: {error}") from None
    results = read_results(folder)
    return experiment, ExperimentOutcome(results, choices_of(experiment, results), ())


def missing_runs(experiment: ExperimentConfig, outcome: ExperimentOutcome) -> tuple[RunPlan, ...]:
    """Return the runs that have no row yet, because they failed or have not been run."""
    done = {run.key for run in outcome.results.runs}
    plans = (*first_plans(experiment), *best_plans(experiment, outcome.choices))
    return tuple(plan for plan in plans if plan.key not in done)


def name_of(plan: RunPlan) -> str:
    """Return a run's label, such as "raflora, seed 0" or "raflora, seed 100, lr 0.01 constant (tuning)"."""
    key = plan.key
    at = "" if key.stage == "same" else f", lr {key.learning_rate:g} {key.decay} ({key.stage})"
    return f"{key.arm}, seed {key.seed}{at}"


@dataclass
class _RunDispatcher:
    """Dispatcher of an experiment's runs, which collects their results and failures."""

    executor: ProcessExecutor | ThreadExecutor
    place: ExperimentPaths
    audience: ExperimentObserver
    finished: Mapping[RunKey, Results]  # by an earlier call
    results: Results = field(default_factory=Results)
    failures: list[tuple[RunPlan, str]] = field(default_factory=list)
    written: float = field(default_factory=time.monotonic)  # when the tables were last written

    def execute(self, plans: Sequence[RunPlan]) -> None:
        """Collect the results of finished runs and execute the others."""
        if not plans:
            return
        waiting: deque[RunPlan] = deque()
        for plan in plans:
            found = self.finished.get(plan.key)
            if found is None:
                waiting.append(plan)
            else:
                self.results += found
        self.audience.planned(plans, len(plans) - len(waiting))
        for group in _group_by_resources(waiting):
            if self._prepare(group):
                self._run_all(deque(group))

    def copy(self, twins: Iterable[tuple[RunPlan, RunPlan]]) -> None:
        """Copy the rows of each finished twin to its run in stage "best"."""
        for plan, twin in twins:
            self.results += self.results.of_key(twin.key).renamed(plan.key)

    def _prepare(self, plans: Sequence[RunPlan]) -> bool:
        """Prepare the model and data in one process, so that the others find them cached. Return whether it worked."""
        slot = self.executor.idle()
        assert slot is not None, "every slot is idle between two groups"  # noqa: S101
        self.audience.preparing(0, 0)
        slot.give(Prepare(plans[0].experiment))
        while True:
            for _, event in self.executor.news():
                match event:
                    case EncodingProgress():
                        self.audience.preparing(event.done, event.total)
                    case Ready():
                        return True
                    case RequestFailed():
                        self.failures += [(plan, event.sentence) for plan in plans]
                        self.audience.failed(plans[0], event.sentence)
                        return False

    def _run_all(self, waiting: deque[RunPlan]) -> None:
        running = 0
        while waiting or running:
            while waiting and (slot := self.executor.idle()) is not None:
                plan = waiting.popleft()
                slot.give(plan)
                self.audience.started(plan)
                running += 1
            for request, event in self.executor.news():
                assert isinstance(request, RunPlan), "preparation has already finished"  # noqa: S101
                match event:
                    case RunProgress():
                        self.audience.moved(request, event)
                    case RunRow():
                        running -= 1
                        self._add(request, event)
                    case RequestFailed():
                        running -= 1
                        self.failures.append((request, event.sentence))
                        self.audience.failed(request, event.sentence)

    def _add(self, plan: RunPlan, row: RunRow) -> None:
        self.results += read_results(self.place.of_run(plan))
        if time.monotonic() - self.written > WRITE_SECONDS:
            write_results(self.results, self.place.folder)
            self.written = time.monotonic()
        self.audience.finished(plan, row, final_accuracy(self.results, row))


def final_accuracy(results: Results, row: RunRow) -> float:
    """Return a run's final accuracy at its global rank, on the split of its stage; NaN if it has none."""
    if row.method == ALONE:  # local-only: the mean over the clients
        rows = results.of_key(row.key).accuracy
        return fmean([each.accuracy for each in rows], [each.num_examples for each in rows]) if rows else math.nan
    at = (row.key, row.rounds, row.global_rank)
    return next((each.accuracy for each in results.accuracy if (each.key, each.round, each.rank) == at), math.nan)


def _finished(plan: RunPlan, folder: Path) -> Results | None:
    """Return the rows of a run that an earlier call finished. Raises ConfigError if it began with other settings."""
    if not (folder / SETTINGS_FILE).exists():
        return None
    try:
        settings = json.loads((folder / SETTINGS_FILE).read_bytes())
        population = settings["population"]
    except OSError, ValueError, KeyError, TypeError:
        raise ConfigError(f"{folder}: not written by raflora; delete it, or choose another --out") from None
    # The partition is unknown until the data has been read; all other settings must match.
    wanted = settings_of(plan, ()) | {"population": population}
    if not (folder / FINISHED_FILE).exists() and settings != json.loads(json.dumps(wanted)):
        raise ConfigError(f"{folder}: holds an unfinished run with other settings; delete it, or choose another --out")
    return finished_results(folder, wanted)


def _finished_before(
    experiment: ExperimentConfig, plans: Sequence[RunPlan], place: ExperimentPaths
) -> Mapping[RunKey, Results]:
    """Read the runs that earlier calls finished, before anything is written. Raises ConfigError if settings differ."""
    found: dict[RunKey, Results] = {}

    def read(some: Sequence[RunPlan]) -> None:
        for plan in some:
            if (results := _finished(plan, place.of_run(plan))) is not None:
                found[plan.key] = results

    try:
        read(plans)
        read(best_plans(experiment, choices_of(experiment, sum(found.values(), Results()))))
    except ConfigError as error:
        raise ConfigError(
            f"{error}. The results folder is {place.folder}: choose another (simulate --out, compare --results), "
            "rename the experiment (--set name=...), or delete the folder"
        ) from None
    return found


def _locked(folder: Path) -> StateLock:
    try:
        return lock_state_folder(folder)
    except StateInUse:
        raise ConfigError(
            f"another `raflora simulate` is writing to {folder}; wait for it, or choose another --out"
        ) from None


def _group_by_resources(plans: Iterable[RunPlan]) -> Iterable[list[RunPlan]]:
    """Group the runs by model and data, so that a process rarely has to reload them."""
    groups: dict[str, list[RunPlan]] = {}
    for plan in plans:
        groups.setdefault(resource_key(plan.experiment), []).append(plan)
    return groups.values()

"""Runs on a pool of trainers give the same bytes as on one trainer, even if trainers die."""

import math
import threading
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from numpy_site import CONTENTS, NumpyWork, journal_of, material_on, run_plan

from raflora.common.lora.adapter import initial_adapter
from raflora.common.privacy.queries import gradient_size
from raflora.coordinator.federation.events import AdapterPublished
from raflora.simulation.clients.local_work import LocalTask
from raflora.simulation.data.contents import InputDigests
from raflora.simulation.data.feature_files import EncodingCallback
from raflora.simulation.engine.run import ModelAndData, RunProgress, execute_run
from raflora.simulation.executors.pool import MAX_DEATHS, MAX_FAILED_STARTS, Device, Job, NodeView, Pool, TrainerLost
from raflora.simulation.executors.resources import ExperimentPaths
from raflora.simulation.executors.run_threads import PooledWork
from raflora.simulation.executors.trainer import Load, Loaded, MapFunction, Trainer, TrainerRequest
from raflora.simulation.results import RunRow, read_results
from raflora.simulation.runner import RunsFailed, run_experiment
from raflora.simulation.schedule import RunPlan, first_plans

pytestmark = pytest.mark.search


class PointsTrainer(Trainer):
    """An in-process trainer for the numpy_site model. It dies at request number `dies_at`."""

    def __init__(self, dies_at: int, contents: InputDigests = CONTENTS) -> None:
        self._left = dies_at
        self._contents = contents
        self._work = NumpyWork()
        self.carried_out: list[TrainerRequest] = []

    def _load(self, _: Any) -> Loaded:
        material = material_on(self._work)
        labels = self._work.train_labels
        digest = self._work.base_model_digest
        return Loaded(
            ModelAndData(material.model, ("dense",), (), labels, None, self._contents), self._work.spec, digest
        )

    def ask(self, order: TrainerRequest, _: EncodingCallback = lambda *_: None) -> Any:
        self._left -= 1
        if self._left == 0:
            raise TrainerLost("its process was ended")
        self.carried_out.append(order)
        return self.carry_out(order)

    def end(self) -> None: ...


class Threads:
    """A backend of PointsTrainers; `deaths` are the requests at which the first trainers die."""

    is_far = False

    def __init__(self, size: int, deaths: Sequence[int] = ()) -> None:
        self._size = size
        self._deaths = list(deaths)
        self.started: list[PointsTrainer] = []

    def devices(self) -> Sequence[Device]:
        return [Device("here", number, "core", "here") for number in range(self._size)]

    def trouble(self) -> str:
        return ""

    def start(self, _: Device) -> PointsTrainer:
        self.started.append(PointsTrainer(self._deaths.pop(0) if self._deaths else -1))
        return self.started[-1]

    def close(self) -> None: ...


class Silent:
    """An observer that records only the largest number of devices."""

    def __init__(self) -> None:
        self.most = 0

    def planned(self, plans: Sequence[RunPlan], already: int) -> None: ...
    def preparing(self, done: int, total: int) -> None: ...
    def started(self, plan: RunPlan) -> None: ...
    def moved(self, plan: RunPlan, progress: RunProgress) -> None: ...
    def finished(self, plan: RunPlan, row: RunRow, accuracy: float) -> None: ...
    def failed(self, plan: RunPlan, sentence: str) -> None: ...
    def warned(self, sentence: str) -> None: ...

    def staffed(self, nodes: Mapping[str, NodeView]) -> None:
        self.most = max(self.most, *(view.devices for view in nodes.values()), 0)


def published(folder: Path) -> list[str]:
    """The digests of all adapters."""
    return [event.adapter_digest for event in journal_of(folder) if isinstance(event, AdapterPublished)]


def measured(folder: Path) -> tuple[object, ...]:
    results = read_results(folder)
    return results.rounds, results.partitions, results.accuracy, results.gains


@pytest.mark.parametrize(
    ("method", "deaths"), [("raflora", ()), ("raflora", (5, 9, 15)), ("fedex-lora", (12,)), ("flora", ())]
)
def test_results_are_identical_whichever_trainers_train_or_die(
    method: str, deaths: tuple[int, ...], tmp_path: Path
) -> None:
    experiment = run_plan(method={"method": method}, home__test=0.2).experiment.model_copy(update={"seeds": (3,)})
    (plan,) = first_plans(experiment)
    execute_run(plan, material_on(NumpyWork()), tmp_path / "alone")

    place = ExperimentPaths(tmp_path, tmp_path / "spread", tmp_path)
    backend = Threads(3, deaths)
    outcome = run_experiment(experiment, place, 1, Silent(), backend)

    assert outcome.failures == ()
    assert measured(place.of_run(plan)) == measured(tmp_path / "alone")
    assert published(place.of_run(plan)) == published(tmp_path / "alone")
    assert len(backend.started) == 3 + len(deaths), "each dead trainer was replaced"
    at_work = [
        trainer for trainer in backend.started if any(isinstance(each, LocalTask) for each in trainer.carried_out)
    ]
    assert len(at_work) > 1


def test_private_sums_run_in_parallel_with_the_same_result(tmp_path: Path) -> None:
    class Summing(NumpyWork):
        def __init__(self, together: threading.Barrier) -> None:
            super().__init__()
            self._together = together

        def clipped_sum(self, task):
            self._together.wait(timeout=30)
            return np.random.default_rng(task.client.train).random(gradient_size(self.spec, task.adapter.rank))

        def evaluate(self, _cores, examples, **options):
            return super().evaluate(initial_adapter(self.spec, 4, seed=0), examples, **options)

    class Pair(Threads):
        together = threading.Barrier(2)

        def start(self, device: Device) -> PointsTrainer:
            trainer = super().start(device)
            trainer._work = Summing(self.together)
            return trainer

    arm = {"preset": "init-private", "set": {"privacy.epsilon": 8, "adapter.global_rank": 4}}
    experiment = run_plan(method=arm, training__local_steps=0, clients__per_round=12).experiment.model_copy(
        update={"seeds": (3,)}
    )
    (plan,) = first_plans(experiment)
    execute_run(plan, material_on(Summing(threading.Barrier(1))), tmp_path / "alone")
    place = ExperimentPaths(tmp_path, tmp_path / "spread", tmp_path)
    assert run_experiment(experiment, place, 1, Silent(), Pair(2)).failures == ()
    assert published(place.of_run(plan)) == published(tmp_path / "alone")
    assert len(set(published(tmp_path / "alone"))) >= 4


def test_trainers_also_aggregate_with_a_local_fallback(tmp_path: Path) -> None:
    backend = Threads(2)
    pool = Pool(backend)
    pool.look()
    load = Load(run_plan().experiment)
    work = PooledWork(pool, load, pool.submit(Job(load, load)).result())
    assert list(work.run(math.sqrt, [1, 4, 9, 16, 25])) == [1.0, 2.0, 3.0, 4.0, 5.0]
    parts = [
        order.each for trainer in backend.started for order in trainer.carried_out if isinstance(order, MapFunction)
    ]
    assert sorted(parts) == [[1, 9, 25], [4, 16]]
    with pytest.raises(ValueError, match="expected a nonnegative input"):
        list(work.run(math.sqrt, [1, -1]))
    pool.close()
    assert list(work.run(math.sqrt, [1, 4])) == [1.0, 2.0]


def test_a_client_that_kills_every_trainer_fails_only_its_own_run(tmp_path: Path) -> None:
    plan = run_plan()
    backend = Threads(1, [4] * MAX_DEATHS)  # the first client, after hello, the model and its base
    outcome = run_experiment(
        plan.experiment.model_copy(update={"seeds": (3, 4)}),
        ExperimentPaths(tmp_path, tmp_path, tmp_path),
        1,
        Silent(),
        backend,
    )
    ((failed, sentence),) = outcome.failures
    assert "3 trainers died during this job, the last on here: its process was ended" in sentence
    assert len(outcome.results.runs) == 1
    assert outcome.results.runs[0].key != failed.key


def test_devices_whose_trainers_never_start_are_named(tmp_path: Path) -> None:
    backend = Threads(2, [1] * 2 * MAX_FAILED_STARTS)
    outcome_of = lambda: run_experiment(  # noqa: E731
        run_plan().experiment, ExperimentPaths(tmp_path, tmp_path, tmp_path), 1, Silent(), backend
    )
    with pytest.raises(RunsFailed, match="no trainer is available: here: its process was ended"):
        outcome_of()


def test_a_trainer_with_different_data_gets_no_clients(tmp_path: Path) -> None:
    class Mixed(Threads):
        def start(self, _: Device) -> PointsTrainer:
            self.started.append(PointsTrainer(-1, replace(CONTENTS, train_examples=str(len(self.started)))))
            return self.started[-1]

    backend = Mixed(3)
    place = ExperimentPaths(tmp_path, tmp_path, tmp_path)
    outcome = run_experiment(run_plan().experiment, place, 1, Silent(), backend)
    assert outcome.failures == ()
    assert sum(any(isinstance(each, LocalTask) for each in trainer.carried_out) for trainer in backend.started) == 1
    assert len(backend.started) == 3, "an unusable device is not retried"


def test_interrupting_an_experiment_waits_for_no_run(tmp_path: Path) -> None:
    at_work = threading.Event()
    ended = threading.Event()

    class Busy(PointsTrainer):
        def ask(self, order: TrainerRequest, _: EncodingCallback = lambda *_: None) -> Any:
            if not isinstance(order, LocalTask):
                return super().ask(order)
            at_work.set()
            ended.wait()
            raise TrainerLost("its process was ended")

        def end(self) -> None:
            ended.set()

    class AllBusy(Threads):
        def start(self, _: Device) -> PointsTrainer:
            return Busy(-1)

    class Interrupting(Silent):
        def staffed(self, nodes: Mapping[str, NodeView]) -> None:
            if nodes and at_work.is_set():
                raise KeyboardInterrupt

    place = ExperimentPaths(tmp_path, tmp_path, tmp_path)
    with pytest.raises(KeyboardInterrupt):
        run_experiment(run_plan().experiment, place, 1, Interrupting(), AllBusy(1))
    assert "run" not in {thread.name for thread in threading.enumerate()}


def test_existing_untuned_runs_replace_their_twins_even_if_not_requested(tmp_path: Path) -> None:
    place = ExperimentPaths(tmp_path, tmp_path / "results", tmp_path)
    run_experiment(run_plan(method={"alone": True}).experiment, place, 1, Silent(), Threads(2))
    tuned = run_plan(method={"alone": True}, tuning__learning_rates=[0.5], tuning__also_untuned=False).experiment
    outcome = run_experiment(tuned, place, 1, Silent(), Threads(2))
    assert {run.key.stage for run in outcome.results.runs} == {"same", "tuning", "best"}
    assert not (place.folder / "runs" / "best").exists()

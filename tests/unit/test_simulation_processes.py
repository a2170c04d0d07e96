"""Processes that execute runs: what happens when one dies, and which results folders are accepted."""

import json
import os
import signal
from collections.abc import Sequence
from pathlib import Path

import pytest

from raflora.common.errors import ConfigError
from raflora.coordinator.stores.lock import lock_state_folder
from raflora.simulation.engine.run import RunProgress, settings_of
from raflora.simulation.executors.resources import ExperimentPaths, resource_key
from raflora.simulation.executors.run_processes import Heartbeat, Prepare, ProcessExecutor, RequestFailed
from raflora.simulation.experiment import ExperimentConfig
from raflora.simulation.results import RunRow
from raflora.simulation.runner import name_of, read_outcome, run_experiment
from raflora.simulation.schedule import RunPlan, first_plans

pytestmark = pytest.mark.search

EXPERIMENT = ExperimentConfig.model_validate(
    {
        "name": "tiny",
        "seeds": [0],
        "model": {"path": "digits", "task": "image-classification"},
        "data": {"train": "digits", "test": "digits"},
        "clients": {"count": 4, "ranks": [2, 4], "per_round": 2},
        "rounds": {"num_rounds": 3},
        "training": {"learning_rate": 0.01},
        "arms": [{"name": "ours"}, {"name": "other data", "set": {"data.max_train": 99}}],
        "tuning": {"learning_rates": [0.1], "seeds": [100]},
    }
)


class Silent:
    """An observer that ignores all events."""

    def planned(self, plans: Sequence[RunPlan], already: int) -> None: ...
    def preparing(self, done: int, total: int) -> None: ...
    def started(self, plan: RunPlan) -> None: ...
    def moved(self, plan: RunPlan, progress: RunProgress) -> None: ...
    def finished(self, plan: RunPlan, row: RunRow, accuracy: float) -> None: ...
    def failed(self, plan: RunPlan, sentence: str) -> None: ...


def place(folder: Path) -> ExperimentPaths:
    return ExperimentPaths(folder, folder / "results", folder / "cache")


def test_a_process_that_dies_fails_its_request_and_is_replaced(tmp_path: Path) -> None:
    with ProcessExecutor(place(tmp_path), size=1) as executor:
        member = executor.idle()
        assert member is not None
        member.process.kill()
        order = Prepare(EXPERIMENT)
        member.give(order)
        found = []
        while not found:  # each poll waits briefly, and the test has a timeout
            found = list(executor.news())
        assert found == [
            (
                order,
                RequestFailed(
                    f"its process was ended by signal SIGKILL (often because the system ran out of memory); "
                    f"see {member.log}"
                ),
            )
        ]
        another = executor.idle()
        assert another is not None
        assert another is not member


def test_no_process_is_left_behind(tmp_path: Path) -> None:
    with ProcessExecutor(place(tmp_path), size=1) as executor:
        member = executor.idle()
        assert member is not None
    assert not member.process.is_alive()


def test_a_busy_executor_has_no_idle_process(tmp_path: Path) -> None:
    with ProcessExecutor(place(tmp_path), size=1) as executor:
        member = executor.idle()
        assert member is not None
        member.process.kill()  # whatever happens to its request, no other process gets one
        member.give(Prepare(EXPERIMENT))
        assert executor.idle() is None


def test_an_unresponsive_process_is_killed(tmp_path: Path) -> None:
    with ProcessExecutor(place(tmp_path), size=1, silence_seconds=0.0) as executor:
        member = executor.idle()
        assert member is not None
        assert member.process.pid is not None
        os.kill(member.process.pid, signal.SIGSTOP)
        order = Prepare(EXPERIMENT)
        member.give(order)
        ((about, news),) = executor.news()
        assert about == order
        assert isinstance(news, RequestFailed)
        assert "did not respond for" in news.sentence
        assert not member.process.is_alive()
        assert executor.members == []


@pytest.mark.torch
def test_a_process_reports_its_steps_during_pooled_training(tmp_path):
    changes = {"arms": [{"name": "pooled", "pooled": True}], "tuning": {}}
    (plan,) = first_plans(ExperimentConfig.model_validate(EXPERIMENT.model_dump(exclude_unset=True) | changes))
    with ProcessExecutor(place(tmp_path), size=1) as executor:
        member = executor.idle()
        member.give(plan)
        while (message := member.connection.recv()) != Heartbeat():
            assert not isinstance(message, RunRow | RequestFailed)


def test_every_process_including_a_replacement_has_its_own_log(tmp_path: Path) -> None:
    with ProcessExecutor(place(tmp_path), size=2) as executor:
        first = executor.idle()
        second = None
        assert first is not None
        first.give(Prepare(EXPERIMENT))
        second = executor.idle()
        assert second is not None
        first.process.kill()
        while first in executor.members:
            list(executor.news())
        second.order = Prepare(EXPERIMENT)
        third = executor.idle()
        assert third is not None
        assert len({first.log, second.log, third.log}) == 3


def test_a_folder_of_other_settings_is_refused_and_stays_as_it_is(tmp_path: Path) -> None:
    here = place(tmp_path)
    run = here.of_run(first_plans(EXPERIMENT)[0])
    run.mkdir(parents=True)
    settings = settings_of(first_plans(EXPERIMENT)[0], ())
    (run / "settings.json").write_text(json.dumps(settings | {"method": "another"}), encoding="utf-8")
    (here.folder / "experiment.json").write_text("before", encoding="utf-8")
    with pytest.raises(ConfigError, match=r"other settings.*The results folder is .*results.*--results"):
        run_experiment(EXPERIMENT, here, 1, Silent())
    assert (here.folder / "experiment.json").read_text(encoding="utf-8") == "before"


def test_two_calls_never_write_into_one_folder(tmp_path: Path) -> None:
    here = place(tmp_path)
    with (
        lock_state_folder(here.folder),
        pytest.raises(ConfigError, match="another `raflora simulate` is writing to"),
    ):
        run_experiment(EXPERIMENT, here, 1, Silent())


def test_runs_on_other_data_need_other_resources() -> None:
    ours, other, *_ = first_plans(EXPERIMENT)
    assert resource_key(ours.experiment) == resource_key(EXPERIMENT)
    assert resource_key(other.experiment) != resource_key(ours.experiment)


def test_every_run_has_a_folder_of_its_own(tmp_path: Path) -> None:
    folders = [place(tmp_path).of_run(plan) for plan in first_plans(EXPERIMENT)]
    assert folders[0] == tmp_path / "results" / "runs" / "same" / "ours_0.01_linear_0"
    assert len(set(folders)) == len(folders)


def test_a_run_has_a_readable_name() -> None:
    plans = first_plans(EXPERIMENT)
    assert name_of(plans[0]) == "ours, seed 0"
    assert name_of(plans[2]) == "ours, seed 100, lr 0.1 linear (tuning)"


def test_a_folder_without_an_experiment_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no results of `raflora simulate`"):
        read_outcome(tmp_path)
    (tmp_path / "experiment.json").write_text("{}", encoding="utf-8")
    with pytest.raises(ConfigError, match=r"experiment\.json: not valid for this version"):
        read_outcome(tmp_path)

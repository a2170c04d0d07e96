"""The pooled baseline, and the arm that runs what `raflora init` writes."""

import numpy as np
import pytest
from numpy_site import NumpyWork, material_on, run_plan
from rich.console import Console

from raflora.cli.main import main
from raflora.cli.studies.pooled import summarize as summarize_gaps
from raflora.common.errors import ConfigError
from raflora.common.settings import load_settings
from raflora.coordinator.config import CoordinatorConfig
from raflora.simulation.data.partition import dirichlet_partition
from raflora.simulation.data.population import SimulatedClient
from raflora.simulation.engine.run import coordinator_config, execute_run
from raflora.simulation.experiment import Arm, ExperimentConfig
from raflora.simulation.report.pooled import gaps_of
from raflora.simulation.report.render import ExperimentReport, render
from raflora.simulation.report.summary import rivals_of, summarize
from raflora.simulation.results import Results, read_results
from raflora.simulation.schedule import best_plans, check_arms, choices_of, first_plans

pytestmark = pytest.mark.search

POOLED = {"pooled": True}
PRESET = {"preset": "init"}


class Recording(NumpyWork):
    def __init__(self):
        super().__init__()
        self.tasks = []
        self.evaluated = []

    def train(self, task):
        self.tasks.append(task)
        return super().train(task)

    def evaluate(self, adapter, examples, **how):
        self.evaluated.append(examples)
        return super().evaluate(adapter, examples, **how)


def recorded(folder, method, **changes):
    work = Recording()
    execute_run(run_plan(method=method, **changes), material_on(work), folder)
    return work


def experiment_with(*arms, **sections):
    return ExperimentConfig.model_validate(run_plan().experiment.model_dump() | {"arms": arms, **sections})


def test_one_client_of_the_largest_rank_trains_once_on_all_training_records(tmp_path):
    clients = [task.client for task in recorded(tmp_path / "alone", {"alone": True}).tasks]
    work = recorded(tmp_path / "pooled", POOLED, stage="tuning")
    (task,) = work.tasks
    (examples,) = work.evaluated
    assert task.adapter.rank == 8
    assert sorted(task.client.train) == sorted(np.concatenate([client.train for client in clients]))
    assert sorted(examples.indices) == sorted(np.concatenate([client.validation for client in clients]))


def test_with_local_steps_it_makes_as_many_steps_as_all_clients_of_a_federation(tmp_path):
    (task,) = recorded(tmp_path / "pooled", POOLED).tasks
    federated = recorded(tmp_path / "federated", {"method": "raflora"}).tasks
    assert task.plan.local_steps == sum(each.plan.local_steps for each in federated) == 4 * 6 * 3


def test_with_local_epochs_it_makes_as_many_passes_as_a_federation(tmp_path):
    epochs = {"training__local_steps": 0, "training__local_epochs": 3, "training__batch_size": 1}
    (task,) = recorded(tmp_path, POOLED, **epochs).tasks
    assert task.plan.local_steps / task.client.num_examples == 3 * 4 * 6 / 12  # epochs, rounds, sampled fraction


def test_the_preset_has_the_settings_that_init_writes(tmp_path):
    assert main(["init", str(tmp_path / "fed"), "--no-secure-aggregation"]) == 0
    written = load_settings(CoordinatorConfig, tmp_path / "fed/federation.toml", environ={})
    (plan, *_) = first_plans(experiment_with({"name": "default", **PRESET}))
    population = [SimulatedClient(f"c{number}", 4, np.arange(3), np.arange(0)) for number in range(12)]
    simulated = coordinator_config(plan, material_on(NumpyWork()), population)
    assert (simulated.aggregation, simulated.training) == (written.aggregation, written.training)
    layers = {"target_modules", "modules_to_save"}
    assert simulated.adapter.model_dump(exclude=layers) == written.adapter.model_dump(exclude=layers)


def test_the_preset_is_not_tuned_but_is_reported_beside_the_tuned_arms():
    arms = {"name": "default", **PRESET}, {"name": "pooled", **POOLED}
    experiment = experiment_with(*arms, seeds=[0], tuning={"learning_rates": [0.1, 0.2], "also_untuned": False})
    assert {plan.key.arm for plan in first_plans(experiment)} == {"pooled"}
    (plan,) = best_plans(experiment, choices_of(experiment, Results()))
    assert (plan.key.stage, plan.key.arm, plan.key.learning_rate) == ("best", "default", 1e-3)


def test_an_arm_can_override_the_preset_s_learning_rate():
    (plan, *_) = first_plans(experiment_with({"name": "fast", **PRESET, "set": {"training.learning_rate": 3e-3}}))
    assert (plan.key.learning_rate, plan.experiment.training.batch_size) == (3e-3, 8)


def test_the_report_gives_the_ratio_to_pooled_training(tmp_path):
    experiment = experiment_with({"name": "ours"}, {"name": "central", **POOLED}, seeds=[0])
    results = Results()
    for plan in first_plans(experiment):
        execute_run(plan, material_on(NumpyWork()), tmp_path / plan.key.arm)
        results += read_results(tmp_path / plan.key.arm)
    ours, pooled = summarize(results, experiment)
    assert (pooled.method, pooled.download_bytes, rivals_of([ours, pooled])) == ("pooled", 0, (ours,))
    page = render(ExperimentReport(experiment, results))
    assert (
        f"ours reaches {ours.own_ranks.mean / pooled.own_ranks.mean:.2f} times the score of training on pooled" in page
    )


@pytest.mark.parametrize(
    ("arm", "message"),
    [
        ({"method": "pooled"}, "write pooled = true instead"),
        ({**POOLED, "core": True}, "a pooled arm does not aggregate; leave core out"),
        ({**POOLED, "alone": True}, "leave pooled out"),
        ({**PRESET, "shrinkage": "share"}, "a preset determines the method; leave shrinkage out"),
    ],
)
def test_settings_that_an_arm_would_ignore_are_rejected(arm, message):
    with pytest.raises(ConfigError, match=message):
        check_arms(experiment_with(Arm(name="arm", **arm)))


def test_an_arm_can_have_its_own_grid_or_none():
    arms = {"name": "shared"}, {"name": "own", "learning_rates": [0.7]}, {"name": "untuned", "learning_rates": []}
    experiment = experiment_with(*arms, seeds=[0], tuning={"learning_rates": [0.1, 0.2], "also_untuned": False})
    tuning = [(plan.key.arm, plan.key.learning_rate) for plan in first_plans(experiment)]
    assert tuning == [("shared", 0.1), ("shared", 0.2), ("own", 0.7)]
    assert [(plan.key.arm, plan.key.learning_rate) for plan in best_plans(experiment, ())] == [("untuned", 0.5)]


def test_a_size_ratio_makes_the_clients_unequal():
    parts = dirichlet_partition(np.arange(42_000) % 100, 3, alpha=100.0, seed=0, size_ratio=16.0)
    assert [part.size for part in parts] == pytest.approx([2000, 8000, 32_000], rel=0.1)


def test_the_summary_has_a_row_for_each_setting_and_role(tmp_path):
    few = {"clients.count": 6}
    experiment = experiment_with(
        {"name": "central", **POOLED},
        {"name": "plain", "method": "flexlora"},
        {"name": "plain-few", "method": "flexlora", "set": few},
        {"name": "alone-few", "alone": True, "set": few},
        {"name": "no-role", "method": "fedit"},
        seeds=[0, 1],
    )
    results = Results()
    for number, plan in enumerate(first_plans(experiment)):
        execute_run(plan, material_on(NumpyWork()), tmp_path / str(number))
        results += read_results(tmp_path / str(number))

    rows = summarize_gaps(gaps_of(experiment, results), tmp_path, tmp_path / "plots", Console())["rows"]

    by_arm = {each.arm: each for each in summarize(results, experiment)}
    assert [(row["setting"], row["arm"], row["seeds"], row["score"]) for row in rows] == [
        ("12 sites, Dirichlet 0.5", "pooled", 2, pytest.approx(by_arm["central"].accuracy.mean, abs=1e-5)),
        ("12 sites, Dirichlet 0.5", "FlexLoRA", 2, pytest.approx(by_arm["plain"].accuracy.mean, abs=1e-5)),
        ("6 sites, Dirichlet 0.5", "pooled", 2, pytest.approx(by_arm["central"].accuracy.mean, abs=1e-5)),
        ("6 sites, Dirichlet 0.5", "FlexLoRA", 2, pytest.approx(by_arm["plain-few"].accuracy.mean, abs=1e-5)),
        ("6 sites, Dirichlet 0.5", "local-only", 2, pytest.approx(by_arm["alone-few"].own_ranks.mean, abs=1e-5)),
    ]
    assert len((tmp_path / "pooled.csv").read_text().splitlines()) == 1 + len(rows)
    assert len(list((tmp_path / "plots").glob("*.png"))) == 2
    summarize_gaps(gaps_of(experiment, results), tmp_path, tmp_path / "plots", Console())
    (tmp_path / "pooled.csv").write_text("mine")
    with pytest.raises(ConfigError, match="did not write it"):
        summarize_gaps(gaps_of(experiment, results), tmp_path, tmp_path / "plots", Console())


def test_the_benchmark_checks_the_data_of_all_experiments_before_it_runs_the_first(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "snips").mkdir()
    for name in ("train", "test"):
        (tmp_path / "snips" / f"{name}.jsonl").touch()
    assert main(["compare", "pooled", "--data", str(tmp_path)]) == 2
    assert "cifar10" in capsys.readouterr().err
    assert not (tmp_path / "runs").exists()

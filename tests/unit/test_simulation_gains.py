"""Each client's gain from federating: local-only, global and personalized adapters, compared on its test split."""

import json
import math
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from numpy_site import NumpyWork, material_on, run_plan
from simulated_rows import key

from raflora.common.errors import ConfigError
from raflora.simulation.clients.local_work import LocalTask, LocalUpdate
from raflora.simulation.data.population import make_population
from raflora.simulation.engine.run import execute_run
from raflora.simulation.report.gains import gains_table, is_clearly_worse, summarize_gains
from raflora.simulation.results import GainRow, Results, read_results
from raflora.simulation.schedule import RunPlan, check_arms
from raflora.worker.trainer_protocol import Diverged

UNLIKE = {"clients__alpha": 0.05, "clients__per_round": 12, "clients__min_examples": 10, "home__test": 0.3}


def played(folder: Path, work: NumpyWork | None = None, **changes: object) -> Results:
    execute_run(run_plan(**changes), material_on(work or NumpyWork()), folder)
    return read_results(folder)


def test_each_client_is_evaluated_on_its_own_test_split(tmp_path: Path) -> None:
    results = played(tmp_path, **UNLIKE)
    plan = run_plan(**UNLIKE)
    clients = make_population(
        NumpyWork().train_labels, None, plan.experiment.clients, validation=0.2, test=0.3, seed=plan.key.seed
    )
    assert [row.client for row in results.gains] == [client.client_id for client in clients]
    assert [(row.num_examples, row.num_test) for row in results.gains] == [(c.train.size, c.test.size) for c in clients]
    everything = np.concatenate([np.concatenate([c.train, c.validation, c.test]) for c in clients])
    assert np.array_equal(np.sort(everything), np.arange(400))


def test_personalization_beats_the_global_adapter_on_non_iid_data(tmp_path: Path) -> None:
    (summary,) = summarize_gains(played(tmp_path, rounds__num_rounds=10, **UNLIKE))
    assert summary.home.mean > summary.together.mean + 0.03
    assert summary.home.mean > 0.5


def test_local_only_trains_as_many_steps_as_the_federation_and_then_ten_epochs(tmp_path: Path) -> None:
    steps: dict[str, list[int]] = {}
    epoch: dict[str, int] = {}

    class Counting(NumpyWork):
        def train(self, task: LocalTask) -> LocalUpdate:
            steps.setdefault(task.client.client_id, []).append(task.plan.local_steps)
            epoch[task.client.client_id] = math.ceil(task.client.num_examples / task.plan.batch_size)
            return super().train(task)

    played(tmp_path, Counting(), **UNLIKE)
    in_the_federation = [3] * 4
    at_home = 6  # four rounds of three steps; fine-tuning equals two rounds
    repeated = sum(in_the_federation) + at_home
    assert steps == {client: [*in_the_federation, repeated, 10 * epoch[client], at_home] for client in epoch}


def test_gains_that_are_lost_are_measured_again_without_another_round(tmp_path: Path) -> None:
    before = played(tmp_path, **UNLIKE)
    (tmp_path / "gains.csv").unlink()
    assert played(tmp_path, **UNLIKE) == before


def test_an_experiment_without_home_test_measures_no_gains(tmp_path: Path) -> None:
    assert not played(tmp_path / "without").gains
    assert not (tmp_path / "without" / "gains.csv").exists()
    assert "home" not in json.loads((tmp_path / "without" / "settings.json").read_text(encoding="utf-8"))


def test_diverged_fine_tuning_leaves_a_client_the_global_adapter(tmp_path: Path) -> None:
    class Diverging(NumpyWork):
        def train(self, task: LocalTask) -> LocalUpdate:
            if task.decays:
                raise Diverged("the loss is nan")
            return super().train(task)

    results = played(tmp_path, Diverging(), **UNLIKE)
    assert all(row.home == row.together and math.isnan(row.alone) for row in results.gains)
    assert summarize_gains(results) == ()


def test_tuning_runs_keep_the_same_test_split_and_measure_no_gains(tmp_path: Path) -> None:
    assert not played(tmp_path, stage="tuning", **UNLIKE).gains


def test_a_custom_script_cannot_be_combined_with_home_test() -> None:
    plan: RunPlan = run_plan(home__test=0.2, model__script=["train.py"])
    with pytest.raises(ConfigError, match=r"arm 'arm': model\.script and home\.test: .*leave one of them out"):
        check_arms(plan.experiment)


WORSE = GainRow(key(), "client-0", 4, 100, 50, 0.9, 0.6, 0.7, 0.1, 0.1, "home")


def test_only_a_loss_beyond_the_confidence_interval_is_clearly_worse() -> None:
    assert is_clearly_worse(WORSE)
    assert not is_clearly_worse(replace(WORSE, home_give_or_take=0.25))
    assert not is_clearly_worse(replace(WORSE, kept="alone"))


def test_an_arm_is_averaged_over_its_clients_and_then_over_seeds() -> None:
    better = replace(WORSE, client="client-1", alone=0.5, together=0.8, home=0.9)
    other_seed = replace(better, key=key(seed=1))
    (found,) = summarize_gains(Results(gains=(WORSE, better, other_seed)))
    assert (found.clients, found.alone.n, found.clearly_worse) == (2, 2, 1)
    assert found.alone.mean == pytest.approx((0.7 + 0.5) / 2)
    assert found.worse_kept.mean == pytest.approx((0.5 + 0.0) / 2)
    assert found.gained.mean == pytest.approx(((0.8 - 0.7) + 0.4) / 2)
    assert gains_table([found]).rows[0][1] == "60.0 ± 14.1 (2)"


def test_without_gains_there_is_no_table() -> None:
    assert gains_table(summarize_gains(Results())) is None

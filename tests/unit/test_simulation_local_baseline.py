"""The local-only arm: as many steps as in a federation, from the untouched base model, on the same test data."""

from statistics import fmean

import numpy as np
import pytest
from numpy_site import NumpyWork, material_on, run_plan

from raflora.common.errors import ConfigError
from raflora.simulation.engine.run import execute_run
from raflora.simulation.experiment import Arm
from raflora.simulation.report.render import ExperimentReport, render
from raflora.simulation.report.summary import rivals_of, summarize
from raflora.simulation.results import Results, read_results
from raflora.simulation.runner import final_accuracy
from raflora.simulation.schedule import check_arms, first_plans
from raflora.worker.trainer_protocol import Diverged

ALONE = {"alone": True}


class Watched(NumpyWork):
    def __init__(self):
        super().__init__()
        self.given = []
        self.asked = []
        self.found = []

    def train(self, task):
        self.given.append(task)
        return super().train(task)

    def evaluate(self, adapter, examples, **how):
        self.asked.append(examples)
        self.found.append(super().evaluate(adapter, examples, **how))
        return self.found[-1]


def played(folder, work, method=ALONE, **changes):
    execute_run(run_plan(method=method, **changes), material_on(work), folder)
    return read_results(folder)


def test_all_clients_train_once_from_scratch_for_as_many_steps_as_a_federation(tmp_path):
    alone = Watched()
    together = Watched()
    played(tmp_path / "alone", alone)
    played(tmp_path / "together", together, {"method": "raflora"})
    assert len({task.client.client_id for task in alone.given}) == len(alone.given) == 12
    assert sum(task.plan.local_steps for task in alone.given) == sum(task.plan.local_steps for task in together.given)
    assert all(task.adapter.rank == task.client.rank for task in alone.given)
    assert not any(factors.lora_B.any() for task in alone.given for factors in task.adapter.modules.values())


def test_the_table_has_the_mean_of_all_clients_on_the_test_data_and_no_traffic(tmp_path):
    work = Watched()
    unequal = {"clients__rank_weights": [4, 1, 1]}
    results = played(tmp_path, work, **unequal)
    (summary,) = summarize(results, run_plan(method=ALONE, **unequal).experiment)
    assert {examples.split for examples in work.asked} == {"test"}
    told = [summary.own_ranks.mean, summary.accuracy.mean, final_accuracy(results, results.runs[0])]
    assert told == pytest.approx([fmean(each.accuracy for each in work.found)] * 3)
    assert (summary.method, summary.download_bytes, summary.upload_bytes) == ("alone", 0, 0)
    assert not rivals_of([summary]), "it would always have the least download"


def test_a_learning_rate_is_scored_on_each_clients_validation_split(tmp_path):
    work = Watched()
    results = played(tmp_path, work, stage="tuning")
    for task, examples in zip(work.given, work.asked, strict=True):
        assert np.array_equal(examples.indices, task.client.validation)
    (row,) = results.accuracy
    assert (row.split, row.rank, row.round) == ("validation", results.runs[0].global_rank, results.runs[0].rounds)
    assert row.accuracy * row.num_examples == pytest.approx(sum(e.accuracy * e.num_examples for e in work.found))


def test_one_client_that_diverges_leaves_no_mean_of_the_others(tmp_path):
    class Diverging(NumpyWork):
        def train(self, task):
            if task.client.rank == 8:
                raise Diverged("the loss is nan")
            return super().train(task)

    results = played(tmp_path, Diverging())
    assert (results.runs[0].status, results.accuracy) == ("diverged: the loss is nan", ())
    assert "1 diverged" in render(ExperimentReport(run_plan(method=ALONE).experiment, results))


def test_the_report_has_no_per_round_plots(tmp_path):
    page = render(ExperimentReport(run_plan(method=ALONE).experiment, played(tmp_path, NumpyWork())))
    assert 'id="same-accuracy-ranks"' in page
    assert 'id="same-energy-partitions"' not in page


def test_the_report_does_not_treat_local_only_as_a_rank_reference(tmp_path):
    arms = (Arm(name="ours"), Arm(name="small", alone=True, rank=2))
    experiment = run_plan().experiment.model_copy(update={"arms": arms, "seeds": (0,)})
    results = Results()
    for plan in first_plans(experiment):
        execute_run(plan, material_on(NumpyWork()), tmp_path / plan.arm.name)
        results += read_results(tmp_path / plan.arm.name)
    page = render(ExperimentReport(experiment, results))
    assert "with ours over local-only training (small), not significant" in page
    assert "all clients at rank 2" not in page


def test_all_clients_train_even_beyond_the_pending_limit(tmp_path):
    work = Watched()
    played(tmp_path, work, clients__count=70, clients__partition="iid")
    assert len({task.client.client_id for task in work.given}) == len(work.found) == 70


def test_a_federations_folder_is_rejected_for_a_local_only_run(tmp_path):
    played(tmp_path, NumpyWork(), {"method": "raflora"})
    with pytest.raises(ConfigError, match=r"method\.alone"):
        played(tmp_path, NumpyWork())


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        ({"method": ALONE | {"method": "flora"}}, "does not aggregate; leave method out"),
        ({"method": ALONE, "model__script": ["train.py"]}, "model.script and alone"),
        ({"method": {"method": "alone"}}, "write alone = true"),
    ],
)
def test_incompatible_settings_are_rejected(changes, said):
    with pytest.raises(ConfigError, match=said):
        check_arms(run_plan(**changes).experiment)

"""Rounds on a part of a site's examples: which examples, how long the steps are, and what a site refuses."""

from dataclasses import replace

import pytest

from raflora.common.errors import InvalidRequest
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.recipe.epoch_parts import examples_in_round, part_indices, plan_for_site
from raflora.common.secure_aggregation.roster import Attempt, MaskedStep, Member
from raflora.common.secure_aggregation.training_roster import training_roster
from raflora.worker.agent.guard.policy import PolicyRefused, check_masked_task
from raflora.worker.agent.guard.validation import check_plan
from raflora.worker.agent.messages import Blob, MaskedTask, Task, TaskKind
from raflora.worker.agent.personalization.recipe import fine_tuning_stage

PLAN = TrainingPlan(1e-3, 0, 1.0, 8, 0.0, 1.0, 0, seed=1, muon_step=0.2, epoch_parts=3)


@pytest.mark.parametrize("count", [1, 25, 33, 56, 57, 89, 95, 383, 1000])
def test_the_parts_are_fixed_and_disjoint_and_three_rounds_cover_all_examples(count):
    rounds = [tuple(part_indices(replace(PLAN, part_number=n, seed=n), count)) for n in range(9)]
    assert sorted(index for part in set(rounds) for index in part) == list(range(count))
    assert set(rounds[4:7]) == set(rounds)
    assert min(map(len, rounds)) >= min(count, 25)


def test_a_part_of_a_sorted_file_is_a_sample_of_all_of_it():
    part = part_indices(PLAN, 960)
    assert len(part) == 320
    assert {index // 96 for index in part} == set(range(10))


@pytest.mark.parametrize(("count", "min_examples", "parts"), [(960, 320, 3), (960, 321, 1), (64, 1, 2), (20, 1, 1)])
def test_a_site_with_fewer_parts_takes_shorter_steps_once(count, min_examples, parts):
    own = plan_for_site(PLAN, count, min_examples)
    assert examples_in_round(own, count) == count // parts
    factor = (parts / 3) ** 0.5
    assert (own.learning_rate, own.muon_step) == pytest.approx((1e-3 * factor, 0.2 * factor))
    assert plan_for_site(own, count).learning_rate == own.learning_rate


def test_personalization_takes_two_epochs():
    assert fine_tuning_stage([replace(PLAN, local_steps=10)] * 9).plan.local_steps == 60


@pytest.mark.parametrize("change", [{"local_steps": 5}, {"epoch_parts": 0}])
def test_other_plans_draw_from_all_examples(change):
    assert examples_in_round(replace(PLAN, **change), 960) == 960


def test_a_site_refuses_too_many_parts():
    with pytest.raises(InvalidRequest, match="epoch_parts"):
        check_plan(replace(PLAN, epoch_parts=5), "task:")


def test_secure_aggregation_counts_the_steps_on_the_part():
    plan = replace(PLAN, local_epochs=0.5)
    task = Task(TaskKind.TRAIN, 1, 1, 1, 8, 1.0, Blob("a" * 64, 1), plan, "b" * 64)
    task = replace(task, masked=MaskedTask(MaskedStep.WORK, 3, ()))
    check_masked_task(replace(task, plan=replace(plan, epoch_parts=0)), 3, 96)
    with pytest.raises(PolicyRefused, match="2 of the 4 steps"):
        check_masked_task(task, 3, 96)


def test_members_must_agree_on_the_part():
    members = [Member(name, name, 4, 96, 1.0, b"", b"") for name in "abc"]
    plans = [PLAN, replace(PLAN, part_number=1), replace(PLAN, epoch_parts=4), replace(PLAN, epoch_parts=0)]
    rosters = [training_roster(Attempt("a", 1, 1), members, plan, 3, has_cores=True) for plan in plans]
    assert len({roster.digest for roster in rosters}) == 4


def test_a_plan_that_omits_step_weights_weights_the_cores_by_records_alone():
    members = [Member(str(n), str(n), 2, count, 1.0, b"", b"") for n, count in enumerate((16, 16, 24, 24))]
    plan = replace(PLAN, batch_size=4, epoch_parts=0, omits_step_weights=True)
    weights = training_roster(Attempt("", 1, 1), members, plan, 3, has_cores=True).core_weights
    assert list(weights.values()) == pytest.approx([0.2, 0.2, 0.3, 0.3])

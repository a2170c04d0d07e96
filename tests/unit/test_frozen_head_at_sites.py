"""What a site checks and hides when the head is computed in closed form."""

import hashlib
import json
from dataclasses import asdict, replace
from math import inf, nan
from pathlib import Path

import numpy as np
import pytest
from masked_sums import LIMIT, change_of, roster_of, sites_of, summed, trained_at
from statistics_trainer import SPEC
from worker_site import train

from raflora.common.errors import InvalidRequest
from raflora.common.secure_aggregation.messages import OMITS_STEP_WEIGHTS, read_offer
from raflora.common.secure_aggregation.roster import MaskedStep
from raflora.coordinator.aggregation.secure_aggregation import mean_change
from raflora.worker.agent.guard import validation
from raflora.worker.agent.guard.policy import PolicyRefused, check_masked_task, stricter
from raflora.worker.agent.messages import MaskedTask, Task, TaskKind
from raflora.worker.agent.secure_aggregation.participant import Participant
from raflora.worker.agent.transport.wire_messages import task_of
from raflora.worker.policy_config import SitePolicy

TRAINING = task_of(train())
STATISTICS = replace(TRAINING, kind=TaskKind.STATISTICS)
MASKED = MaskedTask(MaskedStep.WORK, 3, ())


def participant(task: Task) -> Participant:
    return Participant(Path(), "ada", None, SitePolicy(), task, MASKED)


def test_statistics_are_masked_exactly_if_the_site_joined_for_secure_aggregation() -> None:
    check_masked_task(STATISTICS, 0, 40)
    check_masked_task(replace(STATISTICS, masked=MASKED), 3, 40)
    for masked, joined_for in ((None, 3), (MASKED, 4), (MASKED, 0)):
        with pytest.raises(PolicyRefused):
            check_masked_task(replace(STATISTICS, masked=masked), joined_for, 40)


def test_an_exchange_shares_no_keys_with_a_round_of_the_same_number() -> None:
    assert participant(STATISTICS).attempt != participant(replace(TRAINING, round=0)).attempt


@pytest.mark.parametrize("kind", TaskKind)
@pytest.mark.parametrize("omits", [False, True])
def test_only_an_offer_for_training_says_that_the_site_can_omit_step_weights(tmp_path, kind, omits):
    task = replace(TRAINING, kind=kind, plan=replace(TRAINING.plan, omits_step_weights=omits))
    offer = read_offer(replace(participant(task), state_dir=tmp_path).offer("0" * 64, 40), "ada")
    assert (OMITS_STEP_WEIGHTS in offer.plan) == (omits and kind is TaskKind.TRAIN)


def test_the_stricter_policy_on_head_statistics_wins() -> None:
    both = stricter(SitePolicy(may_send_head_statistics=True, min_class_records=9), SitePolicy(min_class_records=1))
    assert (both.may_send_head_statistics, both.min_class_records) == (True, 9)
    assert stricter(both, SitePolicy(may_send_head_statistics=False)).may_send_head_statistics is False


@pytest.mark.parametrize("muon_step", [-0.1, 10.1, inf, nan])
def test_an_invalid_muon_step_is_refused(muon_step: float) -> None:
    task = train()
    task.plan.muon_step = muon_step
    with pytest.raises(InvalidRequest, match="muon_step"):
        validation.check_task(task_of(task))


def test_members_agree_on_the_plan_with_workers_that_lack_its_newer_fields() -> None:
    plan = replace(TRAINING.plan, freezes_head=True, muon_step=0.05)
    older = {
        name: value
        for name, value in asdict(plan).items()
        if name
        not in (
            "seed",
            "freezes_head",
            "muon_step",
            "skew_factor",
            "corrects_drift",
            "recipe_name",
            "epoch_parts",
            "part_number",
            "uses_adapter_muon",
            "omits_step_weights",
            "freezes_token_layers",
            "skips_rounds",
            "has_step_weights",
            "balances_sites",
            "uses_replay",
        )
    }
    expected = hashlib.sha256(json.dumps(older, sort_keys=True).encode()).hexdigest()
    assert participant(replace(TRAINING, plan=plan)).plan == expected


def test_a_secure_sum_hides_the_head_of_the_only_worker_that_trains_it(tmp_path: Path) -> None:
    sites = sites_of((4, 4, 4))
    roster, kept = roster_of(sites)
    _, trained = trained_at(tmp_path, SPEC, sites, 4)
    trained = {name: replace(each, freezes_head=name != "site-00") for name, each in trained.items()}
    found = mean_change(summed(tmp_path, roster, kept, trained)[0], SPEC, 4).changes

    def error_of(name: str) -> float:
        expected = sum(weight * change_of(trained[site], name) for site, weight in roster.weights(0).items())
        return float(np.abs(found[name].ravel() - np.ravel(expected)).max())

    assert error_of("q_proj.lora_A") < LIMIT / 1000
    assert error_of("classifier.weight") > LIMIT / 10

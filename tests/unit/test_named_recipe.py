"""`training.recipe` selects the rules, and the optimizer only what depends on the size of its steps."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
from coordinators import SPEC
from recipe_pins import written_by_init
from rounds import started
from worker_site import train

from raflora.common.errors import ConfigError, ProtocolTooOld
from raflora.common.recipe.chat import unclipped_change
from raflora.common.secure_aggregation.roster import Attempt, MaskedStep, Member
from raflora.common.secure_aggregation.training_roster import training_roster
from raflora.common.settings import load_settings
from raflora.common.version import PROTOCOL
from raflora.coordinator.config import CoordinatorConfig
from raflora.coordinator.global_adapter.merging import change_rule
from raflora.coordinator.manifest import Manifest, transfers_changes
from raflora.coordinator.servicers.compatibility import check_handshake
from raflora.coordinator.servicers.handshake import handshake_response
from raflora.coordinator.settings_checks import check_settings
from raflora.coordinator.settings_rules import rules_of
from raflora.v1 import federation_pb2 as pb
from raflora.worker.agent.messages import MaskedTask
from raflora.worker.agent.secure_aggregation.participant import Participant
from raflora.worker.agent.transport.wire_messages import handshake_result_of, task_of
from raflora.worker.policy_config import SitePolicy

ADAMW = "training.optimizer=adamw"


def config_with(*overrides, protection="secure"):
    written = written_by_init("causal-lm", protection, SPEC.largest_rank, 0)
    written["adapter"]["target_modules"] = ["all-linear"]
    return load_settings(CoordinatorConfig, None, overrides=overrides, environ={}, given=written)


def manifest_with(*overrides):
    return Manifest.from_content(Manifest.of(config_with(*overrides), SPEC, "").content)


@pytest.mark.parametrize("protection", ["plain", "secure"])
def test_adamw_changes_only_the_optimizer_in_the_plan_the_rules_and_the_handshake(protection):
    configs = config_with(protection=protection), config_with(ADAMW, protection=protection)
    muon, adamw = (Manifest.of(each, SPEC, "") for each in configs)
    assert adamw.plan(2, "ada") == replace(muon.plan(2, "ada"), uses_adapter_muon=False)
    assert rules_of(adamw) == rules_of(muon)
    assert transfers_changes(adamw)
    told_muon, told_adamw = (handshake_result_of(handshake_response(each, "")) for each in configs)
    assert told_adamw == replace(told_muon, uses_adapter_muon=False)
    assert told_adamw.has_recipe_5


@pytest.mark.parametrize(("optimizer", "recipe"), [("muon", "chat"), ("adamw", "classifier")])
def test_auto_follows_the_optimizer_and_is_not_in_the_manifest(optimizer, recipe):
    auto, named = (
        manifest_with(f"training.optimizer={optimizer}", f"training.recipe={each}") for each in ("auto", recipe)
    )
    assert (auto.plan(2, "ada"), rules_of(auto)) == (named.plan(2, "ada"), rules_of(named))
    assert "recipe" not in json.loads(auto.content)["training"]


def test_ranges_and_clipping_follow_the_steps_of_adamw():
    manifest = manifest_with(ADAMW)
    plan = manifest.plan(1, "ada")
    members = [Member(name, name, 4, 10 * plan.batch_size, 1.0, b"", b"") for name in "abc"]
    roster = training_roster(Attempt("", 1, 1), members, plan, 3, has_cores=True)
    assert roster.limit == pytest.approx(2 * plan.learning_rate * 10)
    assert roster.core_limit == pytest.approx(plan.recipe.core_step * roster.limit)
    assert unclipped_change(plan, 10, len(SPEC.modules)) == 0
    state = started()
    assert change_rule(manifest, state).muon is None
    assert change_rule(manifest_with(), state).muon is not None


@pytest.mark.parametrize("other", [{"uses_adapter_muon": True}, {"part_number": 2}, {"recipe_name": "4"}])
def test_members_with_adamw_notice_one_that_was_given_another_optimizer_part_or_recipe(other):
    def digest_of(plan):
        task = replace(task_of(train()), plan=plan)
        return Participant(Path(), "ada", None, SitePolicy(), task, MaskedTask(MaskedStep.WORK, 3, ())).plan

    plan = manifest_with(ADAMW).plan(2, "ada")
    assert digest_of(plan) != digest_of(replace(plan, **other))


def test_a_worker_that_knows_the_recipe_only_with_muon_is_refused_with_adamw():
    request = pb.HandshakeRequest(protocol_min=PROTOCOL, protocol_max=PROTOCOL, has_adapter_muon=True)
    check_handshake(request, config_with())
    check_handshake(request, config_with(ADAMW, "training.recipe=auto"))
    with pytest.raises(ProtocolTooOld, match=r'chat recipe with "adamw"; upgrade the worker'):
        check_handshake(request, config_with(ADAMW))


def test_a_recipe_that_cannot_work_is_refused():
    with pytest.raises(ConfigError, match=r'recipe "classifier" has no steps for optimizer "muon"'):
        config_with("training.recipe=classifier")
    with pytest.raises(ConfigError, match=r'training\.recipe "chat" trains rank slices'):
        check_settings(config_with("training.recipe=chat", protection="private"))


def test_a_site_knows_the_recipe_also_if_the_coordinator_names_only_muon():
    assert handshake_result_of(pb.HandshakeResponse(uses_adapter_muon=True)).has_recipe_5
    assert not handshake_result_of(pb.HandshakeResponse()).has_recipe_5

"""Stored federations and settings files of training rules that are gone go on under today's rules."""

import json
from contextlib import closing
from dataclasses import replace

import pytest
from coordinators import SPEC, CoordinatorProcess, config_of, settings_of
from numpy_site import NumpyWork, material_on, run_plan
from planned_runs import Run
from rounds import ADA, BOB, CEM, after, claims, founded, joins, opened, trains, uploads

from raflora.common.lora.adapter import AdapterSpec, ModuleShape
from raflora.coordinator.federation.events import TrainingChanged
from raflora.coordinator.federation.evolve import evolve
from raflora.coordinator.federation.requests import ChangeRules, RollBack
from raflora.coordinator.federation.rounds import Kind
from raflora.coordinator.federation.schedule import Change
from raflora.coordinator.federation.state import Phase
from raflora.coordinator.federation.step import pending
from raflora.coordinator.federation.transitions.upgrades import has_outdated_round
from raflora.coordinator.manifest import Manifest
from raflora.coordinator.settings_checks import check_unchanged
from raflora.coordinator.settings_rules import rules_of
from raflora.coordinator.stores.event_codec import snapshot_of, state_of
from raflora.simulation.data.population import make_population
from raflora.simulation.engine.driver import Setup
from raflora.simulation.engine.federation import initialize_federation, publish_next
from raflora.simulation.engine.rows import results_of
from raflora.simulation.engine.run import coordinator_config
from raflora.worker.policy_config import SitePolicy

CORES = {"adapter__download": "whole", "adapter__core": True, "training__core_optimizer": "muon"}
RETIRED = {"adapter__core_merge": "moments", "adapter__bases": "data", "aggregation__wide_cores": True}
RETIRED |= {"rounds__adapt_to_size": True}


def test_a_manifest_keeps_its_bytes_and_its_parts_with_or_without_the_old_settings_file(tmp_path):
    today = config_of(tmp_path, **CORES, training__epoch_parts=3)
    fields = json.loads(Manifest.of(today, SPEC, "").content)
    fields["adapter"] |= {"core_merge": "moments", "bases": "data"}
    fields["aggregation"] |= {"wide_cores": True}
    content = json.dumps(fields, sort_keys=True, separators=(",", ":")).encode()
    stored = Manifest.from_content(content)
    assert stored.content == content
    assert stored.plan(1, "ada").has_parts
    rules = rules_of(stored)
    assert (rules.exchanges_statistics, rules.has_data_bases, rules.is_migrated) == (False, True, True)
    assert config_of(tmp_path, **CORES, **RETIRED, training__epoch_parts=3) == today
    check_unchanged(stored, today)


@pytest.mark.search
def test_a_coordinator_names_the_settings_that_are_gone_and_starts(tmp_path):
    with closing(CoordinatorProcess(tmp_path, settings_of(tmp_path, **CORES, **RETIRED))) as process:
        said = process.wait_until("these settings have no effect; delete them")
        assert said["keys"] == "adapter.core_merge, adapter.bases, aggregation.wide_cores, rounds.adapt_to_size"
        process.wait_until_listening()


def test_a_simulation_reads_the_reports_that_counted_moments():
    plan = run_plan()
    work = NumpyWork()
    material = material_on(work)
    clients = make_population(material.train_labels, None, plan.experiment.clients, validation=0.2, seed=0)
    setup = Setup(Manifest.of(coordinator_config(plan, material, clients), work.spec, ""), clients, work)
    state = publish_next(setup, initialize_federation(setup).checkpoint).checkpoint.state
    body = json.loads(state.history[0].report_json)
    body["report"] |= {"lacks_moments": False, "updates_without_moments": 0}
    stored = replace(state, history=(replace(state.history[0], report_json=json.dumps(body)),))
    (old,), (new,) = (results_of(plan, setup.manifest, clients, each).rounds for each in (stored, state))
    assert old == new


def test_a_policy_with_the_old_switches_opens():
    assert SitePolicy.model_validate({"may_send_input_moments": True, "may_send_basis_sketch": None}) == SitePolicy()


@pytest.mark.parametrize(("recipe", "layers", "repeats"), [("3", 13, True), ("3", 12, False), ("4", 13, False)])
def test_a_secure_round_is_repeated_only_if_recipe_4_changes_its_words(tmp_path, recipe, layers, repeats):
    config = config_of(tmp_path, **CORES, adapter__head="closed-form", aggregation__masked=True)
    spec = AdapterSpec(tuple(ModuleShape(f"layer{index:02}", 16, 16) for index in range(layers)))
    stored = Manifest.from_content(replace(Manifest.of(config, spec, ""), recipe_name=recipe).content)
    assert rules_of(stored).is_migrated == repeats


def test_only_the_first_start_after_the_upgrade_discards_a_closed_round():
    def restart(state):
        return ChangeRules(replace(state.rules, is_migrated=True))

    state = after(joins(ADA), joins(BOB), *trains(ADA), *trains(BOB), start=founded(min_clients=2))
    assert state.phase is Phase.AGGREGATING
    state = after(restart, start=state)
    assert (opened(state).number, opened(state).attempt, opened(state).contributions) == (1, 2, ())
    state = after(*trains(ADA), start=state)
    assert after(restart, start=state) == state


def test_an_evaluation_is_still_summed_at_the_first_start_after_the_upgrade():
    state = after(joins(ADA), joins(BOB), start=founded(min_clients=2))
    evaluating = replace(state, open=replace(opened(state), kind=Kind.EVALUATE))
    assert [has_outdated_round(each, is_migrated=True) for each in (state, evaluating)] == [True, False]


def upgraded_with_few_records(rounds, chosen_rate=None):
    """Return a run that had twice the learning rate for few records, after so many rounds and a restart."""
    run = Run({}, optimizer="muon", momentum="auto", passes=9)
    rules = run.state.known_rules
    raised = Change(0, "", replace(rules.training, learning_rate=2e-3), 9, 9, is_planned=True)
    run.state = evolve(run.state, TrainingChanged(raised))
    for name in (ADA, BOB, CEM):
        run.join(name, 36, 1.0)
    run.until(rounds)
    if chosen_rate:
        run.set("training.learning_rate", chosen_rate)
    stored = snapshot_of(run.state).replace('"is_outdated":false', '"has_few_records":true')
    run.state = state_of(stored.replace(',"max_passes":', ',"few_records":768,"max_passes":'))
    run.ask(ChangeRules(rules))
    return run


@pytest.mark.parametrize("chosen_rate", [None, 5e-3])
def test_few_records_repeat_their_open_round_with_momentum_at_the_operators_rate(chosen_rate):
    run = upgraded_with_few_records(2, chosen_rate)
    repeated = opened(run.state)
    assert (repeated.number, repeated.attempt, repeated.training.learning_rate) == (3, 2, chosen_rate or 1e-3)
    run.ask(*map(claims, run.sites), *map(uploads, run.sites))
    (command,) = pending(run.state)
    assert command.earlier_digest
    assert after(ChangeRules(run.state.known_rules), start=run.state) == run.state


def test_a_rollback_across_the_upgrade_restarts_neither_the_rule_nor_the_schedule():
    run = upgraded_with_few_records(7).until(8)
    run.ask(RollBack(run.state.known_rules.training, 6))
    training = run.state.training
    assert (training.learning_rate, training.is_outdated) == (1e-3, False)
    assert training.start_fraction < 0.5

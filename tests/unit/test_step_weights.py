"""With `aggregation.step_weights`, a site moves the global adapter with its records, or with their root."""

from dataclasses import replace

import pytest
from coordinators import SPEC
from planned_runs import settings_with

from raflora.common.errors import ProtocolTooOld
from raflora.common.recipe.chat import round_distance
from raflora.common.recipe.update_weight import UpdateWeight, update_weight
from raflora.common.secure_aggregation.messages import BALANCES_SITES, HAS_STEP_WEIGHTS, Offer, check_marks
from raflora.common.secure_aggregation.roster import Attempt, Member
from raflora.common.secure_aggregation.training_roster import training_roster
from raflora.coordinator.defaults import default_settings
from raflora.coordinator.manifest import Manifest, training_of

RECORDS = {"a": 9600, "b": 6144, "c": 2400, "d": 96}  # 400, 256, 100 and 4 steps


def manifest_with(*, optimizer="muon", step_weights=True):
    config = settings_with(optimizer=optimizer)
    changes = {
        "aggregation": config.aggregation.model_copy(update={"step_weights": step_weights}),
        "training": config.training.model_copy(update={"epoch_parts": 3}),
    }
    return Manifest.of(config.model_copy(update=changes), SPEC, "")


def step_weight(plan, records):
    return update_weight(plan, records).weight


def roster_of(plan):
    members = [Member(name, name, 2, records, 1.0, b"", b"") for name, records in RECORDS.items()]
    return training_roster(Attempt("", 1, 1), members, plan, 3, has_cores=True)


@pytest.mark.parametrize("steps", [4, 9, 100, 10_000])
@pytest.mark.parametrize("local_epochs", [1.0, 0.125, 2.0])
def test_every_record_moves_the_adapter_equally_far(steps, local_epochs):
    plan = replace(manifest_with().plan(1, ""), local_epochs=local_epochs)
    records_per_step = plan.batch_size * plan.epoch_parts / local_epochs
    records = round(steps * records_per_step)
    moved = step_weight(plan, records) * round_distance(plan.recipe, steps)
    assert moved / records == pytest.approx(4, rel=0.01)


def test_the_weight_is_the_number_of_records_where_all_sites_move_equally_far():
    manifest = manifest_with()
    assert [step_weight(manifest.plan(1, ""), records) for records in (1, 40, 96)] == [1, 40, 96]
    fixed = replace(training_of(manifest.training), local_steps=50)
    assert step_weight(manifest.plan(1, "", training=fixed), 9600) == 9600


def test_a_site_that_skips_rounds_counts_as_one_with_a_block_in_each():
    plan = replace(manifest_with().plan(1, ""), local_epochs=1 / 25, skips_rounds=True)  # c has one block per round
    weights = {member.client_id: member.num_examples for member in roster_of(plan).members}
    assert weights == {"a": 4800, "b": 3840, "c": 2400, "d": 2400}


def test_only_the_chat_recipe_has_them():
    manifest = manifest_with()
    assert manifest.plan(1, "").has_step_weights
    assert step_weight(manifest_with(optimizer="adamw").plan(1, ""), 9600) == 9600
    assert step_weight(manifest_with(step_weights=False).plan(1, ""), 9600) == 9600


def test_a_secure_sum_has_them_and_keeps_its_ranges():
    plan = manifest_with().plan(1, "")
    roster, without = roster_of(plan), roster_of(replace(plan, has_step_weights=False))
    shares = dict(zip("abcd", (10 / 24, 8 / 24, 5 / 24, 1 / 24), strict=True))
    assert roster.weights(0) == pytest.approx(shares)
    assert roster.core_weights == pytest.approx(shares)
    assert (roster.limit, roster.core_limit) == (without.limit, without.core_limit)
    assert roster.digest != without.digest


@pytest.mark.parametrize("masked", [False, True])
def test_init_writes_them_only_for_recipe_5(masked):
    assert default_settings(task="causal-lm", masked=masked)["aggregation"]["step_weights"] == "balanced"
    assert "step_weights" not in default_settings(task="sequence-classification", masked=masked)["aggregation"]


def test_a_secure_sum_derives_the_weight_that_the_coordinator_records():
    plan = replace(manifest_with().plan(1, ""), local_epochs=1 / 25, skips_rounds=True)
    assert update_weight(plan, 96) == update_weight(plan, 96, rounds_covered=25) == UpdateWeight(2400, 2400)
    assert update_weight(plan, 9600) == update_weight(plan, 9600, rounds_covered=1) == UpdateWeight(9600, 4800)
    assert update_weight(plan, 2400, rounds_covered=1) == UpdateWeight(2400, 2400), "as earlier journals have it"


def balanced_plan(**changes):
    return replace(manifest_with(step_weights="balanced").plan(1, ""), **changes)


@pytest.mark.parametrize("records", [600, 1200, 2400, 9600, 240_000])
def test_a_balanced_site_moves_the_adapter_with_the_root_of_its_records(records):
    plan = balanced_plan(local_epochs=1 / 25, skips_rounds=True)  # 2,400 records are one block per round
    counted = update_weight(plan, records, rounds_covered=max(1, 2400 / records))
    share_of_rounds = records / counted.examples
    moved = counted.weight * round_distance(plan.recipe, counted.examples / 600) * share_of_rounds
    assert moved == pytest.approx(4 * 2400 * (records / 2400) ** 0.5, rel=0.01)


def test_a_tiny_balanced_site_gets_less_than_half_of_a_round():
    weights = roster_of(balanced_plan(local_epochs=1 / 25, skips_rounds=True)).weights(0)
    assert weights == pytest.approx({"a": 0.2, "b": 0.2, "c": 0.2, "d": 0.4})


def test_a_secure_sum_is_balanced():
    plan = balanced_plan()
    assert roster_of(plan).weights(0) == pytest.approx(dict.fromkeys("abcd", 0.25))


def test_no_claim_of_more_records_gets_a_balanced_site_more_weight():
    assert {step_weight(balanced_plan(), records) for records in (96, 9600, 10**9)} == {96}
    assert step_weight(balanced_plan(), 24) == 48


@pytest.mark.parametrize(("marks", "lacking"), [("", "has step weights"), (HAS_STEP_WEIGHTS, "balances sites")])
def test_an_offer_that_does_not_promise_the_weights_is_refused(marks, lacking):
    offer = Offer(b"", b"", 96, 1.0, f"digest{marks}")
    with pytest.raises(ProtocolTooOld, match=f"{lacking}.*upgrade the worker"):
        check_marks(offer, balanced_plan(), "d")
    check_marks(replace(offer, plan=f"digest{HAS_STEP_WEIGHTS}{BALANCES_SITES}"), balanced_plan(), "d")

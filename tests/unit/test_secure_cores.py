"""Core matrices in a secure sum: their weights, range and clipping, and the rule for rare ranks."""

from dataclasses import replace

import numpy as np
import pytest
from core_adapters import prepare_for_core_training
from masked_merge import MaskedJob, aggregate_masked
from masked_sums import ATTEMPT, roster_of, sites_of, summed
from rounds import after, joins, opened, started

from raflora.common.errors import InvalidRequest
from raflora.common.lora.adapter import Adapter, AdapterSpec, ModuleShape, initial_adapter, slice_adapter
from raflora.common.lora.codec import Layout, encode
from raflora.common.lora.core_matrix import slice_and_core_spec
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.secure_aggregation.messages import Offer, read_offer
from raflora.common.secure_aggregation.quantization import from_words, to_words, usual_change
from raflora.common.secure_aggregation.training_roster import muon_reach, steps_in, training_roster
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.federation.ranks import cohort_of
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.global_adapter.merging import MergedRound
from raflora.coordinator.watching.warnings import training_warnings
from raflora.worker.agent.secure_aggregation.vector import KeptTraining, has_trained_cores

RANK = 8
T5 = "encoder.block.0.layer.0.SelfAttention.v"
SPEC = AdapterSpec((ModuleShape(T5, 24, 20), ModuleShape("q", 30, 20)), ())
WITH_CORES = slice_and_core_spec(SPEC, RANK)
PLAN = TrainingPlan(1e-3, 0, 1.0, 8, 0.0, 1.0, 0, seed=0, muon_step=0.3)
SITES = sites_of((2, 2, 4, 4, 4))
PREVIOUS = initial_adapter(SPEC, RANK, seed=0)


def update_of(site, gain=1.0):
    """Return a slice and an update whose cores took the longest orthogonal steps that Muon can, all the same way."""
    begun = slice_adapter(Adapter(prepare_for_core_training(PREVIOUS).modules, {}), site.rank, scaling=1.0)
    turn = np.linalg.qr(np.random.default_rng(site.num_examples).standard_normal((RANK, RANK)))[0]
    core = np.float32(gain * PLAN.muon_step * steps_in(PLAN, site.num_examples) * turn)
    return begun, Adapter(begun.modules, {f"{T5}.core": 16 * core, "q.core": core})


def aggregated(folder, gains=(1, 1, 1, 1, 1), lost=(), withholding=()):
    roster, kept = roster_of(SITES)
    trained = {}
    members = []
    for site, member, gain in zip(SITES, roster.members, gains, strict=True):
        steps = steps_in(PLAN, site.num_examples)
        layout = Layout(WITH_CORES, site.rank)
        begun, update = update_of(site, gain)
        member = replace(member, has_loss=site not in withholding)  # noqa: PLW2901
        members.append(replace(member, scaling=1.0, has_cores=has_trained_cores(update, layout)))
        trained[site.client_id] = KeptTraining(
            *(begun, update, Layout(SPEC, site.rank), 1.0, 1.0, usual_change(PLAN.learning_rate, steps), 4.0),
            update_layout=layout,
            muon_reach=muon_reach(PLAN, steps),
        )
    inputs, _ = summed(folder, training_roster(ATTEMPT, members, PLAN, 3, has_cores=True), kept, trained, lost)
    (folder / "previous").write_bytes(encode(PREVIOUS))
    job = MaskedJob(WITH_CORES, RANK, folder / "previous", MethodOptions("raflora-factors"), (2, 4), inputs)
    return *aggregate_masked(job), inputs


def products(adapter):
    return np.concatenate([(factors.lora_B @ factors.lora_A).ravel() for factors in adapter.modules.values()])


@pytest.mark.parametrize("lost", [(), ("site-01",)])
def test_the_secure_sum_gives_the_adapter_of_the_default_and_clips_no_honest_value(tmp_path, lost):
    result, total, _ = aggregated(tmp_path, lost=lost)
    updates = [
        EffectiveUpdate(
            site.client_id, update_of(site)[1], site.num_examples, core_steps=steps_in(PLAN, site.num_examples)
        )
        for site in SITES
        if site.client_id not in lost
    ]
    expected = products(aggregate_adapters(PREVIOUS, updates, MethodOptions("raflora")).adapter)
    assert np.linalg.norm(products(result.adapter) - expected) < 2e-3 * np.linalg.norm(expected)
    assert total.cut == 0


def test_a_masked_vector_with_cores_looks_uniform(tmp_path):
    *_, inputs = aggregated(tmp_path)
    words = np.concatenate([np.fromfile(path, np.uint16) for path in inputs.vectors.values()])
    counts = np.bincount(words >> 13, minlength=8)
    assert np.sum((counts - counts.mean()) ** 2 / counts.mean()) < 60  # chi-squared with 7 degrees of freedom: 1e-10


def test_a_site_clips_its_own_broken_core_and_the_share_is_reported(tmp_path):
    without, _, _ = aggregated(tmp_path, gains=(1e-9, 1, 1, 1, 1))
    result, _, _ = aggregated(tmp_path, gains=(1000, 1, 1, 1, 1))
    expected = products(without.adapter)
    assert np.linalg.norm(products(result.adapter) - expected) < 0.05 * np.linalg.norm(expected)
    assert result.report.clipping.clipped_share == pytest.approx(1 / 5, abs=1e-3), "whatever the site's size"


def test_sites_that_train_no_cores_do_not_count_toward_hiding_those_of_the_others(tmp_path):
    result, total, _ = aggregated(tmp_path, gains=(0, 0, 0, 1, 1))
    assert not total.changes["q.core"].any()
    record = RoundRecord(1, 1, "", 0, 0, 0, (), MergedRound(result.adapter, "", result.report, 0.0).to_json())
    [warning] = training_warnings([record], MethodOptions("raflora-factors"))
    assert warning.sentence.startswith("the core matrices were left out of round 1")
    assert not aggregated(tmp_path, gains=(0, 0, 1, 1, 1))[0].report.lacks_cores
    with pytest.raises(InvalidRequest, match="unmasking needs at least 3"):
        aggregated(tmp_path, gains=(0, 0, 1, 1, 1), lost=("site-02",))
    offer = Offer(bytes(32), bytes(32), 5, 1.0, "plan", has_cores=False, has_loss=False)
    assert read_offer(offer.to_bytes(), "") == offer


@pytest.mark.parametrize(("withholding", "loss"), [(1, pytest.approx(1.0, abs=0.01)), (2, None), (4, None)])
def test_training_losses_are_summed_only_if_three_would_remain_after_a_dropout(tmp_path, withholding, loss):
    assert aggregated(tmp_path, withholding=SITES[:withholding])[1].train_loss == loss


def test_dithering_keeps_a_change_below_half_a_step():
    step = 1 / (2**15 - 3)
    words = to_words(np.full(10_000, 0.2 * step), 1.0, limit=1.0, members=3, dither="a")
    assert from_words(words, limit=1.0, members=3).mean() == pytest.approx(0.2 * step, rel=0.1)


def test_no_site_trains_a_rank_that_too_few_organizations_share():
    rules = {"min_clients": 4, "masks_updates": True, "caps_rare_ranks": True, "min_organisations": 3}
    state = after(joins("dan", max_rank=8), start=started(**rules))
    assert [each.rank for each in opened(state).assignments] == [2, 4, 4, 4]
    together = [replace(c, profile=replace(c.profile, organisation=str(c.rank))) for c in state.active_clients]
    assert {rank for _, rank in cohort_of(state.known_rules, together)} == {2}

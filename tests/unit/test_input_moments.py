"""Core matrices that are merged by input moments, with and without secure aggregation."""

from dataclasses import replace

import numpy as np
import pytest
from masked_sums import ATTEMPT, roster_of, sites_of, summed

from raflora.common.lora.adapter import Adapter, AdapterSpec, ModuleShape, initial_adapter, slice_adapter
from raflora.common.lora.codec import Layout
from raflora.common.lora.core_matrix import slice_and_core_spec
from raflora.common.lora.training_plan import TrainingPlan
from raflora.common.moments_and_sketches.moments import (
    FLOOR,
    core_from_means,
    factor_of,
    merged_core,
    triangle_of,
    with_moments,
)
from raflora.common.recipe.step_size import longest_step
from raflora.common.secure_aggregation.training_roster import training_roster
from raflora.coordinator.aggregation.secure_aggregation import mean_change
from raflora.worker.agent.secure_aggregation.vector import KeptTraining

RANK = 128
SPEC = AdapterSpec((ModuleShape("q", 130, 140),))
WITH_CORES = slice_and_core_spec(SPEC, RANK)
PLAN = TrainingPlan(1e-3, 8, 0.0, 4, 0.0, 1.0, 0, seed=0, muon_step=0.3)


def inputs_of(seed, count=2000):
    """Return a site's unit inputs, [tokens, rank]: a strong mean of its own, and a spectrum that falls as 1 / i."""
    rng = np.random.default_rng(seed)
    turn = np.linalg.qr(rng.standard_normal((RANK, RANK)))[0]
    inputs = (rng.standard_normal((count, RANK)) / np.sqrt(np.arange(1, RANK + 1))) @ turn + 2 * turn[0]
    return inputs / np.linalg.norm(inputs, axis=1, keepdims=True)


def moments_of(inputs):
    return factor_of(inputs.T @ inputs)


def core_of(seed):
    """Return a core with a third of the length that Muon can reach."""
    return np.float32(np.linalg.qr(np.random.default_rng(100 + seed).standard_normal((RANK, RANK)))[0])


def error_on(inputs, core, own):
    return np.linalg.norm(inputs @ (core - own).T) / np.linalg.norm(inputs @ own.T)


def test_what_only_one_site_has_data_for_is_not_diluted():
    blocks = np.split(np.eye(RANK), 8)
    merged = merged_core((1.0, core_of(n), moments_of(inputs)) for n, inputs in enumerate(blocks))
    mean = merged_core((1.0, core_of(n), None) for n in range(8))
    for n, inputs in enumerate(blocks):
        assert error_on(inputs, merged, core_of(n)) < 0.1
        assert error_on(inputs, mean, core_of(n)) > 0.9


def test_the_merge_is_the_least_squares_fit_of_the_sites_outputs():
    inputs = [
        np.random.default_rng(n).standard_normal((200, RANK)) * np.linspace(1, 3, RANK) ** (n - 1) for n in range(3)
    ]
    weights = (1.0, 2.0, 5.0)
    rows = [
        np.sqrt(w) * np.vstack([z * np.sqrt(RANK / np.sum(z**2)), np.sqrt(FLOOR) * np.eye(RANK)])
        for w, z in zip(weights, inputs, strict=True)
    ]
    outputs = [each @ core_of(n).T for n, each in enumerate(rows)]
    expected = np.linalg.lstsq(np.vstack(rows), np.vstack(outputs))[0].T
    found = merged_core((weights[n], core_of(n), moments_of(inputs[n])) for n in range(3))
    np.testing.assert_allclose(found, expected, atol=1e-5)


@pytest.mark.parametrize("moments", [None, moments_of(inputs_of(0)), factor_of(np.zeros((RANK, RANK)))])
def test_equal_moments_give_the_weighted_mean(moments):
    found = merged_core([(1.0, core_of(0), moments), (3.0, core_of(1), moments)])
    np.testing.assert_allclose(found, (core_of(0) + 3 * core_of(1)) / 4, atol=1e-5)


@pytest.mark.parametrize("kind", ["scaled", "noise", "one direction", "zeros"])
def test_a_site_with_broken_moments_does_not_take_over_the_core(kind):
    honest = [(1.0, core_of(0), moments_of(inputs_of(n))) for n in range(9)]
    size = RANK * (RANK + 1) // 2
    broken = {
        "scaled": 1e4 * moments_of(inputs_of(9)),
        "noise": np.random.default_rng(0).uniform(-1e4, 1e4, size),
        "one direction": 1e4 * np.eye(1, size)[0],
        "zeros": np.zeros(size),
    }[kind]
    merged = merged_core([*honest, (1.0, -core_of(0), broken)])
    assert error_on(np.vstack([inputs_of(n) for n in range(9)]), merged, core_of(0)) < 0.4, "the mean has 0.2"


def test_a_secure_sum_with_impossible_moments_cannot_inflate_the_core():
    assert np.linalg.norm(core_from_means(core_of(0), triangle_of(-1e-9 * np.eye(RANK))), 2) < 1.001 / FLOOR


def update_of_site(n):
    return core_of(n), moments_of(inputs_of(n))


def secure_core(folder, has_moments, lost=(), *, plan=PLAN, update_of=update_of_site, num_wide=0):
    """Return the core that the secure sum of these sites gives, and the roster."""
    sites = sites_of([2] * len(has_moments))
    roster, kept = roster_of(sites)
    begun = slice_adapter(initial_adapter(SPEC, RANK, seed=0), 2, scaling=1.0)
    members = []
    trained = {}
    for n, member in enumerate(roster.members):
        members.append(replace(member, knows_wide_cores=n < num_wide, has_moments=has_moments[n]))
        core, factor = update_of(n)
        moments = {"q.moments": factor} if has_moments[n] else {}
        update = Adapter(begun.modules, {"q.core": core, **moments})
        layout = Layout(with_moments(WITH_CORES, RANK) if moments else WITH_CORES, 2)
        trained[member.client_id] = KeptTraining(begun, update, Layout(SPEC, 2), 1.0, None, update_layout=layout)
    roster = training_roster(ATTEMPT, members, plan, 3, has_cores=True)
    total = mean_change(summed(folder, roster, kept, trained, lost)[0], WITH_CORES, RANK)
    assert total.cut == 0
    return total.changes["q.core"].reshape(RANK, RANK), roster


def plain_core(roster, has_moments, lost=()):
    return merged_core(
        (weight, core_of(n), moments_of(inputs_of(n)) if has_moments[n] else None)
        for n, (name, weight) in enumerate(roster.core_weights.items())
        if name not in lost
    )


@pytest.mark.parametrize(
    ("has_moments", "lost"),
    [([True] * 9, ()), ([True] * 5, ("site-01",)), ([False, True, True, True, True], ("site-04",))],
)
def test_the_secure_sum_gives_the_same_core(tmp_path, has_moments, lost):
    found, roster = secure_core(tmp_path, has_moments, lost=lost)
    assert error_on(inputs_of(2), found, plain_core(roster, has_moments, lost)) < 0.05
    assert error_on(inputs_of(2), found, plain_core(roster, [False] * 9, lost)) > 0.5


def test_moments_that_too_few_hide_stay_at_the_sites(tmp_path):
    found, roster = secure_core(tmp_path, [False, True, True, True])
    np.testing.assert_allclose(found, plain_core(roster, [False] * 9), atol=1e-3)
    unaware = [replace(member, has_moments=False) for member in roster.members]
    assert roster.digest == replace(roster, members=tuple(unaware)).digest


def test_a_trainer_that_inflates_its_moments_does_not_take_over_a_secure_sum(tmp_path):
    def update_of(n):
        moments = moments_of(inputs_of(n))
        return (core_of(0), moments) if n else (-core_of(0), 1e3 * moments)

    found, _ = secure_core(tmp_path, [True] * 10, update_of=update_of)
    assert error_on(np.vstack([inputs_of(n) for n in range(1, 10)]), found, core_of(0)) < 0.4, "the mean has 0.2"


def test_whitened_cores_are_summed_more_precisely(tmp_path):
    def error_with(plan):
        found, roster = secure_core(tmp_path, [True] * 5, plan=plan)
        return error_on(inputs_of(2), found, plain_core(roster, [True] * 5))

    whitened = replace(PLAN, uses_moments=True)
    assert error_with(whitened) < error_with(replace(PLAN, muon_step=longest_step(whitened))) / 2


@pytest.mark.parametrize("field", ["uses_moments", "omits_step_weights"])
def test_cores_are_weighted_by_records_alone(field):
    plan = replace(PLAN, local_steps=0, local_epochs=1.0, **{field: True})
    pairs = zip(roster_of(sites_of([2] * 4))[0].members, (16, 16, 24, 24), strict=True)
    members = [replace(member, num_examples=count) for member, count in pairs]
    weights = training_roster(ATTEMPT, members, plan, 3, has_cores=True).core_weights
    assert list(weights.values()) == pytest.approx([0.2, 0.2, 0.3, 0.3])


@pytest.mark.parametrize(("steps", "lost"), [(2500, ()), (125_000, ("site-01",))])
def test_wide_cores_keep_a_long_round_as_exact_as_a_short_one(tmp_path_factory, steps, lost):
    def error(steps, num_wide):
        plan = replace(PLAN, local_steps=steps)
        found, roster = secure_core(tmp_path_factory.mktemp("sum"), [True] * 5, lost=lost, plan=plan, num_wide=num_wide)
        return np.linalg.norm(found - plain_core(roster, [True] * 5, lost))

    short = error(16, 0)
    assert error(steps, 5) == pytest.approx(short, rel=0.1)
    assert error(steps, 0) > 10 * short


@pytest.mark.parametrize(("steps", "num_wide", "is_wide"), [(129, 3, True), (128, 3, False), (129, 2, False)])
def test_a_short_round_or_a_member_without_wide_cores_keeps_16_bits(steps, num_wide, is_wide):
    earlier = [replace(each, has_moments=True) for each in roster_of(sites_of([2] * 3))[0].members]
    members = [replace(each, knows_wide_cores=n < num_wide) for n, each in enumerate(earlier)]
    plan = replace(PLAN, local_steps=steps)
    ours, theirs = (training_roster(ATTEMPT, each, plan, 3, has_cores=True) for each in (members, earlier))
    assert (ours.has_wide_cores, ours.digest != theirs.digest) == (is_wide, is_wide)

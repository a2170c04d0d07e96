"""Replicas, patches, compressed changes and narrow words."""

from dataclasses import replace

import numpy as np
import pytest
from masked_sums import Site, roster_of, summed, trained_at
from numpy_site import NumpyWork, journal_of, material_on, run_plan

from raflora.common.changes.replica import PatchLayout, Replica, ReplicaLayout, first_replica
from raflora.common.changes.upload import CarriedError, ChangeLayout, check_change, encode_change, expand_change
from raflora.common.errors import AdapterMismatch
from raflora.common.lora import remainder
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, TensorShape, slice_adapter
from raflora.common.lora.codec import Layout, decode
from raflora.common.lora.core_matrix import directions, slice_and_core_spec, with_zero_cores
from raflora.common.secure_aggregation.narrow_words import (
    from_narrow_words,
    headroom_of,
    narrow_square,
    rounding_error,
    to_narrow_words,
)
from raflora.common.secure_aggregation.roster import Attempt, Member, Roster
from raflora.common.secure_aggregation.training_roster import with_narrow_words
from raflora.coordinator.aggregation.merge import RoundMerge
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.secure_aggregation import mean_change
from raflora.coordinator.federation.events import AdapterPublished
from raflora.coordinator.federation.rounds import RoundRecord
from raflora.coordinator.global_adapter.merging import MergedRound
from raflora.coordinator.watching.warnings import training_warnings
from raflora.simulation.engine.run import execute_run

RANK = 16
SPEC = AdapterSpec((ModuleShape("q", 301, 400),), (TensorShape("bias", (3,)),))
WHOLE = ReplicaLayout(Layout(SPEC, RANK))
UPDATE = Layout(slice_and_core_spec(SPEC, RANK), RANK)
START = Adapter({"q": directions(SPEC.modules[0], RANK)}, {"bias": np.array([0.1, 0.2, 0.3])})
norm = np.linalg.norm


def product(adapter):
    factors = adapter.modules["q"]
    return factors.lora_B @ (np.eye(adapter.rank) + adapter.tensors.get("q.core", 0)) @ factors.lora_A


def moved(adapter, noise, size):
    def shaken(values):
        return values + size * noise.standard_normal(values.shape)

    factors = adapter.modules["q"]
    tensors = {name: shaken(shaken(tensor)) for name, tensor in adapter.tensors.items()}
    return Adapter({"q": Factors(shaken(factors.lora_A), shaken(factors.lora_B))}, tensors)


def rebased(adapter, noise):
    rotation = np.linalg.qr(noise.standard_normal((adapter.rank, adapter.rank)))[0]
    factors = adapter.modules["q"]
    return Adapter({"q": Factors(rotation @ factors.lora_A, factors.lora_B @ rotation.T)}, adapter.tensors)


def replica_of(adapter):
    return Replica(b"".join(first_replica(adapter, WHOLE)), WHOLE)


def expanded(encoded, previous, layout=UPDATE, scaling=1.0):
    return decode(b"".join(expand_change(b"".join(encoded.change), layout, previous, scaling)), layout, "test")


def test_a_replica_stays_within_a_round_s_change_although_the_directions_rotate():
    noise = np.random.default_rng(0)
    adapter = START
    replica = replica_of(adapter)
    for _ in range(100):
        before = adapter
        adapter = rebased(moved(adapter, noise, 0.003), noise)
        replica = Replica(b"".join(replica.patched(b"".join(replica.patch_to(adapter)))), WHOLE)
    held = decode(b"".join(replica.rank_slice(WHOLE.ordinary, 2.0)), WHOLE.ordinary, "test")
    assert norm(2 * product(held) - product(adapter)) < 0.65 * norm(product(adapter) - product(before))
    assert np.array_equal(held.tensors["bias"], adapter.tensors["bias"])


def test_carried_errors_do_not_add_up_although_the_directions_rotate():
    noise = np.random.default_rng(0)
    adapter = START
    carried = None
    missing = 0.0
    for _ in range(50):
        ended = moved(with_zero_cores(adapter, RANK), noise, 1e-4)
        encoded = encode_change(adapter, ended, UPDATE, carried)
        missing += product(ended) - product(expanded(encoded, adapter))
        earlier = replica_of(adapter)
        adapter = rebased(adapter, noise)
        carried = CarriedError(b"".join(encoded.error), earlier, replica_of(adapter))
    assert norm(missing) < 0.65 * norm(product(ended) - product(START))  # 3.4 times without them


def test_an_unchanged_update_becomes_the_exact_slice_whatever_the_site_held_or_carried():
    noise = np.random.default_rng(0)
    layout = replace(UPDATE, rank=2)
    exact = slice_adapter(START, 2, scaling=4.0)
    held = with_zero_cores(moved(exact, noise, 0.01), RANK)
    error = b"".join(encode_change(held, moved(held, noise, 10.0), layout, None).error)
    encoded = encode_change(held, held, layout, CarriedError(error, replica_of(START), replica_of(START)))
    update = expanded(encoded, START, layout, 4.0)
    assert np.array_equal(update.modules["q"].lora_A, exact.modules["q"].lora_A)
    assert np.array_equal(update.modules["q"].lora_B, exact.modules["q"].lora_B)
    assert not update.tensors["q.core"].any()


@pytest.mark.parametrize("damage", ["header", "bias", "q.lora_A", "last code", "length"])
def test_a_damaged_change_or_patch_is_refused(damage):
    def damaged(pieces, layout):
        content = bytearray(b"".join(pieces))
        at = {"header": 8, "last code": len(content) - 4, "length": len(content), **layout.offsets}[damage]
        content[at : at + 4] = b"\xff" * 4
        return bytes(content)

    change = encode_change(START, with_zero_cores(START, RANK), UPDATE, None).change
    check_change(b"".join(change), UPDATE, "ada")
    with pytest.raises(AdapterMismatch, match="ada"):
        check_change(damaged(change, ChangeLayout(UPDATE)), UPDATE, "ada")
    replica = replica_of(START)
    with pytest.raises(AdapterMismatch, match="the patch"):
        list(replica.patched(damaged(replica.patch_to(START), PatchLayout(WHOLE.ordinary))))


@pytest.mark.parametrize(("members", "most"), [(3, 0.08), (16, 0.4)])
def test_narrow_words_add_up_to_an_unbiased_mean_despite_outliers(members, most):
    changes = np.random.default_rng(0).standard_normal((members, 8, 1001))
    changes[:, :, 5] *= 30
    changes /= norm(changes, axis=2, keepdims=True)
    total = sum(to_narrow_words(each, 1 / members, 1.5)[0] for each in changes)
    mean = changes.mean(axis=0)
    found = from_narrow_words(total, 1001, 1.5)
    assert total.nbytes == 8 * 1002
    assert norm(found - mean) < most * norm(mean)
    assert np.vdot(found, mean) / np.vdot(mean, mean) == pytest.approx(1, abs=0.02)


@pytest.mark.parametrize("weight", [0.2, 0.04])
def test_the_rounding_error_of_narrow_words_is_as_estimated(weight):
    changes = np.random.default_rng(0).standard_normal((5, 8, 1000))
    changes /= norm(changes, axis=2, keepdims=True)
    total = sum(to_narrow_words(each, weight, headroom_of(7))[0] for each in changes)
    exact = weight * changes.sum(axis=0)
    error = norm(from_narrow_words(total, 1000, headroom_of(7)) - exact) / norm(exact)
    assert error == pytest.approx(rounding_error([weight] * 5, 7), rel=0.1)


@pytest.mark.parametrize(("lost", "warns"), [("", False), ("fg", False), ("ab", True)])
def test_the_status_warns_if_the_largest_sites_drop_out_of_a_narrow_sum(tmp_path, lost, warns):
    sites = [Site(name, 2, 10_000 if name in "ab" else 100) for name in "abcdefg"]
    roster, kept = roster_of(sites)
    previous, trained = trained_at(tmp_path, SPEC, sites, 2)
    inputs, _ = summed(tmp_path, with_narrow_words(roster, (10.0, 10.0)), kept, trained, lost)
    options = MethodOptions("raflora-factors")
    result = RoundMerge(previous, mean_change(inputs, SPEC, 2), options, (2,)).run()
    record = RoundRecord(1, 1, "", 0, 0, 0, (), MergedRound(result.adapter, "", result.report, 0.0).to_json())
    assert any("coarsely rounded in round 1" in each.sentence for each in training_warnings([record], options)) == warns
    assert ('"has_coarse_sum": true' in record.report_json) == warns


def test_a_bound_that_is_too_small_shortens_a_change_and_says_so():
    change = START.modules["q"].lora_A.astype(float)
    words, cut_share = to_narrow_words(change, 1.0, 0.01)
    assert cut_share == pytest.approx(0.99)
    assert norm(100 * from_narrow_words(words, 400, 0.01) - change) < 0.03 * norm(change)


def test_members_must_agree_on_the_bounds_and_a_large_sum_has_none():
    members = tuple(Member(str(number), str(number), 4, 10, 1.0, b"", b"") for number in range(17))
    large = Roster(Attempt("", 2, 1), members, 0.5)
    small = replace(large, members=members[:16])
    assert len({with_narrow_words(small, bounds).digest for bounds in ((), (1.0, 1.0), (1.0, 2.0))}) == 3
    assert with_narrow_words(large, (1.0, 1.0)) == large


def test_a_resumed_simulation_keeps_its_replica_and_errors(tmp_path):
    def stop(progress):
        if progress.round == 2:
            raise InterruptedError

    plan = run_plan(method={"preset": "init-recipe-5", "set": {"adapter.core": False}}, training__optimizer="muon")
    with pytest.raises(InterruptedError):
        execute_run(plan, material_on(NumpyWork()), tmp_path / "resumed", stop)
    replicas = []
    for folder in (tmp_path / "whole", tmp_path / "resumed"):
        execute_run(plan, material_on(NumpyWork()), folder)
        replicas.append([event.replica for event in journal_of(folder) if isinstance(event, AdapterPublished)])
    assert replicas[0] == replicas[1]
    assert len(replicas[0][-1].patches) == 4


def test_a_secure_sum_without_cores_can_be_simulated(tmp_path):
    method = {"preset": "init-secure", "set": {"adapter.core": False, "training.optimizer": "muon"}}
    execute_run(run_plan(method=method), material_on(NumpyWork()), tmp_path)
    assert sum(isinstance(event, AdapterPublished) for event in journal_of(tmp_path)) == 4


def wide_adapter(kind, rank):
    """A layer whose columns are sampled. The directions of an embedding can each belong to a single token."""
    shape = ModuleShape("q", 8192, 9000)
    if kind == "spread":
        return Adapter({"q": directions(shape, rank)}, {})
    return Adapter({"q": Factors(np.eye(rank, shape.in_features), np.eye(shape.out_features, rank))}, {})


@pytest.mark.parametrize("rank", [RANK, 128])
@pytest.mark.parametrize("kind", ["spread", "tokens"])
def test_a_wide_layer_s_patch_is_nearly_as_good_as_one_that_is_fitted_to_all_columns(kind, rank, monkeypatch):
    noise = np.random.default_rng(0)
    before = wide_adapter(kind, rank)
    after = rebased(moved(before, noise, 0.001), noise)
    layout = ReplicaLayout(Layout(before.spec, rank))
    replica = Replica(b"".join(first_replica(before, layout)), layout)

    def squared_error():
        patched = Replica(b"".join(replica.patched(b"".join(replica.patch_to(after)))), layout)
        held = decode(b"".join(patched.rank_slice(layout.ordinary, 1.0)), layout.ordinary, "test").modules["q"]
        return norm(held.lora_A - after.modules["q"].lora_A) ** 2 + norm(held.lora_B - after.modules["q"].lora_B) ** 2

    found = squared_error()
    monkeypatch.setattr(remainder, "_MIN_SAMPLE", 9000)
    assert 1 < found / squared_error() < 1.04


@pytest.mark.parametrize(("rank", "error"), [(RANK, RANK / 1024), (128, 1 / 16)])
@pytest.mark.parametrize("kind", ["spread", "tokens"])
def test_a_wide_layer_s_cosines_show_its_rotation(kind, rank, error):
    before = wide_adapter(kind, rank)
    after = rebased(before, np.random.default_rng(0))
    layout = ReplicaLayout(Layout(before.spec, rank))
    earlier, current = (Replica(b"".join(first_replica(each, layout)), layout) for each in (before, after))
    exact = after.modules["q"].lora_A @ before.modules["q"].lora_A.T
    assert norm(current.cosines(earlier, "q.lora_A", rank) - exact) ** 2 < 1.5 * error * norm(exact) ** 2


@pytest.mark.parametrize(("width", "tolerance"), [(1001, 1e-5), (14337, 0.05)])
def test_the_length_of_a_sum_is_found_without_decoding_it(width, tolerance):
    change = np.random.default_rng(0).standard_normal((4, width), np.float32) / width**0.5
    change[:, 3] = 1.0
    words, _ = to_narrow_words(change, 1.0, 2.0)
    assert narrow_square(words, width, 2.0) == pytest.approx(norm(from_narrow_words(words, width, 2.0)) ** 2, tolerance)

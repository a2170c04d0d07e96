"""The merge of compressed changes against dense references, and what it relies on."""

import os
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from hashlib import sha256

import numpy as np
import pytest

from raflora.common.changes.replica import PatchLayout, Replica, ReplicaLayout, first_replica
from raflora.common.changes.row_file import RowFile, from_integers, to_integers
from raflora.common.changes.upload import CarriedError, ChangeLayout, encode_change, expand_change
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, effective, slice_adapter
from raflora.common.lora.codec import Layout, decode, encode
from raflora.common.lora.core_matrix import directions, slice_and_core_spec
from raflora.common.lora.remainder import quantize_rows, rotate_back
from raflora.common.system import threads
from raflora.common.system.digests import digest_of_file
from raflora.coordinator.aggregation.clipping import ChangeRule
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.momentum import Momentum
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters
from raflora.coordinator.aggregation.svd.gram import truncate_in_float32

RANK = 8
SPEC = AdapterSpec((ModuleShape("q", 256, 101), ModuleShape("v", 70, 128)))
START = Adapter({module.name: directions(module, RANK) for module in SPEC.modules}, {})
METHODS = pytest.mark.parametrize("method", ["raflora", "raflora-factors"])
norm = np.linalg.norm


def product(factors):
    return factors.lora_B.astype(float) @ factors.lora_A


def truncated(dense):
    left, values, right = np.linalg.svd(dense)
    return left[:, :RANK] * values[:RANK] @ right[:RANK]


def trained(adapter, seed, size=0.01):
    noise = np.random.default_rng(seed)
    modules = {
        name: Factors(noise.normal(factors.lora_A, size), noise.normal(factors.lora_B, size))
        for name, factors in adapter.modules.items()
    }
    return Adapter(modules, {f"{name}.core": noise.normal(0, size, (RANK, RANK)) for name in modules})


def upload(number, rank, size=0.01):
    """Return an update that holds both its compressed change and what that stands for."""
    layout = Layout(slice_and_core_spec(SPEC, RANK), rank)
    began = slice_adapter(START, rank, scaling=2.0)
    change = b"".join(encode_change(began, trained(began, number, size), layout, None).change)
    expanded = effective(decode(b"".join(expand_change(change, layout, START, 2.0)), layout, ""), scaling=2.0)
    return EffectiveUpdate(str(number), expanded, number, scaling=2.0, change=RowFile(change, ChangeLayout(layout), ""))


@METHODS
def test_changes_cores_and_momentum_are_truncated_once(method):
    updates = [upload(1, 2), upload(2, RANK), upload(3, RANK)]
    earlier = trained(START, 0)
    options = MethodOptions(method, shrinkage="share")
    merged = aggregate_adapters(START, updates, options, momentum=Momentum(0.5, earlier, True), balances=False)

    start = START.modules["q"]
    sent = [update.adapter.modules["q"] for update in updates]
    lora_A = np.array([np.vstack([each.lora_A, start.lora_A[each.rank :]]) for each in sent])
    lora_B = np.array([np.hstack([each.lora_B, start.lora_B[:, each.rank :]]) for each in sent])

    def mean(values):
        return np.average(values, axis=0, weights=[1, 2, 3])

    dense = mean(lora_B @ lora_A) if method == "raflora" else mean(lora_B) @ mean(lora_A)
    dense += start.lora_B @ mean([update.adapter.tensors["q.core"] for update in updates]) @ start.lora_A
    dense += 0.5 * (dense - product(start)) + 0.25 * (product(start) - product(earlier.modules["q"]))
    assert norm(product(merged.adapter.modules["q"]) - truncated(dense)) < 1e-5 * norm(dense)


@METHODS
def test_a_compressed_change_is_clipped_like_its_expansion_and_in_any_thread(method):
    updates = [upload(1, 2), upload(2, RANK), upload(3, RANK), upload(4, 4, size=10.0)]
    settings = {"options": MethodOptions(method), "rule": ChangeRule(4.0, 0.01), "balances": False}
    expected = aggregate_adapters(START, [replace(each, change=None) for each in updates], **settings)
    found = aggregate_adapters(START, updates, **settings)
    assert list(found.report.clipping.worst) == ["4"]
    assert norm(product(found.adapter.modules["v"]) - product(expected.adapter.modules["v"])) < 1e-4
    with ThreadPoolExecutor(2) as pool:
        assert encode(aggregate_adapters(START, updates, **settings, run=pool.map).adapter) == encode(found.adapter)


@pytest.mark.parametrize("weakest", [1.0, 1e-2, 1e-4, 0.0])
@pytest.mark.parametrize("is_mixed", [False, True])
def test_float32_is_accurate_or_declines(weakest, is_mixed):
    start = START.modules["q"]
    mixing = np.linalg.qr(np.random.default_rng(0).normal(size=(RANK, RANK)))[0] if is_mixed else np.eye(RANK)
    values = np.linspace(1, weakest, RANK)
    left = np.hstack([weight * start.lora_B * values @ mixing for weight in (1.5, -0.5)], dtype=np.float32)
    right = np.vstack([mixing.T @ start.lora_A] * 2, dtype=np.float32)
    found = truncate_in_float32(left, right, start.lora_A)
    if found is None:
        assert is_mixed or not weakest
        assert weakest < 1
    else:
        np.testing.assert_allclose(norm(found.left, axis=0), values, rtol=1e-3)
        np.testing.assert_allclose(found.right @ found.right.T, np.eye(RANK), atol=1e-4)


def test_the_unrotated_error_of_an_earlier_release_is_carried_on():
    layout = Layout(slice_and_core_spec(SPEC, RANK), RANK)
    whole = ReplicaLayout(Layout(SPEC, RANK))
    replica = Replica(b"".join(first_replica(START, whole)), whole)
    error = b"".join(encode_change(START, trained(START, 0), layout, None).error)
    file = RowFile(error, ReplicaLayout(layout), "")

    def unrotated(matrix):
        return to_integers(rotate_back(np.multiply(*from_integers(file.codes(matrix.name), "i1", ""))), "i1")

    older = CarriedError(b"".join(file.layout.pieces(unrotated, None)), replica, replica, is_rotated=False)
    expected, found, without = (
        np.frombuffer(b"".join(encode_change(START, trained(START, 1), layout, carried).change[1:]), np.uint8)
        for carried in (CarriedError(error, replica, replica), older, None)
    )
    assert np.mean(found != expected) < 0.1 * np.mean(without != expected)


def test_a_site_codes_the_same_bytes_with_any_number_of_threads(monkeypatch):
    spec = AdapterSpec(tuple(ModuleShape(name, 8192, 8192) for name in "abc"))
    began = Adapter({module.name: directions(module, RANK) for module in spec.modules}, {})
    layout = Layout(slice_and_core_spec(spec, RANK), RANK)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: range(4), raising=False)
    found = encode_change(began, trained(began, 0), layout, None)
    monkeypatch.setattr(threads, "MAX_THREADS", 1)
    assert encode_change(began, trained(began, 0), layout, None) == found


@pytest.mark.parametrize("largest", [2000, 32767])
def test_a_patch_is_applied_as_in_integer_arithmetic(largest):
    """Earlier releases write, and apply, weights whose products are exact only in float64."""
    noise = np.random.default_rng(0)
    layout = ReplicaLayout(Layout(AdapterSpec((ModuleShape("q", 8000, 8000),)), 64))
    held = to_integers(noise.uniform(0, 1, (64, 8000)).astype(np.float32), "i1")
    weights = noise.integers(0, largest, (64, 64), np.int16)
    scales = np.full((64, 1), 2.0**-20, np.float32)
    rest = quantize_rows(np.zeros((64, 8000), np.float32), "ternary")
    codes = np.hstack([scales.view(np.uint8), weights.view(np.uint8), rest])
    patch = b"".join(PatchLayout(layout.ordinary).pieces(lambda _: codes, None))
    *_, found = Replica(b"".join(layout.pieces(lambda _: held, None)), layout).patched(patch)
    exact = weights.astype(float) @ from_integers(held, "i1", "")[1]
    assert found == to_integers(exact.astype(np.float32) * scales, "i1").tobytes()


def test_a_known_file_is_hashed_again_if_one_bit_changes_silently(tmp_path):
    path = tmp_path / "large"
    content = bytearray(np.random.default_rng(0).bytes(3_000_001))
    for place in (0, 0, 1_500_000, -1):
        content[place] ^= 1
        path.write_bytes(content)
        os.utime(path, ns=(0, 0))
        assert digest_of_file(path) == digest_of_file(path) == sha256(content).hexdigest()

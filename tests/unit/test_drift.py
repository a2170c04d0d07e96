"""Drift correction: its arithmetic, and the files that a worker keeps for it."""

import tracemalloc
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from coordinators import config_of
from faults.small_disk import fill, small_disk
from worker_site import train

from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, initial_adapter, slice_adapter
from raflora.common.lora.codec import WireDtype, encode
from raflora.common.lora.core_matrix import balanced
from raflora.common.lora.drift import drift_of, local_result, received_factors
from raflora.common.lora.remainder import RemainderLayout, decode_remainder, quantize_adapter
from raflora.common.recipe.versions import FOURTH
from raflora.coordinator.federation.rounds import Kind, OpenRound
from raflora.coordinator.federation.state import State
from raflora.coordinator.global_adapter.merging import change_rule
from raflora.coordinator.manifest import Manifest
from raflora.worker.agent.context import JoinTerms
from raflora.worker.agent.drift_store import DriftStore
from raflora.worker.agent.transport.wire_messages import task_of
from raflora.worker.trainer.model.task_files import read_drift
from raflora.worker.trainer_protocol import RemainderFile, Train

RANK = 4
SPEC = AdapterSpec((ModuleShape("q", 9, 7),), ())
TERMS = JoinTerms(SPEC, "a" * 64, WireDtype.FLOAT32, RANK, 40, 40, 1.0, RANK, extra_core_rank=RANK)


def directions(seed):
    """Return orthonormal U and V, strengths, and an adapter whose factors share those strengths."""
    generator = np.random.default_rng(seed)
    left, right = (np.linalg.qr(generator.standard_normal((n, RANK)))[0].astype(np.float32) for n in (9, 7))
    strengths = np.float32([4, 3, 2, 1]) + seed
    roots = np.sqrt(strengths)
    return left, strengths, right.T, Adapter({"q": Factors((right * roots).T, left * roots)}, {})


def core(seed):
    return {"q.core": np.random.default_rng(seed).standard_normal((RANK, RANK)).astype(np.float32)}


def test_the_drift_is_the_projected_difference_between_the_global_adapter_and_the_own_result():
    def received(adapter):
        whole = adapter.modules["q"]
        rest = {"q": Factors(whole.lora_A[1:], whole.lora_B[:, 1:])}
        return received_factors(slice_adapter(adapter, 1, scaling=2.0), rest, scaling=2.0)

    (u0, s0, v0, before) = directions(0)
    (u1, s1, v1, after) = directions(1)
    difference = u1 @ np.diag(s1) @ v1 - u0 @ (np.diag(s0) + core(0)["q.core"]) @ v0
    found = drift_of(received(after), local_result(received(before), core(0)))
    np.testing.assert_allclose(found["q.core"], FOURTH.drift_share * u1.T @ difference @ v1.T, atol=1e-5)


def run_round(folder, number, terms=TERMS, **changes):
    """Do what an assignment does around training, and return the drift that the trainer reads."""
    task = replace(task_of(train()), round=number, **changes)
    adapter = directions(number)[3]
    (folder / "slice").write_bytes(encode(adapter))
    request = Train(
        str(folder / "slice"), str(folder / "update"), RANK, 1.0, "float32", task.plan, extra_core_rank=RANK
    )
    store = DriftStore(folder, terms, task)
    drift = read_drift(replace(request, drift_path=store.prepare(request)), SPEC)
    (folder / "update").write_bytes(encode(Adapter(adapter.modules, core(number))))
    store.keep(request)
    return drift


def test_every_attempt_at_a_round_gets_the_drift_from_the_round_before(tmp_path):
    assert not run_round(tmp_path, 1)
    run_round(tmp_path, 2)
    expected = drift_of(directions(3)[3].modules, local_result(directions(2)[3].modules, core(2)))
    for attempt in (1, 2):
        np.testing.assert_array_equal(run_round(tmp_path, 3, attempt=attempt)["q.core"], expected["q.core"])
    assert len(list((tmp_path / "drift").iterdir())) == 2


@pytest.mark.parametrize(
    ("number", "changes"),
    [
        (3, {}),
        (2, {"discarded_rounds": (1,)}),
        (2, {"terms": replace(TERMS, manifest_digest="b" * 64)}),
    ],
    ids=["a missed round", "a rollback", "another federation"],
)
def test_there_is_no_drift_unless_the_adapter_follows_the_site_s_last_round(tmp_path, number, changes):
    run_round(tmp_path, 1)
    assert not run_round(tmp_path, number, **changes)
    assert run_round(tmp_path, number + 1, **changes)


def test_a_result_and_a_remainder_are_never_in_memory_as_a_whole(tmp_path):
    # "q1.lora_A" sorts after "q1.a.lora_A", so the file's order is not that of the modules.
    spec = AdapterSpec(tuple(ModuleShape(f"q{n}{part}", 2048, 1024) for n in range(20) for part in ("", ".a")))
    whole = Adapter({name: balanced(name, f) for name, f in initial_adapter(spec, 16, seed=0).modules.items()}, {})
    own = slice_adapter(whole, 2, scaling=2.0)
    terms = replace(TERMS, spec=spec, global_rank=16, extra_core_rank=16)
    cores = {f"{name}.core": np.full((16, 16), number, np.float32) for number, name in enumerate(own.modules)}
    rest = b"".join(quantize_adapter(whole, "fine").remainder(2))
    files = {"slice": encode(own), "rest": rest, "update": encode(Adapter(own.modules, cores))}
    for name, content in files.items():
        (tmp_path / name).write_bytes(content)
    task = task_of(train())
    request = Train(str(tmp_path / "slice"), str(tmp_path / "update"), 2, 2.0, "float32", task.plan, extra_core_rank=16)
    request = replace(request, remainder=RemainderFile(str(tmp_path / "rest"), 16))
    received = received_factors(own, decode_remainder(rest, RemainderLayout(spec, 2, 16), ""), scaling=2.0)
    result = local_result(received, cores)

    tracemalloc.start()
    DriftStore(tmp_path, terms, replace(task, round=1)).keep(request)
    path = DriftStore(tmp_path, terms, replace(task, round=2)).prepare(request)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()

    (kept,) = (tmp_path / "drift").glob("*-1.safetensors")
    assert kept.read_bytes() == encode(Adapter(result, {}))
    assert Path(path).read_bytes() == encode(Adapter({}, drift_of(received, result)))
    assert peak_bytes < kept.stat().st_size / 2


def test_a_damaged_file_costs_one_round_s_correction(tmp_path):
    run_round(tmp_path, 1)
    (kept,) = (tmp_path / "drift").iterdir()
    kept.write_bytes(kept.read_bytes()[:-3])
    assert not run_round(tmp_path, 2)
    assert run_round(tmp_path, 3)


def test_a_result_of_a_round_that_was_reopened_after_a_rollback_is_not_used(tmp_path):
    run_round(tmp_path, 3)
    assert not run_round(tmp_path, 4, discarded_rounds=(2,))


async def test_a_site_with_a_full_disk_still_trains(tmp_path):
    async with small_disk(tmp_path / "drift", 1) as disk:
        (disk / "filler").touch()
        with (disk / "filler").open("rb"):  # an open file keeps its space when the store deletes it
            fill(disk)
            assert not any(run_round(tmp_path, number) for number in (1, 2))


@pytest.mark.parametrize(("is_on", "distances"), [(False, [1, 16, 32]), (True, [2, 512**0.5, 2048**0.5])])
def test_the_coordinator_s_weights_and_clipping_allow_for_the_longer_steps(tmp_path, is_on, distances):
    muon = {"training__core_optimizer": "muon", "training__drift_correction": is_on, "aggregation__max_change": 4.0}
    muon["training__learning_rate"] = 1e-3
    config = config_of(tmp_path, adapter__global_rank=RANK, adapter__download="whole", adapter__core=True, **muon)
    manifest = Manifest.of(config, SPEC, "")
    assert [manifest.core_steps(16 * steps) for steps in (1, 16, 64)] == pytest.approx(distances)
    steps = [manifest.plan(1, "ada", num_sites=count).muon_step for count in (5, 10, 100)]
    assert steps == pytest.approx([0.3 * 0.5**0.5 if is_on else 0.3, 0.3, 0.3])
    rule = change_rule(manifest, State(open=OpenRound(Kind.TRAIN, 1, 1, 0.0, 1.0, ())))
    assert rule.muon.of_cores((1, 16, 64)) == pytest.approx([1.5 * 30 * each for each in distances])

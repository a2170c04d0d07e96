"""The iterative SVD finds directions that outnumber its probes or are close to its rounding error."""

from dataclasses import replace

import numpy as np
import pytest
from aggregation_cases import FLEXLORA, product, single
from aggregation_cohorts import RANK, Cohort, cohort, excess, merge
from dense_reference import Client, flexlora

from raflora.common.lora.adapter import Factors
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.svd import subspace

# --- More hidden directions than probes, with values so close that a Krylov space holds only eight of them


def hidden(values: Matrix, *, lora_A_scale: float, has_opposite: bool) -> Cohort:
    """Return clients that share a row space, plus one whose row space is (almost) absent from the mean lora_A."""
    rank = len(values)
    U = orthonormal_columns(400, 2 * rank, seed=0)
    V = orthonormal_columns(360, 2 * rank, seed=1)
    ordinary = Client(single(U[:, :rank] * np.linspace(1.0, 0.5, rank)), single(V[:, :rank].T), 10)
    B = single(U[:, rank:] * values / lora_A_scale)
    A = single(V[:, rank:].T * lora_A_scale)
    pair = [Client(B, A, 10), Client(-B, -A, 10)] if has_opposite else [Client(B, A, 10)]
    return Cohort(Factors(single(V[:, :rank].T), single(0.0 * U[:, :rank])), (*[ordinary] * (5 - len(pair)), *pair))


@pytest.mark.parametrize("spread", [0.0, 1e-6, 1e-4, 0.01])
@pytest.mark.parametrize(("value", "scale", "has_opposite"), [(10.0, 1.0, True), (3.0, 1e-4, False)])
def test_more_hidden_directions_than_probes_are_all_found(
    spread: float, value: float, scale: float, has_opposite: bool
) -> None:
    values = value * (1.0 + spread * np.random.default_rng(2).standard_normal(32))
    c = hidden(values, lora_A_scale=scale, has_opposite=has_opposite)
    W = flexlora(c.clients)
    merged = merge(c, FLEXLORA)
    assert excess(product(merged.factors), W, rank=32) <= 1e-7
    expected = np.linalg.svd(W, compute_uv=False)
    np.testing.assert_allclose(merged.singular_values, expected[:32], rtol=1e-5)
    assert merged.energy_lost == pytest.approx(np.sum(expected[32:] ** 2), rel=0.01)


def test_ruling_out_hidden_directions_costs_no_extra_half_pass() -> None:
    # In round 1 all clients share one row space. The second half pass shows that nothing lies outside it.
    assert merge(cohort("first")).certificate.half_passes == 2


def test_the_search_is_repeated_if_the_triplets_gain_energy_that_it_counted_as_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    c = cohort("flat")
    energies = np.linalg.svd(flexlora(c.clients), compute_uv=False) ** 2
    lost = energies[RANK:].sum()
    passes = merge(c, FLEXLORA).certificate.half_passes
    assert merge(c, FLEXLORA).energy_lost == pytest.approx(lost, rel=1e-3)
    monkeypatch.setattr(subspace, "_STALE", 1e9)
    assert merge(c, FLEXLORA).certificate.half_passes < passes


def test_a_large_residual_prevents_convergence(monkeypatch: pytest.MonkeyPatch) -> None:
    c = cohort("flat")
    monkeypatch.setattr(subspace, "TOLERANCE", 1e9)  # the predicted gain always passes
    assert merge(c).certificate.residual <= 0.01
    monkeypatch.setattr(subspace, "_REFUSED", 1e9)
    assert merge(c).certificate.residual > 0.01


# --- Near the rounding error


def test_updates_of_nearly_one_direction_that_cancel_leave_zero() -> None:
    # Rounding errors then add up within a client, so the noise estimate must sum the norms of its directions.
    rng = np.random.default_rng(0)
    a = rng.standard_normal((1, 97))
    b = rng.standard_normal((150, 1))
    made = []
    for _ in range(50):
        A = a + 0.05 * rng.standard_normal((RANK, 97))
        B = b + 0.05 * rng.standard_normal((150, RANK))
        made += [Client(single(B), single(A), 100), Client(single(-B[:, ::-1]), single(A[::-1]), 100)]
    order = rng.permutation(len(made))
    merged = merge(replace(cohort("real"), clients=tuple(made[k] for k in order)), FLEXLORA)
    assert not merged.factors.lora_B.any()


def test_small_directions_of_a_single_owner_are_kept_and_accurate() -> None:
    # Eight clients of rank 16 have values of 10. A ninth is the only owner of 16 more directions of 1e-4.
    U = orthonormal_columns(400, 32, seed=0)
    V = orthonormal_columns(360, 32, seed=1)
    small = np.full(16, 10.0)
    large = np.repeat([10.0, 1e-4], 16)
    clients = [Client(single(U[:, :16] * small), single(V[:, :16].T), 10)] * 8
    clients.append(Client(single(U * large), single(V.T), 10))
    merged = merge(Cohort(Factors(single(V.T), single(0.0 * U)), tuple(clients)))
    np.testing.assert_allclose(merged.singular_values, large, rtol=1e-3)
    lone = merged.factors.lora_B[:, 16:].astype(float) @ merged.factors.lora_A[16:].astype(float)
    np.testing.assert_allclose(lone, 1e-4 * U[:, 16:] @ V[:, 16:].T, atol=1e-3 * 1e-4)


def orthonormal_columns(rows: int, columns: int, *, seed: int) -> Matrix:
    return np.linalg.qr(np.random.default_rng(seed).standard_normal((rows, columns)))[0]

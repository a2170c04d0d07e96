"""Float32 panels give orthonormal bases even when ill-conditioned, and their factors reconstruct them."""

import numpy as np
import pytest

from raflora.common.lora.adapter import Array
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.svd.panels import Basis, combined, filled, length, orthonormal, outside, polished

ROWS = 300


def random(columns: int, seed: int) -> Array:
    return np.random.default_rng(seed).standard_normal((ROWS, columns)).astype(np.float32)


def skew(columns: Array) -> float:
    """Return the largest deviation of the Gram matrix from the identity."""
    wide: Matrix = columns.astype(np.float64)
    return float(np.abs(wide.T @ wide - np.eye(columns.shape[1])).max())


@pytest.mark.parametrize("least", [1.0, 1e-2, 1e-4])
def test_a_basis_stays_orthonormal_where_little_of_a_panel_is_outside(least: float) -> None:
    # Every column is nearly within the basis, and the parts outside are nearly one direction.
    basis = Basis(orthonormal(random(20, 0), 0.0)[0], ROWS, 24)
    rest = orthonormal(random(8, 1), 0.0)[0] * np.geomspace(1.0, least, 8, dtype=np.float32)
    mixed = rest @ np.linalg.qr(np.random.default_rng(2).standard_normal((8, 8)))[0].astype(np.float32)
    panel = 10.0 * basis.columns @ random(20, 3)[:8].T + mixed
    known = basis.columns.copy()
    whole = panel.copy()
    found = basis.extend(panel, 0.0)
    assert basis.width == 28
    assert skew(basis.columns) <= 1e-6
    np.testing.assert_allclose(known @ found.coefficients + found.block @ found.triangle, whole, atol=1e-4)


def test_directions_below_the_floor_are_left_out() -> None:
    panel = orthonormal(random(6, 0), 0.0)[0] * np.array([3, 2, 1, 1e-2, 1e-3, 0], np.float32)
    basis, triangle, gram = orthonormal(panel, 0.1)
    assert basis.shape == (ROWS, 3)
    np.testing.assert_allclose(basis @ triangle, panel, atol=2e-2)
    assert length(gram) == pytest.approx(3.0)


def test_a_start_of_few_directions_is_filled_with_others() -> None:
    start = np.hstack([random(3, 0), random(3, 0), np.zeros((ROWS, 2), np.float32)])
    block = filled(start, 8, np.random.default_rng(0))
    assert block.shape == (ROWS, 8)
    assert skew(block) <= 1e-6
    assert np.linalg.norm(start - block @ (block.T @ start)) <= 1e-4


def test_probes_are_orthogonal_to_a_basis_and_combinations_of_it_stay_orthonormal() -> None:
    known = orthonormal(random(20, 0), 0.0)[0]
    probes = outside(known, 8, np.random.default_rng(1))
    assert skew(np.hstack([known, probes])) <= 1e-6
    vectors = np.linalg.qr(np.random.default_rng(2).standard_normal((20, 5)))[0]
    columns = polished(combined(known, vectors))
    np.testing.assert_allclose(columns.T @ columns, np.eye(5), atol=1e-12)
    np.testing.assert_allclose(columns, known @ vectors, atol=1e-6)

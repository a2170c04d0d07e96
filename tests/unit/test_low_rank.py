"""The truncated SVD of a product of factors has orthonormal bases, however ill-conditioned the factors are."""

import numpy as np
import pytest

from raflora.coordinator.aggregation.low_rank import Matrix, truncate_by_squares, truncate_product


def rows_of(width: int, count: int, seed: int = 0) -> Matrix:
    basis, _ = np.linalg.qr(np.random.default_rng(seed).standard_normal((width, count)))
    return np.asarray(basis.T, dtype=np.float64)


@pytest.mark.parametrize("rank", [4, 18, 22, 26])
def test_ill_conditioned_factors_with_a_unit_diagonal_give_orthonormal_bases(rank: int) -> None:
    """The triangular matrix has a unit diagonal and -1 above it, so its condition number grows as 2^rank."""
    triangle = np.eye(rank) - np.triu(np.ones((rank, rank)), 1)
    right = triangle @ rows_of(300, rank)
    left = np.random.default_rng(1).standard_normal((200, rank))
    result = truncate_product(left, right, reserve=rows_of(300, rank, seed=2))
    assert np.abs(result.right @ result.right.T - np.eye(rank)).max() < 1e-9
    product = left @ right
    assert np.linalg.norm(result.left @ result.right - product) < 1e-9 * np.linalg.norm(product)


@pytest.mark.parametrize("spread", [1.0, 1e-1, 1e-3, 1e-5, 1e-9, 0.0])
def test_nearly_dependent_columns_lose_no_accuracy(spread: float) -> None:
    """Compare with the dense product for well-conditioned, twice-orthonormalized and dependent columns."""
    rng = np.random.default_rng(3)
    shared = rng.standard_normal((1, 300))
    right = shared + spread * rng.standard_normal((6, 300))
    left = rng.standard_normal((200, 6))
    result = truncate_product(left, right, reserve=rows_of(300, 8))
    assert np.abs(result.right @ result.right.T - np.eye(8)).max() < 1e-9
    values = np.linalg.svd(left @ right, compute_uv=False)[:6]
    found = np.linalg.norm(result.left, axis=0)[:6]
    assert np.abs(found - values).max() < 1e-9 * values[0]


def test_a_direction_with_leading_zeros_is_kept_and_an_all_zero_direction_is_not() -> None:
    """Leading zeros occur in a layer whose first outputs are not trained."""
    left = np.random.default_rng(4).standard_normal((300, 4))
    left[:200, 1] = 0.0
    left[:, 2] = 0.0
    right = rows_of(100, 4)
    result = truncate_product(left, right, reserve=rows_of(100, 4, seed=1))
    np.testing.assert_allclose(result.left @ result.right, left @ right, atol=1e-12)
    assert np.count_nonzero(result.left.any(axis=0)) == 3


@pytest.mark.parametrize(
    ("spread", "is_told"), [(1.0, True), (1e-1, True), (1e-2, True), (1e-5, False), (1e-9, False), (0.0, False)]
)
def test_truncate_by_squares_is_accurate_or_returns_none(spread: float, is_told: bool) -> None:
    """Keep 8 of 20 directions, which range from well separated to dependent."""
    rng = np.random.default_rng(5)
    left = rng.standard_normal((200, 20))
    right = rng.standard_normal((1, 300)) + spread * rng.standard_normal((20, 300))
    reserve = rows_of(300, 8)
    expected = truncate_product(left, right, reserve)
    found = truncate_by_squares(left, right, reserve)
    assert (found is not None) is is_told
    if found is not None:
        assert np.abs(found.right @ found.right.T - np.eye(8)).max() < 1e-9
        np.testing.assert_allclose(found.left @ found.right, expected.left @ expected.right, atol=1e-9)
        assert found.energy_lost == pytest.approx(expected.energy_lost)


def test_truncate_by_squares_returns_none_if_terms_cancel() -> None:
    rng = np.random.default_rng(6)
    left = rng.standard_normal((200, 8))
    right = rng.standard_normal((8, 300))
    left = np.hstack([left, -left])
    right = np.vstack([right, right + 1e-9 * rng.standard_normal((8, 300))])
    assert truncate_by_squares(left, right, rows_of(300, 4)) is None

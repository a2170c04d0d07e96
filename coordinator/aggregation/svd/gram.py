"""The truncated SVD of a product from Gram matrices in float32, at half the cost of float64.

Rounding in the Gram matrices only perturbs the norm in which the product is truncated. The result is a combination of
the stacked directions, and its coefficients show how far that rounding is amplified.
"""

import numpy as np

from raflora.coordinator.aggregation.certificate import MergeCertificate
from raflora.coordinator.aggregation.low_rank import LowRank, Matrix, captured_share, completed

_RIDGE = 1e-6  # relative to a column's square; it outweighs the rounding, so columns may be linearly dependent
_MAX_AMPLIFICATION = 1e3  # of float32's roundoff, in the orthogonality of the result


def truncate_in_float32(left: Matrix, right: Matrix, reserve: Matrix) -> LowRank | None:
    """Compute `truncate_product`, or return None if float32 cannot resolve the weakest direction."""
    rank = len(reserve)
    with np.errstate(over="ignore", invalid="ignore"):
        columns = (left.T @ left).astype(np.float64)
        rows = (right @ right.T).astype(np.float64)
    if len(rows) < rank or not (np.isfinite(columns).all() and np.isfinite(rows).all()):
        return None
    try:
        triangle = np.linalg.cholesky(columns + np.diag(_RIDGE * columns.diagonal() + np.finfo(np.float32).tiny)).T
    except np.linalg.LinAlgError:
        return None
    across = triangle @ rows
    squares, vectors = np.linalg.eigh(across @ triangle.T)
    kept = squares[::-1][:rank]
    if not kept[-1] > 0.0:
        return None
    vectors = vectors[:, ::-1][:, :rank] / np.sqrt(kept)
    of_columns = across.T @ vectors
    of_rows = vectors.T @ triangle
    amplification = max((columns.diagonal() @ of_columns**2 / kept).max(), (of_rows**2 @ rows.diagonal()).max())
    if not amplification < _MAX_AMPLIFICATION:
        return None
    energy_lost = max(0.0, float(squares[:-rank].sum()))
    certificate = MergeCertificate("exact", captured=captured_share(float(kept.sum()), energy_lost))
    lora_B = left @ of_columns.astype(np.float32)
    return completed(lora_B, of_rows.astype(np.float32) @ right, reserve, energy_lost, certificate)

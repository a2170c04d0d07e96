"""The excess error of raFLoRA's truncation over the optimal one, checked against the dense average in float64."""

import numpy as np

from benchmarks.aggregation.contenders import dense_product, raflora
from benchmarks.common.cohorts import GLOBAL_RANK, CohortShape, cohort_of

_NO_ERROR = 1e-12  # a smaller share of the energy is rounding, so the average fits the global rank


def excess_error(shape: CohortShape) -> float:
    """Return the ratio of the error to the optimal truncation's, minus one, with FlexLoRA's weights.

    The value is computed as half the excess of the squared error, which is equal to first order and less affected by
    rounding. If the optimal truncation has no error, the value is relative to the total energy.
    """
    cohort = cohort_of(shape)
    W = dense_product(cohort, np.float64)
    smaller = W @ W.T if W.shape[0] <= W.shape[1] else W.T @ W
    squares = np.linalg.eigvalsh(smaller)
    energy = float(np.sum(W * W))
    optimum = energy - float(np.sum(squares[-GLOBAL_RANK:]))
    found = raflora(cohort, "flexlora")
    error = float(np.linalg.norm(W - found.lora_B.astype(np.float64) @ found.lora_A.astype(np.float64))) ** 2
    return abs(error - optimum) / (2.0 * (optimum if optimum > _NO_ERROR * energy else energy))

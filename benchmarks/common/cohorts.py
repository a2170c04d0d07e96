"""Cohorts with synthetic LoRA factors. The kind of the factors determines how hard they are to aggregate.

real    every client starts from its slice of one adapter with a 1/i spectrum and changes it by 30%
first   round 1: every client has its slice of one lora_A, and a small lora_B
flat    independent Gaussian factors, the hardest case because the average has no spectral gap
"""

from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
from numpy.typing import NDArray

from raflora.common.lora.adapter import Adapter, AdapterSpec, Array, Factors

GLOBAL_RANK = 64
RANKS = (8, 16, 32, 48, 64)
MOVED = 0.3  # how far a client's factors are from the slice it was sent, relative to their norm
Past = Literal["real", "first", "flat"]


@dataclass(frozen=True)
class CohortShape:
    """The shape of one layer and the number of clients that train it."""

    out_features: int
    in_features: int
    clients: int
    past: Past = "real"
    seed: int = 0


@dataclass(frozen=True)
class Cohort:
    """The input that every compared implementation receives."""

    previous: Factors
    updates: list[Factors]
    num_examples: list[int]

    @property
    def directions(self) -> int:
        """The sum of the clients' ranks."""
        return sum(update.rank for update in self.updates)


def cohort_of(shape: CohortShape) -> Cohort:
    """Generate a cohort. The result is deterministic for a given shape."""
    rng = np.random.default_rng([shape.out_features, shape.in_features, shape.clients, shape.seed])
    previous = _learnt(shape.out_features, shape.in_features, GLOBAL_RANK, rng)
    if shape.past == "first":
        previous = Factors(previous.lora_A, np.zeros_like(previous.lora_B))
    ranks = [RANKS[k % len(RANKS)] for k in range(shape.clients)]
    updates = [_trained(shape.past, previous, rank, rng) for rank in ranks]
    return Cohort(previous, updates, [int(n) for n in rng.integers(50, 500, shape.clients)])


def learnt_adapter(spec: AdapterSpec, rank: int) -> Adapter:
    """Generate a global adapter with singular values of 1/i."""
    rng = np.random.default_rng(len(spec.modules))
    return Adapter({m.name: _learnt(m.out_features, m.in_features, rank, rng) for m in spec.modules}, {})


def trained_adapter(learnt: Adapter, rank: int, rng: np.random.Generator) -> Adapter:
    """Generate the update of a client of this rank."""
    return Adapter({name: _trained("real", factors, rank, rng) for name, factors in learnt.modules.items()}, {})


def _learnt(out_features: int, in_features: int, rank: int, rng: np.random.Generator) -> Factors:
    U, _ = np.linalg.qr(rng.standard_normal((out_features, rank)))
    V, _ = np.linalg.qr(rng.standard_normal((in_features, rank)))
    return Factors(_single(V.T), _single(U * (1.0 / np.arange(1, rank + 1))))


def _trained(past: Past, previous: Factors, rank: int, rng: np.random.Generator) -> Factors:
    A = previous.lora_A[:rank]
    B = previous.lora_B[:, :rank]
    match past:
        case "real":
            return Factors(_moved(A, rng), _moved(B, rng))
        case "first":
            return Factors(A, _single(1e-3 * rng.standard_normal(B.shape)))
        case "flat":
            return Factors(_single(rng.standard_normal(A.shape)), _single(rng.standard_normal(B.shape)))


def _moved(factor: Array, rng: np.random.Generator) -> Array:
    step = rng.standard_normal(factor.shape)
    return _single(factor + MOVED * np.linalg.norm(factor) / np.linalg.norm(step) * step)


def _single(array: NDArray[Any]) -> Array:
    return np.asarray(array, dtype=np.float32)

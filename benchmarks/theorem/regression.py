"""A tiny federated regression trained by gradient descent, which covers what the theorem leaves out.

Each client fits its LoRA factors to its own target, T + bias + noise, where T is shared by all clients. In each round,
it takes `local_steps` gradient steps on 1/2 ||lora_B lora_A - target||^2 with the learning rate `rate`. The updates go
through the real aggregation code. The problem is small enough to run hundreds of times. Nothing here prints.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from benchmarks.theorem.algebra import Participant, draw_cohorts, owner_shares, participants_of, pulled, share_above
from raflora.common.lora.adapter import Adapter, AdapterSpec, Factors, ModuleShape, initial_adapter, slice_adapter
from raflora.coordinator.aggregation.low_rank import Matrix
from raflora.coordinator.aggregation.method import MethodOptions
from raflora.coordinator.aggregation.round import EffectiveUpdate, aggregate_adapters

MODULE = "layer"
SPEC = AdapterSpec((ModuleShape(MODULE, 40, 48),))
RANKS = (2, 2, 4, 4, 8, 8, 12, 12, 16, 16)
SMALLEST = RANKS[0]
GLOBAL_RANK = RANKS[-1]

Stack = NDArray[np.float64]  # one matrix a client


@dataclass(frozen=True)
class Regression:
    """One regression; `bias` and `noise` are Frobenius norms relative to T's."""

    name: str
    drawn: int = len(RANKS)  # clients a round
    decay: float = 1.0  # T's singular values are decay^i
    local_steps: int = 5
    rate: float = 0.1
    bias: float = 0.3  # of each client's target, the same in all rounds
    noise: float = 0.0  # of each client's target, new in every round
    rounds: int = 60


@dataclass(frozen=True)
class Fit:
    """The metrics of the global adapter after the last round."""

    rho: float
    effective_rank: float  # exp of the spectrum's entropy, as in RoundReport
    error: float  # distance to T, relative to T's norm


REGRESSIONS = (
    Regression("all clients"),
    Regression("3 of 10 a round", drawn=3),
    Regression("spectrum .8^i", decay=0.8),
    Regression("rate .02", rate=0.02),
    Regression("40 local steps", local_steps=40),
    Regression("one round of 200 steps", local_steps=200, rounds=1),
    Regression("noise 2", noise=2.0),
    Regression("noise 4", noise=4.0),
)
METHODS = (
    MethodOptions("flexlora"),
    MethodOptions("raflora"),
    MethodOptions("raflora", shrinkage="share"),
    MethodOptions("fedit"),
    MethodOptions("hetlora"),
    MethodOptions("rb-lora"),
)


def run_regression(regression: Regression, options: MethodOptions, seed: int) -> Fit:
    """Run one federation. For a given seed, every method gets the same data, initialization and cohorts."""
    rng = np.random.default_rng(seed)
    target = _target(regression, rng)
    norm = float(np.linalg.norm(target))
    own = {
        client.client_id: target + _gaussian(rng, target, regression.bias * norm) for client in participants_of(RANKS)
    }
    adapter = initial_adapter(SPEC, GLOBAL_RANK, seed)
    for clients in draw_cohorts(seed, RANKS, regression.drawn, regression.rounds):
        targets = np.stack([own[s.client_id] + _gaussian(rng, target, regression.noise * norm) for s in clients])
        updates = descend(adapter, clients, targets, regression)
        merged = aggregate_adapters(adapter, updates, options, RANKS)
        adapter = merged.adapter
    factors = adapter.modules[MODULE]
    error = np.linalg.norm(factors.lora_B.astype(np.float64) @ factors.lora_A - target) / norm
    return Fit(merged.report.rho, merged.report.effective_rank, float(error))


def descend(
    adapter: Adapter, clients: Sequence[Participant], targets: Stack, regression: Regression
) -> list[EffectiveUpdate]:
    """One round's local training of all clients at once; targets are [clients, 40, 48]."""
    slices = [slice_adapter(adapter, client.rank, scaling=1.0).modules[MODULE] for client in clients]
    A = np.zeros((len(clients), GLOBAL_RANK, 48))
    B = np.zeros((len(clients), 40, GLOBAL_RANK))
    for k, factors in enumerate(slices):
        A[k, : factors.rank] = factors.lora_A
        B[k, :, : factors.rank] = factors.lora_B
    for _ in range(regression.local_steps):
        residual = B @ A - targets
        # Rows and columns of zeros beyond a client's rank have the gradient zero: they stay what they are.
        A, B = A - regression.rate * B.swapaxes(1, 2) @ residual, B - regression.rate * residual @ A.swapaxes(1, 2)
    return [
        EffectiveUpdate(
            client.client_id,
            Adapter(
                {MODULE: Factors(A[k, : client.rank].astype(np.float32), B[k, :, : client.rank].astype(np.float32))}, {}
            ),
            client.num_examples,
        )
        for k, client in enumerate(clients)
    ]


def predicted_rho(regression: Regression, options: MethodOptions) -> float:
    """Predict rho with the pull model for full participation. The result is NaN for methods that the model omits.

    A round moves a client's singular values by the share 1 - (1 - rate)^local_steps of the way to T's.
    """
    shares = owner_shares(participants_of(RANKS))
    pull = 1.0 - (1.0 - regression.rate) ** regression.local_steps
    kept = np.ones_like(shares)
    # What a round multiplies a direction by, and the share of the way to the target that it goes.
    models = {
        "flexlora": (shares, pull),
        "fedit": (shares**2, pull),
        "raflora": (kept, pull * shares if options.shrinkage == "share" else pull),
        "rb-lora": (kept, pull),
    }
    if options.name not in models:
        return float("nan")
    factors, rate = models[options.name]
    values = pulled(factors, rate, regression.rounds, start=0.0)[-1] * regression.decay ** np.arange(GLOBAL_RANK)
    return 1.0 - float(share_above(values**2, SMALLEST))


def _target(regression: Regression, rng: np.random.Generator) -> Matrix:
    U, _ = np.linalg.qr(rng.standard_normal((40, GLOBAL_RANK)))
    V, _ = np.linalg.qr(rng.standard_normal((48, GLOBAL_RANK)))
    return np.asarray((U * regression.decay ** np.arange(GLOBAL_RANK)) @ V.T)


def _gaussian(rng: np.random.Generator, like: Matrix, norm: float) -> Matrix:
    draw = rng.standard_normal(like.shape)
    return np.asarray(norm / np.linalg.norm(draw) * draw)

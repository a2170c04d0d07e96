"""An exported adapter has its directions in falling strength."""

import numpy as np
import pytest

from raflora.common.lora.adapter import Adapter, Factors
from raflora.worker.agent.personalization.initialization import strongest_first


def adapter_of(seed: int, rank: int) -> Adapter:
    generator = np.random.default_rng(seed)
    lora_A = generator.standard_normal((rank, 7)).astype(np.float32)
    lora_B = generator.standard_normal((5, rank)).astype(np.float32)
    return Adapter({"dense": Factors(lora_A, lora_B)}, {"head": np.full(3, seed, np.float32)})


def update_of(adapter: Adapter) -> np.ndarray:
    factors = adapter.modules["dense"]
    return factors.lora_B @ factors.lora_A


@pytest.mark.parametrize("rank", [3, 6])
def test_the_function_stays_and_the_strongest_direction_comes_first(rank: int) -> None:
    adapter = adapter_of(1, rank)
    ordered = strongest_first(adapter)
    assert ordered.rank == rank
    assert update_of(ordered) == pytest.approx(update_of(adapter), abs=1e-5)
    strengths = np.linalg.norm(ordered.modules["dense"].lora_A, axis=1) ** 2
    assert strengths[:3] == pytest.approx(np.linalg.svd(update_of(adapter))[1][:3], rel=1e-4)

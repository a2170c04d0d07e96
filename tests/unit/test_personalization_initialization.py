"""Local fine-tuning starts from a same-rank approximation of the sum of the local-only and global updates."""

import numpy as np
import pytest

from raflora.common.lora.adapter import Adapter, Factors
from raflora.worker.agent.personalization.initialization import from_both


def adapter_of(seed: int, rank: int, size: float = 1.0) -> Adapter:
    generator = np.random.default_rng(seed)
    lora_A = generator.standard_normal((rank, 7)).astype(np.float32)
    lora_B = size * generator.standard_normal((5, rank)).astype(np.float32)
    return Adapter({"dense": Factors(lora_A, lora_B)}, {"head": np.full(3, seed, np.float32)})


def update_of(adapter: Adapter) -> np.ndarray:
    factors = adapter.modules["dense"]
    return factors.lora_B @ factors.lora_A


def test_the_result_is_the_nearest_update_of_the_same_rank() -> None:
    alone = adapter_of(1, 2)
    together = adapter_of(2, 2)
    begun = from_both(alone, together)
    both = 0.7 * (update_of(alone) + update_of(together))
    left, sizes, right = np.linalg.svd(both)
    assert begun.rank == 2
    assert update_of(begun) == pytest.approx((left[:, :2] * sizes[:2]) @ right[:2], abs=1e-5)
    assert begun.modules["dense"].lora_A.dtype == np.float32


def test_an_untrained_adapter_adds_nothing() -> None:
    alone = adapter_of(1, 3)
    untouched = adapter_of(2, 3, size=0.0)
    assert update_of(from_both(alone, untouched)) == pytest.approx(0.7 * update_of(alone), abs=1e-5)
    assert not np.any(update_of(from_both(untouched, untouched)))


def test_nothing_is_lost_at_full_rank() -> None:
    alone = adapter_of(1, 5)
    together = adapter_of(2, 5)
    assert update_of(from_both(alone, together)) == pytest.approx(
        0.7 * (update_of(alone) + update_of(together)), abs=1e-5
    )


def test_the_heads_are_averaged() -> None:
    assert from_both(adapter_of(1, 2), adapter_of(2, 2)).tensors["head"].tolist() == [1.5] * 3

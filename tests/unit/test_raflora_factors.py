"""raflora-factors, checked against its equation and against the case in which it equals FFA-LoRA."""

import numpy as np
from aggregation_cases import (
    TOLERANCE,
    Federation,
    assert_alive,
    assert_same,
    federations,
    fitting,
    merge,
    product,
    quick,
)
from dense_reference import lam_of, raflora_factors, truncated
from hypothesis import given
from hypothesis import strategies as st

from raflora.coordinator.aggregation.method import MethodOptions, Shrinkage

FFA_LORA = MethodOptions("ffa-lora")


@quick
@given(federations(), st.sampled_from(["weight-floor", "sqrt-share", "effective-owners"]))
def test_raflora_factors_moves_every_index_by_its_owners_mean_changes(f: Federation, shrinkage: Shrinkage) -> None:
    options = MethodOptions("raflora-factors", shrinkage=shrinkage)
    shrink = None if shrinkage == "weight-floor" else lam_of(shrinkage, 1.0)
    W = raflora_factors(f.clients, f.PB, f.PA, shrink=shrink)
    size = (np.linalg.norm(f.PB) + sum(np.linalg.norm(c.scaling * c.B) for c in f.clients)) * (
        np.linalg.norm(f.PA) + sum(np.linalg.norm(c.A) for c in f.clients)
    )
    merged = merge(f, options)
    assert np.linalg.norm(product(merged.factors) - truncated(W, f.rank)) <= TOLERANCE * size
    assert_alive(merged.factors)


@quick
@given(federations(equal_ranks=True))
def test_raflora_factors_on_a_frozen_lora_A_is_ffa_lora(f: Federation) -> None:
    f = fitting(f, FFA_LORA)
    assert_same(product(merge(f, MethodOptions("raflora-factors")).factors), product(merge(f, FFA_LORA).factors), f)

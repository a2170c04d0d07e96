"""Client drift correction for core matrices, after SCAFFOLD (arXiv 1910.06378).

A site with non-IID data moves away from the others within a few steps, and its later gradients then say little about
the global adapter. The last round shows where the global adapter goes instead:

    drift = drift_share U^T (new global adapter - the site's own result) V^T

U and V are the new directions. The site adds this to its core in equal parts over the steps of the round, and subtracts
it again before the upload. The drift thus changes only where the gradients are taken: no control variate is sent, and
a site that has none needs no special treatment.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import cast

import numpy as np

from raflora.common.lora.adapter import Adapter, Array, Factors, effective
from raflora.common.lora.core_matrix import core_delta, directions_of, name_of_core, strengths_of, with_remainder
from raflora.common.lora.remainder import Remainder
from raflora.common.recipe.versions import FOURTH, Recipe
from raflora.common.system.threads import single_threaded_blas

type Drift = Mapping[str, Array]  # by the wire name of a core matrix, [global_rank, global_rank]

NO_DRIFT: Drift = MappingProxyType({})


def received_factors(own: Adapter, remainder: Remainder, *, scaling: float) -> dict[str, Factors]:
    """Return the effective global adapter as a site received it, from its slice and the remainder."""
    modules = effective(own, scaling=scaling).modules
    return {name: with_remainder(factors, remainder.get(name)) for name, factors in modules.items()}


def local_result(received: Mapping[str, Factors], cores: Mapping[str, Array]) -> dict[str, Factors]:
    """Return the received adapter plus the core matrices that the site trained on it."""
    result = {}
    with single_threaded_blas():  # the result can depend on the number of BLAS threads
        for name, factors in received.items():
            lengths = np.linalg.norm(factors.lora_A, axis=1)  # a core multiplies normalized rows
            added = core_delta(name, factors, cores[name_of_core(name)]) / lengths
            result[name] = Factors(factors.lora_A, factors.lora_B + added)
    return result


def drift_of(received: Mapping[str, Factors], result: Mapping[str, Factors], recipe: Recipe = FOURTH) -> Drift:
    """Return this round's drift, from the received adapter and the site's `local_result` of the round before."""
    drift = {}
    with single_threaded_blas():
        for name, factors in received.items():
            units = directions_of(name, factors)
            new = np.diag(strengths_of(factors))
            drift[name_of_core(name)] = np.float32(recipe.drift_share) * (new - _projected(result[name], units))
    return drift


def _projected(factors: Factors, units: Factors) -> Array:
    return cast(Array, (units.lora_B.T @ factors.lora_B) @ (factors.lora_A @ units.lora_A.T))

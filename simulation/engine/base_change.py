"""Support for methods that change the base model: the accumulated change, its download size and its spectrum."""

from collections.abc import Mapping, Sequence

import numpy as np
from numpy.typing import NDArray
from safetensors.numpy import load, save
from threadpoolctl import threadpool_limits

from raflora.common.errors import NotFinite
from raflora.common.lora.adapter import Adapter, Factors
from raflora.common.lora.codec import encode
from raflora.coordinator.aggregation.report import Participation, RoundReport, report_round
from raflora.coordinator.aggregation.round import EffectiveUpdate
from raflora.simulation.clients.local_work import BaseChange


def accumulated(base: BaseChange, changes: Mapping[str, Factors]) -> BaseChange:
    """Add a round's changes to the dense float64 total. Raises NotFinite if the result does not fit in float32."""
    total = dict(base)
    for name, factors in changes.items():
        # One BLAS thread, as in the aggregation: floating-point results can depend on the number of threads.
        with np.errstate(over="ignore", invalid="ignore"), threadpool_limits(limits=1):
            product = factors.lora_B.astype(np.float64) @ factors.lora_A.astype(np.float64)
            added = total[name] + product if name in total else product
            is_held = bool(np.isfinite(added.astype(np.float32)).all())
        if not is_held:
            raise NotFinite(f"{name}: the change to the base model exceeds the range of float32")
        total[name] = added
    return total


def base_content(base: BaseChange) -> bytes:
    """Serialize the change as float64 safetensors, so that a resumed run continues from identical values."""
    return save({name: np.ascontiguousarray(base[name]) for name in sorted(base)})


def base_of(content: bytes) -> BaseChange:
    """Deserialize the output of `base_content`."""
    return load(content)


def change_bytes(changes: Mapping[str, Factors]) -> int:
    """Return the download size of one round's change to the base model, as float32 factors."""
    # One file per module, because each may have a different rank.
    return sum(len(encode(Adapter({name: factors}, {}))) for name, factors in changes.items())


def report_on_model(
    base: BaseChange, adapter: Adapter, updates: Sequence[EffectiveUpdate], levels: Sequence[int]
) -> RoundReport:
    """Return the report on everything learned: the accumulated base model change plus the global adapter.

    The spectrum is longer than the global rank, because the change to the base model has no rank limit.
    """
    with threadpool_limits(limits=1):
        spectra = [_spectrum_of(base.get(name), factors) for name, factors in adapter.modules.items()]
    ranks = tuple(update.adapter.rank for update in updates)
    num_examples = tuple(update.num_examples for update in updates)
    return report_round(spectra, 0.0, Participation(ranks, num_examples, (*levels, adapter.rank)))


def _spectrum_of(base: NDArray[np.float64] | None, factors: Factors) -> NDArray[np.float64]:
    product = factors.lora_B.astype(np.float64) @ factors.lora_A.astype(np.float64)
    learned = product if base is None else base + product
    return np.asarray(np.linalg.svd(learned, compute_uv=False), dtype=np.float64)

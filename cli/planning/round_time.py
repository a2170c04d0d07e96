"""The computation in a round that transfers changes, at the coordinator and at a site. Pure.

The constants are CPU seconds, fitted to `python -m benchmarks.round_cost` on a 2 GHz Xeon.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.system.threads import MAX_THREADS
from raflora.coordinator.aggregation.methods import make_method
from raflora.coordinator.aggregation.svd.iterated import is_large
from raflora.coordinator.config import CoordinatorConfig

_FLOPS = 40e9  # of one core in float32
_EIGH_FLOPS = 45  # times the cube of the stacked directions
_HALF_PASSES = 8


@dataclass(frozen=True)
class Cores:
    """The numbers of CPU cores."""

    coordinator: int = 2
    site: int = 8


@dataclass(frozen=True)
class Work:
    """CPU seconds, by whether more cores shorten them."""

    parallel: float
    serial: float

    def __add__(self, other: Work) -> Work:
        return Work(self.parallel + other.parallel, self.serial + other.serial)

    def __mul__(self, count: float) -> Work:
        return Work(self.parallel * count, self.serial * count)

    def seconds(self, workers: int) -> float:
        """Return the elapsed time with so many threads or processes."""
        return self.serial + self.parallel / workers


# At the coordinator, per value of the global adapter, and of an upload.
_MERGE = Work(90e-9, 10e-9)
_HASH = 19e-9  # the part of _MERGE that runs beside the jobs, but in one thread
_SUMMED_UPLOAD = Work(6e-9, 0.0)
_STACKED_UPLOAD = Work(19e-9, 0.0)
_MASKED_UPLOAD = Work(4e-9, 1.5e-9)
# At a site, per value of the global adapter, of its remainder, and of its slice.
_PATCH = Work(28e-9, 5e-9)
_REMAINDER = Work(28e-9, 2e-9)
_SLICE = Work(55e-9, 10e-9)
# Whatever the widths. These dominate a small model's round, and threads cannot share the interpreter's part.
_MERGED_MODULE = Work(0.0, 6.5e-3)
_UPLOADED_MODULE = Work(0.0, 1e-3)
_CODED_MODULE = Work(6e-3, 6e-3)
_ROUND = Work(0.0, 0.05)


def merge_seconds(config: CoordinatorConfig, spec: AdapterSpec, ranks: Sequence[int], cores: int) -> float:
    """Estimate the time from the last update to the next patch. `ranks` has one entry per update."""
    uploaded_directions = sum(ranks)
    rank = config.adapter.global_rank
    is_summed = make_method(config.aggregation.options).reads_only_sums
    upload = _MASKED_UPLOAD if config.aggregation.masked else _SUMMED_UPLOAD if is_summed else _STACKED_UPLOAD
    work = (_MERGE * rank + upload * uploaded_directions) * spec.per_rank
    work += Work(_svd_flops(spec, rank if is_summed else uploaded_directions, rank) / _FLOPS, 0.0)
    work += _ROUND + (_MERGED_MODULE + _UPLOADED_MODULE * len(ranks)) * len(spec.modules)
    workers = config.aggregation.processes or min(cores, MAX_THREADS)
    return max(work.seconds(workers), work.serial + _HASH * rank * spec.per_rank)


def coding_seconds(spec: AdapterSpec, *, rank: int, global_rank: int, cores: int) -> float:
    """Estimate the time in which a site applies a patch, builds its slice and remainder, and codes its change."""
    work = (_PATCH * global_rank + _REMAINDER * (global_rank - rank) + _SLICE * rank) * spec.per_rank
    work += _ROUND + _CODED_MODULE * len(spec.modules)
    return work.seconds(min(cores, MAX_THREADS))


def _svd_flops(spec: AdapterSpec, of_sites: int, rank: int) -> float:
    stacked = of_sites + 2 * rank  # with the last two global adapters
    total = 0.0
    for module in spec.modules:
        sides = module.out_features, module.in_features
        if is_large(of_sites, sides, rank):
            total += _HALF_PASSES * 2 * sum(sides) * stacked * rank
        else:
            total += sum(sides) * stacked * (stacked + 2 * rank) + _EIGH_FLOPS * min(stacked, *sides) ** 3
    return total

"""Statistics for operators on the global adapter's rank spectrum after a round.

All statistics derive from the singular values and the participants. This module knows nothing about factors or
aggregation methods.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

import numpy as np

from raflora.coordinator.aggregation.certificate import NO_ROUND_CERTIFICATE, RoundCertificate
from raflora.coordinator.aggregation.clipping import NO_CLIPPING, Clipping
from raflora.coordinator.aggregation.low_rank import Matrix

_MOST_OF_THE_ENERGY = 0.99


@dataclass(frozen=True)
class RankPartition:
    """The statistics of the rank indices from low (inclusive) to high (exclusive)."""

    low: int
    high: int
    energy_share: float
    contributors: int  # the number of clients in this round that own the partition
    effective_contributors: float  # 1 / sum of their squared weights; 0 if there are none


@dataclass(frozen=True)
class RoundReport:
    """The global adapter's spectrum after a round.

    At each index, the spectrum is the square root of the sum of the modules' squared singular values. For a method that
    decomposes, the energy below an index is thus what a client of that rank receives. For factor means it is an upper
    bound. If the energy is zero (nothing has been trained yet), all shares and ranks are 0.
    """

    partitions: tuple[RankPartition, ...]
    rho: float  # energy share within the smallest rank of the federation
    effective_rank: float  # exp of the entropy of the spectrum
    rank_99: int  # the smallest rank that holds 99 % of the energy
    energy: float  # sum of squared singular values over all modules
    energy_lost: float  # the fraction of the aggregated update's energy removed by truncation to the global rank
    norm: float  # the square root of the energy, which is the Frobenius norm over all modules
    # The algorithms and accuracy of the decompositions.
    certificate: RoundCertificate = NO_ROUND_CERTIFICATE
    clipping: Clipping = NO_CLIPPING
    lacks_cores: bool = False  # as in MaskedSum
    has_coarse_sum: bool = False  # see MaskedSum.is_coarse

    def to_json(self) -> dict[str, Any]:
        """Convert the report to plain numbers, lists and dicts."""
        return asdict(self)

    @classmethod
    def from_json(cls, content: Mapping[str, Any]) -> RoundReport:
        """Rebuild a report from the output of `to_json`."""
        partitions = tuple(RankPartition(**partition) for partition in content["partitions"])
        certificate = RoundCertificate(**content.get("certificate", {}))
        clipping = Clipping.from_json(content.get("clipping", {}))
        return cls(**{**content, "partitions": partitions, "certificate": certificate, "clipping": clipping})


@dataclass(frozen=True)
class Participation:
    """The information about a round's participants that a report needs."""

    ranks: tuple[int, ...]  # one per client of the round
    num_examples: tuple[int, ...]  # in the same order
    levels: tuple[int, ...]  # the distinct ranks in the whole federation
    teach_all: bool = False  # whether clients also train a core matrix, and so contribute to every index at any rank


def report_round(
    spectra: Collection[Matrix],
    energy_lost: float,
    participation: Participation,
    certificate: RoundCertificate = NO_ROUND_CERTIFICATE,
) -> RoundReport:
    """Build the report for an aggregated adapter, or for any other set of singular values.

    `spectra` holds each module's singular values in descending order. They may have any length: a method that changes
    the base model has more than the global rank. `energy_lost` is the absolute energy removed by truncation.
    """
    spectrum = spectrum_of(spectra)
    energies = spectrum**2
    energy = float(energies.sum())
    bounds = _bounds(participation, len(spectrum))
    partitions = tuple(
        _partition(low, high, energies, participation) for low, high in zip((0, *bounds), bounds, strict=False)
    )
    return RoundReport(
        partitions=partitions,
        rho=partitions[0].energy_share,
        effective_rank=_effective_rank(spectrum),
        rank_99=_rank_holding(_MOST_OF_THE_ENERGY, energies),
        energy=energy,
        energy_lost=energy_lost / (energy + energy_lost) if energy_lost > 0.0 else 0.0,
        norm=float(np.sqrt(energy)),
        certificate=certificate,
    )


def spectrum_of(spectra: Collection[Matrix]) -> Matrix:
    """Return the square root of the modules' summed squared singular values per index, up to the longest spectrum."""
    squares = np.zeros(max(len(singular_values) for singular_values in spectra))
    for singular_values in spectra:
        squares[: len(singular_values)] += singular_values**2
    return np.asarray(np.sqrt(squares))


def _bounds(participation: Participation, length: int) -> tuple[int, ...]:
    # Also cover a rank that an operator changed during the round, and the indices above every client's rank.
    levels: Iterable[int] = (*participation.levels, *participation.ranks, length)
    return tuple(sorted({min(level, length) for level in levels}))


def _partition(low: int, high: int, energies: Matrix, participation: Participation) -> RankPartition:
    pairs = zip(participation.ranks, participation.num_examples, strict=True)
    owners = [float(num_examples) for rank, num_examples in pairs if participation.teach_all or rank >= high]
    return RankPartition(
        low=low,
        high=high,
        energy_share=_share(float(energies[low:high].sum()), float(energies.sum())),
        contributors=len(owners),
        effective_contributors=_share(sum(owners) ** 2, sum(n * n for n in owners)),
    )


def _share(part: float, whole: float) -> float:
    return part / whole if whole > 0.0 else 0.0


def _effective_rank(spectrum: Matrix) -> float:
    live = spectrum[spectrum > 0.0]
    if len(live) == 0:
        return 0.0
    shares = live / live.sum()
    return float(np.exp(-np.sum(shares * np.log(shares))))


def _rank_holding(share: float, energies: Matrix) -> int:
    held = np.cumsum(energies)
    if held[-1] == 0.0:
        return 0
    return int(np.searchsorted(held, share * held[-1])) + 1

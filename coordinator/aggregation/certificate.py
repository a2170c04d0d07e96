"""Accuracy certificates for aggregated modules: the algorithm that was used and its measured error."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal

# In order: no decomposition; QR and SVD of the stack; Golub-Kahan iteration on the factors; SVD of the dense product.
SvdAlgorithm = Literal["none", "exact", "iteration", "dense"]


@dataclass(frozen=True)
class MergeCertificate:
    """The algorithm and accuracy of one module's decomposition."""

    way: SvdAlgorithm
    half_passes: int = 0  # multiplications by the stack or its transpose
    # ||W^T U - V S|| / S_r of the triplets before the last half pass, which can only improve them. It is 0 for a
    # direct LAPACK decomposition in float64.
    residual: float = 0.0
    captured: float = 1.0  # the fraction of the average's energy that fits in the global rank


NOTHING_DECOMPOSED = MergeCertificate("none")


@dataclass(frozen=True)
class RoundCertificate:
    """The worst values over a round's modules, and the number of modules per algorithm."""

    half_passes: int = 0
    residual: float = 0.0
    captured: float = 1.0
    exact: int = 0
    iterated: int = 0
    dense: int = 0


NO_ROUND_CERTIFICATE = RoundCertificate()


def worst_of(certificates: Iterable[MergeCertificate]) -> RoundCertificate:
    """Summarize the modules' certificates for the round's report."""
    listed = list(certificates)
    ways = [certificate.way for certificate in listed]
    return RoundCertificate(
        half_passes=max((certificate.half_passes for certificate in listed), default=0),
        residual=max((certificate.residual for certificate in listed), default=0.0),
        captured=min((certificate.captured for certificate in listed), default=1.0),
        exact=ways.count("exact"),
        iterated=ways.count("iteration"),
        dense=ways.count("dense"),
    )

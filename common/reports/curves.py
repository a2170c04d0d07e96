"""ROC and precision-recall curves of one class against the rest, and their areas, from score histograms.

The areas follow scikit-learn's `roc_auc_score` and `average_precision_score`, including for tied scores. One record of
a bin lies on each of its edges, and the others are taken to be spread evenly between them.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from raflora.common.reports.counts import Bin

_RESOLUTION = 0.02  # the distance between the points of a curve
_DENSITY_UNITS = 1 << 96  # densities are integers, so that they cancel exactly where a bin ends

type Point = tuple[float, float]


@dataclass(frozen=True)
class Curves:
    """How well a class's scores rank its own records above the others."""

    auroc: float
    pr_auc: float  # average precision
    roc: tuple[Point, ...]  # (1 - specificity, sensitivity)
    pr: tuple[Point, ...]  # (sensitivity, precision); each precision holds from the previous sensitivity on


def curves_of(positives: Sequence[Bin], negatives: Sequence[Bin]) -> Curves:
    """Return the curves for two histograms, neither of which is empty."""
    num_positive, num_negative = (sum(count for _, _, count in side) for side in (positives, negatives))
    found = false = ordered_pairs = precision_sum = 0.0
    roc = [(0.0, 0.0)]
    pr = list[Point]()
    for more_found, more_false, is_tie in _steps(positives, negatives):
        ordered_pairs += more_false * (found + more_found / 2)
        if more_found:
            hits, misses = (more_found, more_false) if is_tie else ((more_found + 1) / 2, more_false / 2)
            precision = (found + hits) / (found + hits + false + misses)
            precision_sum += more_found * precision
            point = ((found + more_found) / num_positive, precision)
            if len(pr) > 1 and point[0] - pr[-2][0] < _RESOLUTION:
                pr.pop()
            pr.append(point)
        found = found + more_found
        false = false + more_false
        point = (false / num_negative, found / num_positive)
        if len(roc) > 1 and sum(point) - sum(roc[-2]) < 2 * _RESOLUTION:
            roc.pop()
        roc.append(point)
    auroc = ordered_pairs / (num_positive * num_negative)
    pr_auc = precision_sum / num_positive
    return Curves(min(1.0, auroc), min(1.0, pr_auc), _rounded(roc), _rounded(pr))


def _steps(positives: Sequence[Bin], negatives: Sequence[Bin]) -> Iterator[tuple[float, float, bool]]:
    """Lower the threshold. Yield the positives and negatives that pass it, and whether they have the same score."""
    edges: dict[int, list[int]] = defaultdict(lambda: [0, 0, 0, 0])  # records here, then changes of density, by side
    for side, bins in enumerate((positives, negatives)):
        for low, high, count in bins:
            if low == high:
                edges[low][side] += count
                continue
            density = (count - 2) * _DENSITY_UNITS // (high - low)
            for score, change in ((high, density), (low, -density)):
                edges[score][side] += 1
                edges[score][2 + side] += change
    previous = positive_density = negative_density = 0
    for score in sorted(edges, reverse=True):
        if positive_density or negative_density:
            width = (previous - score) / _DENSITY_UNITS
            yield positive_density * width, negative_density * width, False
        positive, negative, positive_change, negative_change = edges[score]
        yield positive, negative, True
        positive_density = positive_density + positive_change
        negative_density = negative_density + negative_change
        previous = score


def _rounded(points: Sequence[Point]) -> tuple[Point, ...]:
    return tuple((round(x, 4), round(y, 4)) for x, y in points)

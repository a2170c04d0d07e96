"""The noised sums that a private federation asks for, and the layout of their values.

Each is a sum of one vector of length at most 1 per privacy unit, which is a record or a person. Such a sum does not
depend on how the units are divided among the sites.
"""

from dataclasses import dataclass
from enum import StrEnum

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.lora.head_statistics import OutputLayer

LENGTH_BINS = 48  # of the histogram of feature lengths that ends each of the head's sums
SLOPE_WEIGHT = 0.2  # of each of the two values that end a sum of gradients
MAX_LOG_SLOPE = 7.0


class Query(StrEnum):
    """What is summed. The values are on the wire and in ledgers."""

    MEAN = "mean"  # the features' directions
    MOMENTS = "moments"  # the outer products of the centered features' directions
    CLASSES = "classes"  # the whitened features' directions, by class
    GRADIENTS = "gradients"  # of the loss with respect to the core matrices
    TEST = "test"  # the right and wrong answers on the test split


HEAD_QUERIES = (Query.MEAN, Query.MOMENTS, Query.CLASSES)  # in the order in which they are asked


@dataclass(frozen=True)
class SumRequest:
    """The coordinator's request for one noised sum (raflora.v1.SumRequest)."""

    query: Query
    share: float  # of what is left of a site's budget, measured in 1 / noise^2
    whitening: bytes = b""  # what the head's earlier sums have shown (head_sums.py)


def matrix_shape(query: Query, layer: OutputLayer) -> tuple[int, int]:
    """Return the shape of the matrix in one of the head's sums. The last column of the class sums holds the counts."""
    width = layer.num_features
    if query is not Query.CLASSES:
        return 1 if query is Query.MEAN else width, width
    return 2 * layer.num_targets + 1 if layer.num_targets else layer.num_classes, width + 1


def head_size(query: Query, layer: OutputLayer) -> int:
    """Return the number of values in one of the head's sums."""
    rows, columns = matrix_shape(query, layer)
    return rows * columns + LENGTH_BINS


def gradient_size(spec: AdapterSpec, rank: int) -> int:
    """Return the number of values in a sum of gradients: the core matrices in the order of the modules, and two more.

    These are the sum of the logarithms of the units' slopes, and their number. A slope is the length of a unit's
    gradient over its probability of a wrong answer. It differs a hundredfold between models, so the step follows it.
    """
    return len(spec.modules) * rank * rank + 2

"""Changes as 16-bit words, whose sums wrap around by themselves as masks need it.

An entry moves by at most about learning rate x steps in a round, so the range is known before anybody trains. A change
is cut to it before it is weighted, and the weights of a sum are 1 together: an honest sum never leaves the range.
"""

from math import ceil, sqrt
from typing import TypeAlias

import numpy as np
from numpy.typing import NDArray

Words: TypeAlias = NDArray[np.uint16]
Numbers: TypeAlias = NDArray[np.float64]

WORD_BYTES = 2
MAX_MEMBERS = 4096  # of one sum: each costs a step of the range for its rounding
_LARGEST = 2**15  # of a signed word
_SLACK = 2.0  # times learning rate x steps: the largest change seen of AdamW is 1.01


def limit_of(learning_rate: float, steps: int) -> float:
    """The largest change of a number that a round's sum can hold, but for lora_B, which has its scaling besides."""
    return _SLACK * learning_rate * steps


def usual_change(learning_rate: float, steps: int) -> float:
    """The root mean square of what a training changes: numbers wander, so they go as far as the root of the steps."""
    return learning_rate * sqrt(steps)


def steps_of(num_examples: int, *, local_steps: int, local_epochs: float, batch_size: int) -> int:
    """The optimizer steps that a plan means to a site with so many examples."""
    return local_steps or ceil(ceil(num_examples / batch_size) * local_epochs)


def to_words(changes: Numbers, weight: float, *, limit: float, members: int) -> Words:
    """`weight` times the changes, each cut to `limit`, for a sum of so many members."""
    steps = np.clip(changes, -limit, limit) * (weight * (_LARGEST - members) / limit)
    return np.rint(steps).astype(np.int16).view(np.uint16)


def from_words(words: Words, *, limit: float, members: int) -> Numbers:
    """What such words stand for; of a sum of them the sum."""
    signed: Numbers = words.view(np.int16).astype(np.float64)
    return signed * (limit / (_LARGEST - members))

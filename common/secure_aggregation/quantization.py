"""Quantization of changes to 16-bit words, whose overflow provides the modular arithmetic that masking needs.

A parameter moves by at most about learning rate x steps in a round, so the range is known before training starts.
Each change is clipped to this range before it is weighted, and the weights sum to 1, so an honest sum stays in range.
"""

from hashlib import shake_128
from math import ceil, sqrt
from typing import Any

import numpy as np
from numpy.typing import NDArray

type Words = NDArray[np.unsignedinteger[Any]]
type Numbers = NDArray[np.float64]

WORD_BYTES = 2
MAX_MEMBERS = 4096  # per sum; each member's rounding error takes one quantization step off the range
_LARGEST = 2**15  # the largest magnitude of a signed word
_SLACK = 2.0  # in multiples of learning rate x steps; the largest change observed with AdamW is 1.01


def limit_of(learning_rate: float, steps: int) -> float:
    """Return the largest parameter change that a round's sum can represent. For lora_B, multiply by the scaling."""
    return _SLACK * learning_rate * steps


def usual_change(learning_rate: float, steps: int) -> float:
    """Estimate the root mean square change of a training run. Like a random walk, it grows with sqrt(steps)."""
    return learning_rate * sqrt(steps)


def steps_of(num_examples: int, *, local_steps: int, local_epochs: float, batch_size: int) -> int:
    """Return the number of optimizer steps that a plan implies for a site with `num_examples` examples."""
    return local_steps or ceil(ceil(num_examples / batch_size) * local_epochs)


def to_words(changes: Numbers, weight: float, *, limit: float, members: int, dither: str = "") -> Words:
    """Clip the changes to `limit`, multiply them by `weight` and quantize them for a sum of `members` vectors.

    With `dither`, which seeds it, rounding is stochastic, so that a change below half a step still counts on average.
    """
    steps = np.clip(changes, -limit, limit) * (weight * (_LARGEST - members) / limit)
    if dither:
        steps += (np.frombuffer(shake_128(dither.encode()).digest(len(steps)), np.uint8) - 127.5) / 256
    return np.rint(steps).astype(np.int16).view(np.uint16)


def from_words(words: Words, *, limit: float, members: int) -> Numbers:
    """Dequantize words. A sum of words yields the sum of the values that they represent."""
    signed: Numbers = words.view(np.int16).astype(np.float64)
    return signed * (limit / (_LARGEST - members))

"""Controls for round_cost.py: the CPU time of the library calls that the formats require, with nothing around them."""

import hashlib
import time
from collections import defaultdict
from collections.abc import Callable
from itertools import cycle

import numpy as np

from raflora.common.lora.adapter import AdapterSpec
from raflora.common.system.threads import single_threaded_blas


class LibraryCalls:
    """Samples from the time of a measurement, because the speed of a shared core changes from minute to minute."""

    def __init__(self, spec: AdapterSpec, rank: int) -> None:
        self._widths = cycle([width for each in spec.modules for width in (each.in_features, each.out_features)])
        self._rank = rank
        self._sampled_width = 0
        self._total_width = spec.per_rank
        self._seconds = defaultdict[str, float](float)

    def sample(self) -> None:
        """Time each call on the next factor."""
        rows = np.ones((self._rank, next(self._widths)), np.float32)
        square = np.eye(self._rank, dtype=np.float32)
        calls: dict[str, Callable[[], object]] = {
            "SHA-256": lambda: hashlib.sha256(rows.data).digest(),
            "FFT": lambda: np.fft.rfft(rows, norm="ortho"),
            "product": lambda: square @ rows,
        }
        self._sampled_width += rows.shape[1]
        with single_threaded_blas():
            for name, call in calls.items():
                started = time.thread_time()
                call()
                self._seconds[name] += time.thread_time() - started

    def seconds(self) -> dict[str, float]:
        """Return each call's CPU seconds for the whole adapter in float32."""
        return {name: seconds * self._total_width / self._sampled_width for name, seconds in self._seconds.items()}

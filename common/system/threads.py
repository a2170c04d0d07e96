"""An ordered map in threads, for NumPy work whose result must not depend on their number."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import TypeVar

from raflora.common.system.blas import single_threaded_blas
from raflora.common.system.cores import usable_cores

MAX_THREADS = 8  # each holds one layer's matrices, and all share the GIL between NumPy's calls
_MIN_VALUES = 1 << 15  # per item; smaller ones spend their time in Python

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")


def num_threads() -> int:
    """Return the number of threads that this process can keep busy."""
    return min(MAX_THREADS, usable_cores())


def in_threads(function: Callable[[_Item], _Result], items: Iterable[_Item], *, num_values: int) -> Iterator[_Result]:
    """Yield the results in order, with few of them in memory. `num_values` is the size of all items together."""

    def compute(item: _Item) -> _Result:
        with single_threaded_blas():
            return function(item)

    listed = list(items)
    if num_values < _MIN_VALUES * len(listed):
        yield from map(compute, listed)
        return
    pending = deque[Future[_Result]]()
    with ThreadPoolExecutor(num_threads(), thread_name_prefix="layer") as pool:
        for item in listed:
            pending.append(pool.submit(compute, item))
            if len(pending) > 2 * num_threads():
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()

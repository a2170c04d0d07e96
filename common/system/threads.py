"""Threads for NumPy work whose result must not depend on their number: an ordered map, and a limit for BLAS."""

import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import cache
from typing import Any

from threadpoolctl import ThreadpoolController

from raflora.common.system.resource_limits import usable_cores

MAX_THREADS = 8  # each holds one layer's matrices, and all share the GIL between NumPy's calls
_MIN_VALUES = 1 << 15  # per item; smaller ones spend their time in Python

_controller = cache(ThreadpoolController)  # creating one inspects every loaded library
_lock = threading.Lock()
_limits: list[Any] = []  # one entry per thread inside; the first has the original limit
_thread = threading.local()


def num_threads() -> int:
    """Return the number of threads that this process can keep busy."""
    return min(MAX_THREADS, usable_cores())


def in_threads[Item, Result](
    function: Callable[[Item], Result], items: Iterable[Item], *, num_values: int
) -> Iterator[Result]:
    """Yield the results in order, with few of them in memory. `num_values` is the size of all items together."""

    def compute(item: Item) -> Result:
        with single_threaded_blas():
            return function(item)

    listed = list(items)
    if num_values < _MIN_VALUES * len(listed):
        yield from map(compute, listed)
        return
    pending = deque[Future[Result]]()
    with ThreadPoolExecutor(num_threads(), thread_name_prefix="layer") as pool:
        for item in listed:
            pending.append(pool.submit(compute, item))
            if len(pending) > 2 * num_threads():
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()


@contextmanager
def single_threaded_blas() -> Iterator[None]:
    """Limit BLAS to one thread. The limit is that of the process, so it lasts until the last thread has left."""
    if getattr(_thread, "is_limited", False):  # setting the limit takes longer than a small layer's products
        yield
        return
    with _lock:
        _limits.append(_controller().limit(limits=1, user_api="blas"))  # with OpenMP, each thread must set it
    _thread.is_limited = True
    try:
        yield
    finally:
        _thread.is_limited = False
        with _lock:
            limit = _limits.pop()
            if not _limits:
                limit.restore_original_limits()

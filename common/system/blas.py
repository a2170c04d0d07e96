"""A thread limit for NumPy's BLAS, whose results can depend on the number of threads."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import numpy as np  # noqa: F401 - loads the library that the controller must find
from threadpoolctl import ThreadpoolController

_controller = cache(ThreadpoolController)  # creating one inspects every loaded library

_lock = threading.Lock()
_limits: list[Any] = []  # one entry per thread inside; the first has the original limit
_thread = threading.local()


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

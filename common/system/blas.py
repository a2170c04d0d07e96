"""A thread limit for NumPy's BLAS, whose results can depend on the number of threads."""

from contextlib import AbstractContextManager
from functools import cache
from typing import Any

import numpy as np  # noqa: F401 - loads the library that the controller must find
from threadpoolctl import ThreadpoolController

_controller = cache(ThreadpoolController)  # creating one inspects every loaded library


def single_threaded_blas() -> AbstractContextManager[Any]:
    """Limit BLAS to one thread within the context."""
    limited: AbstractContextManager[Any] = _controller().limit(limits=1, user_api="blas")
    return limited

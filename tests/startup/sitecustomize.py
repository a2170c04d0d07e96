"""Spares the tests' Python processes most garbage collection. conftest.py puts this folder on their PYTHONPATH.

Most of them do little but import libraries, and the collector would take a third of that time.
"""

import atexit
import gc
import os
import sys


def _skip_final_collection() -> None:
    """As in common/system/memory.py, which some of these processes cannot import."""
    gc.freeze()
    if "triton" in sys.modules:
        os.dup2(os.open(os.devnull, os.O_WRONLY), 2)


gc.set_threshold(50_000)
atexit.register(_skip_final_collection)

# A test's trainer is started by its module's name, also when no fork server takes it.
sys.path.append(os.path.dirname(os.path.dirname(__file__)))

"""Spares the tests' Python processes most garbage collection. conftest.py puts this folder on their PYTHONPATH.

Most of them do little but import libraries, and the collector would take a third of that time.
"""

import atexit
import gc

gc.set_threshold(50_000)
atexit.register(gc.freeze)  # the interpreter collects several times as it exits

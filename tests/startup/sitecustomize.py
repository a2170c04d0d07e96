"""Spares the tests' Python processes most garbage collection. conftest.py puts this folder on their PYTHONPATH.

Most of them do little but import libraries, and the collector would take a third of that time.
"""

import atexit
import gc
import os
import sys

gc.set_threshold(50_000)
atexit.register(gc.freeze)  # the interpreter collects several times as it exits

# A test's trainer is started by its module's name, also when no fork server takes it.
sys.path.append(os.path.dirname(os.path.dirname(__file__)))

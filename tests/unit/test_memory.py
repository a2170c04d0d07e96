"""What a process decides about its own memory, in a process of its own: it cannot be taken back."""

import subprocess
import sys

_PROGRAM = """
import gc, weakref
from raflora.common.system.memory import freeze_imports

class Node:
    pass

leave_imports_alone()
assert gc.get_freeze_count() > 1000, gc.get_freeze_count()
assert len(gc.get_objects()) < 1000, len(gc.get_objects())
node = Node()
node.itself, gone = node, weakref.ref(node)
del node
gc.collect()
assert gone() is None
"""


def test_the_collector_looks_at_what_came_later_only() -> None:
    subprocess.run([sys.executable, "-c", _PROGRAM], check=True, timeout=60)

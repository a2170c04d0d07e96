"""`freeze_imports`, tested in a subprocess because its effect on the garbage collector is permanent."""

import subprocess
import sys

_PROGRAM = """
import gc, weakref
from raflora.common.system.memory import freeze_imports

class Node:
    pass

freeze_imports()
assert gc.get_freeze_count() > 1000, gc.get_freeze_count()
assert len(gc.get_objects()) < 1000, len(gc.get_objects())
node = Node()
node.itself, gone = node, weakref.ref(node)
del node
gc.collect()
assert gone() is None
"""


def test_the_garbage_collector_tracks_only_objects_created_after_the_freeze() -> None:
    subprocess.run([sys.executable, "-c", _PROGRAM], check=True, timeout=60)

"""A Ray cluster whose nodes are all on this machine and listen on its loopback address alone.

Import this before anything that imports ray, which reads these variables only then.
"""

import atexit
import os
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import pytest

from benchmarks.common.ray_home import ray_home

# By the second, which Ray means for laptops, 127.0.0.1 stays what it is; else Ray puts the host's address there.
# By the third, workers get as much of a busy machine as everybody else; else next to nothing.
os.environ |= {
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    "RAY_worker_niceness": "0",
}
ray = pytest.importorskip("ray")
assert not ray._private.ray_constants.ENABLE_RAY_CLUSTER, (
    "ray was imported before, and would leave the loopback address"
)

_HOME = TemporaryDirectory(prefix="raflora-ray-")  # one for all clusters: a process reads its token once
atexit.register(_HOME.cleanup)
_NODE = {
    "num_cpus": 1,
    "node_ip_address": "127.0.0.1",
    "object_store_memory": 100_000_000,
    "include_dashboard": False,
}


@contextmanager
def two_nodes() -> Generator[tuple[Any, Any]]:
    """The cluster, and the node of it that may die: a driver is on the other one."""
    from ray.cluster_utils import Cluster  # noqa: PLC0415

    with patch.dict(os.environ, ray_home(Path(_HOME.name))):
        cluster = Cluster(initialize_head=True, head_node_args=_NODE)
        try:
            yield cluster, cluster.add_node(**_NODE)
        finally:
            ray.shutdown()
            cluster.shutdown()

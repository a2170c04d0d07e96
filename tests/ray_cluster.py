"""A Ray cluster whose nodes all run on this machine and listen only on the loopback address.

Import this module before anything that imports ray, which reads these variables at import time.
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

# The second variable, meant for laptops, stops Ray from replacing 127.0.0.1 with the host's address.
# The third gives Ray's workers normal priority; otherwise they get almost no CPU time on a busy machine.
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
    """Yield the cluster and the node that a test may kill. The driver runs on the other node."""
    from ray.cluster_utils import Cluster  # noqa: PLC0415

    with patch.dict(os.environ, ray_home(Path(_HOME.name))):
        cluster = Cluster(initialize_head=True, head_node_args=_NODE)
        try:
            yield cluster, cluster.add_node(**_NODE)
        finally:
            ray.shutdown()
            cluster.shutdown()

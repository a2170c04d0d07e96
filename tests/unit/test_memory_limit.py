"""A container's memory limit, from the files of both versions of control groups, and allocations beyond it."""

import resource
import sys

import numpy as np
import pytest

from raflora.common.system import resource_limits
from raflora.common.system.resource_limits import container_free_bytes, host_memory_bytes, machine_memory_bytes
from raflora.worker.trainer.out_of_memory import MicroBatch, OutOfMemory

MIB = 1 << 20
V2 = {"memory.max": 1000 * MIB, "memory.current": 700 * MIB, "memory.stat": f"anon 1\ninactive_file {200 * MIB}\n"}
V1 = {
    "memory/memory.limit_in_bytes": 1000 * MIB,
    "memory/memory.usage_in_bytes": 700 * MIB,
    "memory/memory.stat": f"active_file 7\ntotal_active_file {50 * MIB}\ntotal_inactive_file {150 * MIB}\n",
}
HIDDEN_PARENT = {
    "memory/memory.limit_in_bytes": 1 << 62,
    "memory/memory.stat": f"hierarchical_memory_limit {1000 * MIB}\n{V1['memory/memory.stat']}",
}


@pytest.fixture
def container(tmp_path, monkeypatch):
    def enter(membership, files):
        contents = {"proc/self/cgroup": membership} | {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
        for name, text in contents.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(str(text))
        monkeypatch.setattr(resource_limits, "ROOT", tmp_path)

    return enter


@pytest.mark.parametrize(
    ("membership", "files"),
    [
        ("0::/", V2),
        ("0::/pod/worker", {f"pod/{name}": text for name, text in V2.items()} | {"pod/worker/memory.max": "max"}),
        ("4:memory:/docker/1f\n0::/", V1),
        ("0::/", V2 | {"memory.max": 2000 * MIB, "memory.high": 1000 * MIB}),
        ("4:memory:/", V1 | HIDDEN_PARENT),
    ],
)
def test_the_limit_counts_and_the_file_cache_is_free(container, membership, files):
    container(membership, files)
    assert (host_memory_bytes(), container_free_bytes()) == (1000 * MIB, 400 * MIB)


@pytest.mark.parametrize(
    ("membership", "files"),
    [("0::/", {"memory.max": "max"}), ("4:memory:/", {"memory/memory.limit_in_bytes": 1 << 62}), ("unreadable", {})],
)
def test_without_a_limit_the_machine_counts(container, membership, files):
    container(membership, files)
    assert (host_memory_bytes(), container_free_bytes()) == (machine_memory_bytes(), None)


@pytest.mark.skipif(sys.platform != "linux", reason="uses Linux memory limits")
def test_a_cpu_halves_its_micro_batch_before_the_container_is_killed(container):
    container("0::/", V2)
    before = resource.getrlimit(resource.RLIMIT_DATA)

    def fitting(example_bytes, device):
        def work(size):
            return np.empty(size * example_bytes, np.uint8).size

        return MicroBatch().fit(work, batch_size=8, doing="training", device=device)[1]

    assert (fitting(150 * MIB, "cpu"), fitting(150 * MIB, "cuda:0")) == (2, 8)
    with pytest.raises(OutOfMemory, match=r"0\.4 GiB free under the container's memory limit"):
        fitting(900 * MIB, "cpu")
    assert resource.getrlimit(resource.RLIMIT_DATA) == before

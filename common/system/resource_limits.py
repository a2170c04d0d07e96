"""The main memory and the CPU cores that this process may use, which in a container can be far below the machine's."""

import os
import re
import resource
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from math import ceil, inf
from pathlib import Path, PurePosixPath

ROOT = Path("/")  # of the control groups' files
_MAX_RESERVE_BYTES = 256 << 20  # for the libraries' code and the container's other processes
_RESERVE_SHARE = 0.1  # of a small limit
# The files of the limit and of the usage, and the prefix in memory.stat, for cgroup v2 and v1.
_FILES = (
    ("memory.max", "memory.current", ""),
    ("memory.high", "memory.current", ""),  # above it, a process is throttled
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
    ("memory.stat", "memory.usage_in_bytes", "total_"),  # the only place for the limit of a hidden parent
)
_LIMIT = re.compile(r"^(?:hierarchical_memory_limit )?(\d+)$", re.MULTILINE)


@dataclass(frozen=True)
class _Limit:
    total_bytes: int
    used_bytes: int  # without the file cache, which the kernel drops before it kills a process

    @property
    def free_bytes(self) -> int:
        reserve = min(_MAX_RESERVE_BYTES, int(_RESERVE_SHARE * self.total_bytes))
        return max(0, self.total_bytes - self.used_bytes - reserve)


def machine_memory_bytes() -> int:
    """Return the machine's total main memory."""
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def host_memory_bytes() -> int:
    """Return the machine's total main memory, or the container's limit if that is smaller."""
    return min((limit.total_bytes for limit in _limits()), default=machine_memory_bytes())


def container_free_bytes() -> int | None:
    """Return how much more the container's processes may take, less a reserve, or None if it has no limit."""
    return min((limit.free_bytes for limit in _limits()), default=None)


@contextmanager
def within_container_limit(mapped_bytes: int = 0) -> Iterator[None]:
    """Make an allocation fail within the context if it would exceed the container's limit.

    The kernel would grant it and then kill the process, and Kubernetes the whole container. `mapped_bytes` allows for
    files that are mapped into memory, which count as allocated but can be dropped.
    """
    free = container_free_bytes()
    allocated = _allocated_bytes() if free is not None else 0
    if free is None or not allocated:
        yield
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_DATA)
    wanted = allocated + free + mapped_bytes
    resource.setrlimit(resource.RLIMIT_DATA, (wanted if soft == resource.RLIM_INFINITY else min(soft, wanted), hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, (soft, hard))


def usable_cores() -> int:
    """Return the cores of the process's affinity, or its CPU quota rounded up if that is smaller."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return ceil(min(cores or 1, cpu_quota(Path("/"))))


@cache
def cpu_quota(root: Path) -> float:
    """Return the smallest quota, in cores, of the process's control groups and their parents. Infinite if none."""
    quotas = [inf]
    with suppress(OSError, ValueError):
        quotas.extend(map(_quota_in, control_groups(root, "cpu")))
    return min(quotas)


def control_groups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the process's groups for a controller, such as "cpu", and their parents. Raises OSError or ValueError.

    Linux keeps a container's limits in their folders.
    """
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers or controller in controllers.split(","):  # cgroup v2 names no controller
            mount = root / "sys/fs/cgroup" / (controller if controllers else "")
            group = PurePosixPath(name.lstrip("/"))
            yield from (mount / each for each in (group, *group.parents))


def _limits() -> list[_Limit]:
    found = []
    with suppress(OSError, ValueError):
        for group in control_groups(ROOT, "memory"):
            for limit_file, usage_file, prefix in _FILES:
                with suppress(OSError):  # "max" stands for no limit, as does a huge number
                    limit = _LIMIT.search((group / limit_file).read_text())
                    if limit and 0 < int(limit[1]) < machine_memory_bytes():
                        found.append(_Limit(int(limit[1]), _used_bytes(group, usage_file, prefix)))
    return found


def _used_bytes(group: Path, usage_file: str, prefix: str) -> int:
    with suppress(OSError, ValueError):
        cached = re.findall(rf"^{prefix}(?:in)?active_file (\d+)$", (group / "memory.stat").read_text(), re.MULTILINE)
        return int((group / usage_file).read_text()) - sum(map(int, cached))
    return 0


def _allocated_bytes() -> int:
    """Return what counts against RLIMIT_DATA, or 0 if the system does not say."""
    with suppress(OSError):
        if found := re.search(rb"^VmData:\s+(\d+) kB", Path("/proc/self/status").read_bytes(), re.MULTILINE):
            return int(found[1]) << 10
    return 0


def _quota_in(group: Path) -> float:
    for files in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        with suppress(OSError, ValueError):  # "max" and -1 stand for no quota
            quota, period = (int(word) for file in files for word in (group / file).read_text().split())
            if quota > 0 and period > 0:
                return quota / period
    return inf

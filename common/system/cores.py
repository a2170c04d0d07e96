"""The number of CPU cores that this process may use, which in a container can be far below the host's."""

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from math import ceil, inf
from pathlib import Path, PurePosixPath


def usable_cores() -> int:
    """Return the cores of the process's affinity, or its CPU quota rounded up if that is smaller."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    return ceil(min(cores or 1, cpu_quota(Path("/"))))


@cache
def cpu_quota(root: Path) -> float:
    """Return the smallest quota, in cores, of the process's control groups and their parents. Infinite if none."""
    quotas = [inf]
    with suppress(OSError, ValueError):
        quotas.extend(map(_quota_in, _groups(root)))
    return min(quotas)


def _groups(root: Path) -> Iterator[Path]:
    for line in (root / "proc/self/cgroup").read_text().splitlines():
        _, controllers, name = line.split(":", 2)
        if not controllers or "cpu" in controllers.split(","):  # cgroup v2 names no controller
            mount = root / "sys/fs/cgroup" / ("cpu" if controllers else "")
            group = PurePosixPath(name.lstrip("/"))
            yield from (mount / each for each in (group, *group.parents))


def _quota_in(group: Path) -> float:
    for files in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        with suppress(OSError, ValueError):  # "max" and -1 stand for no quota
            quota, period = (int(word) for file in files for word in (group / file).read_text().split())
            if quota > 0 and period > 0:
                return quota / period
    return inf

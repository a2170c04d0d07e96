"""The number of CPU cores that this process may use, which in a container can be far below the host's."""

import os
from contextlib import suppress
from functools import cache
from math import ceil, inf
from pathlib import Path

from raflora.common.system.control_groups import control_groups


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


def _quota_in(group: Path) -> float:
    for files in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
        with suppress(OSError, ValueError):  # "max" and -1 stand for no quota
            quota, period = (int(word) for file in files for word in (group / file).read_text().split())
            if quota > 0 and period > 0:
                return quota / period
    return inf

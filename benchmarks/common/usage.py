"""Resource usage of a process, read from /proc. Linux only, without dependencies."""

import asyncio
import os
from collections.abc import Awaitable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from benchmarks.common.turns import Stopwatch, Turn

MIB = float(1 << 20)
_TICKS = os.sysconf("SC_CLK_TCK")
_SAMPLE_SECONDS = 0.1


@dataclass(frozen=True)
class Usage:
    """A snapshot of one process's resource usage."""

    rss_bytes: int  # resident: private memory and mapped files
    anonymous_bytes: int  # the private part of rss_bytes
    peak_bytes: int  # the largest rss since the last forget_peak
    handles: int  # open file descriptors
    threads: int
    cpu_seconds: float  # user and system
    helpers_bytes: int  # resident in all processes that it started, together


def usage_of(pid: int) -> Usage:
    """Read a snapshot. Raises FileNotFoundError or ProcessLookupError if the process has exited."""
    status = _status(pid)
    return Usage(
        rss_bytes=_bytes(status, "VmRSS"),
        anonymous_bytes=_bytes(status, "RssAnon"),
        peak_bytes=_bytes(status, "VmHWM"),
        handles=len(os.listdir(f"/proc/{pid}/fd")),
        threads=int(status["Threads"]),
        cpu_seconds=sum(_ticks(pid)[:2]) / _TICKS,
        helpers_bytes=sum(_resident(children_of(pid))),
    )


def forget_peak(pid: int) -> None:
    """Reset the kernel's peak memory counter of the process."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")


def children_of(pid: int) -> list[int]:
    """List the running descendants of the process."""
    found: list[int] = []
    for thread in Path(f"/proc/{pid}/task").glob("*/children"):
        with suppress(OSError):
            found += [int(child) for child in thread.read_text().split()]
    return found + [grandchild for child in found for grandchild in children_of(child)]


def tree_cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process and all of its descendants, including finished ones."""
    ticks = 0
    for one in (pid, *children_of(pid)):
        with suppress(OSError):
            ticks += sum(_ticks(one))
    return ticks / _TICKS


def main_thread_cpu_seconds(pid: int) -> float:
    """Return the user and system time of a process's first thread."""
    return sum(_ticks(f"{pid}/task/{pid}")[:2]) / _TICKS


@dataclass(frozen=True)
class Observed:
    """The resource usage of another process during a piece of work."""

    before: Usage
    seen: Sequence[Usage]  # ten samples per second
    after: Usage
    own: Turn  # of this process
    tree_seconds: float  # CPU time including descendants

    @property
    def growth_mib(self) -> float:
        """The peak resident memory minus the resident memory before the work."""
        return (self.after.peak_bytes - self.before.rss_bytes) / MIB

    @property
    def cpu_seconds(self) -> float:
        """The CPU time of the process without its children."""
        return self.after.cpu_seconds - self.before.cpu_seconds


async def observed[Answer](pid: int, work: Awaitable[Answer]) -> tuple[Observed, Answer]:
    """Run the work while sampling the process, and return the usage and the result. The peak is reset first."""
    before = usage_of(pid)
    tree_seconds = tree_cpu_seconds(pid)
    watch = Stopwatch()
    forget_peak(pid)
    seen = [before]
    looking = asyncio.create_task(_look(pid, seen))
    try:
        answer = await work
    finally:
        looking.cancel()
    own = watch.turn()
    return Observed(before, seen, usage_of(pid), own, tree_cpu_seconds(pid) - tree_seconds), answer


async def _look(pid: int, seen: list[Usage]) -> None:
    with suppress(OSError):  # it may end meanwhile
        while True:
            await asyncio.sleep(_SAMPLE_SECONDS)
            seen.append(usage_of(pid))


def _ticks(pid: int | str) -> list[int]:
    """User and system time, its own and that of its children that have ended."""
    return [int(field) for field in Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:15]]


def _resident(pids: list[int]) -> Iterator[int]:
    for pid in pids:
        with suppress(OSError, KeyError):  # it may have ended meanwhile
            yield _bytes(_status(pid), "VmRSS")


def _status(pid: int) -> dict[str, str]:
    pairs = (line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    return {name: value.strip() for name, value in pairs}


def _bytes(status: dict[str, str], name: str) -> int:
    return int(status[name].removesuffix("kB")) * 1024

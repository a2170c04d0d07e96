"""Process management on Unix: signals to child processes, shared SIGTERM handling and the open file limit.

Each child process leads its own session, so it can be killed together with its descendants. A process has only one
SIGTERM handler, so this module dispatches the signal to every component that needs to shut down.
"""

import asyncio
import ctypes
import os
import resource
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

RESERVE = 128  # descriptors for the journal, blobs, registry, helper processes and logs; peers cannot use them up
MAX_CONNECTIONS = 10_000  # applies however many descriptors are available, because each connection also costs memory
_SYS_PIDFD_OPEN = 434  # on x86 and Arm

_to_end: list[Callable[[], object]] = []  # the callbacks to run on SIGTERM


def signal_all(leader: int, kind: signal.Signals = signal.SIGKILL) -> None:
    """Send a signal to the child with pid `leader` and all its descendants. They may have exited already."""
    with suppress(ProcessLookupError):
        os.killpg(leader, kind)


def open_pidfd(pid: int) -> int:
    """Return a descriptor that is readable once the process has exited. uv's and conda's Pythons lack os.pidfd_open."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


def describe_exit(status: int) -> str:
    """Describe a child's unexpected exit, as a phrase that follows the child's name in a message."""
    if status >= 0:
        return f"ended with exit code {status}"
    hint = " (often because the system ran out of memory)" if -status == signal.SIGKILL else ""
    return f"was ended by signal {signal.Signals(-status).name}{hint}"


@contextmanager
def on_sigterm(end: Callable[[], object]) -> Iterator[None]:
    """Call `end` if SIGTERM arrives while the block runs. The signal does not stop anything else."""
    loop = asyncio.get_running_loop()
    _to_end.append(end)
    loop.add_signal_handler(signal.SIGTERM, _end_all)
    try:
        yield
    finally:
        _to_end.remove(end)
        if not _to_end:
            loop.remove_signal_handler(signal.SIGTERM)


def _end_all() -> None:
    for end in tuple(_to_end):
        end()


def raise_limit() -> None:
    """Raise the open file limit to the hard limit. The common default of 1,024 would allow only 448 workers."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # some systems report "unlimited" but enforce a finite limit
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def most_connections() -> int:
    """Return the connection limit that leaves one file descriptor per connection plus the reserve."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return MAX_CONNECTIONS
    return min(MAX_CONNECTIONS, max(1, (soft - RESERVE) // 2))

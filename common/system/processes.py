"""What our child processes have in common: each leads a session, so that what it starts can be ended with it."""

import asyncio
import os
import resource
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

_to_end: list[Callable[[], object]] = []
RESERVE = 128  # for the journal, blobs, the registry, helper processes, logs: no stranger can take these
MAX_CONNECTIONS = 10_000  # however many descriptors there are: each costs memory too


def signal_all(leader: int, kind: signal.Signals = signal.SIGKILL) -> None:
    """To a child, by its number, and to all that it started; they may be gone."""
    with suppress(ProcessLookupError):
        os.killpg(leader, kind)


def how_it_ended(status: int) -> str:
    """The end of a sentence about a child that nobody meant to end."""
    if status >= 0:
        return f"ended with exit code {status}"
    hint = " (often the system, short of memory)" if -status == signal.SIGKILL else ""
    return f"was ended by signal {signal.Signals(-status).name}{hint}"


@contextmanager
def ended_by_sigterm(end: Callable[[], object]) -> Iterator[None]:
    """Calls `end` when SIGTERM comes while the block runs; nothing else ends by itself."""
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
    """As many as the system allows; 1,024, where most systems begin, would be 448 workers."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # a system may say "unlimited" and mean a number of its own
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def most_connections() -> int:
    """Connections that may be open at once, so that each can move a file too and the reserve stays free."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return MAX_CONNECTIONS
    return min(MAX_CONNECTIONS, max(1, (soft - RESERVE) // 2))

"""Notification of state changes. Observers wake on every change, and a client only on changes that affect it.

A round of 2,000 clients makes 4,000 changes. Waking every open poll on each of them would take millions of wake-ups.
This module does not read the state: the engine reports which clients a change affects.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable

_ANY = ""  # not a valid client ID; waiters under this key wake on every change


class ChangeNotifier:
    """A version counter for the state that callers can wait on. Use it from one event loop only."""

    def __init__(self) -> None:
        self.version = 0
        self.is_over = False  # the engine is shutting down
        self._latest_version: dict[str, int] = {}  # client ID -> the latest version that affects the client
        self._latest_broadcast = 0
        self._waiting: defaultdict[str, set[asyncio.Event]] = defaultdict(set)

    def announce(self, client_ids: Iterable[str], *, is_for_all: bool) -> None:
        """Increment the version and wake the given clients, or all clients, and then the observers."""
        self.version += 1
        # Wake clients first, so that the observers' work does not delay their tasks.
        if is_for_all:
            self._latest_broadcast = self.version
            self._wake([*(name for name in self._waiting if name != _ANY), _ANY])
        else:
            concerned = set(client_ids)
            self._latest_version.update(dict.fromkeys(concerned, self.version))
            self._wake([*concerned, _ANY])

    def end(self) -> None:
        """End all current and future waits, so that a graceful shutdown does not wait for the longest poll."""
        self.is_over = True
        self._wake(list(self._waiting))

    async def wait(self, version: int, timeout_seconds: float) -> int:
        """Wait until the version is newer than `version`, or until the timeout, and return the current version."""
        if self.version == version:
            await self._sleep(_ANY, timeout_seconds)
        return self.version

    async def wait_for_news(self, client_id: str, version: int, timeout_seconds: float) -> None:
        """Wait until a version newer than `version` affects the client, or until the timeout.

        That is a version in which a round opens, the federation finishes, or an event names the client.
        """
        if max(self._latest_broadcast, self._latest_version.get(client_id, 0)) <= version:
            await self._sleep(client_id, timeout_seconds)

    async def _sleep(self, name: str, timeout_seconds: float) -> None:
        if self.is_over:
            return
        wakeup = asyncio.Event()
        self._waiting[name].add(wakeup)
        try:
            async with asyncio.timeout(timeout_seconds):
                await wakeup.wait()
        except TimeoutError:
            pass
        finally:
            self._waiting[name].discard(wakeup)
            if not self._waiting[name]:
                del self._waiting[name]

    def _wake(self, names: Iterable[str]) -> None:
        for name in names:
            for wakeup in self._waiting.get(name, ()):
                wakeup.set()

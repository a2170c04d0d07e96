"""Change notifications wake observers on every change, and a client only on changes that concern it."""

import asyncio
from collections.abc import Awaitable

import pytest
from rounds import ADA, BOB

from raflora.coordinator.changes import ChangeNotifier

LONG_SECONDS = 30.0


def waiter(changes: ChangeNotifier, client_id: str) -> asyncio.Task[None]:
    return asyncio.create_task(changes.wait_for_news(client_id, changes.version, LONG_SECONDS))


async def settled() -> None:
    """Let every runnable task run."""
    for _ in range(5):
        await asyncio.sleep(0)


async def test_a_change_for_one_client_wakes_only_its_polls_and_the_observers() -> None:
    changes = ChangeNotifier()
    ada = waiter(changes, ADA)
    ada_again = waiter(changes, ADA)
    bob = waiter(changes, BOB)
    observer = asyncio.create_task(changes.wait(changes.version, LONG_SECONDS))
    await settled()
    changes.announce([ADA], is_for_all=False)
    await asyncio.gather(ada, ada_again, observer)
    await settled()
    assert not bob.done()
    changes.announce([], is_for_all=True)
    await bob


@pytest.mark.parametrize("is_for_all", [True, False])
async def test_clients_are_woken_before_observers(is_for_all: bool) -> None:
    changes = ChangeNotifier()
    heard = list[str]()

    async def listen(name: str, wait: Awaitable[None]) -> None:
        await wait
        heard.append(name)

    observer = asyncio.create_task(listen("observer", changes.wait(changes.version, LONG_SECONDS)))
    await settled()
    ada = asyncio.create_task(listen(ADA, changes.wait_for_news(ADA, changes.version, LONG_SECONDS)))
    await settled()
    changes.announce([ADA], is_for_all=is_for_all)
    await asyncio.gather(observer, ada)
    assert heard == [ADA, "observer"]


async def test_a_change_before_the_wait_is_not_missed() -> None:
    changes = ChangeNotifier()
    seen = changes.version
    changes.announce([ADA], is_for_all=False)
    changes.announce([BOB], is_for_all=False)
    await changes.wait_for_news(ADA, seen, LONG_SECONDS)
    await changes.wait(seen, LONG_SECONDS)
    changes.announce([], is_for_all=True)
    await changes.wait_for_news("cem", seen + 2, LONG_SECONDS)


async def test_a_wait_that_times_out_or_is_canceled_leaves_no_waiter_behind() -> None:
    changes = ChangeNotifier()
    await changes.wait_for_news(ADA, changes.version, 0.0)
    given_up = waiter(changes, ADA)
    await settled()
    given_up.cancel()
    await asyncio.gather(given_up, return_exceptions=True)
    assert not changes._waiting


async def test_ending_the_notifier_releases_current_and_future_waits() -> None:
    changes = ChangeNotifier()
    ada = waiter(changes, ADA)
    await settled()
    changes.end()
    await ada
    await changes.wait(changes.version, LONG_SECONDS)
    await changes.wait_for_news(ADA, changes.version, LONG_SECONDS)
    assert (changes.is_over, changes.version) == (True, 0)

"""Who is woken: observers by every change, a client only by one that concerns it."""

import asyncio
from collections.abc import Awaitable

import pytest
from rounds import ADA, BOB

from raflora.coordinator.changes import ChangeNotifier

LONG_SECONDS = 30.0


def waiter(changes: ChangeNotifier, client_id: str) -> asyncio.Task[None]:
    return asyncio.create_task(changes.wait_for_news(client_id, changes.version, LONG_SECONDS))


async def settled() -> None:
    """Lets everybody who can go on go on."""
    for _ in range(5):
        await asyncio.sleep(0)


async def test_news_of_one_client_wake_its_polls_and_the_observers_and_nobody_else() -> None:
    changes = ChangeNotifier()
    ada, ada_again, bob = waiter(changes, ADA), waiter(changes, ADA), waiter(changes, BOB)
    observer = asyncio.create_task(changes.wait(changes.version, LONG_SECONDS))
    await settled()
    changes.announce([ADA], is_for_all=False)
    await asyncio.gather(ada, ada_again, observer)
    await settled()
    assert not bob.done()
    changes.announce([], is_for_all=True)
    await bob


@pytest.mark.parametrize("is_for_all", [True, False])
async def test_clients_hear_of_news_before_observers_do(is_for_all: bool) -> None:
    changes, heard = ChangeNotifier(), list[str]()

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


async def test_news_that_came_before_the_wait_are_not_missed() -> None:
    changes = ChangeNotifier()
    seen = changes.version
    changes.announce([ADA], is_for_all=False)
    changes.announce([BOB], is_for_all=False)
    await changes.wait_for_news(ADA, seen, LONG_SECONDS)
    await changes.wait(seen, LONG_SECONDS)
    changes.announce([], is_for_all=True)
    await changes.wait_for_news("cem", seen + 2, LONG_SECONDS)


async def test_a_wait_ends_with_its_time_and_leaves_nothing_behind() -> None:
    changes = ChangeNotifier()
    await changes.wait_for_news(ADA, changes.version, 0.0)
    given_up = waiter(changes, ADA)
    await settled()
    given_up.cancel()
    await asyncio.gather(given_up, return_exceptions=True)
    assert not changes._waiting


async def test_the_end_ends_every_wait_and_those_to_come() -> None:
    changes = ChangeNotifier()
    ada = waiter(changes, ADA)
    await settled()
    changes.end()
    await ada
    await changes.wait(changes.version, LONG_SECONDS)
    await changes.wait_for_news(ADA, changes.version, LONG_SECONDS)
    assert (changes.is_over, changes.version) == (True, 0)

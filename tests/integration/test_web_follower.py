"""Who follows the coordinator for `raflora web` ends when it is told to, whatever goes wrong at that moment."""

import asyncio

import pytest
from canned_coordinator import Canned, serving, training

from raflora.cli.web.follower import CoordinatorEndpoint, Follower
from raflora.cli.web.state import DashboardState


class EndedWhileItHears(DashboardState):
    """A board at which the end and a broken connection arrive together."""

    ending: "asyncio.Task[None]"

    def hear(self, status):  # noqa: ARG002 - as it is called
        self.ending.cancel()
        raise TimeoutError


async def test_an_end_that_comes_with_an_error_is_an_end() -> None:
    board = EndedWhileItHears()
    with serving(Canned(watched=[training()], keeps_watching=True)) as address:
        board.ending = asyncio.create_task(Follower(CoordinatorEndpoint(address, None), board).follow())
        with pytest.raises(asyncio.CancelledError):
            async with asyncio.timeout(20):
                await board.ending

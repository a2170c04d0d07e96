"""The follower of `raflora web` stops when it is cancelled, even if an error occurs at the same moment."""

import asyncio

import pytest
from canned_coordinator import Canned, serving, training

from raflora.cli.web.follower import CoordinatorEndpoint, DashboardState, Follower


class EndedWhileItHears(DashboardState):
    """A dashboard state that cancels the follower and raises a connection error at the same time."""

    ending: asyncio.Task[None]

    def hear(self, status):  # noqa: ARG002 - the signature of the base class
        self.ending.cancel()
        raise TimeoutError


async def test_a_cancellation_that_coincides_with_an_error_stops_the_follower() -> None:
    board = EndedWhileItHears()
    with serving(Canned(watched=[training()], keeps_watching=True)) as address:
        board.ending = asyncio.create_task(Follower(CoordinatorEndpoint(address, None), board).follow())
        with pytest.raises(asyncio.CancelledError):
            async with asyncio.timeout(20):
                await board.ending

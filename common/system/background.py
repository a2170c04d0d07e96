"""Asyncio tasks that never outlive the block that has started them."""

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import asynccontextmanager


@asynccontextmanager
async def in_background[Result](work: Awaitable[Result]) -> AsyncIterator[asyncio.Future[Result]]:
    """Run `work` during the block, then cancel it and wait for its end. Only its `result()` raises its errors."""
    task = asyncio.ensure_future(work)
    try:
        yield task
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def first_to_end[Result](*works: Awaitable[Result]) -> Result:
    """Return the result of the work that ends first, or of the earliest given among several. The rest are canceled."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

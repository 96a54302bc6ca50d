"""Lets an async test use the asynchronous and the blocking supervisor alike."""

import asyncio
import inspect
from contextlib import asynccontextmanager

import copycat


async def until(condition, seconds=30):
    async with asyncio.timeout(seconds):
        while True:
            if await found if inspect.isawaitable(found := condition()) else found:
                return
            await asyncio.sleep(0.01)


@asynccontextmanager
async def running(supervisor):
    if isinstance(supervisor, copycat.Supervisor):
        async with supervisor:
            yield
        return
    await asyncio.to_thread(supervisor.start)
    try:
        yield
    finally:
        await asyncio.to_thread(supervisor.close)


async def ask(method, **options):
    """Call a method of either supervisor."""
    return await (method(**options) if inspect.iscoroutinefunction(method) else asyncio.to_thread(method, **options))

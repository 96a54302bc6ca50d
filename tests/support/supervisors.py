"""Lets an async test use the asynchronous and the blocking supervisor alike."""

import asyncio
import inspect
from contextlib import asynccontextmanager
from functools import partial

import copycat
from tests.support.waiting import wait_until

until = partial(wait_until, seconds=30, interval=0.01)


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

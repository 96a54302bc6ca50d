"""Runs an async test on an event loop in virtual time."""

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import Any

from copycat.testing.simulator.loop import VirtualLoop

VIRTUAL_SECONDS_MAX = 1000.0
"""A test that takes longer waits for what never comes."""


def virtual(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Run an async test on a loop of its own, in virtual time."""

    async def bounded(*arguments: Any, **options: Any) -> None:
        async with asyncio.timeout(VIRTUAL_SECONDS_MAX):
            await test(*arguments, **options)

    @functools.wraps(test)
    def run(*arguments: Any, **options: Any) -> None:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            runner.run(bounded(*arguments, **options))

    return run


def now() -> float:
    return asyncio.get_running_loop().time()

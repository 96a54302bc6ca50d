"""Polls a condition for which no event exists, and lets an event loop run."""

import asyncio
import inspect
import time

BLOCKING_SECONDS_MAX = 120
"""Enough for a busy host, and less than pytest's timeout, so that the failure can describe what was missing."""


async def wait_until(condition, *, seconds=None, interval=0.001):
    """Wait in the event loop's time, real or virtual, until `condition()` is true, and return its result.

    The condition may be a coroutine function, but a future that it returns is not awaited. Without `seconds`, only the
    test's own timeout ends the wait. Pass a longer `interval` if the condition makes a request or reads a file.
    """
    async with asyncio.timeout(seconds):
        while True:
            result = condition()
            if inspect.iscoroutine(result):
                result = await result
            if result:
                return result
            await asyncio.sleep(interval)


def block_until(condition, describe=lambda: "the condition stayed false", *, seconds=BLOCKING_SECONDS_MAX):
    """Block this thread until `condition()` is true, and return its result. After `seconds`, fail with `describe()`."""
    result = becomes_true(condition, seconds=seconds)
    assert result, describe()
    return result


def becomes_true(condition, *, seconds=BLOCKING_SECONDS_MAX, interval=None):
    """Block this thread until `condition()` is true or `seconds` have passed, and return its last result.

    Without `interval`, the pauses grow with the wait, so that a short wait ends promptly and a long one costs little.
    """
    start = time.monotonic()
    while not (result := condition()) and (waited := time.monotonic() - start) < seconds:
        time.sleep(interval or min(0.002 + waited / 10, 0.1))
    return result


TURNS = 20  # more than anything here takes once nothing more happens


async def turns(count: int = TURNS) -> None:
    """Let whatever is ready run."""
    for _ in range(count):
        await asyncio.sleep(0)

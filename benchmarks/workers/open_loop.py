"""Open-loop load: calls arrive on a schedule, whether or not earlier calls have been answered.

A caller that waits for each answer sends less when the system slows down, and so hides the delay. Here, a call's
latency counts from its scheduled arrival, which includes any time for which this process was too busy to start it.
"""

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from copycat.cli.measuring import percentile

TIMER_SECONDS_MIN: Final = 0.001
"""uvloop rounds timers to milliseconds, so a shorter sleep would spin."""

STARTS_PER_TURN_MAX: Final = 256
"""A process that is behind its schedule still reads responses in between, as a web server does."""


def poisson_arrivals(per_second: float, start: float, seconds: float, rng: random.Random) -> list[float]:
    """Return the sorted times of independent arrivals in the `seconds` after `start`. There is at least one."""
    return sorted(start + rng.random() * seconds for _ in range(max(1, round(per_second * seconds))))


async def offer_load(
    call: Callable[[int], Awaitable[object]],
    arrivals: Sequence[float],
    *,
    timeout: float,
    failures: tuple[type[Exception], ...] = (),
    clock: Callable[[], float] = time.monotonic,
) -> list[float]:
    """Await `call(number)` in a new task at each arrival, and return the latency of each call in seconds.

    A call that failed or was not answered has an infinite latency.

    Args:
        arrivals: Sorted times of `clock`.
        timeout: Calls that are unfinished this many seconds after the last arrival are cancelled, or never started.
        failures: The errors that count as a failed call. Any other error ends the load, in an `ExceptionGroup`.
    """
    latencies = [math.inf] * len(arrivals)

    async def measure_call(number: int) -> None:
        try:
            await call(number)
        except failures:
            return
        latencies[number] = clock() - arrivals[number]

    try:
        async with asyncio.timeout(arrivals[-1] + timeout - clock()), asyncio.TaskGroup() as tasks:
            started_in_turn = 0
            for number, arrival in enumerate(arrivals):
                while (early := arrival - clock()) > 0 or started_in_turn == STARTS_PER_TURN_MAX:
                    await asyncio.sleep(max(early, TIMER_SECONDS_MIN) if early > 0 else 0)
                    started_in_turn = 0
                tasks.create_task(measure_call(number))
                started_in_turn += 1
    except TimeoutError:
        pass  # the unfinished calls keep their infinite latency
    return latencies


def percentile_ms(latencies: Sequence[float], per_mille: int, *, timeout: float = math.inf) -> float:
    """Return a percentile in milliseconds. Calls that failed or took over `timeout` seconds count as `timeout`."""
    return min(percentile(sorted(latencies), per_mille), timeout) * 1000

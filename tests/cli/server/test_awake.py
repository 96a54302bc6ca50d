"""Tests that a server busy-polls only while commands arrive quickly and no other process needs the CPU."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from copycat.raft.server.busy_polling import POLL_COOLDOWN_SECONDS, SLOW_SCHED_YIELD_SECONDS, BusyPoller

PATIENCE_US = 5000
SOON, LATE = 0.0001, 0.01


class HandClock:
    """Stands still, but for `now`, and for `step` each time somebody looks at it."""

    def __init__(self) -> None:
        self.now, self.step = 100.0, 0.0

    def monotonic(self) -> float:
        self.now += self.step
        return self.now

    def boottime_ms(self) -> int:
        return int(self.now * 1000)

    def wall_ms(self) -> int:
        return int(self.now * 1000)


class Member:
    """A member whose turns come when the test says so."""

    def __init__(self) -> None:
        self.clock = HandClock()
        self.driver: Any = SimpleNamespace(is_running=True)
        self.wakefulness = BusyPoller(PATIENCE_US, self.clock)
        self.wakefulness.began(self.driver)

    async def turn(self, after: float) -> None:
        """One begins, so many seconds after the last."""
        self.clock.now += after
        self.wakefulness.stepping(self.driver, [])
        self.wakefulness.stepping(self.driver, [])  # of one turn, too
        await asyncio.sleep(0)

    async def is_awake(self) -> bool:
        """Whether it goes on looking."""
        for _ in range(10):
            await asyncio.sleep(0)
        return self.wakefulness.is_poll_scheduled


async def test_server_busy_polls_while_commands_arrive_in_quick_succession() -> None:
    member = Member()
    await member.turn(after=SOON)
    assert not await member.is_awake()  # nobody knows yet how soon the next will come
    await member.turn(after=SOON)
    assert await member.is_awake()


async def test_busy_polling_stops_after_an_idle_period() -> None:
    member = Member()
    for _ in range(5):
        await member.turn(after=SOON)
    member.clock.now += PATIENCE_US / 1e6
    assert not await member.is_awake()


async def test_server_does_not_busy_poll_for_infrequent_commands() -> None:
    member = Member()
    for _ in range(20):
        await member.turn(after=SOON)
    awake = 0
    for _ in range(20):
        await member.turn(after=LATE)
        awake += await member.is_awake()
    assert awake < 5
    await member.turn(after=LATE)
    assert not await member.is_awake()


async def test_busy_polling_backs_off_when_other_processes_need_the_cpu() -> None:
    member = Member()
    for _ in range(8):
        await member.turn(after=SOON)
    member.clock.step = 1.1 * SLOW_SCHED_YIELD_SECONDS  # so long others take when it gives way
    await asyncio.sleep(0)
    member.clock.step = 0.0
    for _ in range(3):
        await member.turn(after=SOON)
        assert not await member.is_awake()
    await member.turn(after=POLL_COOLDOWN_SECONDS)
    await member.turn(after=SOON)
    assert await member.is_awake()


async def test_busy_polling_stops_when_the_member_stops() -> None:
    member = Member()
    for _ in range(3):
        await member.turn(after=SOON)
    assert await member.is_awake()
    member.driver.is_running = False
    assert not await member.is_awake()


@pytest.mark.long
@pytest.mark.parametrize("text", ["-1", "soon", "10001"])
def test_invalid_awake_flag_value_is_a_usage_error(text: str) -> None:
    from tests.support.command_line import copycat

    done = copycat("server", "--id", "a", "--members", "a=127.0.0.1:1", "--memory", "--awake", text)
    assert done.returncode == 2
    assert "--awake" in done.stderr
    assert "Traceback" not in done.stderr

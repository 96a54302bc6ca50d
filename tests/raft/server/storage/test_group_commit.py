"""Tests of when a sole member starts a turn for the commands of one or several writers."""

import asyncio

import pytest
from tools.host_simulator.machine import SharedMachine, simulate_machine

from copycat.collections import DistributedMap
from copycat.raft.server.storage.group_commit import (
    BACKOFF_TURNS,
    LONE_TURNS,
    SCORE_MAX,
    SCORE_TO_WAIT,
    USELESS_WAIT_PENALTY,
    GroupCommit,
)

TURN_SECONDS = 0.0005


class Harness:
    """A `GroupCommit` with a clock that the test advances."""

    def __init__(self) -> None:
        self.now = 0.0
        self.wakeups = 0
        self.group = GroupCommit(self._wake, lambda: self.now)

    def _wake(self) -> None:
        self.wakeups += 1

    def turn(self, *writers: int, pause: float = 0.0) -> list[str]:
        """Let each writer send commands, run a turn, and return what was decided after each writer."""
        decisions = []
        for writer in writers:
            self.now += pause
            wakeups = self.wakeups
            decisions.append("now" if self.group.add_writer(writer) else "soon" if self.wakeups > wakeups else "wait")
        self.now += TURN_SECONDS
        self.group.end_turn()
        return decisions

    def contend(self) -> None:
        """Run turns for two alternating groups until the member waits for both, and then turns for all four."""
        for number in range(SCORE_TO_WAIT + 1):
            assert self.turn(*((1, 2) if number % 2 else (3, 4))) == ["soon", "soon"]
        for _ in range(SCORE_MAX):
            assert self.turn(1, 2, 3, 4) == ["wait", "wait", "wait", "now"]


def test_lone_writer_gets_its_turn_immediately_until_another_writes() -> None:
    harness = Harness()
    assert [harness.turn(1) for _ in range(LONE_TURNS + 1)] == [["soon"]] * LONE_TURNS + [["now"]]
    assert [harness.turn(2), harness.turn(1)] == [["soon"], ["soon"]]


def test_writers_that_never_collide_do_not_wait() -> None:
    harness = Harness()
    assert {harness.turn(number % 4)[0] for number in range(4 * SCORE_MAX)} == {"soon"}


async def test_member_stops_waiting_for_a_writer_that_has_left() -> None:
    harness = Harness()
    harness.contend()
    assert [harness.turn(1, 2, 3)[-1] for _ in range(3)] == ["wait", "wait", "now"]


async def test_member_backs_off_if_waiting_takes_longer_than_a_turn() -> None:
    harness = Harness()
    harness.contend()
    waits = (SCORE_MAX - SCORE_TO_WAIT) // USELESS_WAIT_PENALTY + 1
    decisions = [harness.turn(1, 2, 3, 4, pause=TURN_SECONDS)[0] for _ in range(waits + BACKOFF_TURNS)]
    assert decisions == ["wait"] * waits + ["soon"] * BACKOFF_TURNS


@pytest.mark.long
@pytest.mark.simulation
def test_every_write_is_answered_while_writers_contend_and_leave() -> None:
    async def scenario(machine: SharedMachine) -> None:
        async def write(name: str, count: int) -> None:
            entries = await machine.clients[name].create("entries", DistributedMap[str, int])
            for number in range(count):
                began = machine.now
                await entries.put(name, number)
                assert machine.now - began < 0.1

        counts = {f"process-{number}": 120 + 20 * number for number in range(4)}
        for name in counts:
            await machine.client(name)
        await asyncio.gather(*(machine.run_on(name, write(name, count)) for name, count in counts.items()))

    simulate_machine(scenario)

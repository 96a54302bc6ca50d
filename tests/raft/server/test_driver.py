"""Tests of the work that the driver does in each event-loop iteration, and of its order.

With a single command in flight, this work determines the command's latency.
"""

from collections.abc import Sequence
from typing import Any

import pytest

from copycat.io.storage.memory import MemoryLog
from copycat.io.storage.record import Block
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.events import Event, Flushed, Proposed, Received
from copycat.raft.core.leader import Leader
from copycat.raft.machine.executor import Outcome
from copycat.raft.protocol.messages import AppendResponse
from copycat.raft.protocol.wire import Tag
from copycat.raft.server import driver
from copycat.raft.server.connections import Origin
from copycat.raft.server.driver import APPLIES_UNTIL_ASSUMED_FAST, Driver, Observer, UnappliedBlockCache
from tests.io.storage.helpers import next_block
from tests.support.loop_cluster import LoopCluster, put
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

PUTS = 20

PATIENT = RaftConfig(election_timeout_ms=900, heartbeat_ms=400, lease_ms=850, notice_ms=400)
"""Commits go with the next put, however slow the machine is."""


pytestmark = pytest.mark.usefixtures("disk_is_never_slow")


class Turns(Observer):
    """What a driver did, turn by turn: the events of each pass as a list, and "answer", "apply" or "reply"."""

    def __init__(self, driver: Driver) -> None:
        self.turns: list[list[Any]] = []
        turn, tell, answer = driver._run_turn, driver._peers.send_now, driver.requests._send_responses

        def turning() -> None:
            self.turns.append([])
            turn()

        def telling(member: str, frame: bytes) -> None:
            if self.turns and frame[0] == Tag.APPEND_RESPONSE:
                self.turns[-1].append("answer")
            tell(member, frame)

        def replying(answers: dict[Origin, list[bytes]]) -> None:
            if answers and self.turns:
                self.turns[-1].append("reply")
            answer(answers)

        driver.observer = self
        driver._run_turn = turning  # type: ignore[method-assign]  # as are all below: this one driver is watched
        driver._peers.send_now = telling  # type: ignore[method-assign]  # watched
        driver.requests._send_responses = replying  # type: ignore[method-assign]  # watched

    def stepping(self, driver: Driver, events: Sequence[Event]) -> None:
        if self.turns:  # the turn under way when this began is nobody's
            self.turns[-1].append(list(events))

    def applied(self, driver: Driver, block: Block, outcomes: Sequence[Outcome]) -> None:
        if self.turns:
            self.turns[-1].append("apply")


async def watched(cluster: LoopCluster) -> tuple[list[list[Any]], list[list[Any]]]:
    """The turns of the leader and of a follower during some puts under one leader, each flushed on the loop."""
    while True:
        leader = await cluster.elected()
        client = await cluster.client(to=[leader])
        follower, *_ = cluster.others(leader)
        drivers = [driver for name in (leader, follower) if (driver := cluster.servers[name].driver) is not None]
        term = drivers[0].raft.term
        # As at first, when the disk is not known; a member whose flush goes on beside may miss all of what is watched.
        while any(
            driver.flusher.should_flush_in_background(is_loop_idle=True) or driver.log.is_flushing for driver in drivers
        ):
            await put(client, "before", 0)
        for driver in drivers:
            driver._consecutive_fast_applies = (
                APPLIES_UNTIL_ASSUMED_FAST  # as after many commands, none of which took long
            )
        turns = [Turns(driver) for driver in drivers]
        for number in range(PUTS):
            await put(client, "key", number)
        if drivers[0].raft.is_leader and drivers[0].raft.term == term:  # a busy machine may have held it up too long
            of_leader, of_follower = ([list(turn) for turn in each.turns if turn] for each in turns)
            return of_leader, of_follower
        await client.close()


@pytest.mark.long
@virtual
async def test_leader_processes_own_flush_together_with_first_follower_response() -> None:
    async with LoopCluster(faulty=True) as cluster:
        leader, _ = await watched(cluster)

    passes = [[each for each in turn if isinstance(each, list)] for turn in leader]
    proposed = [turn for turn in passes if any(type(event) is Proposed for event in turn[0])]
    assert len(proposed) == PUTS
    assert [len(turn) for turn in proposed] == [1] * PUTS
    answered = [turn[0] for turn in passes if type(turn[0][0]) is Flushed]
    assert any(type(event) is Received for events in answered for event in events)


@pytest.mark.long
@virtual
async def test_non_urgent_append_response_is_deferred_to_next_driver_wakeup() -> None:
    async with LoopCluster(faulty=True) as cluster:
        leader = await cluster.elected()
        client = await cluster.client(to=[leader])
        await put(client, "key", 0)
        driver = cluster.servers[leader].driver
        assert driver is not None
        role = driver.raft.role
        assert isinstance(role, Leader)
        member = cluster.others(leader)[0]
        level = role.members[member]
        await wait_until(
            lambda: (
                level.match_index == driver.raft.log.last_index
                and not driver._pending_events
                and not driver._is_turn_scheduled
            )
        )

        late = AppendResponse(term=role.term, round=0, accepted=True, match_index=1, hint_index=0, sent_ms=0)
        watch = Turns(driver)
        driver.receive(member, late)
        assert not driver._is_turn_scheduled
        taken = Received(member, late)
        await wait_until(lambda: any(taken in events for turn in watch.turns for events in turn))  # within a heartbeat


@pytest.mark.long
@virtual
async def test_follower_acknowledges_append_before_applying_committed_entries() -> None:
    async with LoopCluster(faulty=True, config=PATIENT) as cluster:
        _, follower = await watched(cluster)

    both = [turn for turn in follower if "answer" in turn and "apply" in turn]
    assert both, follower
    assert [turn for turn in both if turn.index("answer") > turn.index("apply")] == []


@pytest.mark.long
@virtual
async def test_leader_replies_to_clients_in_same_loop_iteration_as_apply() -> None:
    async with LoopCluster(faulty=True) as cluster:
        leader, _ = await watched(cluster)

    replied = [turn for turn in leader if "reply" in turn]
    assert len(replied) == PUTS
    assert all(turn.index("apply") < turn.index("reply") for turn in replied)


# -- recent blocks -----------------------------------------------------------------------------------------------------
#
# Blocks at hand to be applied: the same that the log would give, without reading it.


EVERYTHING = 1 << 30


class Harness:
    """A log, its recent blocks, and how often the log was read."""

    def __init__(self) -> None:
        self.log = MemoryLog()
        self.recent = UnappliedBlockCache(self.log)
        self.reads = 0
        read = self.log.read

        def reading(first_index: int, last_index: int, max_bytes: int) -> list[Block]:
            self.reads += 1
            return read(first_index, last_index, max_bytes)

        self.log.read = reading  # type: ignore[method-assign]  # this one is watched

    def append(self, *counts: int, body: bytes = b"body") -> None:
        for count in counts:
            block = next_block(self.log, body, count=count)
            self.log.append(block)
            self.recent.push(block)

    def take(self, first: int, last: int, max_bytes: int = EVERYTHING) -> list[int]:
        return [block.first_index for block in self.recent.take(first, last, max_bytes)]


def test_recent_blocks_are_served_from_memory_up_to_last_whole_block() -> None:
    harness = Harness()
    harness.append(1, 2, 3, 1)
    assert harness.take(1, 5) == [1, 2]
    assert harness.take(4, 7) == [4, 7]
    assert harness.reads == 0


def test_recent_block_cache_respects_max_bytes_but_returns_at_least_one_block() -> None:
    harness = Harness()
    harness.append(1, 1, 1, body=b"x" * 10)
    assert harness.take(1, 3, max_bytes=11) == [1, 2]
    assert harness.take(3, 3, max_bytes=1) == [3]


def test_only_uncached_blocks_are_read_from_the_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    harness = Harness()
    harness.log.append(next_block(harness.log))  # by an earlier start
    monkeypatch.setattr(driver, "BLOCK_CACHE_BYTES_MAX", 25)
    harness.append(1, 1, 1, body=b"x" * 10)
    assert harness.take(1, 4) == [1, 2]
    assert harness.reads == 1
    assert harness.take(3, 4) == [3, 4]
    assert harness.reads == 1


def test_truncation_removes_blocks_from_recent_block_cache() -> None:
    harness = Harness()
    harness.append(1, 2, 1)
    harness.log.truncate_after(1)
    harness.recent.truncate_after(1)
    harness.append(3)
    assert harness.take(1, 4) == [1, 2]
    assert harness.reads == 0


def test_blocks_are_read_from_log_after_cache_is_cleared() -> None:
    harness = Harness()
    harness.append(1, 1)
    harness.recent.clear()
    assert harness.take(1, 2) == [1, 2]
    assert harness.reads == 1

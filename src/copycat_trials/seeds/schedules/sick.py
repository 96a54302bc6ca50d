"""A schedule in which one member keeps running with a low, full or stalled disk, while its programs compete for work.

Each member has a program that can reach no other member, as if it embedded that member. The programs take turns at a
lock, pass one item of a queue around, and listen to a topic. All programs must keep getting turns while the fault
lasts. None may lose its session, and each must receive every message once and in order.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from random import Random

from copycat.client import CopycatClient
from copycat.coordination import DistributedLock, DistributedQueue, DistributedTopic
from copycat.errors import CopycatError
from copycat.raft.protocol.members import Change
from copycat.testing.simulator.cluster import SimulationError
from copycat_trials.seeds.schedules.schedule import Schedule, ScheduleContext, settings_from_election_timeout
from copycat_trials.seeds.settings import Settings

RESERVE_BYTES = 64 << 20
FREE_BYTES_BY_FAULT = {
    "low": RESERVE_BYTES * 2 // 3,  # a leader refuses commands
    "nearly full": RESERVE_BYTES // 10,  # a follower stores no entries
    "full": 0,  # a follower cannot even store a new term
}
FAULTS = (*FREE_BYTES_BY_FAULT, "stalled")
STALL_SECONDS = 25.0
NOTICE_SECONDS = 2.0  # until a member has measured its disk
WAIT_SECONDS_MAX = 13.0  # for a turn of every program, including a hand-over
TURN_SECONDS = 0.3


def settings(rng: Random) -> Settings:
    """Draw the settings. With frequent snapshots, the sick member needs the leader's snapshot to catch up."""
    return settings_from_election_timeout(
        members=rng.choice((3, 3, 3, 4, 5)),
        clients=1,
        snapshot_log_size=rng.choice((4 << 10, 32 << 20)),
        free_space_min=RESERVE_BYTES,
        work=("map",),
        pace=1.0,
    )


async def play(context: ScheduleContext) -> None:
    """Make the leader or a follower sick, perhaps change the leader, and check the programs' progress throughout."""
    cluster = context.cluster
    programs = Programs(context)
    await programs.start()
    await asyncio.sleep(context.seconds(0.5, 2.0))

    leader = await cluster.elected()
    sick = leader if context.with_probability(0.5) else context.other_members(leader)[0]
    fault = context.rng.choice(FAULTS)
    stall_end = cluster.now
    if fault == "stalled":
        cluster.stall_disk(sick, STALL_SECONDS, ["sync"])
        stall_end += STALL_SECONDS
    else:
        cluster.fill_disk(sick, FREE_BYTES_BY_FAULT[fault])
    await asyncio.sleep(NOTICE_SECONDS)
    await programs.wait_for_turns(f"while the disk of {sick} is {fault}")
    if context.with_probability(0.5):
        successor = context.other_members(sick, await cluster.elected())[0]
        cluster.membership.request_change_if_safe(Change.TRANSFER, successor)
    await asyncio.sleep(context.seconds(1.0, 6.0))
    await programs.wait_for_turns(f"while the disk of {sick} is still {fault}")

    await asyncio.sleep(max(0, stall_end - cluster.now))  # healing does not end a call that has already stalled
    cluster.nodes[sick].disk.heal()
    await programs.wait_for_turns(f"while {sick} catches up")
    await programs.stop()
    await context.start_clients(["client-1"])


class Programs:
    """Runs one program at each member, and records the programs' turns and messages."""

    def __init__(self, context: ScheduleContext) -> None:
        self._context = context
        self._cluster = context.cluster
        self._lock_turns: Counter[str] = Counter()
        self._item_turns: Counter[str] = Counter()
        self._messages: dict[str, list[int]] = {}
        self._tasks: list[asyncio.Future[None]] = []
        self._is_stopping = False

    async def start(self) -> None:
        cluster = self._cluster
        for member in cluster.nodes:
            name = f"program-{member}"
            cluster.partition([name], self._context.other_members(member), refusing=True)
            client = await cluster.client(name)
            topic = await client.create("turns", DistributedTopic[int])
            await topic.on_message(self._messages.setdefault(name, []).append)
        producer = cluster.clients[max(self._messages)]
        await (await producer.create("items", DistributedQueue[str])).put("item")
        for name in self._messages:
            for work in (self._take_locks, self._take_items):
                self._tasks.append(cluster.run_on(name, self._report_errors(name, work)))

    async def wait_for_turns(self, when: str) -> None:
        """Wait until each program has had the lock and the item again.

        Raises:
            SimulationError: If that takes too long.
        """
        earlier = [
            (turns, name, turns[name]) for turns in (self._lock_turns, self._item_turns) for name in self._messages
        ]
        await self._cluster.until(
            lambda: all(turns[name] > count for turns, name, count in earlier),
            WAIT_SECONDS_MAX,
            f"each program to get the lock and an item {when}",
        )

    async def stop(self) -> None:
        """Let the programs finish their turns, and check their messages.

        Raises:
            SimulationError: If a message is missing, repeated or out of order.
        """
        self._is_stopping = True

        def has_finished() -> bool:
            have_messages = all(len(each) >= self._lock_turns.total() for each in self._messages.values())
            return have_messages and all(task.done() for task in self._tasks)

        await self._cluster.until(has_finished, WAIT_SECONDS_MAX, "the last turns and messages")
        for name, messages in self._messages.items():
            if messages != list(range(self._lock_turns.total())):
                raise SimulationError(f"16: {name} did not receive each message once and in order: {messages}")

    async def _report_errors(self, name: str, work: Callable[[str, CopycatClient], Awaitable[None]]) -> None:
        try:
            await work(name, self._cluster.clients[name])
        except CopycatError as error:
            self._cluster.problems.append(f"19: one sick member made {name} fail: {error!r}")

    async def _take_locks(self, name: str, client: CopycatClient) -> None:
        lock = await client.create("lock", DistributedLock)
        topic = await client.create("turns", DistributedTopic[int])
        while not self._is_stopping:
            async with lock.hold(timeout=None):
                # Two holders at once would publish the same number.
                await topic.publish(self._lock_turns.total(), timeout=None)
                await asyncio.sleep(TURN_SECONDS)
                self._lock_turns[name] += 1

    async def _take_items(self, name: str, client: CopycatClient) -> None:
        items = await client.create("items", DistributedQueue[str])
        while not self._is_stopping:
            async with items.take(timeout=None) as held:
                await asyncio.sleep(TURN_SECONDS)
                await items.put(held.item, timeout=None)
                self._item_turns[name] += 1


SICK_MEMBER_SCHEDULE = Schedule(
    description="one member's disk is full or stalls, and all programs must keep getting locks and items",
    settings=settings,
    play=play,
)

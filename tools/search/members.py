"""Whole members: a simulated cluster with real clients. Its steps are what members receive from one another, and write.

Here a mishap may also be one of a directory, of which the core knows nothing. A schedule takes a tenth of a second.

Many first mishaps lead to the same situation, a little sooner or later. Second mishaps are tried only once in each.

After the last mishap all is mended. Then one member alone must lead, and clients must find what they were answered.
"""

import asyncio
import gc
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, TypeVar

from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError, InvariantError, NoLeaderError
from copycat.io.storage.segment import SEGMENT_HEADER_BYTES
from copycat.raft.core.member_lists import majority
from copycat.raft.protocol.members import Change
from copycat.testing.simulator.cluster import (
    SimulatedCluster,
    SimulationError,
    engine_of,
    judge_ends_of_sessions,
    simulate,
)
from copycat.testing.simulator.loop import Trace
from tools.search.plan import Mishap, Plan, PlanError, PlanOutcome

R = TypeVar("R")

LASTS: Final = {
    "kill": 0.3,
    "power": 0.3,
    "away": 4.0,
    "pause": 1.2,
    "isolate": 2.0,
    "refuse": 2.0,
    "old": 1.0,
    "empty": 1.0,
    "rot": 0.3,
}
"""For how many seconds; then it is mended."""
FORGETFUL: Final = ("old", "empty", "rot")
"""The directory is put back to what it was before the first step, is empty, or has lost its last record."""

WRITES = 2
HELD_SECONDS = 0.5
SESSION_SECONDS = 10.0
SIDE_SECONDS = 2.0
WORK_SECONDS = 60.0
CALM_SECONDS = 30.0
HASTE_SECONDS = 0.005
"""After the promise with which an older copy starts."""
MEETING_SECONDS = 2.0
"""For members that start last: by then they have met the others, or lead a cluster of their own."""


class LastMishaps:
    """Tries each of these mishaps in a fork made at its step, so that what came before is run only once."""

    def __init__(self, mishaps: Iterable[Mishap] = ()) -> None:
        self.by_step: dict[int, list[Mishap]] = {}
        for mishap in mishaps:
            self.by_step.setdefault(mishap.step, []).append(mishap)
        self.borne: set[Mishap] = set()
        self._is_fork = False

    def fork(self, step: int, begin: Callable[[str, str], None]) -> None:
        """Let a fork begin each mishap of this step, one after another."""
        loop = asyncio.get_running_loop()
        for mishap in self.by_step.pop(step, ()):
            if not (child := os.fork()):
                self._is_fork = True
                self.by_step.clear()
                gc.disable()  # it would have every page copied
                asyncio._set_running_loop(loop)  # which a fork forgets
                return begin(mishap.kind, mishap.member)
            if not os.waitpid(child, 0)[1]:
                self.borne.add(mishap)
        return None

    def end(self, *, is_borne: bool) -> None:
        """End this process if it is a fork."""
        if self._is_fork:
            os._exit(not is_borne)


class MemberSteps(Trace):
    """Numbers what members do, and lets mishaps happen to them.

    Args:
        forgetful: gets the members that lose data, and whether each was the last leader then.
        seen: the situations in which mishaps were offered; None: they are offered again.
    """

    def __init__(
        self,
        clients: "SteppedClients",
        plan: Plan,
        outcome: PlanOutcome,
        left: int,
        forgetful: dict[str, bool],
        seen: dict[int, int] | None,
        last: LastMishaps,
    ) -> None:
        super().__init__()
        self._last = last
        cluster = self.cluster = clients.cluster
        self._clients = clients
        self._seen = seen
        self._happened = tuple((each.kind, each.member) for each in plan.mishaps)
        self.outcome = outcome
        self.left = left
        self.to_come = list(plan.mishaps)
        self.copies = {name: node.copy() for name, node in cluster.nodes.items()}
        self.is_counting = True
        self.ends = 0.0  # when the last mishap does
        self.forgetful = forgetful
        self._emptied: set[str] = set()  # members whose directory is not the one that the cluster knows
        self._offered: dict[str, Any] = {}

    def record(self, time: float, what: str, *facts: object, data: bytes = b"") -> None:
        nodes = self.cluster.nodes
        if self.is_counting and what == "disk":
            self._step(str(facts[0]), "write")
        elif self.is_counting and what == "delivery" and facts[0] in nodes and facts[1] in nodes:
            self._step(str(facts[1]), f"from-{facts[0]}")

    def _step(self, name: str, event: str) -> None:
        number, self.outcome.steps = self.outcome.steps, self.outcome.steps + 1
        loop = self.cluster.loop
        if number in self._last.by_step:
            loop.call_at_true(loop.now, self._last.fork, number, self._begin)
        elif self.to_come:
            mishap = self.to_come[0]
            if mishap.step <= number and (mishap.member, mishap.event) == (name, event):
                self.to_come.pop(0)
                loop.call_at_true(loop.now, self._begin, mishap.kind, name)
        elif self.left and (outline := self._outline(name)) != self._offered.get(name):
            self._offered[name] = outline
            mishaps = [Mishap(number, kind, name, event) for kind in LASTS if kind != "old" or name in self.copies]
            if self._seen is not None:
                if self._seen.get(situation := self._situation(name), -1) >= self.left:
                    self.outcome.alike += len(mishaps)
                    return
                self._seen[situation] = self.left
            self.outcome.branches += mishaps

    def _situation(self, name: str) -> int:
        """Sum up what has happened to whom, whether it lasts, how all members stand to one another, and how far the
        clients are. Of indexes only their order counts. Messages under way and times do not."""
        outlines = [self._outline(each) for each in self.cluster.nodes]
        indexes = sorted({index for each in outlines if each is not None for index in each[3:]})
        members = tuple(each and (*each[:3], *map(indexes.index, each[3:])) for each in outlines)
        work = self._clients.acknowledged, tuple(self._clients.holders), len(self.cluster.clients)
        return hash((self._happened, self.cluster.loop.now < self.ends, name, members, work))

    def _outline(self, name: str) -> Any:
        """Sum up what it has promised and holds. While that is the same, a mishap has the same effect."""
        server = self.cluster.nodes[name].server
        if server is None or server.driver is None:
            return None
        raft = server.driver.raft
        return raft.term, raft.vote, raft.role.name, raft.log.last_index, raft.durable_index, raft.commit_index

    def _begin(self, kind: str, name: str) -> None:
        cluster = self.cluster
        loop = self.cluster.loop
        mend: Callable[[], object] = partial(cluster.start, name)
        if kind in FORGETFUL:
            leaders = cluster.invariants.leaders
            self.forgetful[name] = self.forgetful.get(name, False) or leaders[max(leaders)] == name
            if is_exception(self.forgetful, is_still=False):  # whatever follows
                self._last.end(is_borne=True)
        if kind in ("kill", "power", "away"):
            cluster.crash(name, power=kind == "power")
        elif kind == "pause":
            cluster.pause(name)
            mend = partial(self._resume, name)
        elif kind == "isolate":
            mend = cluster.isolate(name)
        elif kind == "refuse":
            mend = cluster.partition([name], [other for other in cluster.nodes if other != name], refusing=True)
        elif kind == "old":
            cluster.put_back(name, self.copies[name])
            self._emptied.discard(name)
            mend = self._start_all
        elif kind == "empty":
            cluster.wipe(name)
            self._emptied.add(name)
        else:
            cluster.crash(name)
            if name not in self._emptied:  # else there is nothing left to lose
                cluster.invariants.forget(name)
                rot_last_record(cluster, name)
        self.ends = max(self.ends, loop.now + LASTS[kind])
        loop.call_at_true(loop.now + LASTS[kind], mend)

    def _resume(self, name: str) -> None:
        host = self.cluster.nodes[name].host
        if host is not None and host.is_paused:  # it may have been killed since, or all mended
            self.cluster.resume(name)

    def _start_all(self) -> None:
        """Start an older copy when all others are there, as docs/topics/durability.md says."""
        self.cluster.heal()
        self.cluster.start(*(name for name, node in self.cluster.nodes.items() if node.may_start))
        loop = self.cluster.loop
        loop.call_at_true(loop.now + self.cluster.config.lease_ms / 1000 + HASTE_SECONDS, self._hasten)

    def _hasten(self) -> None:
        """The copy may vote from now on: let members that lack entries campaign at once, whatever their timers say."""
        nodes = self.cluster.nodes.values()
        drivers = [(node.host, node.server.driver) for node in nodes if node.server and node.server.driver]
        ends = [(driver.raft.log.last_term, driver.raft.log.last_index) for _, driver in drivers]
        for (host, driver), end in zip(drivers, ends, strict=True):
            if driver.raft.leader is None and end < max(ends):
                driver.raft.role.deadline_ms = driver.now_ms()
                self.cluster.loop.call_at_true(self.cluster.loop.now, driver.wake, on=host)


def rot_last_record(cluster: SimulatedCluster, name: str) -> None:
    """Flip a bit of what was written last, which then looks like a write that was torn."""
    disk = cluster.nodes[name].disk
    for path in sorted((f"{name}/{each}" for each in disk.list(name) if each.endswith(".log")), reverse=True):
        end = len(disk.contents(path).rstrip(b"\0"))
        if end > SEGMENT_HEADER_BYTES:
            disk.flip_bit(path, end - 1, bit=3)
            return


# -- clients -----------------------------------------------------------------------------------------------------------


class SteppedClients:
    """`writer` writes, and reads what it wrote. `near` and `far` come while it does, and take turns with a lock."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.acknowledged = 0
        self.holders: list[str] = []
        self.cluster_id = b""  # as the first client found it

    async def open(self, name: str) -> CopycatClient:
        """Open a client, which must hear of the end of its session only when that has ended.

        A new client cannot know that a first member with an empty directory is not the cluster. It stays with that
        member, and is started again, as docs/topics/durability.md says.
        """
        client = await self.cluster.client(name, session_timeout=SESSION_SECONDS)
        engine = engine_of(client)
        found = b"" if engine is None else engine.connector.cluster_id
        self.cluster_id = self.cluster_id or found
        if found != self.cluster_id:
            self.cluster.crash(name)
            await asyncio.sleep(MEETING_SECONDS)
            return await self.open(f"{name}-again")
        judge_ends_of_sessions(self.cluster, name)
        return client

    async def write(self, client: CopycatClient) -> None:
        values = await client.create("map", DistributedMap[str, int])
        for value in range(1, WRITES + 1):
            await until_done(partial(values.put, "x", value))
            self.acknowledged = value
            found = await until_done(partial(values.get, "x"))
            if found != value:
                raise SimulationError(f"10: x={value} was acknowledged, and x is {found}")

    async def lock(self, name: str) -> None:
        client = await self.open(name)
        lock = await client.create("lock", DistributedLock)

        async def hold() -> None:
            async with lock.hold():
                if self.holders:
                    raise SimulationError(f"21: {name} is granted the lock that {self.holders[0]} holds")
                self.holders.append(name)
                try:
                    await asyncio.sleep(HELD_SECONDS)
                finally:
                    self.holders.remove(name)

        await until_done(hold)


async def until_done(call: Callable[[], Awaitable[R]]) -> R:
    """Call again, as programs do, until it succeeds."""
    while True:
        try:
            return await call()
        except CopycatError:
            await asyncio.sleep(0.1)


# -- workloads ---------------------------------------------------------------------------------------------------------


async def _write(_cluster: SimulatedCluster) -> None:
    """Nothing more happens."""


async def _change(cluster: SimulatedCluster) -> None:
    """Another member takes the place of c, unless it loses its disk first."""
    cluster.join("d")
    await cluster.until(lambda: _votes(cluster, "d") or cluster.nodes["d"].is_lost, WORK_SECONDS, "the vote of d")
    while not cluster.membership.has_left("c"):
        cluster.membership.ask(Change.REMOVE, "c")
        await asyncio.sleep(0.1)


async def _change_sides(cluster: SimulatedCluster) -> None:
    """The client `far` reaches all but the first leader, and later that one alone."""
    leader = cluster.leader()
    others = [name for name in cluster.nodes if name != leader]
    for side in ([leader], others):
        mend = cluster.partition(["far"], side)
        await asyncio.sleep(SIDE_SECONDS)
        mend()


def _votes(cluster: SimulatedCluster, name: str) -> bool:
    return name in [member.id for member in cluster.membership.voters]


WORKLOADS: Final = {"writes": (3, _write), "growth": (1, _write), "change": (3, _change), "sides": (3, _change_sides)}
"""By how many members the cluster is formed, and what happens while clients work. A single one has grown before."""


def play(plan: Plan, left: int, seen: dict[int, int] | None) -> PlanOutcome:
    """Run a workload with these mishaps."""
    return _play(plan, left, seen, LastMishaps())


def borne(plan: Plan, mishaps: Iterable[Mishap]) -> set[Mishap]:
    """Return those of a plan's branches after which all is well. That is quicker than playing each."""
    last = LastMishaps(mishaps)
    is_borne = False
    try:
        is_borne = bool(last.by_step) and not _play(plan, 0, None, last).problem
    finally:
        last.end(is_borne=is_borne)
    return last.borne


def _play(plan: Plan, left: int, seen: dict[int, int] | None, last: LastMishaps) -> PlanOutcome:
    outcome = PlanOutcome()
    size, happen = WORKLOADS[plan.workload]
    forgetful: dict[str, bool] = {}

    async def scenario(cluster: SimulatedCluster) -> None:
        for name in "bc" if size == 1 else "":
            cluster.join(name)
            await cluster.until(partial(_votes, cluster, name), CALM_SECONDS, f"the vote of {name}")
        clients = SteppedClients(cluster)
        writer = await clients.open("writer")
        steps = cluster.trace = MemberSteps(clients, plan, outcome, left, forgetful, seen, last)
        async with asyncio.timeout(WORK_SECONDS):
            await asyncio.gather(happen(cluster), clients.write(writer), clients.lock("near"), clients.lock("far"))
        steps.is_counting = False
        if steps.to_come:
            raise PlanError(f"of the {outcome.steps} steps none fits `{steps.to_come[0]}`")
        await asyncio.sleep(max(steps.ends - cluster.loop.now, 0) + MEETING_SECONDS)
        cluster.heal()
        await _judge(cluster, clients)

    try:
        simulate(scenario, members=size)
    except PlanError:
        raise
    except Exception as error:
        is_still = isinstance(error, TimeoutError | NoLeaderError) or "waited" in str(error)
        if not is_exception(forgetful, is_still=is_still):
            outcome.problem = f"{'34' if is_still else type(error).__name__}: {error}"
    return outcome


def is_exception(forgetful: Mapping[str, bool], *, is_still: bool) -> bool:
    """Whether docs/topics/durability.md allows for what went wrong. If a majority has lost data, no leader is elected
    until an operator decides. If the last leader is one of them, no other member may know what was lost."""
    return len(forgetful) >= majority(3) and (is_still or any(forgetful.values()))


async def _judge(cluster: SimulatedCluster, clients: SteppedClients) -> None:
    for node in cluster.nodes.values():
        if isinstance(node.failure, InvariantError):  # which the cluster passes over where a disk was wiped
            raise node.failure

    def leads_alone() -> bool:
        drivers = [node.server.driver for node in cluster.nodes.values() if node.server is not None]
        return [driver.raft.is_ready for driver in drivers if driver is not None and driver.raft.is_leader] == [True]

    await cluster.until(leads_alone, CALM_SECONDS, "one leader")
    await cluster.elected(CALM_SECONDS)
    late = await cluster.client("late", session_timeout=SESSION_SECONDS)
    values = await late.create("map", DistributedMap[str, int])
    async with asyncio.timeout(CALM_SECONDS):
        found = await values.get("x")
    if found != clients.acknowledged:
        raise SimulationError(f"25: x={clients.acknowledged} was acknowledged, and x is {found}")

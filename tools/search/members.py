"""Fault search on a simulated cluster of complete servers, with real clients.

A step is a message from one member to another, or a disk write. Unlike the search on the Raft core, this search also
injects faults into data directories. A run takes about a tenth of a second.

Many first faults lead to the same situation at slightly different times. Second faults are tried only once per
situation.

After the last fault, the cluster is healed. There must then be exactly one leader, and clients must be able to read
every acknowledged write.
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
"""The number of seconds after which each type of fault is undone."""
FORGETFUL: Final = ("old", "empty", "rot")
"""The faults that lose data: the directory is rolled back to before the first step, wiped, or loses its last record."""

WRITES = 2
HELD_SECONDS = 0.5
SESSION_SECONDS = 10.0
SIDE_SECONDS = 2.0
WORK_SECONDS = 60.0
CALM_SECONDS = 30.0
HASTE_SECONDS = 0.005
"""The delay between the end of a rolled-back member's vote lockout at startup and the forced election."""
MEETING_SECONDS = 2.0
"""The time that a restarted member needs to contact its peers, or else to become the leader of a new cluster."""


class LastMishaps:
    """Tries each candidate for a plan's last fault in a forked process, so that the earlier steps run only once."""

    def __init__(self, mishaps: Iterable[Mishap] = ()) -> None:
        self.by_step: dict[int, list[Mishap]] = {}
        for mishap in mishaps:
            self.by_step.setdefault(mishap.step, []).append(mishap)
        self.borne: set[Mishap] = set()
        self._is_fork = False

    def fork(self, step: int, begin: Callable[[str, str], None]) -> None:
        """For each fault planned at `step`, fork a child that injects the fault, and wait for the child's result."""
        loop = asyncio.get_running_loop()
        for mishap in self.by_step.pop(step, ()):
            if not (child := os.fork()):
                self._is_fork = True
                self.by_step.clear()
                gc.disable()  # a collection would touch every page and defeat copy-on-write
                asyncio._set_running_loop(loop)  # asyncio forgets the running loop after a fork
                return begin(mishap.kind, mishap.member)
            if not os.waitpid(child, 0)[1]:
                self.borne.add(mishap)
        return None

    def end(self, *, is_borne: bool) -> None:
        """If this process is a forked child, exit with a status that reports whether the run passed."""
        if self._is_fork:
            os._exit(not is_borne)


class MemberSteps(Trace):
    """A simulator trace that numbers the members' steps, and injects the plan's faults at those steps.

    Args:
        data_losses: Is filled with each member that loses data, and whether it was the latest leader at that time.
        seen: The situations for which next faults were already listed. If None, faults are listed for every situation.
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
        self.ends = 0.0  # the time at which the last fault ends
        self.forgetful = forgetful
        self._emptied: set[str] = set()  # members whose data directory has been wiped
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
        """Return a hash of the current situation, to recognize steps at which further faults would be equivalent.

        The hash covers the faults so far, whether one is still active, the state of all members, and the clients'
        progress. Only the relative order of log indexes counts. Messages in flight and times are ignored.
        """
        outlines = [self._outline(each) for each in self.cluster.nodes]
        indexes = sorted({index for each in outlines if each is not None for index in each[3:]})
        members = tuple(each and (*each[:3], *map(indexes.index, each[3:])) for each in outlines)
        work = self._clients.acknowledged, tuple(self._clients.holders), len(self.cluster.clients)
        return hash((self._happened, self.cluster.loop.now < self.ends, name, members, work))

    def _outline(self, name: str) -> Any:
        """Summarize a member's term, vote, role and log. Faults are equivalent while this summary is unchanged."""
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
            if is_exception(self.forgetful, is_still=False):  # the run passes regardless of the remaining steps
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
            if name not in self._emptied:  # a wiped directory has nothing left to lose
                cluster.invariants.forget(name)
                rot_last_record(cluster, name)
        self.ends = max(self.ends, loop.now + LASTS[kind])
        loop.call_at_true(loop.now + LASTS[kind], mend)

    def _resume(self, name: str) -> None:
        host = self.cluster.nodes[name].host
        if host is not None and host.is_paused:  # it may have been killed or resumed in the meantime
            self.cluster.resume(name)

    def _start_all(self) -> None:
        """Start a rolled-back member with all other members reachable, as docs/topics/durability.md requires."""
        self.cluster.heal()
        self.cluster.start(*(name for name, node in self.cluster.nodes.items() if node.may_start))
        loop = self.cluster.loop
        loop.call_at_true(loop.now + self.cluster.config.lease_ms / 1000 + HASTE_SECONDS, self._hasten)

    def _hasten(self) -> None:
        """Make leaderless members with outdated logs campaign immediately, now that the rolled-back member may vote."""
        nodes = self.cluster.nodes.values()
        drivers = [(node.host, node.server.driver) for node in nodes if node.server and node.server.driver]
        ends = [(driver.raft.log.last_term, driver.raft.log.last_index) for _, driver in drivers]
        for (host, driver), end in zip(drivers, ends, strict=True):
            if driver.raft.leader is None and end < max(ends):
                driver.raft.role.deadline_ms = driver.now_ms()
                self.cluster.loop.call_at_true(self.cluster.loop.now, driver.wake, on=host)


def rot_last_record(cluster: SimulatedCluster, name: str) -> None:
    """Flip a bit in the last record of a member's log, so that the record looks like a torn write."""
    disk = cluster.nodes[name].disk
    for path in sorted((f"{name}/{each}" for each in disk.list(name) if each.endswith(".log")), reverse=True):
        end = len(disk.contents(path).rstrip(b"\0"))
        if end > SEGMENT_HEADER_BYTES:
            disk.flip_bit(path, end - 1, bit=3)
            return


# -- clients -----------------------------------------------------------------------------------------------------------


class SteppedClients:
    """The clients of a run: `writer` writes a key and reads it back, while `near` and `far` contend for a lock."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.acknowledged = 0
        self.holders: list[str] = []
        self.cluster_id = b""  # the ID of the cluster that the first client reached

    async def open(self, name: str) -> CopycatClient:
        """Open a client, and check that it reports a lost session only if the session has really ended.

        A new client cannot tell that a bootstrap member with a wiped directory has formed a different cluster. Such a
        client would stay with that member, so it is restarted, as docs/topics/durability.md advises.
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
    """Retry `call` after each `CopycatError` until it succeeds, as an application would."""
    while True:
        try:
            return await call()
        except CopycatError:
            await asyncio.sleep(0.1)


# -- workloads ---------------------------------------------------------------------------------------------------------


async def _write(_cluster: SimulatedCluster) -> None:
    """Do nothing: this workload consists only of the clients' requests."""


async def _change(cluster: SimulatedCluster) -> None:
    """Add the member d and remove the member c. Do not wait for d to become a voter if d loses its disk."""
    cluster.join("d")
    await cluster.until(lambda: _votes(cluster, "d") or cluster.nodes["d"].is_lost, WORK_SECONDS, "the vote of d")
    while not cluster.membership.has_left("c"):
        cluster.membership.ask(Change.REMOVE, "c")
        await asyncio.sleep(0.1)


async def _change_sides(cluster: SimulatedCluster) -> None:
    """Partition the client `far` first from the initial leader, and then from all other members."""
    leader = cluster.leader()
    others = [name for name in cluster.nodes if name != leader]
    for side in ([leader], others):
        mend = cluster.partition(["far"], side)
        await asyncio.sleep(SIDE_SECONDS)
        mend()


def _votes(cluster: SimulatedCluster, name: str) -> bool:
    return name in [member.id for member in cluster.membership.voters]


WORKLOADS: Final = {"writes": (3, _write), "growth": (1, _write), "change": (3, _change), "sides": (3, _change_sides)}
"""For each workload, the initial cluster size and a coroutine that runs concurrently with the clients.

A cluster that starts with one member is grown to three before the clients start.
"""


def play(plan: Plan, left: int, seen: dict[int, int] | None) -> PlanOutcome:
    """Run a plan's workload with its faults on complete servers. `plan.PlanRunner` describes the arguments."""
    return _play(plan, left, seen, LastMishaps())


def borne(plan: Plan, mishaps: Iterable[Mishap]) -> set[Mishap]:
    """Return the subset of `faults` that cause no failure when each is appended to `plan`.

    This forks at each fault's step, which is faster than running each extended plan from the start.
    """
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
    """Return whether docs/topics/durability.md permits a failure, given the members that lost data.

    If a majority has lost data, no leader is elected until an operator intervenes. If the latest leader is in that
    majority, the other members may be unable to detect the loss, so any failure is permitted.

    Args:
        data_losses: Maps each member that lost data to whether it was the latest leader at that time.
        is_stalled: Whether the failure is only a lack of progress.
    """
    return len(forgetful) >= majority(3) and (is_still or any(forgetful.values()))


async def _judge(cluster: SimulatedCluster, clients: SteppedClients) -> None:
    for node in cluster.nodes.values():
        if isinstance(node.failure, InvariantError):  # the cluster ignores these once a disk was wiped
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

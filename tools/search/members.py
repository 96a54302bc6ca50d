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
from copycat.raft.core.membership_log import quorum_size
from copycat.raft.protocol.members import Change
from copycat.testing.simulator.cluster import (
    SimulatedCluster,
    SimulationError,
    engine_of,
    monitor_session_expiry_reports,
    simulate,
)
from copycat.testing.simulator.loop import Trace
from tools.search.plan import Plan, PlanError, PlannedFault, PlanOutcome

R = TypeVar("R")

FAULT_DURATIONS_SECONDS: Final = {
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
DATA_LOSS_FAULTS: Final = ("old", "empty", "rot")
"""The faults that lose data: the directory is rolled back to before the first step, wiped, or loses its last record."""

WRITE_COUNT = 2
LOCK_HOLD_SECONDS = 0.5
SESSION_TIMEOUT_SECONDS = 10.0
PARTITION_SECONDS = 2.0
WORKLOAD_TIMEOUT_SECONDS = 60.0
RECOVERY_TIMEOUT_SECONDS = 30.0
FORCED_ELECTION_DELAY_SECONDS = 0.005
"""The delay between the end of a rolled-back member's vote lockout at startup and the forced election."""
PEER_DISCOVERY_SECONDS = 2.0
"""The time that a restarted member needs to contact its peers, or else to become the leader of a new cluster."""


class LastFaultForker:
    """Tries each candidate for a plan's last fault in a forked process, so that the earlier steps run only once."""

    def __init__(self, faults: Iterable[PlannedFault] = ()) -> None:
        self.faults_by_step: dict[int, list[PlannedFault]] = {}
        for fault in faults:
            self.faults_by_step.setdefault(fault.step, []).append(fault)
        self.tolerated_faults: set[PlannedFault] = set()
        self._is_fork = False

    def fork(self, step: int, inject: Callable[[str, str], None]) -> None:
        """For each fault planned at `step`, fork a child that injects the fault, and wait for the child's result."""
        loop = asyncio.get_running_loop()
        for fault in self.faults_by_step.pop(step, ()):
            if not (child := os.fork()):
                self._is_fork = True
                self.faults_by_step.clear()
                gc.disable()  # a collection would touch every page and defeat copy-on-write
                asyncio._set_running_loop(loop)  # asyncio forgets the running loop after a fork
                return inject(fault.kind, fault.member)
            if not os.waitpid(child, 0)[1]:
                self.tolerated_faults.add(fault)
        return None

    def exit_if_forked(self, *, passed: bool) -> None:
        """If this process is a forked child, exit with a status that reports whether the run passed."""
        if self._is_fork:
            os._exit(not passed)


class FaultInjectingTrace(Trace):
    """A simulator trace that numbers the members' steps, and injects the plan's faults at those steps.

    Args:
        data_losses: Is filled with each member that loses data, and whether it was the latest leader at that time.
        seen: The situations for which next faults were already listed. If None, faults are listed for every situation.
    """

    def __init__(
        self,
        clients: "WorkloadClients",
        plan: Plan,
        outcome: PlanOutcome,
        faults_left: int,
        data_losses: dict[str, bool],
        seen: dict[int, int] | None,
        forker: LastFaultForker,
    ) -> None:
        super().__init__()
        self._forker = forker
        cluster = self.cluster = clients.cluster
        self._clients = clients
        self._seen_situations = seen
        self._planned_faults = tuple((each.kind, each.member) for each in plan.faults)
        self.outcome = outcome
        self.faults_left = faults_left
        self.pending_faults = list(plan.faults)
        self.initial_directories = {name: node.copy() for name, node in cluster.nodes.items()}
        self.is_counting = True
        self.faults_end_at = 0.0  # the time at which the last fault ends
        self.data_losses = data_losses
        self._wiped_members: set[str] = set()  # members whose data directory has been wiped
        self._last_faulted_states: dict[str, Any] = {}

    def record(self, time: float, event: str, *facts: object, data: bytes = b"") -> None:
        nodes = self.cluster.nodes
        if self.is_counting and event == "disk":
            self._on_step(str(facts[0]), "write")
        elif self.is_counting and event == "delivery" and facts[0] in nodes and facts[1] in nodes:
            self._on_step(str(facts[1]), f"from-{facts[0]}")

    def _on_step(self, name: str, event: str) -> None:
        number, self.outcome.steps = self.outcome.steps, self.outcome.steps + 1
        loop = self.cluster.loop
        if number in self._forker.faults_by_step:
            loop.call_at_true(loop.now, self._forker.fork, number, self._inject_fault)
        elif self.pending_faults:
            fault = self.pending_faults[0]
            if fault.step <= number and (fault.member, fault.event) == (name, event):
                self.pending_faults.pop(0)
                loop.call_at_true(loop.now, self._inject_fault, fault.kind, name)
        elif self.faults_left and (outline := self._state_summary(name)) != self._last_faulted_states.get(name):
            self._last_faulted_states[name] = outline
            faults = [
                PlannedFault(number, kind, name, event)
                for kind in FAULT_DURATIONS_SECONDS
                if kind != "old" or name in self.initial_directories
            ]
            if self._seen_situations is not None:
                if self._seen_situations.get(situation := self._situation_hash(name), -1) >= self.faults_left:
                    self.outcome.equivalent_count += len(faults)
                    return
                self._seen_situations[situation] = self.faults_left
            self.outcome.next_faults += faults

    def _situation_hash(self, name: str) -> int:
        """Return a hash of the current situation, to recognize steps at which further faults would be equivalent.

        The hash covers the faults so far, whether one is still active, the state of all members, and the clients'
        progress. Only the relative order of log indexes counts. Messages in flight and times are ignored.
        """
        outlines = [self._state_summary(each) for each in self.cluster.nodes]
        indexes = sorted({index for each in outlines if each is not None for index in each[3:]})
        members = tuple(each and (*each[:3], *map(indexes.index, each[3:])) for each in outlines)
        work = self._clients.acknowledged_value, tuple(self._clients.lock_holders), len(self.cluster.clients)
        return hash((self._planned_faults, self.cluster.loop.now < self.faults_end_at, name, members, work))

    def _state_summary(self, name: str) -> Any:
        """Summarize a member's term, vote, role and log. Faults are equivalent while this summary is unchanged."""
        server = self.cluster.nodes[name].server
        if server is None or server.driver is None:
            return None
        raft = server.driver.raft
        return raft.term, raft.vote, raft.role.name, raft.log.last_index, raft.durable_index, raft.commit_index

    def _inject_fault(self, kind: str, name: str) -> None:
        cluster = self.cluster
        loop = self.cluster.loop
        undo: Callable[[], object] = partial(cluster.start, name)
        if kind in DATA_LOSS_FAULTS:
            leaders = cluster.invariants.leaders
            self.data_losses[name] = self.data_losses.get(name, False) or leaders[max(leaders)] == name
            # The run passes regardless of the remaining steps.
            if is_failure_permitted(self.data_losses, is_stalled=False):
                self._forker.exit_if_forked(passed=True)
        if kind in ("kill", "power", "away"):
            cluster.crash(name, power=kind == "power")
        elif kind == "pause":
            cluster.pause(name)
            undo = partial(self._resume, name)
        elif kind == "isolate":
            undo = cluster.isolate(name)
        elif kind == "refuse":
            undo = cluster.partition([name], [other for other in cluster.nodes if other != name], refusing=True)
        elif kind == "old":
            cluster.put_back(name, self.initial_directories[name])
            self._wiped_members.discard(name)
            undo = self._start_all
        elif kind == "empty":
            cluster.wipe(name)
            self._wiped_members.add(name)
        else:
            cluster.crash(name)
            if name not in self._wiped_members:  # a wiped directory has nothing left to lose
                cluster.invariants.forget_acknowledged_state(name)
                corrupt_last_record(cluster, name)
        self.faults_end_at = max(self.faults_end_at, loop.now + FAULT_DURATIONS_SECONDS[kind])
        loop.call_at_true(loop.now + FAULT_DURATIONS_SECONDS[kind], undo)

    def _resume(self, name: str) -> None:
        host = self.cluster.nodes[name].host
        if host is not None and host.is_paused:  # it may have been killed or resumed in the meantime
            self.cluster.resume(name)

    def _start_all(self) -> None:
        """Start a rolled-back member with all other members reachable, as docs/topics/durability.md requires."""
        self.cluster.heal()
        self.cluster.start(*(name for name, node in self.cluster.nodes.items() if node.may_start))
        loop = self.cluster.loop
        loop.call_at_true(
            loop.now + self.cluster.config.lease_ms / 1000 + FORCED_ELECTION_DELAY_SECONDS, self._force_election
        )

    def _force_election(self) -> None:
        """Make leaderless members with outdated logs campaign immediately, now that the rolled-back member may vote."""
        nodes = self.cluster.nodes.values()
        drivers = [(node.host, node.server.driver) for node in nodes if node.server and node.server.driver]
        ends = [(driver.raft.log.last_term, driver.raft.log.last_index) for _, driver in drivers]
        for (host, driver), end in zip(drivers, ends, strict=True):
            if driver.raft.leader is None and end < max(ends):
                driver.raft.role.deadline_ms = driver.now_ms()
                self.cluster.loop.call_at_true(self.cluster.loop.now, driver.wake, on=host)


def corrupt_last_record(cluster: SimulatedCluster, name: str) -> None:
    """Flip a bit in the last record of a member's log, so that the record looks like a torn write."""
    disk = cluster.nodes[name].disk
    for path in sorted((f"{name}/{each}" for each in disk.list(name) if each.endswith(".log")), reverse=True):
        end = len(disk.contents(path).rstrip(b"\0"))
        if end > SEGMENT_HEADER_BYTES:
            disk.flip_bit(path, end - 1, bit=3)
            return


# -- clients -----------------------------------------------------------------------------------------------------------


class WorkloadClients:
    """The clients of a run: `writer` writes a key and reads it back, while `near` and `far` contend for a lock."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster = cluster
        self.acknowledged_value = 0
        self.lock_holders: list[str] = []
        self.cluster_id = b""  # the ID of the cluster that the first client reached

    async def open(self, name: str) -> CopycatClient:
        """Open a client, and check that it reports a lost session only if the session has really ended.

        A new client cannot tell that a bootstrap member with a wiped directory has formed a different cluster. Such a
        client would stay with that member, so it is restarted, as docs/topics/durability.md advises.
        """
        client = await self.cluster.client(name, session_timeout=SESSION_TIMEOUT_SECONDS)
        engine = engine_of(client)
        found = b"" if engine is None else engine.connector.cluster_id
        self.cluster_id = self.cluster_id or found
        if found != self.cluster_id:
            self.cluster.crash(name)
            await asyncio.sleep(PEER_DISCOVERY_SECONDS)
            return await self.open(f"{name}-again")
        monitor_session_expiry_reports(self.cluster, name)
        return client

    async def write(self, client: CopycatClient) -> None:
        values = await client.create("map", DistributedMap[str, int])
        for value in range(1, WRITE_COUNT + 1):
            await retry_until_success(partial(values.put, "x", value))
            self.acknowledged_value = value
            found = await retry_until_success(partial(values.get, "x"))
            if found != value:
                raise SimulationError(f"10: x={value} was acknowledged, and x is {found}")

    async def lock(self, name: str) -> None:
        client = await self.open(name)
        lock = await client.create("lock", DistributedLock)

        async def hold() -> None:
            async with lock.hold():
                if self.lock_holders:
                    raise SimulationError(f"21: {name} is granted the lock that {self.lock_holders[0]} holds")
                self.lock_holders.append(name)
                try:
                    await asyncio.sleep(LOCK_HOLD_SECONDS)
                finally:
                    self.lock_holders.remove(name)

        await retry_until_success(hold)


async def retry_until_success(call: Callable[[], Awaitable[R]]) -> R:
    """Retry `call` after each `CopycatError` until it succeeds, as an application would."""
    while True:
        try:
            return await call()
        except CopycatError:
            await asyncio.sleep(0.1)


# -- workloads ---------------------------------------------------------------------------------------------------------


async def _no_background_work(_cluster: SimulatedCluster) -> None:
    """Do nothing: this workload consists only of the clients' requests."""


async def _replace_member(cluster: SimulatedCluster) -> None:
    """Add the member d and remove the member c. Do not wait for d to become a voter if d loses its disk."""
    cluster.join("d")
    await cluster.until(
        lambda: _is_voter(cluster, "d") or cluster.nodes["d"].is_wiped, WORKLOAD_TIMEOUT_SECONDS, "the vote of d"
    )
    while not cluster.membership.has_left("c"):
        cluster.membership.request_change_if_safe(Change.REMOVE, "c")
        await asyncio.sleep(0.1)


async def _partition_client(cluster: SimulatedCluster) -> None:
    """Partition the client `far` first from the initial leader, and then from all other members."""
    leader = cluster.leader()
    others = [name for name in cluster.nodes if name != leader]
    for side in ([leader], others):
        heal = cluster.partition(["far"], side)
        await asyncio.sleep(PARTITION_SECONDS)
        heal()


def _is_voter(cluster: SimulatedCluster, name: str) -> bool:
    return name in [member.id for member in cluster.membership.voters]


WORKLOADS: Final = {
    "writes": (3, _no_background_work),
    "growth": (1, _no_background_work),
    "change": (3, _replace_member),
    "sides": (3, _partition_client),
}
"""For each workload, the initial cluster size and a coroutine that runs concurrently with the clients.

A cluster that starts with one member is grown to three before the clients start.
"""


def run_plan(plan: Plan, faults_left: int, seen: dict[int, int] | None) -> PlanOutcome:
    """Run a plan's workload with its faults on complete servers. `plan.PlanRunner` describes the arguments."""
    return _simulate_plan(plan, faults_left, seen, LastFaultForker())


def find_tolerated_faults(plan: Plan, faults: Iterable[PlannedFault]) -> set[PlannedFault]:
    """Return the subset of `faults` that cause no failure when each is appended to `plan`.

    This forks at each fault's step, which is faster than running each extended plan from the start.
    """
    last = LastFaultForker(faults)
    passed = False
    try:
        passed = bool(last.faults_by_step) and not _simulate_plan(plan, 0, None, last).problem
    finally:
        last.exit_if_forked(passed=passed)
    return last.tolerated_faults


def _simulate_plan(plan: Plan, faults_left: int, seen: dict[int, int] | None, forker: LastFaultForker) -> PlanOutcome:
    outcome = PlanOutcome()
    size, happen = WORKLOADS[plan.workload]
    data_losses: dict[str, bool] = {}

    async def scenario(cluster: SimulatedCluster) -> None:
        for name in "bc" if size == 1 else "":
            cluster.join(name)
            await cluster.until(partial(_is_voter, cluster, name), RECOVERY_TIMEOUT_SECONDS, f"the vote of {name}")
        clients = WorkloadClients(cluster)
        writer = await clients.open("writer")
        steps = cluster.trace = FaultInjectingTrace(clients, plan, outcome, faults_left, data_losses, seen, forker)
        async with asyncio.timeout(WORKLOAD_TIMEOUT_SECONDS):
            await asyncio.gather(happen(cluster), clients.write(writer), clients.lock("near"), clients.lock("far"))
        steps.is_counting = False
        if steps.pending_faults:
            raise PlanError(f"of the {outcome.steps} steps none fits `{steps.pending_faults[0]}`")
        await asyncio.sleep(max(steps.faults_end_at - cluster.loop.now, 0) + PEER_DISCOVERY_SECONDS)
        cluster.heal()
        await _check_final_state(cluster, clients)

    try:
        simulate(scenario, members=size)
    except PlanError:
        raise
    except Exception as error:
        is_stalled = isinstance(error, TimeoutError | NoLeaderError) or "waited" in str(error)
        if not is_failure_permitted(data_losses, is_stalled=is_stalled):
            outcome.problem = f"{'34' if is_stalled else type(error).__name__}: {error}"
    return outcome


def is_failure_permitted(data_losses: Mapping[str, bool], *, is_stalled: bool) -> bool:
    """Return whether docs/topics/durability.md permits a failure, given the members that lost data.

    If a majority has lost data, no leader is elected until an operator intervenes. If the latest leader is in that
    majority, the other members may be unable to detect the loss, so any failure is permitted.

    Args:
        data_losses: Maps each member that lost data to whether it was the latest leader at that time.
        is_stalled: Whether the failure is only a lack of progress.
    """
    return len(data_losses) >= quorum_size(3) and (is_stalled or any(data_losses.values()))


async def _check_final_state(cluster: SimulatedCluster, clients: WorkloadClients) -> None:
    for node in cluster.nodes.values():
        if isinstance(node.failure, InvariantError):  # the cluster ignores these once a disk was wiped
            raise node.failure

    def has_single_leader() -> bool:
        drivers = [node.server.driver for node in cluster.nodes.values() if node.server is not None]
        return [driver.raft.is_ready_leader for driver in drivers if driver is not None and driver.raft.is_leader] == [
            True
        ]

    await cluster.until(has_single_leader, RECOVERY_TIMEOUT_SECONDS, "one leader")
    await cluster.elected(RECOVERY_TIMEOUT_SECONDS)
    late = await cluster.client("late", session_timeout=SESSION_TIMEOUT_SECONDS)
    values = await late.create("map", DistributedMap[str, int])
    async with asyncio.timeout(RECOVERY_TIMEOUT_SECONDS):
        found = await values.get("x")
    if found != clients.acknowledged_value:
        raise SimulationError(f"25: x={clients.acknowledged_value} was acknowledged, and x is {found}")

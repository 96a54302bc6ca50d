"""Bursts of open-loop load on a healthy cluster, at the end of a simulation.

Clients of followers call at a steady rate that the cluster can sustain, beside mirrors, a watch, and another client's
writes. Quiet clients each hold a lock. The rate then rises far above the cluster's capacity for a short time. The
backlog must drain while the steady calls go on (invariant 48), and the burst must cause no election, cost no lock,
and break no connection between members (invariant 49).
"""

import asyncio
from collections.abc import Awaitable
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError
from copycat.raft.client.options import ServerSelection
from copycat.resource import Commit, Executor, Resource, StateMachine
from copycat.testing.simulator.cluster import SimulatedCluster, SimulationError
from copycat.testing.simulator.loop import Host
from copycat.testing.simulator.network import ConnectionEnd, LinkRule
from copycat_trials.workload.traffic import SteadyClient, find_lasting_backlog

COSTLY_COMMAND_ID = 1
COSTLY_QUERY_ID = 2

LATENCY = (0.005, 0.01)
"""The least and the greatest delay of a message during a burst, in seconds.

Whether a backlog sustains itself depends on the calls per round trip, so a longer round trip needs fewer calls.
"""
WRITES_PER_SECOND = 20.0
WARM_UP_SECONDS = 1.0
LAG_SECONDS_MAX = 1.0
DRAIN_SECONDS_MAX = 40.0  # about three times as long as the largest backlog needs


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """Calls that arrive at a steady rate. Each call is either a costly call or a read of a number."""

    calls_per_second: float  # of each client
    costly_fraction: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Burst:
    """A steady load, and an extra load that is added to it for `seconds`.

    Attributes:
        busy_ms: How long a costly call blocks a member.
        result_bytes: The size of a costly call's result.
        is_command: Whether the costly calls are commands instead of queries.
    """

    clients: int
    steady: Load
    extra: Load
    seconds: float
    busy_ms: int = 0
    result_bytes: int = 0
    is_command: bool = False


SLOW_QUERIES_BURST = Burst(
    clients=3,
    steady=Load(calls_per_second=10, costly_fraction=0.8),  # 60 % of a member's time
    extra=Load(calls_per_second=32, costly_fraction=1),  # another 240 %
    seconds=2,
    busy_ms=25,
)

BURSTS = {
    # A large response waits at the leader, so the follower's events overtake it and the responses behind it.
    "reads": Burst(
        clients=1,
        steady=Load(calls_per_second=100, costly_fraction=0.05),
        extra=Load(calls_per_second=200, costly_fraction=0.05),
        seconds=1,
        result_bytes=100_000,
    ),
    "queries": SLOW_QUERIES_BURST,
    "commands": replace(SLOW_QUERIES_BURST, is_command=True),
    # The clients have seen only small results, so they ask at once for more than the 64 MiB that may wait for a link.
    "responses": Burst(
        clients=3,
        steady=Load(calls_per_second=5, costly_fraction=0),
        extra=Load(calls_per_second=5000, costly_fraction=1),
        seconds=0.01,
        result_bytes=1_000_000,
    ),
}


class CostlyMachine(StateMachine, name="copycat.testing.costly", version=1):
    """A state machine whose command and query block the simulated host, and return a result of any size."""

    def configure(self, executor: Executor) -> None:
        executor.register_command(COSTLY_COMMAND_ID, self._work)
        executor.register_query(COSTLY_QUERY_ID, self._work)

    def _work(self, commit: Commit, busy_ms: int, result_bytes: int) -> bytes:
        if busy_ms and (host := Host.current()) is not None:  # None in a replay outside any member
            host.block(busy_ms / 1000)
        return bytes(result_bytes)


class CostlyCalls(Resource, machine=CostlyMachine):
    """The client handle of a CostlyMachine."""

    def work(self, burst: Burst) -> "asyncio.Future[bytes]":
        """Make one costly call of `burst`."""
        if burst.is_command:
            return self.command(COSTLY_COMMAND_ID, burst.busy_ms, burst.result_bytes, what="work")
        return self.query(COSTLY_QUERY_ID, burst.busy_ms, burst.result_bytes, what="work")


async def check_burst_passes(cluster: SimulatedCluster, name: str) -> None:
    """Run the burst with this name in BURSTS, and check that the cluster recovers from it by itself.

    Raises:
        SimulationError: If a check fails.
    """
    burst = BURSTS[name]
    cluster.network.set_rule(LinkRule(latency=LATENCY))
    await cluster.elected()
    is_over = asyncio.Event()
    tasks = []
    for number, selection in enumerate((ServerSelection.LEADER, ServerSelection.FOLLOWERS), 1):
        holder = f"{name}-holder-{number}"
        lock = await (await cluster.client(holder, selection=selection)).create(holder, DistributedLock)
        tasks.append(cluster.run_on(holder, _hold(cluster, holder, lock, is_over)))
    writer, _ = await _open_steady_client(cluster, name, f"{name}-writer")
    writes = writer.run(writer.increment, cluster.streams[writer.name], WRITES_PER_SECOND)
    tasks.append(cluster.run_on(writer.name, writes))
    callers = [await _open_steady_client(cluster, name, f"{name}-{number + 1}") for number in range(burst.clients)]
    clients = [writer, *(caller for caller, _ in callers)]

    term = max(map(cluster.term, cluster.nodes))
    connections = _connections_of_leader(cluster)
    for number, (caller, costly) in enumerate(callers):
        calls = _offer_load(burst, caller, costly, cluster.streams[caller.name], uses_watch=number == 2)
        tasks.append(cluster.run_on(caller.name, calls))
    await asyncio.sleep(WARM_UP_SECONDS + burst.seconds)
    backlog = await find_lasting_backlog(
        clients, lambda: cluster.now, lag_seconds_max=LAG_SECONDS_MAX, timeout=DRAIN_SECONDS_MAX
    )
    if elections := max(map(cluster.term, cluster.nodes)) - term:
        raise SimulationError(f"49: a burst of {name} alone caused {elections} elections")
    if broken := [each.other.host.name for each in connections if each.is_disconnected]:
        raise SimulationError(f"49: a burst of {name} alone broke the leader's connection to {broken[0]}")
    if backlog:
        raise SimulationError(f"48: the backlog from a burst of {name} did not drain: {backlog}")
    for client in clients:
        client.stop()
    is_over.set()
    await asyncio.gather(*tasks)


def _connections_of_leader(cluster: SimulatedCluster) -> list[ConnectionEnd]:
    """Return the leader's ends of its connections to other members, except those that a fault has left half open."""
    members = {member.id for member in cluster.membership.members}
    leader = cluster.nodes[cluster.leader()].host
    ends = () if leader is None else cluster.network._connection_ends_by_host.get(leader, ())
    return [each for each in ends if each.other.host.name in members and not each.other.is_disconnected]


async def _open_steady_client(cluster: SimulatedCluster, burst: str, name: str) -> tuple[SteadyClient, CostlyCalls]:
    client = await cluster.client(name, selection=ServerSelection.FOLLOWERS)
    numbers = await client.create(f"burst-of-{burst}", DistributedMap[str, int])
    steady = SteadyClient(name, numbers, lambda: cluster.now, cluster.problems.append)
    return steady, await client.create("costly", CostlyCalls)


async def _offer_load(
    burst: Burst, caller: SteadyClient, costly: CostlyCalls, rng: Random, *, uses_watch: bool
) -> None:
    """Make one client's steady calls until it is stopped, and its extra calls after the warm-up."""

    def call(load: Load) -> Awaitable[object]:
        return costly.work(burst) if rng.random() < load.costly_fraction else caller.read()

    steady, extra = burst.steady, burst.extra
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(caller.run(partial(call, steady), rng, steady.calls_per_second, uses_watch=uses_watch))
        await asyncio.sleep(WARM_UP_SECONDS)
        await caller.offer_calls(partial(call, extra), rng, extra.calls_per_second, burst.seconds)


async def _hold(cluster: SimulatedCluster, name: str, lock: DistributedLock, is_over: asyncio.Event) -> None:
    try:
        async with lock.hold():
            await is_over.wait()
    except CopycatError as error:
        cluster.problems.append(f"49: other clients' load cost {name} its lock: {error}")

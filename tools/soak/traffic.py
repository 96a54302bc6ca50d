"""The open-loop clients of a soak run, whose calls start whether or not earlier calls have been answered."""

import asyncio
import time
from functools import partial
from random import Random

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError, LockLostError
from copycat.raft.client.options import ServerSelection
from copycat_trials.workload.traffic import SteadyClient, find_lasting_backlog
from tools.soak.checks import RequiredEvent, SoakError
from tools.soak.cluster import STEP_TIMEOUT_SECONDS, SoakCluster
from tools.soak.load import APP_USER, TRANSIENT_ERRORS, Load
from tools.soak.plan import Plan

WRITE_FRACTION = 0.2
BURST_FACTOR = 10  # the extra calls of a burst, as a multiple of the steady calls
BURST_SECONDS = 2.0
LAG_SECONDS_MAX = 2.0  # on a busy host, a backup or a large transaction delays calls for about a second


class Traffic:
    """Two steady clients, of which one has a mirror and one a watch, and a quiet client that only holds a lock.

    Call `prepare` first. The calls then arrive from `run` until `stop`.
    """

    def __init__(self, cluster: SoakCluster, plan: Plan, load: Load) -> None:
        self._cluster = cluster
        self._plan = plan
        self._load = load
        self._random = Random(plan.seed)
        self._clients: list[SteadyClient] = []

    async def prepare(self) -> None:
        """Open the clients, which `load` closes, and create their resources."""
        load = self._load
        for name, selection in (("mirror", ServerSelection.FOLLOWERS), ("watch", ServerSelection.LEADER)):
            client = await load.connect(self._cluster, APP_USER, selection=selection)
            numbers = await load.retry(partial(client.create, "traffic", DistributedMap[str, int]))
            self._clients.append(SteadyClient(f"the client with a {name}", numbers, time.monotonic, _raise_violation))
        holder = await load.connect(self._cluster, APP_USER)
        self._lock = await load.retry(partial(holder.create, "quiet", DistributedLock))

    async def run(self) -> None:
        """Make the steady calls until `stop` is called, and then wait for the unanswered calls."""
        rate = self._plan.calls_per_second
        async with asyncio.TaskGroup() as group:
            for client, uses_watch in zip(self._clients, (False, True), strict=True):
                group.create_task(client.run(partial(self._call, client), self._random, rate, uses_watch=uses_watch))

    def stop(self) -> None:
        """Start no more calls."""
        for client in self._clients:
            client.stop()

    async def wait_until_drained(self) -> None:
        """Wait until the clients keep up with their calls, and raise `SoakError` if that takes too long."""
        backlog = await find_lasting_backlog(
            self._clients, time.monotonic, lag_seconds_max=LAG_SECONDS_MAX, timeout=STEP_TIMEOUT_SECONDS / 2
        )
        if backlog:
            raise SoakError(f"traffic: a backlog did not drain: {backlog}")

    async def burst(self) -> None:
        """Add a burst of calls, and check that its backlog drains, and that the quiet client keeps its lock."""
        rate = BURST_FACTOR * self._plan.calls_per_second
        try:
            async with self._lock.hold():
                await asyncio.gather(
                    *(
                        client.offer_calls(partial(self._call, client), self._random, rate, BURST_SECONDS)
                        for client in self._clients
                    )
                )
                await self.wait_until_drained()
        except LockLostError as error:
            raise SoakError(f"traffic: a burst cost a quiet client its lock: {error}") from error

    async def _call(self, client: SteadyClient) -> None:
        try:
            await (client.increment() if self._random.random() < WRITE_FRACTION else client.read())
        except TRANSIENT_ERRORS as error:
            self._load.transient_errors[type(error).__name__] += 1
            raise
        except CopycatError as error:  # the steady client would take it for a transient error
            raise SoakError(f"traffic: unexpected {type(error).__name__}: {error}") from error
        self._load.counts[RequiredEvent.STEADY_CALLS] += 1


def _raise_violation(violation: str) -> None:
    raise SoakError(f"traffic: invariant {violation}")

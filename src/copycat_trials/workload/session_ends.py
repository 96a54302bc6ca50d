"""A workload in which sessions end without a timeout: their clients close, or their event queues overflow.

The simulator's invariants, and the other workloads of the same clients, check what that does to sessions and locks.
"""

import asyncio
from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.client import CopycatClient
from copycat.errors import ConfigurationError
from copycat.handle import Copycat
from copycat.raft.client.keep_alive import KEEP_ALIVES_PER_TIMEOUT
from copycat.raft.machine.sessions import BATCH_BYTES_MAX
from copycat.resource import Commit, Executor, Resource, StateMachine
from copycat.testing.history import History
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat.testing.simulator.network import ADMIN_CERTIFICATE
from copycat_trials.workload.work import CheckResult, ResourceWorkload

OVERFLOW_COMMAND_ID = 1
OVERSIZED_EVENT_ID = 1
OVERFLOW_PROBABILITY = 0.07  # low, because each overflow interrupts the client's other workloads
VISIT_SESSION_TIMEOUT_SECONDS = 3.0


class OverflowMachine(StateMachine, name="copycat.testing.overflow", version=1):
    """A state machine whose only command sends its caller an event that is too large, and must not be dropped."""

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register_command(OVERFLOW_COMMAND_ID, self._overflow)

    def _overflow(self, commit: Commit) -> None:
        self._executor.publish(commit.session, commit.instance, OVERSIZED_EVENT_ID, bytes(2 * BATCH_BYTES_MAX))


class Overflow(Resource, machine=OverflowMachine):
    """The client handle of an OverflowMachine."""


class SessionEndsWorkload(ResourceWorkload):
    """A workload in which each client makes its own session overflow, and opens and closes further sessions."""

    path = "session-ends"

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        cluster = self.environment
        if not isinstance(cluster, SimulatedCluster):
            raise ConfigurationError(f"the workload {self.path} needs a simulated cluster")
        handle = await self.create(client, self.path, Overflow)
        host = cluster.hosts[name]
        transport = cluster.network.transport(host, ADMIN_CERTIFICATE)

        async def visit(_: int) -> None:
            # The cluster does not know this client, because it expects its clients to stay open.
            async with CopycatClient(
                cluster.membership.members,
                name=f"{name}-visitor",
                session_timeout=VISIT_SESSION_TIMEOUT_SECONDS,
                transport=transport,
                clock=host.clock,
                random=rng,
                nonces=rng.randbytes,
            ):
                # Close at about the time of a keep-alive, so that both requests are committed together.
                await asyncio.sleep(rng.randint(1, 3) * VISIT_SESSION_TIMEOUT_SECONDS / KEEP_ALIVES_PER_TIMEOUT)

        async def overflow(_: int) -> None:
            if rng.random() < OVERFLOW_PROBABILITY:
                await handle.command(OVERFLOW_COMMAND_ID, what="overflow")

        await self.run_concurrently(partial(self.repeat, rng, each) for each in (visit, overflow))

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        """Yield nothing, because this workload records no history of its own."""
        return iter(())

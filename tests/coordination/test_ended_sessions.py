"""Tests that a lock never has two holders when an administrator ends the holder's session during leader changes."""

import asyncio
from itertools import pairwise
from typing import Any

import pytest

from copycat.client import CopycatClient
from copycat.coordination import DistributedLock
from copycat.errors import ClosedError, ConfigurationError, LockLostError, SessionExpiredError
from copycat.raft.protocol.rights import AdminCommand
from copycat.testing.simulator.cluster import SimulatedCluster, simulate

NAMES = ("billing-1", "billing-2", "billing-3")
SESSION_SECONDS = 2.0
ROUNDS = 5


class Desk:
    """Programs that want one lock for good, and who of them works just now."""

    def __init__(self) -> None:
        self.working: list[str] = []
        self.worked: list[str] = []

    async def work(self, client: CopycatClient, name: str) -> None:
        """Work whenever the lock is held."""
        lock = await client.create("invoices", DistributedLock)
        while True:
            try:
                async with lock.hold():
                    self.working.append(name)
                    self.worked.append(name)
                    assert self.working == [name]
                    try:
                        await asyncio.get_running_loop().create_future()
                    finally:
                        self.working.remove(name)
            except LockLostError, SessionExpiredError:
                pass
            except ClosedError:
                return


async def end_session(administrator: CopycatClient, session_id: int) -> None:
    await administrator._session.administer(AdminCommand.END_SESSION, session_id, timeout=None)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 40))])
def test_holder_stops_before_next_holder_starts_when_admin_ends_its_session(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> list[str]:
        desk, clients = Desk(), {}
        for name in NAMES:
            clients[name] = await cluster.client(name, session_timeout=SESSION_SECONDS)
            cluster.run_on(name, desk.work(clients[name], name))
        administrator = await cluster.client("administrator")
        choice = cluster.streams["faults"]
        for number in range(ROUNDS):
            await cluster.until(lambda: desk.working, 60, "somebody who works")
            (holder,) = desk.working
            session = clients[holder]._session.session_id
            await end_session(administrator, session)
            for _ in range(choice.randrange(3)):  # each new leader has to know
                leader = cluster.leader()
                await asyncio.sleep(choice.uniform(0, SESSION_SECONDS))
                cluster.crash(leader)
                await cluster.elected()
                cluster.start(leader)
            await cluster.until(lambda before=number: len(desk.worked) > before + 1, 60, "the next one")
        await cluster.level()
        return desk.worked

    worked = simulate(scenario, seed=seed)
    assert all(one != next_one for one, next_one in pairwise(worked))


@pytest.mark.long
@pytest.mark.simulation
def test_pending_session_termination_survives_snapshot_and_restart() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        desk = Desk()
        clients: dict[str, Any] = {}
        for name in NAMES[:2]:
            clients[name] = await cluster.client(name, session_timeout=SESSION_SECONDS)
            cluster.run_on(name, desk.work(clients[name], name))
        administrator = await cluster.client("administrator")
        await cluster.until(lambda: desk.working, 60, "somebody who works")
        await end_session(administrator, clients[desk.working[0]]._session.session_id)
        for node in cluster.nodes.values():
            assert node.server is not None
            await node.server.take_snapshot()
        cluster.crash(*cluster.nodes, power=True)
        cluster.start(*cluster.nodes)
        await cluster.until(lambda: len(desk.worked) == 2, 60, "the next one")

    simulate(scenario)


@pytest.mark.simulation
def test_end_session_accepts_already_closed_session() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        administrator = await cluster.client("administrator")
        client = await cluster.client("billing")
        session = client._session.session_id
        await client.close()
        await end_session(administrator, session)
        with pytest.raises(ConfigurationError, match="a session has a number, not 'billing'"):
            await end_session(administrator, "billing")  # type: ignore[arg-type]  # no session

    simulate(scenario)

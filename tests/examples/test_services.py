"""Tests of a rolling upgrade, under load, of the three services in examples/services."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from importlib import import_module
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from examples.services.release_1 import flags, jobs, ledger
from examples.services.release_2 import flags as new_flags
from examples.services.release_2 import jobs as new_jobs
from examples.services.release_2 import ledger as new_ledger

from copycat import CopycatClient, CopycatReplica, Storage
from copycat.errors import NotYetSupportedError
from copycat.raft.server.server import RaftServer
from copycat.testing.processes import free_ports
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.releases import Release
from tests.support.seeds import seeds

FIRST = flags.Flags, jobs.Jobs, ledger.Ledger
SECOND = new_flags.Flags, new_jobs.Jobs, new_ledger.Ledger
QUIET_S = 1.0
ACCOUNTS = ("ann", "bob", "eve")


class Load:
    """What programs of the first release do all the time. Whoever answers, it must add up."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._stops = False
        self.rounds = 0

    async def open(self) -> None:
        self.flags, self.jobs, self.ledger = [await self._client.create(each.__name__, each) for each in FIRST]

    async def run(self) -> None:
        """Do a round after the other, until `stop`."""
        async with self.flags.changed.watch() as changes:
            await self._rounds(changes)

    async def _rounds(self, changes: Any) -> None:
        for number in count():
            if self._stops:
                return
            name = f"job {number}"
            await asyncio.gather(
                self.flags.turn("search", number % 2 == 0),
                self.jobs.add(name, 0),
                self.ledger.transfer(ledger.BANK, ACCOUNTS[number % 3], 2),
                self.ledger.transfer(ACCOUNTS[number % 3], ACCOUNTS[(number + 1) % 3], 1),
            )
            assert await anext(changes) == [flags.Flag("search", number % 2 == 0)]
            while not (taken := await self.jobs.take()):  # noqa: ASYNC110  # as workers do
                await asyncio.sleep(0.01)  # a timer makes it due
            assert taken == [name]
            await self.jobs.done(name)
            self.rounds += 1
            await asyncio.sleep(0.05)

    def stop(self) -> None:
        """Let the round end."""
        self._stops = True

    async def check(self) -> None:
        """All that was done is there, once."""
        balances = [await self.ledger.balance(name) for name in (ledger.BANK, *ACCOUNTS)]
        assert balances[0] == -2 * self.rounds
        assert sum(balances) == 0
        assert await self.jobs.counts() == {"waiting": 0, "due": 0, "taken": 0}


async def use_what_is_new(client: Any) -> None:
    """As programs of the second release."""
    flags, jobs, ledger = [await client.get(each.__name__, each) for each in SECOND]
    await flags.roll_out("search", 30)
    (flag,) = await flags.all()
    assert 200 < sum(flag.is_on_for(f"user {number}") for number in range(1000)) < 400
    assert await jobs.retry() == 0
    with pytest.raises(new_ledger.OverdrawnError, match="has only"):
        await ledger.transfer("eve", "ann", 1_000_000)
    await ledger.give_credit("eve", 1_000_000)
    await ledger.transfer("eve", "ann", 1_000_000)


@asynccontextmanager
async def under(load: Load) -> AsyncIterator[None]:
    """Meanwhile the load goes on."""
    await load.open()
    working = asyncio.ensure_future(load.run())
    try:
        yield
    finally:
        load.stop()
        await working
    await load.check()


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(3, quick=1))
@pytest.mark.nightly
def test_example_services_survive_rolling_upgrade_in_simulation(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        async with under(Load(client)):
            for name in "abc":
                with pytest.raises(NotYetSupportedError, match="roll_out on 'Flags': Flags has no command"):
                    await (await client.create("Flags", new_flags.Flags)).roll_out("search", 30)
                cluster.releases.upgrade(name, Release.of(*SECOND))
                await cluster.elected()
                await asyncio.sleep(1)
            await cluster.until(lambda: cluster.releases.in_force("Jobs") == [2, 2, 2], 5 * QUIET_S, "the version")
            await cluster.until(lambda: cluster.releases.in_force("Ledger") == [2, 2, 2], QUIET_S, "the version")
        await use_what_is_new(client)
        await cluster.level()

    first = Release.of(*FIRST)
    simulate(scenario, releases=dict.fromkeys("abc", first), seed=seed, quiet_ms=round(QUIET_S * 1000))


@pytest.mark.nightly
async def test_example_services_survive_rolling_upgrade_on_real_servers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RaftServer, "quiet_ms", 200)
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))

    def member(name: str, resources: Any) -> CopycatReplica:
        return CopycatReplica(name, members, storage=Storage(tmp_path / name), resources=resources, thread=False)

    replicas = {name: member(name, FIRST) for name in "abc"}
    await asyncio.gather(*(each.open() for each in replicas.values()))
    try:
        async with CopycatClient(members) as client:
            async with under(Load(client)):
                for name in "abc":
                    await replicas[name].close()
                    replicas[name] = await member(name, SECOND).open()
            while replicas["a"].server.status().levels.get("Jobs") != 2:  # noqa: ASYNC110  # it tells nobody
                await asyncio.sleep(0.02)
            await use_what_is_new(client)
    finally:
        await asyncio.gather(*(each.close() for each in replicas.values()))


def test_next_morning_accounts_for_daylight_saving_time_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(Path(jobs.__file__).parent)
    next_morning = import_module("morning").next_morning
    for module in ("morning", "jobs"):
        monkeypatch.delitem(sys.modules, module)

    assert next_morning(datetime(2026, 3, 28, 7, 59, tzinfo=UTC)) == datetime(2026, 3, 28, 8, tzinfo=UTC)
    assert next_morning(datetime(2026, 3, 28, 8, 0, tzinfo=UTC)) == datetime(2026, 3, 29, 7, tzinfo=UTC)

"""A presence workload: live clients' ephemeral set entries must be restored, and dead clients' entries removed."""

import asyncio
from collections.abc import Iterator
from functools import partial
from random import Random

from copycat.collections import DistributedSet
from copycat.errors import ConfigurationError
from copycat.handle import Copycat
from copycat.resource import PersistenceMode
from copycat.testing.history import History
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat_trials.workload.work import CALL_SECONDS, Check, Site, Work, breaches_seen, checked, notes

THERE = "there"
SLEEP_SHARE, SLEEP_SECONDS_MAX = 0.1, 10.0  # sessions time out after 1 to 5 s
PATIENCE_SECONDS = 30  # allows for sessions that are just starting or expiring


class PresenceWork(Work):
    """A workload in which every client adds itself to a set, and is sometimes suspended until its session expires."""

    path = "presence"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        if not isinstance(site.ground, SimulatedCluster):
            raise ConfigurationError("processes can be put to sleep, and counted, in a simulated cluster only")
        self.cluster = site.ground
        self._said: list[str] = []

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        online: DistributedSet[str] = await self.create(client, self.path, DistributedSet[str])
        machine = DistributedSet.machine_class()
        while self.cluster.invariants.levels.get(machine.type_name, 1) < machine.latest_version:
            if self.site.is_over:  # the feature level never rose, so entries would not be restored
                return
            await asyncio.sleep(self.site.pace)
        await self.insist(partial(online.add, name, mode=PersistenceMode.EPHEMERAL))
        self._said.append(name)

        async def act(_: int) -> None:
            if chooser.random() < SLEEP_SHARE:
                self.cluster.suspend(name, chooser.uniform(0, SLEEP_SECONDS_MAX))
            await self.counted(partial(online.contains, name, timeout=CALL_SECONDS))

        await self.repeat(chooser, act)

    async def conclude(self, client: Copycat) -> None:
        if self.cluster.invariants.are_mixed:  # earlier releases do not restore ephemeral entries
            return
        online: DistributedSet[str] = await client.create(self.path, DistributedSet[str])
        there = set[str]()
        alive = set[str]()
        for _ in range(PATIENCE_SECONDS):
            there = {name async for name in online.members()}
            away = self.cluster.stranded()
            alive = {name for name in self._said if name not in away and not self.cluster.is_dead(name)}
            if there - set(away) == alive:
                self.note(THERE, sorted(alive))
                return
            await asyncio.sleep(1)
        self.report(f"42: {sorted(alive)} are alive and registered, but the set has {sorted(there)}")

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        found = sum(len(event.value) for event in notes(history, cls.path, THERE))
        yield checked(f"{cls.path}: the living are there", found, breaches_seen(history, cls.path))

"""Stress test of a map mirror with 10,000 feature flags, read as fast as one core allows.

The flags must be correct for the version that the mirror reports, whatever happens to the leader and the session.
`pytest --log-cli-level=info` shows the number of reads per second.
"""

import asyncio
import logging
import time
from bisect import bisect_right
from collections import defaultdict
from pathlib import Path
from random import Random

import pytest

from copycat.collections import DistributedMap, MapMirror
from tests.support.process_cluster import client_of, running
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

_log = logging.getLogger(__name__)

FLAGS = 10_000
LOOKED_AT = 10  # flags of each round, to be compared in the end
ROUNDS = 100  # in which all are read, after each mishap
SESSION_SECONDS = 2.0  # of the reader

Flags = DistributedMap[str, int]
NAMES = [f"flag/{number}" for number in range(FLAGS)]


class Reader:
    """Reads all flags again and again, and keeps some with the version at which they were so."""

    def __init__(self, local: MapMirror[str, int], chooser: Random) -> None:
        self.local = local
        self.seen: list[tuple[int, str, int]] = []
        self.rounds = 0
        self.cpu_seconds = 0.0
        self._chooser = chooser

    async def read(self) -> None:
        """Until this is cancelled."""
        local = self.local
        while True:
            version = local.version
            started = time.process_time()
            for name in NAMES:
                local[name]
            self.cpu_seconds += time.process_time() - started
            self.seen += [(version, name, local[name]) for name in self._chooser.sample(NAMES, LOOKED_AT)]
            self.rounds += 1
            await asyncio.sleep(0)

    async def go_on(self) -> None:
        """Until so many rounds more were read, and something has changed since."""
        rounds, version = self.rounds + ROUNDS, self.local.version
        await wait_until(lambda: self.rounds >= rounds and self.local.version > version)


async def watch(flags: Flags, changes: dict[str, list[tuple[int, int]]]) -> None:
    """Write down what every flag became, and when."""
    async for step in flags.watch():
        for change in step:
            changes[change.key].append((change.version, change.new or 0))


async def write(flags: Flags, chooser: Random, is_over: asyncio.Event) -> None:
    """Change some flags all the time."""
    number = 0
    while not is_over.is_set():
        number += 1
        await asyncio.gather(*(flags.put(name, number) for name in chooser.sample(NAMES, 5)))


@pytest.mark.nightly
async def test_mirror_matches_its_reported_version_across_failover_and_session_loss(tmp_path: Path) -> None:
    chooser = Random(1)
    changes: dict[str, list[tuple[int, int]]] = defaultdict(list)
    async with (
        running(tmp_path) as cluster,
        client_of(cluster) as here,
        client_of(cluster, session_timeout=SESSION_SECONDS) as there,
        asyncio.TaskGroup() as tasks,
    ):
        flags, copied = await here.create("flags", Flags), await there.create("flags", Flags)
        watching = tasks.create_task(watch(flags, changes))
        while not changes:
            await flags.put(NAMES[0], 0)  # until it is heard
        await asyncio.gather(*(flags.put(name, 0) for name in NAMES))

        async with copied.mirror() as local:
            reader, is_over = Reader(local, chooser), asyncio.Event()
            reading, writing = tasks.create_task(reader.read()), tasks.create_task(write(flags, chooser, is_over))
            await reader.go_on()

            leader = await cluster.leader()
            cluster.kill([leader])
            await reader.go_on()
            cluster.start([leader])

            session = copied.session.session_id
            time.sleep(2 * SESSION_SECONDS)  # so that nobody hears from it
            await reader.go_on()
            assert copied.session.session_id != session

            is_over.set()
            await writing
            reading.cancel()
            await local.reached()
            assert dict(local) == {name: value async for name, value in flags.items()}
            await wait_until(lambda: all(changes[name][-1][1] == local[name] for name in NAMES))
        watching.cancel()

    _log.info("%.0f flags read in a second of one core", FLAGS * reader.rounds / reader.cpu_seconds)
    for version, name, value in reader.seen:
        known = changes[name]
        assert known[bisect_right(known, version, key=lambda change: change[0]) - 1][1] == value, (version, name)

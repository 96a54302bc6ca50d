"""A program as users have it: everything that can be stored, written and read through the documented interface alone.

    python program.py write DIRECTORY    makes the data of a member alone and of a cluster, and tells what is in them
    python program.py read DIRECTORY     tells what is in the data of the member alone

Each release writes its data once (`tools/release/keep.py`), and later releases read it, so existing steps must not
change. A new step must first check that its feature exists, because older releases run this program, too.
"""

import asyncio
import json
import os
import shutil
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any
from uuid import UUID

import copycat
from copycat import (
    Command,
    Commit,
    Copycat,
    CopycatClient,
    CopycatReplica,
    Executor,
    PersistenceMode,
    Query,
    Resource,
    StateMachine,
    Storage,
)
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedTopic
from copycat.io.serializer import Serializer
from copycat.io.transport import LocalRegistry, LocalTransport

HOUR = 3600.0
MEMBERS = {"a": "a=localhost:1", "b": "b=localhost:2", "c": "c=localhost:3"}
MOVED = MEMBERS | {"c": "c=localhost:4"}
"""Where the members of the cluster are in the end."""


class Color(Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Point:
    x: int
    y: int


def serializer() -> Serializer:
    """Knows the types of this program."""
    return Serializer().register(Color, id=2000).register(Point, id=2001)


@dataclass
class Add(Command[int], id=1):
    amount: int


@dataclass
class Total(Query[tuple[int, int]], id=2):
    pass


class TallyMachine(StateMachine, name="example.tally", version=1):
    """Counts, and is paid interest every minute of log time."""

    total: int = 0
    calls: dict[str, int]

    def __init__(self) -> None:
        self.calls = {}

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register(Add, self._add)
        executor.register(Total, lambda _commit, _query: (self.total, sum(self.calls.values())))

    def _add(self, _commit: Commit, command: Add) -> int:
        if not self.calls:
            self._executor.schedule(60_000, self._grow, 1, interval_ms=60_000)
        self.total += command.amount
        self.calls["add"] = self.calls.get("add", 0) + 1
        return self.total

    def _grow(self, amount: int) -> None:
        self.total += amount


class Tally(Resource, machine=TallyMachine):
    async def add(self, amount: int) -> int:
        return await self.submit(Add(amount))

    async def total(self) -> tuple[int, int]:
        return await self.submit(Total())


KEYS = ["text", b"\x00bytes", 7, -(2**70), True, UUID(int=5), Color.RED, ("pair", 1, (b"", False))]
VALUES = [
    *(True, 0, -1, 2**80, 1.5, "", "text", b"\xff", [1, [2]], (1, "two"), {"key": [3]}, {4, 5}, frozenset({6})),
    *(Decimal("1.50"), UUID(int=7), date(2020, 2, 29), time(1, 2, 3, 4), timedelta(days=1, microseconds=5)),
    *(datetime(2020, 1, 2, 3, 4, 5, 6), datetime(2020, 1, 2, tzinfo=UTC), Color.BLUE, Point(1, 2), "x" * 300_000),
]


async def write(cc: Copycat) -> None:
    """Make one of everything, and hold what can be held."""
    keys = await cc.create("keys", DistributedMap[Any, int])
    for number, key in enumerate(KEYS):
        await keys.put(key, number)
    await keys.put("text", 100)
    await keys.put("brief", 1, ttl=HOUR)
    await keys.put("mine", 2, mode=PersistenceMode.EPHEMERAL)
    await keys.on_update(lambda _change: None)
    values = await cc.create("values", DistributedMap[int, Any])
    await asyncio.gather(*(values.put(number, value) for number, value in enumerate(VALUES)))
    members = await cc.create("set", DistributedSet[str])
    await members.add("stays")
    await members.add("goes", ttl=HOUR)
    value = await cc.create("value", DistributedAtomicValue[int])
    await value.set(1)
    await value.compare_and_set(1, 2)
    tally = await cc.create("tally", Tally)
    await tally.add(3)
    topic = await cc.create("topic", DistributedTopic[str])
    await topic.on_message(lambda _message: None)
    await (await cc.create("lock", DistributedLock)).lock()
    free = await cc.create("free", DistributedLock)
    await free.lock()
    await free.unlock()
    election = await cc.create("election", DistributedLeaderElection)
    await election.on_election(lambda _epoch: None)
    await cc.create("deleted", DistributedMap)
    await cc.delete("deleted")


def shown(value: object) -> str:
    """A value in a line."""
    text = repr(value)
    return text if len(text) < 200 else f"{text[:9]}... of {len(text)}"


async def read(cc: Copycat) -> dict[str, Any]:
    """All that is there, as it is told."""
    keys = await cc.get("keys", DistributedMap[Any, int])
    values = await cc.get("values", DistributedMap[int, Any])
    members = await cc.get("set", DistributedSet[str])
    value = await cc.get("value", DistributedAtomicValue[int])
    told = {
        "paths": await cc.paths(),
        "keys": {repr(key): repr(await keys.entry(key)) async for key in keys.keys()},  # noqa: SIM118  # no dict: its keys come one after another
        "values": {str(key): shown(value) async for key, value in values.items()},
        "set": sorted([member async for member in members.members()]),
        "value": repr(await value.entry()),
        "tally": list(await (await cc.get("tally", Tally)).total()),
        "epoch": await (await cc.get("election", DistributedLeaderElection)).epoch(),
    }
    for name in ("lock", "free"):
        told[name] = await (await cc.get(name, DistributedLock)).is_locked()
    return told


def replica(
    name: str, directory: Path, registry: LocalRegistry, members: Sequence[str], **options: Any
) -> CopycatReplica:
    """One member of a cluster within this process, with the data that it has in `directory`."""
    return CopycatReplica(
        name,
        members,
        storage=Storage(directory / name),
        resources=[Tally],
        transport=LocalTransport(registry),
        serializer=serializer(),
        timeout=150,
        **options,
    )


def alone(directory: Path, **options: Any) -> Copycat:
    """A member without others."""
    return copycat.open(directory / "alone", resources=[Tally], serializer=serializer(), **options)


async def write_alone(directory: Path) -> dict[str, Any]:
    """A member that has started twice, and a backup of it."""
    async with alone(directory) as cc:
        await write(cc)
        await cc.backup(directory / "backup")
    async with alone(directory) as cc:
        return await read(cc)


async def write_cluster(directory: Path) -> dict[str, Any]:
    """Three members, of which c has moved; a fourth has left. A client fell silent: it holds what it held, and messages
    wait for it. Member a stopped first, while it wrote a record."""
    registry = LocalRegistry()
    first = list(MEMBERS.values())
    a, b, c = (replica(name, directory, registry, first) for name in MEMBERS)
    await copycat.open_all(a, b, c)
    d = replica("d", directory, registry, [*first, "d=localhost:9"], join=True)
    await d.open()
    await d.leave()
    shutil.rmtree(directory / "d")
    await c.close()
    c = replica("c", directory, registry, list(MOVED.values()))
    await c.open()

    await asyncio.to_thread(fall_silent, registry)
    topic = await a.get("topic", DistributedTopic[str])
    keys = await b.get("keys", DistributedMap[Any, int])
    await topic.publish("before the snapshots")
    await a.take_snapshot()
    await b.take_snapshot()
    await topic.publish("behind the snapshots")
    await a.close()
    await keys.put("text", 101)
    told = await read(b)
    await c.close()
    await b.close()
    tear(directory / "a", directory / "b")
    return told


def fall_silent(registry: LocalRegistry) -> None:
    """Write as a client whose loop then never turns again. It is kept, for its end would be heard of."""
    client = CopycatClient(
        list(MOVED.values()), transport=LocalTransport(registry), session_timeout=HOUR, serializer=serializer()
    )
    loop = asyncio.new_event_loop()
    loop.run_until_complete(client.open())
    loop.run_until_complete(write(client))
    SILENT.append((loop, client))


SILENT: list[object] = []


def tear(torn: Path, whole: Path) -> None:
    """Let the log of one member end in the first bytes of its next record, which another member has."""
    mine, other = (max(directory.glob("*.log")) for directory in (torn, whole))
    data = bytearray(mine.read_bytes())
    end = -(-len(data.rstrip(b"\0")) // 8) * 8  # records end at multiples of 8
    data[end : end + 70] = other.read_bytes()[end : end + 70]
    mine.write_bytes(data)


async def main(action: str, directory: Path) -> None:
    if action == "write":
        told: Any = {"alone": await write_alone(directory), "cluster": await write_cluster(directory)}
    else:
        async with alone(directory) as cc:
            told = await read(cc)
    sys.stdout.write(json.dumps(told))
    sys.stdout.flush()
    os._exit(0)  # as a process that is killed: whoever is silent says nothing at the end either


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], Path(sys.argv[2])))

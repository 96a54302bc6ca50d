"""State machines whose members diverge, and helpers that wait for state checks."""

import asyncio
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from copycat.client import CopycatClient
from copycat.errors import DivergenceError
from copycat.io.storage.snapshot_file import open_snapshot
from copycat.raft.machine.snapshot import restore
from copycat.raft.protocol.wire import decode_chunks
from copycat.raft.server.status import Status
from copycat.resource import Command, Commit, Executor, Query, Resource, StateMachine, command
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat.testing.simulator.loop import Host

SECONDS = 1.0
SEVERAL = 5 * SECONDS
OPTIONS = {"check_interval": SECONDS}


@dataclass
class Roll(Command[None], id=1):
    faces: dict[str, Any]  # what it shows on these members; on the others 0


@dataclass
class Count(Query[int], id=2):
    pass


class Dice(StateMachine, name="test.dice", version=1):
    """Asks the member it runs on, as no state machine may."""

    def __init__(self) -> None:
        self.shown: list[Any] = []

    def configure(self, executor: Executor) -> None:
        executor.register(Roll, self.roll)
        executor.register(Count, lambda commit, query: len(self.shown))

    def roll(self, commit: Commit, command: Roll) -> None:
        host = Host.current()
        self.shown.append(command.faces.get(host.name if host is not None else "", 0))

    def snapshot(self) -> Iterable[Any]:
        return iter(list(self.shown))

    def restore(self, parts: Iterable[Any]) -> None:
        self.shown = list(parts)


class Box(Resource, machine=Dice):
    def roll(self, **faces: Any) -> "asyncio.Future[None]":
        return self.submit(Roll(faces))

    def count(self) -> "asyncio.Future[int]":
        return self.submit(Count())


def status(cluster: SimulatedCluster, name: str) -> Status:
    server = cluster.nodes[name].server
    assert server is not None
    return server.status()


def failure(cluster: SimulatedCluster, name: str) -> BaseException | None:
    return cluster.nodes[name].failure


async def open_box(cluster: SimulatedCluster) -> tuple[CopycatClient, Box]:
    """A box, and a leader who has not been asked for a check yet."""
    client = await cluster.client()
    return client, await client.create("dice", Box)


async def wait_until_halted(cluster: SimulatedCluster, *names: str, seconds: float = 30.0) -> list[DivergenceError]:
    """Wait until these members have halted, because their state differs, and nobody else has; the test meant it."""
    found: list[DivergenceError] = []
    end = cluster.loop.now + seconds
    while not all(failure(cluster, name) is not None for name in names):
        assert cluster.loop.now < end, cluster.describe()
        await asyncio.sleep(0.05)
    await asyncio.sleep(SEVERAL)
    assert sorted(name for name in cluster.nodes if failure(cluster, name) is not None) == sorted(names)
    for name in names:
        error = failure(cluster, name)
        assert isinstance(error, DivergenceError)
        found.append(error)
    cluster.problems.clear()
    return found


async def wait_for_state_check(cluster: SimulatedCluster, *names: str, seconds: float = 30.0) -> int:
    """Wait until these members, or all, know of an index at which they agree that comes after all there is now."""
    chosen = names or tuple(cluster.nodes)
    newest = max(status(cluster, name).last_index for name in chosen)
    await cluster.until(
        lambda: min(status(cluster, name).checked_index for name in chosen) > newest, seconds, "a check of all"
    )
    return newest


def rolls_in_dump(cluster: SimulatedCluster, name: str, path: str) -> list[Any]:
    """What the dice had shown, by the state that this member has put aside."""
    node = cluster.nodes[name]
    assert node.server is not None
    executor = node.server._make_executor()
    file = open_snapshot(node.disk, path)
    file.verify()
    restore(executor, decode_chunks(file.chunks()))
    dice = [host.machine for host in executor.machines.hosts.values() if isinstance(host.machine, Dice)]
    return list(dice[0].shown)


class Cup(StateMachine, name="test.cup"):
    """As Dice, with attributes that are the state."""

    rolls: int = 0
    rolls_in_dump: dict[str, int]

    def __init__(self) -> None:
        self.shown = {}

    @command
    def roll(self, faces: dict[str, int]) -> None:
        host = Host.current()
        self.rolls += 1
        self.shown["last"] = faces.get(host.name if host is not None else "", 0)

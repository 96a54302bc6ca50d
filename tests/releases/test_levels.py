"""Release 0.1 has no feature levels. Tests of how it works with current members, before and after a level rises."""

import asyncio
from functools import partial
from typing import Any

import msgspec
import pytest
from tools.release.released import HERE, Release, released

from copycat.collections import DistributedMap, MapChange
from copycat.errors import ForeignDirectoryError, InvariantError
from copycat.io.storage.metadata import Levels
from copycat.raft.machine import sessions as event_queues
from copycat.raft.machine.snapshot import capture
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.levels import CORE_LEVEL_NAME
from copycat.raft.protocol.members import ChangeRequest, Hello, encode_hello, parse_members
from copycat.testing.replicas import Replica, ReplicatedLog
from copycat.testing.simulator.disk import FaultyDisk
from copycat.testing.simulator.loop import VirtualLoop
from copycat.testing.simulator.network import LinkRule
from copycat.testing.simulator.releases import Release as Runs
from tests.releases.simulated import MixedCluster

LEVEL_2 = pack_types([(CORE_LEVEL_NAME, 2)])
LEVEL_2_KNOWN = Runs.of(level=2).machines


@pytest.fixture(scope="module")
def old() -> Release:
    return released("d370359")


def log_of(release: Release) -> ReplicatedLog[Any]:
    """Return a log that replicas of the given release apply."""
    machines = LEVEL_2_KNOWN if release is HERE else release.module("replica").machine_factory()
    serializer = release.module("io.serializer").Serializer
    context = release.module("raft.machine.host").ReplicaContext
    replica = release.module("testing.replicas").Replica

    def make() -> Replica:
        works = context()
        made: Replica = replica(works, machines(works, serializer()))
        return made

    log: ReplicatedLog[Any] = release.module("testing.replicas").ReplicatedLog(make)
    return log


def snapshot_of(release: Release) -> bytes:
    """Return the release's snapshot of a state with one session."""
    log = log_of(release)
    log.register()
    return msgspec.msgpack.encode(list(release.module("raft.machine.snapshot").capture(log.replicas[0].executor)))


def metadata_of(release: Release, disk: FaultyDisk, **more: Any) -> bytes:
    """Return the metadata that the release writes."""
    metadata = release.module("io.storage.metadata")
    disk.make_directory("a")
    store = metadata.MetadataStore(disk, "a")
    store.load()
    store.save(metadata.Metadata(term=3, vote="b", member_id="a", incarnation=b"i" * 16, **more))
    return disk.contents("a/metadata-a")


@pytest.mark.long
def test_stored_and_sent_bytes_are_unchanged_at_level_one(old: Release) -> None:
    assert metadata_of(HERE, FaultyDisk()) == metadata_of(old, FaultyDisk())

    assert snapshot_of(HERE) == snapshot_of(old)

    said = encode_hello(Hello(role="member", member_id="a", types=(("copycat.map", 1),)))
    assert msgspec.msgpack.decode(said) == {"role": "member", "member_id": "a", "types": [["copycat.map", 1]]}

    configuration = old.module("raft.protocol.configuration")
    asked = ChangeRequest.for_joining(parse_members("a=h:1")[0], b"i" * 16, {})
    asked_before = configuration.ChangeRequest(configuration.Change.ADD, "a=h:1", b"i" * 16)
    assert msgspec.msgpack.encode(asked) == msgspec.msgpack.encode(asked_before)


@pytest.mark.long
def test_earlier_release_halts_at_raised_level_and_rejects_its_snapshot_and_directory(old: Release) -> None:
    with pytest.raises(InvariantError, match="an item of unknown kind 9: a newer version wrote it"):
        log_of(old).append(ItemKind.LEVEL, 0, 0, 0, 1, LEVEL_2)

    log = log_of(HERE)
    log.append(ItemKind.LEVEL, 0, 0, 0, 1, LEVEL_2)
    with pytest.raises(InvariantError, match="the snapshot has format 2, and this version reads 1"):
        old.module("raft.machine.snapshot").restore(log_of(old).make().executor, capture(log.replicas[0].executor))

    disk = FaultyDisk()
    metadata_of(HERE, disk, levels=Levels({CORE_LEVEL_NAME: 2}))
    with pytest.raises(ForeignDirectoryError, match="format version 2; this release knows 1: start the release that"):
        old.module("io.storage.metadata").MetadataStore(disk, "a").load()


class UpgradingCluster(MixedCluster):
    """A cluster with state checks, whose members start on the earlier release and are upgraded when they restart."""

    def __init__(self, old: Release) -> None:
        super().__init__(old, 3, machines=LEVEL_2_KNOWN, quiet_ms=3000)
        for name in self.nodes.keys() - self._old:
            self._switch(name)

    def levels(self) -> list[int]:
        servers = [node.server for node in self.nodes.values()]
        return [
            getattr(server.status(), "levels", {}).get(CORE_LEVEL_NAME, 1) for server in servers if server is not None
        ]


@pytest.mark.long
def test_level_rises_after_rolling_upgrade(old: Release) -> None:
    async def main() -> None:
        async with UpgradingCluster(old) as cluster:
            users = await (await cluster.client("client-2")).create("users", DistributedMap[str, int])
            for count, name in enumerate("abc"):
                await users.put("ann", count)
                await asyncio.sleep(5)
                assert cluster.levels() == [1, 1, 1]
                cluster.crash(name)
                cluster.start(name)
                await cluster.elected()
                await cluster.level()
            await cluster.until(lambda: cluster.levels() == [2, 2, 2], 10, "the level")
            assert await users.get("ann") == 2
            index = await cluster.level()
            checked = [node.server.status for node in cluster.nodes.values() if node.server is not None]
            await cluster.until(lambda: all(each().checked_index > index for each in checked), 10, "equal states")

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


def note(keys: list[Any], change: MapChange[int, bytes]) -> None:
    keys.append(change.key)


class ClusterWithOldClients(MixedCluster):
    """A cluster of current members, in which every second client runs the earlier release."""

    def __init__(self, old: Release) -> None:
        super().__init__(old, 3)
        for name in tuple(self._old):
            self._switch(name)


@pytest.mark.long
def test_event_burst_overflows_old_client_but_reaches_current_client(
    old: Release,
) -> None:
    async def main() -> None:
        async with ClusterWithOldClients(old) as cluster:
            heard: dict[str, list[int]] = {"client-1": [], "client-2": []}
            gaps: list[str] = []
            for name, keys in heard.items():
                listener = await (await cluster.client(name)).create("jobs", DistributedMap[int, bytes])
                await listener.on_remove(partial(note, keys), on_gap=partial(gaps.append, name))
            jobs = await (await cluster.client("client-3")).create("jobs", DistributedMap[int, bytes])
            for key in range(20):
                await jobs.put(key, bytes(900_000))
            await jobs.clear()
            await cluster.until(lambda: len(heard["client-1"]) == 20, 10, "all removals")
            await cluster.until(lambda: gaps == ["client-2"], 10, "another session")

            assert heard == {"client-1": list(range(20)), "client-2": []}
            await jobs.put(1, b"")
            await jobs.remove(1)
            await cluster.until(lambda: heard["client-2"] == [1], 10, "the next removal")
            index = await cluster.level()
            checked = [node.server.status for node in cluster.nodes.values() if node.server is not None]
            await cluster.until(lambda: all(each().checked_index > index for each in checked), 10, "equal states")

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())


@pytest.mark.long
def test_slow_old_client_loses_session_and_slow_current_client_only_misses_events(
    old: Release, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", 100)

    async def main() -> None:
        async with ClusterWithOldClients(old) as cluster:
            names = ["client-1", "client-2"]
            heard: dict[str, list[int | str]] = {name: [] for name in names}
            later_sessions: dict[str, list[int]] = {name: [] for name in names}
            for name, keys in heard.items():
                listener = await (await cluster.client(name)).create("jobs", DistributedMap[int, bytes])
                await listener.on_add(partial(note, keys), on_gap=partial(keys.append, "gap"))
                listener.session.on_recovery(later_sessions[name].append)
            jobs = await (await cluster.client("client-3")).create("jobs", DistributedMap[int, bytes])
            slow = LinkRule(bytes_per_second=100_000)
            cluster.network.set_rule(slow, *((member, name) for member in cluster.nodes for name in names))
            for key in range(150):
                await jobs.put(key, bytes(10_000))
            cluster.network.set_rule(None)
            await cluster.until(lambda: all("gap" in keys for keys in heard.values()), 10, "the word of the gaps")
            await jobs.put(150, b"")
            await cluster.until(lambda: all(keys[-1] == 150 for keys in heard.values()), 10, "what follows")

            assert heard["client-1"] == [*range(100), "gap", 150]
            assert heard["client-2"][-2:] == ["gap", 150]
            assert [len(later_sessions[name]) for name in names] == [0, 1]
            index = await cluster.level()
            checked = [node.server.status for node in cluster.nodes.values() if node.server is not None]
            await cluster.until(lambda: all(each().checked_index > index for each in checked), 10, "equal states")

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(main())

"""Tests of taking snapshots, restoring from them, and sending them to lagging members.

Source: protocol §1.8, §8.5.
"""

import asyncio
import random
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.errors import ClosedError, NoLeaderError, SnapshotError, StorageError
from copycat.io.storage.segment import SEGMENT_HEADER_BYTES
from copycat.io.storage.storage import KIBIBYTE, MEBIBYTE, Storage
from copycat.raft.client.client import RaftClient
from copycat.raft.core.config import RaftConfig
from copycat.raft.protocol.members import Change
from copycat.raft.protocol.wire import Tag
from copycat.raft.server import driver
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.disk import FaultyDisk
from copycat.testing.simulator.network import LinkRule
from tests.support.loop_cluster import QUICK, LoopCluster, add, get, put, set_timer
from tests.support.waiting import wait_until

# On a slow host, an early snapshot would add a file to those that these tests count.
pytestmark = pytest.mark.usefixtures("no_early_snapshots")

SMALL_PIECES = RaftConfig(election_timeout_ms=300, heartbeat_ms=40, lease_ms=120, install_bytes_max=2 * KIBIBYTE)
MOMENT = 0.3
LARGE = "x" * (16 * KIBIBYTE)


def make_cluster(
    size: int = 3, *, log_size: int = 64 * KIBIBYTE, config: RaftConfig = QUICK, **options: Any
) -> LoopCluster:
    """On faulty disks; a snapshot after every `log_size` bytes of log, and small segments that can be let go of."""
    cluster = LoopCluster(size, faulty=True, config=config, **options)
    cluster.storage_options = {"snapshot_log_size": log_size, "max_segment_size": MEBIBYTE}
    return cluster


async def write(client: RaftClient, count: int, *, size: int = 16 * KIBIBYTE, key: str = "k") -> None:
    """So many puts of so many bytes to a few keys, so that log and state differ in size."""
    for number in range(count):
        await put(client, f"{key}{number % 4}", f"{number}:" + "x" * size)


def disk_of(cluster: LoopCluster, name: str) -> FaultyDisk:
    disk = cluster.disks[name].inner
    assert isinstance(disk, FaultyDisk)
    return disk


def files(cluster: LoopCluster, name: str, suffix: str) -> list[str]:
    return [each for each in disk_of(cluster, name).list(name) if each.endswith(suffix)]


def log_bytes(cluster: LoopCluster, name: str) -> int:
    """What segments take, but for the zeros written ahead of the last."""
    return MEBIBYTE * len(files(cluster, name, ".log"))


async def quiet(cluster: LoopCluster) -> None:
    """Wait until nobody is taking a snapshot."""

    def is_quiet() -> bool:
        drivers = [server.driver for server in cluster.servers.values()]
        return not any(driver.snapshots.taker.is_snapshot_in_progress for driver in drivers if driver is not None)

    await cluster.level()
    await wait_until(is_quiet)


# -- taken -------------------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_log_is_compacted_up_to_older_of_two_snapshots() -> None:
    async with make_cluster(log_size=MEBIBYTE) as cluster:
        client = await cluster.client()
        for _ in range(50):  # a snapshot yields to writes, so the log's length would depend on the host's speed
            await write(client, 8)
            await quiet(cluster)
        # Segments are removed in the background. More than six were written.
        await wait_until(lambda: all(log_bytes(cluster, name) <= 4 * MEBIBYTE for name in cluster.servers))
        for name in cluster.servers:
            status = cluster.status(name)
            assert len(files(cluster, name, ".snapshot")) == 2
            assert 1 < status.first_index <= status.snapshot_index <= status.applied_index


async def test_small_blocks_count_as_minimum_size_towards_snapshot_threshold(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Storage, "block_bytes_min", MEBIBYTE // 16)
    async with make_cluster(1, log_size=MEBIBYTE) as cluster:
        client = await cluster.client()
        for _ in range(20):
            await put(client, "k", "small")
        await quiet(cluster)
        (name,) = cluster.servers
        assert cluster.status(name).snapshot_index > 10


@pytest.mark.long
async def test_members_stagger_their_snapshots_within_the_log_size_limit() -> None:
    async with make_cluster(5, log_size=MEBIBYTE) as cluster:
        client = await cluster.client()
        # The log may grow by 64 puts, and a member may be a quarter early. Indices also count entries of the leader.
        for _ in range(40):
            await put(client, "k", LARGE)
        assert not any(cluster.status(name).snapshot_index for name in cluster.servers)
        for _ in range(25):
            await put(client, "k", LARGE)
        await wait_until(lambda: all(cluster.status(name).snapshot_index for name in cluster.servers))
        await quiet(cluster)
        places = [cluster.status(name).snapshot_index for name in cluster.servers]
        assert len(set(places)) > 1


@pytest.mark.long
async def test_restart_from_snapshot_restores_state_sessions_and_timers() -> None:
    async with make_cluster(1) as cluster:
        client = await cluster.client()
        await set_timer(client, 600_000, "later")
        await write(client, 40)
        await add(client, 5)
        await quiet(cluster)
        before = cluster.machines["a"]
        covered = cluster.status("a").snapshot_index
        assert covered > 10
        await cluster.stop("a")

        await cluster.start("a")
        after = cluster.machines["a"]
        assert after is not before
        assert (after.values, after.total, after.set) == (before.values, before.total, before.set)
        assert await add(client, 1) == 6
        driver = cluster.servers["a"].driver
        assert driver is not None
        assert len(driver.executor.context.timers) == 1
        assert driver.executor.context.time >= after.set[0][1]


@pytest.mark.long
async def test_first_snapshot_after_start_covers_entire_existing_log(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(driver, "APPLY_BYTES_PER_PASS", 1)  # one block after the other
    async with make_cluster(1, log_size=MEBIBYTE) as cluster:
        client = await cluster.client()
        await write(client, 40)
        found = cluster.status("a").last_index
        await cluster.stop("a")
        assert not files(cluster, "a", ".snapshot")
        cluster.storage_options["snapshot_log_size"] = 64 * KIBIBYTE  # a tenth of what there is
        await cluster.start("a")
        await wait_until(lambda: cluster.status("a").snapshot_index > 0)
        assert cluster.status("a").snapshot_index >= found


@pytest.mark.long
async def test_commands_are_not_executed_again_after_restart_from_snapshot() -> None:
    async with make_cluster(3) as cluster:
        client = await cluster.client()
        for number in range(1, 60):
            assert await add(client, 1) == number
            if number % 20 == 0:
                leader = await cluster.elected()
                await cluster.servers[leader].take_snapshot()
                cluster.network.separate([leader], ["client"])
                unanswered = add(client, 0)
                await cluster.stop(leader)
                cluster.network.heal()
                await cluster.start(leader)
                assert await unanswered == number


@pytest.mark.long
async def test_take_snapshot_covers_applied_index_and_is_idempotent() -> None:
    async with make_cluster(3) as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        await cluster.level()
        server = cluster.servers["b"]
        index = await server.take_snapshot()
        assert index == cluster.status("b").snapshot_index == cluster.status("b").applied_index
        assert await server.take_snapshot() == index  # which covers everything
        assert len(files(cluster, "b", ".snapshot")) == 1
        assert cluster.status("b").first_index == 1  # one alone may rot


async def test_request_during_running_snapshot_gets_a_later_snapshot() -> None:
    async with make_cluster(1) as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        first = asyncio.ensure_future(cluster.servers["a"].take_snapshot())
        await asyncio.sleep(0)
        await put(client, "k", 2)
        second = asyncio.ensure_future(cluster.servers["a"].take_snapshot())
        assert await first <= await second == cluster.status("a").applied_index


@pytest.mark.long
async def test_snapshot_is_taken_after_snapshot_interval() -> None:
    cluster = make_cluster(1)
    cluster.storage_options["snapshot_interval"] = 1
    async with cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        await wait_until(lambda: cluster.status("a").snapshot_index > 0)


async def test_take_snapshot_fails_before_server_is_open_and_cluster_is_formed() -> None:
    cluster = make_cluster(2)
    server = cluster.new_server("a")
    with pytest.raises(ClosedError):
        await server.take_snapshot()
    with pytest.raises(NoLeaderError):
        await server.open(0.05)
    with pytest.raises(NoLeaderError, match="has not formed"):
        await server.take_snapshot()
    await cluster.close()


async def test_pending_take_snapshot_raises_closed_error_when_server_closes() -> None:
    async with make_cluster(1) as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        asked = asyncio.ensure_future(cluster.servers["a"].take_snapshot())
        await asyncio.sleep(0)
        await cluster.stop("a")
        with pytest.raises(ClosedError, match="has closed"):
            await asked


# -- what goes wrong ---------------------------------------------------------------------------------------------------


async def test_unserializable_state_fails_snapshot_without_halting_member() -> None:
    async with make_cluster(1) as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        cluster.machines["a"].values["bad"] = object()
        with pytest.raises(SnapshotError, match=r"test\.notebook.*a object cannot be a value"):
            await cluster.servers["a"].take_snapshot()
        assert "test.notebook" in (cluster.status("a").snapshot_problem or "")
        del cluster.machines["a"].values["bad"]
        assert await put(client, "k", 2) == 1
        await cluster.servers["a"].take_snapshot()
        assert cluster.status("a").snapshot_problem is None


async def test_full_disk_fails_snapshot_without_halting_member() -> None:
    async with make_cluster(1) as cluster:
        client = await cluster.client()
        await put(client, "k", LARGE)
        disk = disk_of(cluster, "a")
        disk.free_bytes = 100
        with pytest.raises(StorageError, match="the disk is full"):
            await cluster.servers["a"].take_snapshot()
        assert cluster.status("a").snapshot_problem
        assert not [each for each in disk.list("a") if "snapshot" in each]
        disk.free_bytes = None
        assert await cluster.servers["a"].take_snapshot() > 0
        assert not cluster.fatal["a"]


@pytest.mark.slow
async def test_disk_failure_during_snapshot_halts_member() -> None:
    async with make_cluster(1) as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        await cluster.level()
        disk_of(cluster, "a").fail_syncs = True
        with pytest.raises((StorageError, ClosedError)):
            await cluster.servers["a"].take_snapshot()
        await wait_until(lambda: cluster.fatal["a"])


@pytest.mark.long
@pytest.mark.parametrize("rotten", [1, 2], ids=["the newest", "both"])
async def test_corrupt_snapshot_falls_back_to_previous_snapshot(rotten: int) -> None:
    async with make_cluster(1, log_size=MEBIBYTE) as cluster:
        client = await cluster.client()
        await write(client, 200)
        await quiet(cluster)
        values = cluster.machines["a"].values
        await cluster.stop("a")
        for each in files(cluster, "a", ".snapshot")[-rotten:]:
            disk_of(cluster, "a").flip_bit(f"a/{each}", 300)
        if rotten == 2:
            with pytest.raises(StorageError, match="no snapshot is sound"):
                await cluster.new_server("a").open(MOMENT)
            return
        await cluster.start("a")
        assert cluster.machines["a"].values == values
        assert len(files(cluster, "a", ".bad")) == 1


async def test_member_recovers_from_complete_log_if_only_snapshot_is_corrupt() -> None:
    async with make_cluster(1) as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        await cluster.servers["a"].take_snapshot()
        await cluster.stop("a")
        (only,) = files(cluster, "a", ".snapshot")
        disk_of(cluster, "a").flip_bit(f"a/{only}", 300)
        await cluster.start("a")
        assert await get(client, "k") == 1


async def take(cluster: SimulatedCluster, *names: str) -> None:
    for name in names:
        node = cluster.nodes[name]
        assert node.server is not None
        assert node.host is not None
        await node.host.start(node.server.take_snapshot())


def kept(cluster: SimulatedCluster, name: str) -> list[int]:
    """The last indices of the snapshots on a member's disk."""
    return [int(each.split("-")[1]) for each in cluster.nodes[name].disk.list(name) if each.endswith(".snapshot")]


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.parametrize("is_slow", [True, False], ids=["half written", "written before"])
@pytest.mark.parametrize("restarts", [False, True], ids=["goes on", "starts again"])
def test_newest_snapshot_wins_when_local_and_received_snapshots_race(is_slow: bool, restarts: bool) -> None:
    """A member writes its own snapshot slowly, while it falls behind and installs the leader's snapshot."""

    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        users = await client.create("users", DistributedMap[str, str])
        for number in range(60):  # each a chunk or two of the snapshot
            await (await client.create(f"users {number}", DistributedMap[str, str])).put("key", "x" * 600)
        await cluster.level()
        leader = cluster.leader()
        behind, other = (name for name in "abc" if name != leader)
        node = cluster.nodes[behind]
        assert node.server is not None
        assert node.host is not None
        driver = node.server.driver
        assert driver is not None
        if is_slow:
            node.disk_job_seconds_range = (0.2, 0.21)
        own = node.host.start(node.server.take_snapshot())
        await asyncio.sleep(0.5)
        assert driver.snapshots.taker.is_snapshot_in_progress == is_slow
        mend = cluster.partition([behind], [leader, other], refusing=True)
        for _ in range(2):
            for number in range(20):
                await users.put(f"key {number}", "y" * 100)
            await take(cluster, leader, other)
        mend()
        await cluster.until(lambda: driver.raft.log.base_index > 0, 60, "a leader's snapshot")
        newest = driver.raft.snapshot
        assert newest is not None
        covered = await own
        assert covered == newest.index if is_slow else covered < newest.index
        await cluster.until(lambda: not driver.snapshots.taker.is_snapshot_in_progress, 60, "the end of its own")
        node.heal()
        await cluster.level()
        assert driver.raft.snapshot == newest
        assert max(kept(cluster, behind)) == newest.index
        assert driver.snapshots.problem is None
        if restarts:
            cluster.crash(behind)
            cluster.start(behind)
            await cluster.level()
        cluster.membership.request_change_if_safe(Change.TRANSFER, behind)
        await cluster.until(lambda: cluster.leader() == behind, 60, "the transfer")
        cluster.join("d")
        await cluster.until(lambda: not cluster.membership.is_changing, 60, "a member that joined")
        await cluster.level()

    simulate(scenario, seed=1, storage={"snapshot_log_size": 32 * MEBIBYTE})


# -- sent --------------------------------------------------------------------------------------------------------------


@pytest.mark.nightly_after(4)
@pytest.mark.long
@pytest.mark.parametrize("round_trip", [0.002, 0.18, 0.3], ids=["near", "far", "very far"])
@pytest.mark.parametrize("mbit", [2, 20, None], ids=["2 Mbit/s", "20 Mbit/s", "no limit"])
def test_snapshot_transfer_over_slow_link_does_not_block_heartbeats(mbit: int | None, round_trip: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, str])
        leader = cluster.leader()
        behind, other = (name for name in "abc" if name != leader)
        cluster.crash(behind)
        for number in range(50):
            await users.put(f"key {number}", "x" * 20_000)
        for _ in range(2):
            await users.put("key", "x")
            await take(cluster, leader, other)
        rate = mbit * 125_000 if mbit is not None else None
        cluster.network.set_rule(
            LinkRule(latency=(round_trip / 2, round_trip / 2 + 0.001), bytes_per_second=rate),
            (leader, behind),
            (behind, leader),
        )
        term = cluster.term(leader)
        cluster.start(behind)
        began = cluster.loop.now
        await cluster.level(60)
        at_best = 1.0 / (mbit / 8) if mbit is not None else 0.0  # a megabyte
        assert cluster.loop.now - began < 2 * at_best + 14 * round_trip + 1
        assert cluster.term(leader) == term

    simulate(scenario, seed=2, storage={"snapshot_log_size": 32 * MEBIBYTE})


def first_index_on_disk(cluster: LoopCluster, name: str) -> int:
    """Where a start would find that the log begins: whole files go, so that is behind what the member goes by."""
    driver = cluster.servers[name].driver
    assert driver is not None
    return driver.log.first_index


async def left_behind(cluster: LoopCluster) -> tuple[str, RaftClient]:
    """A follower that is closed while the others let go of what it lacks."""
    client = await cluster.client()
    await put(client, "k0", "early")
    await cluster.level()
    behind = cluster.others(await cluster.elected())[0]
    lacks = cluster.applied(behind) + 1
    await cluster.stop(behind)
    while min(first_index_on_disk(cluster, name) for name in cluster.servers) <= lacks:
        await write(client, 16)
        await quiet(cluster)
    return behind, client


@pytest.mark.long
async def test_lagging_member_catches_up_from_leader_snapshot() -> None:
    async with make_cluster(config=SMALL_PIECES) as cluster:
        behind, client = await left_behind(cluster)
        leader = await cluster.elected()
        await cluster.start(behind)
        await cluster.level()
        assert cluster.machines[behind].values == cluster.machines[leader].values
        assert cluster.status(behind).first_index > 1
        assert cluster.network.sent(Tag.INSTALL, target=behind) > 3
        assert await put(client, "k0", "late")
        await cluster.stop(leader)  # the two that are left are both needed
        await cluster.elected()
        assert await get(client, "k0") == "late"
        again = await cluster.elected()
        await cluster.stop(behind)
        assert not cluster.fatal[behind]
        await cluster.start(behind)
        assert cluster.machines[behind].values == cluster.machines[again].values


@pytest.mark.long
async def test_member_restored_from_leader_snapshot_serves_clients() -> None:
    async with make_cluster(config=SMALL_PIECES) as cluster:
        behind, client = await left_behind(cluster)
        await cluster.start(behind)
        await cluster.level()
        there = await cluster.client("reader", to=[behind])
        assert await get(there, "k1") == cluster.machines[behind].values["k1"]
        await put(there, "k1", "through it")
        assert await get(client, "k1") == "through it"


@pytest.mark.slow
async def test_leader_sends_new_snapshot_instead_of_corrupt_snapshot() -> None:
    async with make_cluster(config=SMALL_PIECES) as cluster:
        behind, client = await left_behind(cluster)
        leader = await cluster.elected()
        disk = disk_of(cluster, leader)
        for each in files(cluster, leader, ".snapshot"):
            disk.flip_bit(f"{leader}/{each}", 3_000)
        opening = asyncio.ensure_future(cluster.new_server(behind).open())
        server = cluster.servers[leader].driver
        assert server is not None
        await wait_until(lambda: cluster.network.sent(Tag.APPEND_RESPONSE, source=behind) > 3)
        assert cluster.network.sent(Tag.INSTALL, target=behind) == 0
        await put(client, "k", "one more entry")
        await cluster.servers[leader].take_snapshot()
        await opening
        await cluster.level()
        assert cluster.machines[behind].values == cluster.machines[leader].values


@pytest.mark.long
async def test_follower_with_full_disk_installs_snapshot_once_space_is_freed() -> None:
    async with make_cluster(config=SMALL_PIECES) as cluster:
        behind, _ = await left_behind(cluster)
        disk = disk_of(cluster, behind)
        opening = asyncio.ensure_future(cluster.new_server(behind).open())
        await wait_until(lambda: cluster.network.sent(Tag.INSTALL, target=behind) > 0)
        disk.free_bytes = 10 * KIBIBYTE
        sent = cluster.network.sent(Tag.INSTALL, target=behind)
        await wait_until(lambda: cluster.network.sent(Tag.INSTALL, target=behind) > sent + 6)
        assert cluster.status(behind).first_index == 1
        assert not cluster.fatal[behind]
        disk.free_bytes = None
        await opening
        await cluster.level()
        assert cluster.status(behind).first_index > 1


@pytest.mark.long
async def test_member_with_corrupt_log_is_repaired_by_snapshot() -> None:
    async with make_cluster(config=SMALL_PIECES) as cluster:
        behind, client = await left_behind(cluster)
        disk = disk_of(cluster, behind)
        newest = files(cluster, behind, ".log")[-1]
        disk.flip_bit(f"{behind}/{newest}", SEGMENT_HEADER_BYTES + 3)
        await cluster.start(behind)
        await wait_until(lambda: cluster.status(behind).role == "follower")
        await cluster.level()
        await cluster.stop(await cluster.elected())
        await cluster.elected()  # two are left, and both are needed
        assert await put(client, "k0", "again") is not None


def is_installed(cluster: LoopCluster, name: str) -> bool:
    driver = cluster.servers[name].driver
    return driver is not None and driver.raft.log.base_index > 0


def is_leader(cluster: LoopCluster, name: str) -> bool:
    driver = cluster.servers[name].driver
    return driver is not None and driver.raft.is_leader


async def pieces(cluster: LoopCluster, behind: str, count: int) -> bool:
    """Wait until so many more pieces have come, or all; returns whether it was all."""
    wanted = cluster.network.sent(Tag.INSTALL, target=behind) + count
    await wait_until(
        lambda: is_installed(cluster, behind) or cluster.network.sent(Tag.INSTALL, target=behind) >= wanted
    )
    return is_installed(cluster, behind)


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("step", [7, pytest.param(1, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("power", [True, False], ids=["power", "order"])
async def test_snapshot_transfer_completes_after_receiver_stops_at_any_chunk(power: bool, step: int) -> None:
    chooser = random.Random(4)
    async with make_cluster(config=SMALL_PIECES) as cluster:
        behind, _ = await left_behind(cluster)
        number, done = 0, False
        while not done:
            number += step
            opening = asyncio.ensure_future(cluster.new_server(behind).open(None))
            done = await pieces(cluster, behind, number)
            if power:
                await cluster.crash(behind, chooser=chooser)
            else:
                await cluster.stop(behind)
            await asyncio.gather(opening, return_exceptions=True)
        assert number > 3 * step
        await cluster.start(behind)
        await cluster.level()
        assert cluster.machines[behind].values == cluster.machines[await cluster.elected()].values


@pytest.mark.long
@pytest.mark.slow
async def test_snapshot_transfer_completes_after_leader_crashes_at_any_chunk() -> None:
    chooser = random.Random(5)
    async with make_cluster(config=SMALL_PIECES) as cluster:
        behind, client = await left_behind(cluster)
        openings = [asyncio.ensure_future(cluster.new_server(behind).open(None))]
        number = 0
        while not await pieces(cluster, behind, number + 1):
            number += 1
            leader = next(name for name in cluster.servers if is_leader(cluster, name))
            await cluster.crash(leader, chooser=chooser)
            # Not awaited, for the next leader must not get far before it is killed as well.
            openings.append(asyncio.ensure_future(cluster.new_server(leader).open(None)))
        assert number > 3
        await asyncio.gather(*openings, return_exceptions=True)  # those of servers that were killed meanwhile fail
        await put(client, "k0", "end")
        await cluster.level()
        assert len({str(machine.values) for machine in cluster.machines.values()}) == 1

"""Tests of when writes are acknowledged, and of disks that stall, fail, fill up or lose power.

Source: protocol §1.5.
"""

import asyncio
import errno
import random
import time
from collections.abc import Callable

import pytest

from copycat.raft.core.config import RaftConfig
from copycat.raft.protocol.wire import Tag
from tests.support.disks import FaultInjectingDisk
from tests.support.loop_cluster import LoopCluster, get, put
from tests.support.seeds import seeds
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

PATIENT = RaftConfig(election_timeout_ms=1500, heartbeat_ms=100, lease_ms=250)  # with disks of 300 ms a sync
SYNC_SECONDS = 0.3


@pytest.fixture
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaders hand over sooner when their disk hangs: else each costs six seconds."""
    monkeypatch.setattr("copycat.raft.core.stalled_disks.TRANSFER_AFTER_ELECTION_TIMEOUTS", 4)


async def followers_of(cluster: LoopCluster) -> tuple[str, str, str]:
    """The leader and the two others."""
    leader = await cluster.elected()
    one, other = cluster.others(leader)
    return leader, one, other


# -- slow and held syncs -----------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_put_is_acknowledged_only_when_durable_on_a_majority() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client()
        await put(client, "k", 1)
        leader, one, other = await followers_of(cluster)
        await cluster.level()
        cluster.hold_syncs(one, other)
        future = put(client, "k", 2)
        await wait_until(lambda: cluster.disks[one].held and cluster.disks[other].held)
        await cluster.rounds(leader)
        assert not future.done()
        assert cluster.status(leader).commit_index < cluster.status(leader).last_index
        cluster.disks[one].release_syncs()
        assert await future == 1
        assert cluster.disks[other].held


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("is_leader_slow", [False, True], ids=["both followers", "leader and one follower"])
async def test_put_waits_for_sync_if_two_of_three_disks_are_slow(is_leader_slow: bool) -> None:
    async with LoopCluster(3, faulty=True, config=PATIENT) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        leader, one, other = await followers_of(cluster)
        for name in (one, leader if is_leader_slow else other):
            cluster.disks[name].sync_delay_s = SYNC_SECONDS
        for number in range(3):
            started = time.monotonic()
            assert await put(client, "k", number + 1) == number
            assert time.monotonic() - started >= SYNC_SECONDS


@pytest.mark.long
async def test_put_does_not_wait_for_slowest_of_three_disks() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        leader, slow, _ = await followers_of(cluster)
        await cluster.level()
        cluster.hold_syncs(slow)
        for number in range(5):
            assert await put(client, "k", number + 1) == number
        await wait_until(lambda: cluster.disks[slow].held)
        assert cluster.status(slow).durable_index < cluster.status(leader).commit_index
        cluster.disks[slow].release_syncs()
        await cluster.level()


@pytest.mark.long
async def test_two_followers_can_commit_put_before_leader_has_synced_it() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        leader, *_ = await followers_of(cluster)
        await cluster.level()
        cluster.hold_syncs(leader)
        assert await put(client, "k", 1) == 0
        await wait_until(lambda: cluster.disks[leader].held)
        assert cluster.status(leader).durable_index < cluster.status(leader).last_index


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.usefixtures("impatient")
async def test_leader_is_replaced_if_its_flush_hangs_for_an_election_timeout() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        old, one, other = await followers_of(cluster)
        cluster.hold_syncs(old)
        first = put(client, "k", 1)
        await cluster.elected([one, other])
        assert await first == 0
        assert await put(client, "k", 2) == 1
        assert cluster.disks[old].held
        assert cluster.status(old).role == "follower"
        cluster.disks[old].release_syncs()
        await cluster.level()
        assert cluster.machines[old].values == {"k": 2}


# -- disks that fail ---------------------------------------------------------------------------------------------------


def fail_syncs(disk: FaultInjectingDisk) -> None:
    disk.sync_error = errno.EIO


def fill(disk: FaultInjectingDisk) -> None:
    disk.is_full = True


@pytest.mark.long
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize(
    ("break_disk", "number", "hurt"),
    [(fail_syncs, errno.EIO, "leader"), (fail_syncs, errno.EIO, "follower")],
    ids=["leader-EIO", "follower-EIO"],
)
@virtual
async def test_member_halts_on_disk_failure_and_recovers_after_restart(
    break_disk: Callable[[FaultInjectingDisk], None], number: int, hurt: str
) -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        leader, follower, _ = await followers_of(cluster)
        name = leader if hurt == "leader" else follower
        break_disk(cluster.disks[name])
        assert await put(client, "k", 1) == 0
        await wait_until(lambda: cluster.fatal[name])
        (error,) = cluster.fatal[name]
        assert isinstance(error, OSError)
        assert error.errno == number
        assert cluster.status(name).role == "halted"
        assert cluster.status(name).leader is None
        assert str(error) in str(cluster.status(name).why_no_leader)

        await wait_until(lambda: not cluster.network.links_of(name))  # so clients and members turn to others at once
        said = cluster.network.sent_by(name)
        for value in range(2, 5):
            assert await put(client, "k", value) == value - 1
        assert cluster.network.sent_by(name) == said  # not a word more

        await cluster.stop(name)
        cluster.disks[name].heal()
        await cluster.start(name)
        await cluster.level()
        assert cluster.machines[name].values == {"k": 4}


def open_nothing(disk: FaultInjectingDisk) -> None:
    disk.open_error = errno.EMFILE


@pytest.mark.long
@pytest.mark.usefixtures("impatient")
@pytest.mark.parametrize("trouble", [fill, open_nothing])
@virtual
async def test_leader_with_transient_disk_error_is_replaced_and_recovers_without_restart(
    trouble: Callable[[FaultInjectingDisk], None],
) -> None:
    """The member cannot persist a vote during the error, so it grants none."""
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        leader = await cluster.elected()
        trouble(cluster.disks[leader])
        driver = cluster.servers[leader].driver
        assert driver is not None
        await cluster.servers[leader].transfer_leadership()
        for value in range(1, 5):
            assert await put(client, "k", value) == value - 1
        assert driver.raft.persisted_term < driver.raft.term
        cluster.disks[leader].heal()
        await wait_until(lambda: driver.raft.persisted_term == driver.raft.term)
        await cluster.level()
        assert cluster.machines[leader].values == {"k": 4}
        assert not cluster.fatal[leader]


@pytest.mark.slow
@virtual
async def test_leader_catches_up_follower_after_transient_log_read_error() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        await cluster.stop()
        cluster.storage_options = {"cache_size": 1 << 20}
        await cluster.start()
        client = await cluster.client(session_timeout=60.0)
        leader, behind, _ = await followers_of(cluster)
        await cluster.stop(behind)
        for key in range(30):  # more than the leader keeps in memory
            await put(client, key, "x" * 100_000)
        leader = await cluster.elected()
        driver = cluster.servers[leader].driver
        assert driver is not None
        open_nothing(cluster.disks[leader])
        await cluster.start(behind)
        await wait_until(lambda: driver._is_log_unreadable)
        cluster.disks[leader].heal()
        await cluster.level()
        assert len(cluster.machines[behind].values) == 30
        assert not cluster.fatal[leader]


@pytest.mark.long
@pytest.mark.parametrize("number", [errno.EMFILE, errno.EACCES, errno.ENOENT])
@virtual
async def test_single_member_survives_being_temporarily_unable_to_open_files(
    number: int,
) -> None:
    value = "x" * 100_000
    async with LoopCluster(1, faulty=True) as cluster:
        await cluster.stop()
        cluster.storage_options = {"max_segment_size": 1 << 20, "snapshot_log_size": 1 << 20}
        await cluster.start()
        client, reader = await cluster.client(session_timeout=60.0), await cluster.client(session_timeout=60.0)
        await put(client, 0, value)
        cluster.disks["a"].open_error = number
        futures = [put(client, key, value) for key in range(1, 30)]
        driver = cluster.servers["a"].driver
        assert driver is not None
        await wait_until(lambda: driver.flusher.is_blocked_by_transient_error)
        assert "cannot be written" in (cluster.status("a").space_problem or "")
        assert not futures[-1].done()
        assert await get(reader, 0) == value
        cluster.disks["a"].heal()
        assert [await future for future in futures] == [None] * 29
        assert not cluster.fatal["a"]
        await cluster.stop()
        await cluster.start()
        assert len(cluster.machines["a"].values) == 30


@pytest.mark.long
async def test_follower_with_externally_filled_disk_catches_up_when_space_is_freed() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        _, hurt, _ = await followers_of(cluster)
        directory = cluster.servers[hurt]._directory
        assert directory is not None
        await wait_until(
            lambda: directory._stored_feature_levels.in_force
        )  # that a level rose is written once, when it is new
        fill(cluster.disks[hurt])
        for value in range(1, 20):
            assert await put(client, "k", value) == value - 1
        driver = cluster.servers[hurt].driver
        assert driver is not None
        await wait_until(lambda: driver.flusher.is_blocked_by_transient_error)
        durable = cluster.status(hurt).durable_index
        assert durable < cluster.status(hurt).last_index
        assert not cluster.fatal[hurt]
        cluster.disks[hurt].heal()
        await wait_until(lambda: cluster.status(hurt).durable_index == cluster.status(hurt).last_index)
        assert not driver.flusher.is_blocked_by_transient_error
        await cluster.level()
        await cluster.stop(hurt)
        await cluster.start(hurt)
        await cluster.level()
        assert cluster.machines[hurt].values == {"k": 19}


@pytest.mark.slow
@virtual
async def test_no_write_is_acknowledged_while_all_disks_are_full() -> None:
    async with LoopCluster(3, faulty=True, config=PATIENT) as cluster:  # whose votes would find no room either
        client = await cluster.client(session_timeout=60.0)
        await put(client, "k", 0)
        await cluster.level()
        for disk in cluster.disks.values():
            fill(disk)
        future = put(client, "k", 1)
        drivers = [server.driver for server in cluster.servers.values() if server.driver is not None]
        await wait_until(lambda: sum(driver.flusher.is_blocked_by_transient_error for driver in drivers) >= 2)
        assert not future.done()
        for disk in cluster.disks.values():
            disk.heal()
        assert await future == 0
        assert not any(cluster.fatal.values())


@pytest.mark.long
@virtual
async def test_no_write_is_acknowledged_while_all_disks_fail_to_sync() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client(session_timeout=60.0)
        await put(client, "k", 0)
        await cluster.level()
        for disk in cluster.disks.values():
            fail_syncs(disk)
        future = put(client, "k", 1)
        # The third may have nothing more to write, once it is alone.
        await wait_until(lambda: sum(map(bool, cluster.fatal.values())) >= 2)
        assert not future.done()
        await cluster.stop()
        for disk in cluster.disks.values():
            disk.heal()
        assert not future.done()
        await cluster.start()
        assert await future == 0
        assert await put(client, "k", 2) == 1


@pytest.mark.long
@pytest.mark.slow
@virtual
async def test_member_grants_no_vote_if_it_cannot_persist_the_vote() -> None:
    async with LoopCluster(3, faulty=True) as cluster:
        leader, hurt, whole = await followers_of(cluster)
        before = cluster.network.sent(Tag.VOTE_RESPONSE, source=hurt, target=whole)  # of the election that was
        fail_syncs(cluster.disks[hurt])
        await cluster.stop(leader)
        await wait_until(lambda: cluster.fatal[hurt])
        await wait_until(lambda: cluster.status(whole).role == "candidate")
        assert cluster.network.sent(Tag.VOTE_RESPONSE, source=hurt, target=whole) == before
        await cluster.stop(hurt)
        cluster.disks[hurt].heal()
        await cluster.start(hurt)
        assert await cluster.elected() in (hurt, whole)


# -- power failures ----------------------------------------------------------------------------------------------------

PUTS = 300


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(8, quick=2))
@virtual
async def test_cluster_wide_power_loss_neither_loses_nor_repeats_acknowledged_writes(seed: int) -> None:
    """Each put of the one key returns the previous value, so a lost or repeated write breaks the chain."""
    chooser = random.Random(seed)
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client(session_timeout=60.0)
        futures: list[asyncio.Future[int | None]] = []

        async def write() -> None:
            for number in range(PUTS):
                futures.append(put(client, "k", number, timeout=None))
                if chooser.random() < 0.3:
                    await asyncio.sleep(0)

        writing = asyncio.create_task(write())
        for crash in (1, 2):
            enough = chooser.randrange(PUTS * crash // 3)
            await wait_until(lambda enough=enough: sum(map(asyncio.Future.done, futures)) > enough)  # type: ignore[misc]  # binds
            await cluster.crash(chooser=chooser)
            acknowledged = sum(map(asyncio.Future.done, futures))
            await cluster.start()
            seen = await get(await cluster.client(f"witness {crash}"), "k")
            assert seen >= acknowledged - 1
        await writing
        assert [await future for future in futures] == [None, *range(PUTS - 1)]
        await cluster.level()
        assert {repr(machine.values) for machine in cluster.machines.values()} == {repr({"k": PUTS - 1})}


@pytest.mark.slow
async def test_follower_catches_up_after_losing_unsynced_entries_in_power_loss() -> None:
    chooser = random.Random(1)
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        leader, hurt, _ = await followers_of(cluster)
        cluster.hold_syncs(hurt)
        assert await put(client, "k", 1) == 0
        await wait_until(lambda: cluster.status(hurt).last_index == cluster.status(leader).last_index)
        await cluster.crash(hurt, chooser=chooser, kept=0.0)
        assert await put(client, "k", 2) == 1
        await cluster.start(hurt)
        await cluster.level()
        assert cluster.machines[hurt].values == {"k": 2}

"""Tests of restoring a backup as a new cluster (protocol §8.8)."""

import asyncio
import random
from dataclasses import replace
from itertools import pairwise
from pathlib import Path

import pytest
from msgspec import structs

from copycat.errors import (
    ConfigurationError,
    CorruptionError,
    DirectoryInUseError,
    NoLeaderError,
    SnapshotError,
    StorageError,
)
from copycat.io.serializer import Serializer
from copycat.io.storage.base import LogBase
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.metadata import read_metadata_copies
from copycat.io.storage.record import BODY_BYTES_MAX, Block, decode_record, verify_record
from copycat.io.storage.storage import Storage
from copycat.raft.offline.restore import (
    DAY_MS,
    INDEX_EPOCH_UNIX_MS,
    TERMS_RESERVED_FOR_INDEX_GAP,
    IndexGap,
    RestoredState,
    make_index_gap,
    read_backup,
    restored_state_index,
    write_restored_directory,
)
from copycat.raft.protocol.members import Member
from copycat.raft.protocol.state_machine import Executor, StateMachine
from copycat.testing.simulator.disk import FaultyDisk, PowerFailure
from copycat.util.address import Address
from tests.raft.offline.support import machines
from tests.support.loop_cluster import LoopCluster, Notebook, add, get, put, set_timer
from tests.support.seeds import seeds
from tests.support.waiting import wait_until

MEMBERS = [Member(name, "127.0.0.1", port) for name, port in zip("abc", (5001, 5002, 5003), strict=True)]
CHANCE = random.Random(7)
AHEAD_MS = 600_000  # a sole member's start skips to the real clock, so pretended restores must come after that time


def read(path: Path, kind: type[StateMachine] = Notebook, *, now_ms: int = INDEX_EPOCH_UNIX_MS) -> RestoredState:
    return read_backup(OsDisk(), str(path), machines(kind), Serializer(), now_ms)


async def backed_up(path: Path, *, total: int = 3) -> int:
    """A backup of a cluster with some state, a session, and a timer; gives the last index that cluster came to."""
    async with LoopCluster(3, faulty=True) as cluster:
        client = await cluster.client()
        await put(client, "k", "v")
        await set_timer(client, 3_600_000, "later")
        assert await add(client, total) == total
        await client.backup(path)
        for number in range(10):
            await put(client, "k", number)
        return cluster.status(await cluster.elected()).last_index


def restored_cluster(restored: RestoredState, size: int = 3, *, names: str = "abc") -> LoopCluster:
    cluster = LoopCluster(size, faulty=True)
    for name in names:
        write_restored_directory(
            cluster.storage(name), restored, cluster.members[name], list(cluster.members.values()), CHANCE
        )
    return cluster


# -- what it has -------------------------------------------------------------------------------------------------------


@pytest.mark.long
async def test_restored_cluster_keeps_the_state_and_gets_a_new_cluster_id(tmp_path: Path) -> None:
    last = await backed_up(tmp_path / "backup")
    restored = read(tmp_path / "backup")

    async with restored_cluster(restored) as cluster:
        client = await cluster.client()
        assert await get(client, "k") == "v"
        assert await add(client, 1) == 4
        status = cluster.status(await cluster.elected())
        assert status.cluster_id != restored.backup_header.cluster_id.hex()
        assert status.applied_index > restored.index_gap.last_index > last
        assert client.session_id > restored.index_gap.last_index
        await cluster.level()
        notebooks = list(cluster.machines.values())
        assert all(each.values == notebooks[0].values and each.ended == notebooks[0].ended for each in notebooks)


@pytest.mark.long
async def test_restore_expires_old_sessions_and_keeps_timers_pending(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    restored = read(tmp_path / "backup")

    notebook = restored.executor.machines.hosts[0].machine
    assert isinstance(notebook, Notebook)
    (session, index, expired), (_, again, _) = notebook.ended
    assert (session > 0, expired) == (True, True)
    assert index == again == restored.base.index > restored.backup_header.index
    assert not len(restored.executor.sessions)
    assert len(restored.executor.context.timers) == 1
    assert restored.executor.context.time == restored.base.time


@pytest.mark.long
async def test_restored_state_digest_depends_only_on_the_backup(tmp_path: Path) -> None:
    await backed_up(tmp_path / "one")
    await backed_up(tmp_path / "other", total=4)

    assert read(tmp_path / "one").digest == read(tmp_path / "one").digest
    assert read(tmp_path / "one").digest != read(tmp_path / "other").digest


@pytest.mark.long
async def test_restored_cluster_can_take_snapshots_and_restart(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    async with restored_cluster(read(tmp_path / "backup")) as cluster:
        client = await cluster.client()
        for number in range(3):
            await put(client, "k", "x" * 1000)
            for server in list(cluster.servers.values()):
                await server.take_snapshot()
            assert await add(client, 1) == 4 + number
            await cluster.stop()
            await cluster.start()
        assert await add(client, 0) == 6
        cluster_ids = {server.identity.cluster_id for server in cluster.servers.values()}
        assert len(cluster_ids) == 1


@pytest.mark.long
async def test_restored_cluster_survives_a_power_loss(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    async with restored_cluster(read(tmp_path / "backup")) as cluster:
        client = await cluster.client()
        assert await add(client, 1) == 4
        await cluster.crash(chooser=random.Random(3))
        await cluster.start()
        assert await add(client, 1) == 5


@pytest.mark.long
async def test_backup_of_a_restored_cluster_can_be_restored(tmp_path: Path) -> None:
    await backed_up(tmp_path / "first")
    first = read(tmp_path / "first")
    async with restored_cluster(first) as cluster:
        client = await cluster.client()
        await put(client, "again", 1)
        await client.backup(tmp_path / "second")

    second = read(tmp_path / "second")
    assert second.base.index > first.index_gap.last_index
    async with restored_cluster(second) as cluster:
        client = await cluster.client()
        assert (await get(client, "k"), await get(client, "again")) == ("v", 1)


@pytest.mark.long
async def test_backup_of_three_members_restores_to_a_single_member(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    async with restored_cluster(read(tmp_path / "backup"), 1, names="a") as cluster:
        assert await add(await cluster.client(), 1) == 4


async def joined(cluster: LoopCluster, name: str, restored: RestoredState) -> None:
    """It has the state, and began with the snapshot that the cluster was restored with: there is no other."""
    await wait_until(lambda: name in cluster.status("a").members)
    await cluster.level()
    assert cluster.machines[name].values == cluster.machines["a"].values
    assert cluster.status(name).snapshot_index == restored.base.index
    assert cluster.status(name).cluster_id == cluster.status("a").cluster_id


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
@pytest.mark.usefixtures("no_early_snapshots")
async def test_member_joining_after_a_restore_receives_the_restored_snapshot(size: int, tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    restored = read(tmp_path / "backup")
    async with restored_cluster(restored, size, names="abc"[:size]) as cluster:
        newcomer = cluster.members["d"] = Member("d", "127.0.0.1", 5004)
        cluster.network.names[Address(newcomer.host, newcomer.port)] = "d"
        cluster.fatal["d"] = []
        await cluster.start("d", join=True)
        await wait_until(lambda: cluster.status("d").role in ("follower", "leader"))
        await joined(cluster, "d", restored)
        assert await add(await cluster.client(), 1) == 4

        for power in (False, True):
            await (cluster.crash("d", chooser=random.Random(5)) if power else cluster.stop("d"))
            await cluster.start("d")
            await joined(cluster, "d", restored)
        await cluster.stop()
        await cluster.start()
        assert await add(await cluster.client(), 1) == 5


@pytest.mark.long
async def test_joining_member_survives_a_power_loss_after_receiving_the_restored_snapshot(
    tmp_path: Path,
) -> None:
    await backed_up(tmp_path / "backup")
    restored = read(tmp_path / "backup")
    async with restored_cluster(restored) as cluster:
        newcomer = cluster.members["d"] = Member("d", "127.0.0.1", 5004)
        cluster.network.names[Address(newcomer.host, newcomer.port)] = "d"
        cluster.fatal["d"] = []
        server = cluster.new_server("d", join=True)
        opening = asyncio.ensure_future(server.open())
        await wait_until(lambda: server.driver is not None and server.driver.raft.snapshot is not None)
        await cluster.crash("d", chooser=random.Random(6), kept=0.0)
        await asyncio.wait([opening])
        await cluster.start("d")
        await wait_until(lambda: cluster.status("d").role in ("follower", "leader"))
        await joined(cluster, "d", restored)


# -- indices that never come again -------------------------------------------------------------------------------------


async def used(restored: dict[str, RestoredState], path: Path | None = None) -> tuple[int, int]:
    """The first and the last index that this new cluster hands out. Of each member, what it is restored from."""
    cluster = LoopCluster(len(restored), faulty=True)
    for name, each in restored.items():
        write_restored_directory(
            cluster.storage(name), each, cluster.members[name], list(cluster.members.values()), CHANCE
        )
    async with cluster:
        client = await cluster.client()
        first = client.session_id
        assert await add(client, 1) > 0
        if path is not None:
            await client.backup(path)
        await cluster.level()
        states = [(each.values, each.ended, each.total) for each in cluster.machines.values()]
        assert all(state == states[0] for state in states)
        return first, cluster.status(await cluster.elected()).last_index


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("days", [0, 1, 400])
async def test_restoring_a_backup_again_never_reuses_log_indexes(tmp_path: Path, days: int) -> None:
    """The members are restored at different times. In one cluster, the clocks of their hosts differ by hours."""
    await backed_up(tmp_path / "backup")
    now_ms = read(tmp_path / "backup").executor.context.wall_ms + AHEAD_MS + days * 86_400_000
    last = read(tmp_path / "backup").base.index

    for moments in ([10], [20, 25, 3_600_000], [3_600_001, 7_200_000, 9_000_000], [9_000_001]):
        restored = {
            name: read(tmp_path / "backup", now_ms=now_ms + moment)
            for name, moment in zip("abc", moments, strict=False)
        }
        first, newest = await used(restored)
        assert first > last
        last = newest


@pytest.mark.long
async def test_restoring_an_older_backup_does_not_reuse_indexes_of_a_newer_restore(tmp_path: Path) -> None:
    await backed_up(tmp_path / "monday")
    monday_ms = read(tmp_path / "monday").executor.context.wall_ms + AHEAD_MS
    await used({"a": read(tmp_path / "monday", now_ms=monday_ms + 1000)}, tmp_path / "tuesday")
    _, last = await used({"a": read(tmp_path / "tuesday", now_ms=monday_ms + 2000)})

    first, _ = await used({"a": read(tmp_path / "monday", now_ms=monday_ms + 3000)})

    assert first > last


@pytest.mark.long
async def test_restore_tolerates_a_slow_clock_and_rejects_a_clock_far_ahead(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    behind = read(tmp_path / "backup", now_ms=0)
    _, last = await used({"a": behind}, tmp_path / "again")
    assert behind.index_gap.is_clock_behind
    assert (await used({"a": read(tmp_path / "again", now_ms=0)}))[0] > last + 10**7

    with pytest.raises(ConfigurationError, match=r"the clock of this host is \d+ years ahead: set it"):
        read(tmp_path / "backup", now_ms=INDEX_EPOCH_UNIX_MS * 4)


# -- what it refuses ---------------------------------------------------------------------------------------------------


async def refused(cluster: LoopCluster) -> str:
    """Why these members do not form."""
    servers = [cluster.new_server(name) for name in cluster.members]
    opening = [asyncio.ensure_future(server.open(1.0)) for server in servers]
    outcomes = await asyncio.gather(*opening, return_exceptions=True)
    await cluster.close()
    assert all(isinstance(outcome, NoLeaderError) for outcome in outcomes)
    return " | ".join(map(str, outcomes))


@pytest.mark.long
async def test_members_with_different_restored_states_do_not_form_a_cluster(tmp_path: Path) -> None:
    await backed_up(tmp_path / "one")
    await backed_up(tmp_path / "other", total=4)
    one, other = read(tmp_path / "one"), read(tmp_path / "other")

    empty = restored_cluster(one, names="ab")
    reasons = await refused(empty)
    assert f"c begins with nothing, but a with the restored state {one.digest.hex()[:8]}" in reasons
    assert "restore every member from the same backup" in reasons

    mixed = restored_cluster(one, names="ab")
    write_restored_directory(mixed.storage("c"), other, mixed.members["c"], list(mixed.members.values()), CHANCE)
    reasons = await refused(mixed)
    assert f"c begins with the restored state {other.digest.hex()[:8]}, but a with" in reasons


@pytest.mark.slow
async def test_restored_member_must_start_with_the_same_member_list(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    cluster = restored_cluster(read(tmp_path / "backup"))
    server = cluster.new_server("a", members=[cluster.members["a"], cluster.members["b"]])
    with pytest.raises(ConfigurationError, match="was restored for members a, b, c"):
        await server.open(1.0)
    await cluster.close()


@pytest.mark.slow
@pytest.mark.parametrize("share", [0.0, 0.3, 0.9, 1.0])
async def test_truncated_or_corrupt_backup_is_rejected(tmp_path: Path, share: float) -> None:
    path = tmp_path / "backup"
    await backed_up(path)
    content = path.read_bytes()
    place = min(len(content) - 1, round(len(content) * share))
    path.write_bytes(content[:place])
    with pytest.raises(CorruptionError, match="nothing was written"):
        read(path)
    path.write_bytes(content[:place] + bytes([content[place] ^ 4]) + content[place + 1 :])
    with pytest.raises(CorruptionError, match="nothing was written"):
        read(path)
    with pytest.raises(StorageError, match="cannot be read"):
        read(tmp_path / "none")


class Other(StateMachine, name="test.other"):
    """Not what the backup was of."""

    def configure(self, executor: Executor) -> None:
        """It does nothing."""


@pytest.mark.long
async def test_backup_of_another_state_machine_is_rejected(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    with pytest.raises(SnapshotError, match=r"holds a state machine 'test\.notebook'"):
        read(tmp_path / "backup", Other)


@pytest.mark.slow
async def test_restore_writes_only_to_an_unused_directory(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    restored = read(tmp_path / "backup")
    directory = tmp_path / "a"
    directory.mkdir()
    segment = directory / f"copycat-{1:08}-{1:020}.log"
    segment.write_text("mine")
    with pytest.raises(ConfigurationError, match=f"is not empty, it holds {segment.name}"):
        write_restored_directory(Storage(directory), restored, MEMBERS[0], MEMBERS, CHANCE)
    segment.unlink()
    holder = Storage(directory)
    holder.lock()
    with pytest.raises(DirectoryInUseError):
        write_restored_directory(Storage(directory), restored, MEMBERS[0], MEMBERS, CHANCE)
    holder.close()
    write_restored_directory(Storage(directory), restored, MEMBERS[0], MEMBERS, CHANCE)
    write_restored_directory(Storage(directory), restored, MEMBERS[0], MEMBERS, CHANCE)  # no cluster was formed with it
    keeper = Storage(directory).open_metadata()
    metadata = keeper.load()
    assert metadata is not None
    keeper.save(structs.replace(metadata, cluster_id=bytes(range(16))))
    with pytest.raises(ConfigurationError, match="is not empty"):
        write_restored_directory(Storage(directory), restored, MEMBERS[0], MEMBERS, CHANCE)


@pytest.mark.slow
async def test_restore_on_a_full_disk_leaves_the_directory_empty(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    restored = read(tmp_path / "backup")
    disk = FaultyDisk()
    disk.free_bytes = 4700
    with pytest.raises(StorageError, match="the disk is full"):
        write_restored_directory(Storage("a", disk=disk), restored, MEMBERS[0], MEMBERS, CHANCE)
    assert [name for name in disk.list("a") if name != "lock"] == []
    disk.free_bytes = None
    write_restored_directory(Storage("a", disk=disk), restored, MEMBERS[0], MEMBERS, CHANCE)


@pytest.mark.slow
async def test_interrupted_restore_never_yields_a_partially_restored_member(tmp_path: Path) -> None:
    """After a power failure at any operation, the directory is empty, refused or complete."""
    await backed_up(tmp_path / "backup")
    restored = read(tmp_path / "backup")
    whole = 0
    for operation in range(1, 100):
        cluster = LoopCluster(1, faulty=True)
        storage = cluster.storage("a")
        disk = cluster.disks["a"].inner
        assert isinstance(disk, FaultyDisk)
        disk.stop_after = operation
        try:
            write_restored_directory(storage, restored, cluster.members["a"], list(cluster.members.values()), CHANCE)
            whole += 1
        except PowerFailure:
            pass
        disk.stop_after = None
        disk.crash(random.Random(operation))
        known = [copy for copy in read_metadata_copies(disk, "a").values() if copy is not None]
        try:
            await cluster.new_server("a").open()
        except CorruptionError:
            assert not whole, f"operation {operation}"
        else:
            total = await add(await cluster.client(), 0)
            assert total == (3 if known else 0), f"operation {operation}"
        await cluster.close()
        if whole:
            return
    pytest.fail("it never came to its end")


@pytest.mark.slow
async def test_corrupt_restored_state_is_detected_at_the_first_start(tmp_path: Path) -> None:
    await backed_up(tmp_path / "backup")
    restored = read(tmp_path / "backup")
    for corrupt in (_rot, _exchange):
        cluster = restored_cluster(restored, 1, names="a")
        disk = cluster.disks["a"].inner
        assert isinstance(disk, FaultyDisk)
        corrupt(disk, restored, cluster)
        with pytest.raises(CorruptionError, match="restore the backup again"):
            await cluster.new_server("a").open()
        await cluster.close()


def _rot(disk: FaultyDisk, restored: RestoredState, cluster: LoopCluster) -> None:
    (name,) = [name for name in disk.list("a") if name.endswith(".snapshot")]
    disk.flip_bit(f"a/{name}", 300)


def _exchange(disk: FaultyDisk, restored: RestoredState, cluster: LoopCluster) -> None:
    """Metadata of another backup's member."""
    for name in disk.list("a"):
        disk.remove(f"a/{name}")
    other = replace(restored, digest=bytes(16))
    write_restored_directory(cluster.storage("a"), other, cluster.members["a"], list(cluster.members.values()), CHANCE)


# -- the indices that are left out -------------------------------------------------------------------------------------
#
# What a restored member's log leaves out: see `copycat.raft.offline.restore`. Protocol §8.8.


WRITTEN_MS = INDEX_EPOCH_UNIX_MS + 50 * DAY_MS + 123
BASE = LogBase(restored_state_index(77, WRITTEN_MS), 9, 1234, 5678)


def blocks_of(gap: IndexGap) -> list[Block]:
    offset, found = 0, []
    while offset < len(gap.records):
        found.append(decode_record(gap.records, offset, BODY_BYTES_MAX))
        offset += verify_record(gap.records, offset, BODY_BYTES_MAX).record_bytes
    return found


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(4, quick=1))
def test_later_restore_starts_at_a_higher_index_and_preserves_log_matching(seed: int) -> None:
    chance = random.Random(seed)
    passed = [chance.randrange(1, 10 ** chance.randrange(1, 11)) for _ in range(200)]
    known: dict[tuple[int, int], int] = {}  # the chain tells all that is before
    ends = []
    for passed_ms in sorted({*passed, *(each + 1 for each in passed)}):
        gap = make_index_gap(BASE, WRITTEN_MS + passed_ms)
        blocks = blocks_of(gap)
        for before, block in pairwise(blocks):
            assert (block.first_index, block.chain_before) == (before.last_index + 1, before.chain)
            assert before.term <= block.term <= gap.term
        for block in blocks:
            assert known.setdefault((block.last_index, block.term), block.chain) == block.chain
        assert blocks[-1].last_index == gap.last_index
        assert gap.term == BASE.term + TERMS_RESERVED_FOR_INDEX_GAP
        ends.append(gap.last_index)
    assert all(later - earlier >= 1000 for earlier, later in pairwise(ends))


@pytest.mark.long
def test_gap_blocks_of_the_same_term_never_partly_overlap() -> None:
    """Otherwise, two logs could hold different entries with the same index and term."""
    chance = random.Random(1)
    spans: set[tuple[int, int, int]] = set()
    for _ in range(2000):
        gap = make_index_gap(BASE, WRITTEN_MS + chance.randrange(1, 8_500_000))
        spans |= {(block.term, block.first_index, block.last_index) for block in blocks_of(gap)}
    for (term, _, last), (next_term, first, _) in pairwise(sorted(spans)):
        assert term != next_term or last < first


def test_index_gap_flags_a_slow_clock_and_rejects_a_clock_far_ahead() -> None:
    behind = make_index_gap(BASE, WRITTEN_MS - 1)
    assert behind.is_clock_behind
    assert behind.last_index > BASE.index
    assert not make_index_gap(BASE, WRITTEN_MS + 1).is_clock_behind
    with pytest.raises(ConfigurationError, match="years ahead: set it, and restore again"):
        make_index_gap(BASE, INDEX_EPOCH_UNIX_MS * 4)


def test_restore_index_exceeds_the_state_index_and_stays_below_the_safe_integer_limit() -> None:
    assert restored_state_index(10**17, WRITTEN_MS) == 10**17 + 1
    assert restored_state_index(5, 0) == 6
    assert restored_state_index(5, 10**18) < 2**53

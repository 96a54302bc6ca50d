"""Tests of how a member flushes its log, and of which requests a leader accepts when disk space is low."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any
from zlib import crc32

import pytest

from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError, Outcome, OverloadedError
from copycat.io.storage.log import Log
from copycat.io.storage.memory import MemoryDisk
from copycat.io.storage.record import Block
from copycat.io.storage.storage import KIBIBYTE, MEBIBYTE, Storage, StorageLevel
from copycat.raft.core.events import DiskSpaceChanged, Event, Flushed
from copycat.raft.protocol.operations import PersistenceMode
from copycat.raft.server.status import Status
from copycat.raft.server.storage.disk import (
    BACKGROUND_FLUSHES_AFTER_STALL,
    FLUSH_STALL_SECONDS,
    FLUSHES_IN_MOVING_AVERAGE,
    INLINE_FLUSH_BYTES_MAX,
    INLINE_FLUSH_SECONDS_MAX,
    DiskSpace,
    DoneCallback,
    Flusher,
    Job,
)
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.disk import FaultyDisk
from copycat.testing.simulator.loop import SimulatedClock, VirtualLoop
from copycat.util.waiting import TICK_SECONDS
from tests.support.seeds import seeds

# -- flusher -----------------------------------------------------------------------------------------------------------
#
# Which flushes are run on the loop, and which beside it.


QUICK = 0.0002


class CountingDiskWorker:
    """A DiskWorker that does its jobs at once and counts them."""

    def __init__(self) -> None:
        self.count = 0

    def submit(self, job: Job, done: DoneCallback) -> None:
        self.count += 1
        job()
        done(None)

    def close(self) -> None:
        pass


class Harness:
    """A flusher over a log whose disk takes `seconds` for a sync. What it posts is in `posted`."""

    def __init__(self) -> None:
        self.clock = SimulatedClock(lambda: 0.0)
        self.seconds = QUICK
        disk = FaultyDisk()
        disk.make_directory("data")
        self.log = Log.open(disk, "data")
        disk.delay = self._take_time
        self.beside, self.posted = CountingDiskWorker(), list[Event]()
        self.flusher = Flusher(
            self.log, self.beside, CountingDiskWorker(), self.clock, self.posted.append, _fail, lambda _trouble: None
        )

    def _take_time(self, operation: str) -> None:
        if operation == "sync":
            self.clock.add_busy_time(self.seconds)

    def flush(self, size: int = 100, *, alone: bool = True) -> bool:
        """Append a block and flush it; whether that was done beside the loop."""
        before, body = self.beside.count, bytes(size)
        chain = crc32(body, self.log.last_chain_checksum)
        self.log.append(Block(self.log.last_index + 1, 1, 1, 2, 0, 0, self.log.last_chain_checksum, chain, body))
        self.flusher.start_flush(in_background=self.flusher.should_flush_in_background(is_loop_idle=alone))
        assert self.posted[-1] == Flushed(self.log.last_index, 1)
        return self.beside.count > before

    def warm_up(self) -> None:
        """Flush until it is done on the loop."""
        assert [self.flush() for _ in range(BACKGROUND_FLUSHES_AFTER_STALL)] == [True] * BACKGROUND_FLUSHES_AFTER_STALL
        assert not self.flush()


@pytest.fixture
async def harness() -> Harness:
    return Harness()


def _fail(error: BaseException) -> None:
    raise error


async def test_fast_disk_flushes_on_event_loop_after_warm_up_on_thread(harness: Harness) -> None:
    harness.warm_up()

    assert not any(harness.flush() for _ in range(3 * BACKGROUND_FLUSHES_AFTER_STALL))


async def test_large_flush_or_flush_with_other_work_pending_runs_on_thread(harness: Harness) -> None:
    harness.warm_up()

    assert harness.flush(INLINE_FLUSH_BYTES_MAX)
    assert harness.flush(alone=False)
    assert not harness.flush(INLINE_FLUSH_BYTES_MAX // 2)


async def test_single_slow_flush_does_not_move_later_flushes_to_thread(harness: Harness) -> None:
    harness.warm_up()
    for _ in range(4 * FLUSHES_IN_MOVING_AVERAGE):
        harness.flush()

    harness.seconds = 2 * INLINE_FLUSH_SECONDS_MAX
    harness.flush()
    harness.seconds = QUICK

    assert not harness.flush()


async def test_flushes_run_on_thread_if_disk_is_slow_on_average(harness: Harness) -> None:
    harness.warm_up()

    harness.seconds = 2 * INLINE_FLUSH_SECONDS_MAX
    on_loop = next(number for number in range(100) if harness.flush())

    assert on_loop <= FLUSHES_IN_MOVING_AVERAGE
    assert [harness.flush() for _ in range(BACKGROUND_FLUSHES_AFTER_STALL - 1)] == [True] * (
        BACKGROUND_FLUSHES_AFTER_STALL - 1
    )
    assert not harness.flush(), "tried once more, to see whether it still is"
    assert harness.flush(), "it is"


async def test_single_stalled_flush_moves_next_flush_to_thread(harness: Harness) -> None:
    harness.warm_up()
    for _ in range(4 * FLUSHES_IN_MOVING_AVERAGE):
        harness.flush()

    harness.seconds = 1.1 * FLUSH_STALL_SECONDS
    harness.flush()
    harness.seconds = QUICK

    assert harness.flush()


# -- disk space --------------------------------------------------------------------------------------------------------
#
# A disk that runs full: below the mark a leader takes no commands, and everything else goes on. Protocol §1.9.


MARK = MEBIBYTE
A_LOOK = 2 * TICK_SECONDS
STORAGE = {"free_space_min": MARK}


def status(cluster: SimulatedCluster, name: str) -> Status:
    server = cluster.nodes[name].server
    assert server is not None
    return server.status()


def fill(cluster: SimulatedCluster, *names: str, left: int = MARK // 2) -> None:
    for name in names or cluster.nodes:
        cluster.nodes[name].disk.free_bytes = left


async def refused(cluster: SimulatedCluster, users: DistributedMap[str, int]) -> OverloadedError:
    """A put that finds no room within its time."""
    with pytest.raises(OverloadedError) as caught:
        await users.put("refused", 1, timeout=2)
    return caught.value


async def opened(cluster: SimulatedCluster, **options: Any) -> tuple[CopycatClient, DistributedMap[str, int]]:
    client = await cluster.client(**options)
    return client, await client.create("users", DistributedMap[str, int])


@pytest.mark.long
def test_leader_low_on_disk_space_refuses_commands_but_serves_reads() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, users = await opened(cluster)
        await users.put("ann", 41)
        leader = cluster.leader()
        fill(cluster, leader)
        await asyncio.sleep(A_LOOK)
        error = await refused(cluster, users)
        assert error.outcome is Outcome.NOT_APPLIED
        assert f"member {leader} has 0.5 MiB free on its disk in {leader}, and keeps 1.0 MiB" in str(error)
        assert "free some space there" in str(error)
        assert str(error).count("certainly not applied") == 1
        seen = status(cluster, leader)
        assert seen.space_problem is not None
        assert seen.space_problem in str(error)
        assert seen.free_bytes is not None
        assert seen.free_bytes < MARK
        assert await users.get("ann") == 41  # reads go on
        assert await users.get("refused") is None
        await cluster.level()

    simulate(scenario, storage=STORAGE, seed=3)


@pytest.mark.long
def test_low_disk_space_still_allows_opening_resources_and_removing_keys() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client, users = await opened(cluster)
        await users.put("ann", 41)
        fill(cluster, left=MARK * 3 // 4)
        await asyncio.sleep(A_LOOK)
        await refused(cluster, users)
        again = await client.create("users", DistributedMap[str, int])
        assert await again.get("ann") == 41
        assert await again.remove("ann") == 41
        with pytest.raises(OverloadedError):
            await client.create("others", DistributedMap[str, int], timeout=2)
        fill(cluster, left=MARK * 3 // 8)
        await asyncio.sleep(A_LOOK)
        with pytest.raises(OverloadedError):
            await client.create("users", DistributedMap[str, int], timeout=2)

    simulate(scenario, storage=STORAGE, seed=12)


@pytest.mark.long
def test_command_waits_for_disk_space_and_then_executes_once() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, users = await opened(cluster)
        fill(cluster)
        await asyncio.sleep(A_LOOK)
        waiting = [asyncio.ensure_future(users.put("ann", age, timeout=60)) for age in range(100)]
        read = asyncio.ensure_future(users.get("ann", timeout=60))  # after all of them
        await asyncio.sleep(20)
        assert not any(each.done() for each in [*waiting, read])
        fill(cluster, left=4 * MARK)
        assert [await each for each in waiting] == [None, *range(99)]
        assert await read == 99
        assert status(cluster, cluster.leader()).space_problem is None

    simulate(scenario, storage=STORAGE, seed=4)


@pytest.mark.long
@pytest.mark.parametrize("left", [MARK // 2, 0], ids=["below the mark", "no byte"])
@pytest.mark.parametrize("seconds", [5.0, 5.2, 5.4, 5.6, 5.8])
def test_commands_resume_within_a_second_after_disk_space_is_freed(left: int, seconds: float) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, users = await opened(cluster)
        fill(cluster, left=left)
        await asyncio.sleep(A_LOOK if left else 0)
        waiting = users.put("ann", 41)
        await asyncio.sleep(seconds)
        assert not waiting.done()

        fill(cluster, left=100 * MARK)

        await asyncio.wait_for(waiting, 1)

    simulate(scenario, storage=STORAGE, seed=3)


@pytest.mark.long
def test_sessions_and_timers_keep_working_while_disk_space_is_low() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, users = await opened(cluster, session_timeout=2.0)
        await users.put("brief", 1, ttl=10)
        await cluster.client("doomed", session_timeout=2.0)
        theirs = await cluster.clients["doomed"].get("users", DistributedMap[str, int])
        lock = await cluster.clients["doomed"].create("door", DistributedLock)
        await lock.lock()
        await theirs.put("here", 1, mode=PersistenceMode.EPHEMERAL)
        fill(cluster)
        await asyncio.sleep(A_LOOK)
        sessions = status(cluster, cluster.leader()).sessions
        cluster.crash("doomed", power=True)
        await asyncio.sleep(30)
        assert await users.get("brief") is None
        assert await users.get("here") is None
        assert status(cluster, cluster.leader()).sessions == sessions - 1
        newcomer = await cluster.client()
        again = await newcomer.get("users", DistributedMap[str, int])
        assert await again.size() == 0
        await newcomer.close()
        assert status(cluster, cluster.leader()).sessions == sessions - 1

    simulate(scenario, storage=STORAGE, seed=5)


@pytest.mark.long
def test_membership_changes_and_elections_work_while_disk_space_is_low() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, users = await opened(cluster)
        await users.put("ann", 41)
        fill(cluster)
        await asyncio.sleep(A_LOOK)
        cluster.join("d")
        await cluster.until(lambda: not cluster.membership.is_changing, 20, "members that are certain")
        fill(cluster, "d")
        cluster.crash(cluster.leader())
        await cluster.elected()
        await asyncio.sleep(A_LOOK)
        assert await users.get("ann") == 41
        await refused(cluster, users)

    simulate(scenario, storage=STORAGE, seed=7)


@pytest.mark.long
def test_low_disk_space_blocks_writes_only_on_the_leader() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, users = await opened(cluster)
        leader = cluster.leader()
        follower, other = (name for name in cluster.nodes if name != leader)
        fill(cluster, follower)
        await asyncio.sleep(A_LOOK)
        assert status(cluster, follower).space_problem is not None
        await users.put("ann", 1)
        await cluster.level()
        fill(cluster, leader)
        await asyncio.sleep(A_LOOK)
        await refused(cluster, users)
        node = cluster.nodes[leader]
        assert node.server is not None
        assert node.host is not None
        await node.host.start(node.server.transfer_leadership(other))
        assert await users.put("ann", 2) == 1
        await cluster.level()

    simulate(scenario, storage=STORAGE, seed=6)


@pytest.mark.long
def test_full_follower_stops_appending_and_catches_up_when_space_is_freed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, users = await opened(cluster)
        leader = cluster.leader()
        short, other = (name for name in cluster.nodes if name != leader)
        fill(cluster, short, left=MARK // 8)
        await asyncio.sleep(A_LOOK)
        held = status(cluster, short).last_index
        for age in range(300):
            await users.put("ann", age)
        for name in (leader, other):
            node = cluster.nodes[name]
            assert node.server is not None
            assert node.host is not None
            await node.host.start(node.server.take_snapshot())
        await asyncio.sleep(60)
        seen = status(cluster, short)
        assert (seen.role, seen.leader, seen.last_index) == ("follower", leader, held)
        assert f"member {short} has 0.1 MiB free" in (seen.space_problem or "")
        assert status(cluster, leader).space_problem is None
        assert f"member {short} cannot store log entries" in caplog.text  # as the leader says
        fill(cluster, short, left=8 * MARK)
        await cluster.level()
        assert status(cluster, short).space_problem is None
        assert cluster.leader() == leader
        assert not cluster.faults["process ended by itself"]

    simulate(scenario, storage=STORAGE, seed=8)


@pytest.mark.long
def test_leader_refuses_commands_and_names_full_followers_that_block_quorum() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, users = await opened(cluster, session_timeout=120.0)
        await users.put("ann", 41)
        leader = cluster.leader()
        others = sorted(name for name in cluster.nodes if name != leader)
        fill(cluster, *others, left=MARK // 8)
        await asyncio.sleep(A_LOOK)
        error = await refused(cluster, users)
        assert error.outcome is Outcome.NOT_APPLIED
        assert f"nothing can be committed without {', '.join(others)}" in str(error)
        assert (status(cluster, leader).space_problem or "none") in str(error)
        assert await users.get("ann") == 41
        assert cluster.leader() == leader
        fill(cluster, others[0], left=8 * MARK)
        await users.put("ann", 42, timeout=10)
        assert status(cluster, leader).space_problem is None

    simulate(scenario, storage=STORAGE, seed=9)


@pytest.mark.long
def test_with_equal_disks_leader_refuses_writes_before_any_follower_is_full() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        users = await client.create("users", DistributedMap[str, str])
        fill(cluster, left=2 * MARK)

        async def write_on() -> None:
            while True:
                await users.put("ann", "x" * 16000, timeout=3)

        with pytest.raises(OverloadedError):
            await write_on()
        for _ in range(5):  # sessions begin and end, with what is left
            await (await cluster.client()).close()
        full = [
            node.server.driver.raft.full_disk_members
            for node in cluster.nodes.values()
            if node.server and node.server.driver
        ]
        assert full == [set()] * 3

    simulate(scenario, storage=STORAGE, seed=10)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(2, quick=1))
def test_cluster_survives_filling_its_disks_and_recovers_when_space_is_freed(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        users = await client.create("users", DistributedMap[str, str])
        fill(cluster, left=4 * MARK)
        written = 0
        try:
            while True:
                await users.put("ann", f"{written}:" + "x" * 16000, timeout=3)
                await asyncio.sleep(0.02)
                written += 1
        except OverloadedError:
            pass
        assert 20 < written < 250
        await asyncio.sleep(60)  # of keep-alives, and nobody comes to the end of the disk
        assert not cluster.faults["process ended by itself"]
        assert (await users.get("ann") or "").startswith(f"{written - 1}:")
        for name in cluster.nodes:  # with what it has, each starts anew
            cluster.crash(name)
            fill(cluster, name, left=MARK // 2)
            cluster.start(name)
            await cluster.elected()
        await asyncio.sleep(A_LOOK)
        with pytest.raises(OverloadedError):
            await users.put("ann", "no", timeout=3)
        fill(cluster, left=8 * MARK)
        await users.put("ann", "yes")
        assert await users.get("ann") == "yes"
        await cluster.level()

    simulate(scenario, storage=STORAGE, seed=seed)


# -- the watch by itself -----------------------------------------------------------------------------------------------


class Worker:
    """Does every job at once, and tells of it at once."""

    def submit(self, job: Callable[[], object], done: Callable[[BaseException | None], None]) -> None:
        try:
            job()
        except OSError as error:
            done(error)
        else:
            done(None)

    def close(self) -> None: ...


def watch_for(seconds: float, storage: Storage, step: Callable[[DiskSpace, int], object], snapshot: int = 0) -> None:
    """Watch in virtual time; `step` is called each second, half a second after the look."""

    async def run() -> None:
        watch = DiskSpace(storage, "a", Worker(), lambda: snapshot, lambda _event: None)
        watch.start_polling()
        await asyncio.sleep(0.5)
        for second in range(round(seconds)):
            step(watch, second)
            await asyncio.sleep(1)
        watch.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())


def test_low_space_problem_clears_only_with_margin_above_threshold() -> None:
    disk = FaultyDisk()
    room = [2.0, 1.0, 0.99, 0.5, 1.0, 1.1, 1.13, 1.0, 0.9]
    seen = []

    def step(watch: DiskSpace, second: int) -> None:
        seen.append(watch.problem is not None)
        if second + 1 < len(room):
            disk.free_bytes = round(room[second + 1] * MARK)

    disk.free_bytes = round(room[0] * MARK)
    watch_for(len(room), Storage("a", disk=disk, free_space_min=MARK), step)
    assert seen == [False, False, True, True, True, True, False, False, True]


@pytest.mark.parametrize("left", [MARK // 2, MARK // 8, 0])
def test_low_space_message_states_free_and_reserved_space_and_remedy(left: int) -> None:
    disk = FaultyDisk()
    disk.free_bytes = left
    said: list[str | None] = []

    watch_for(1, Storage("a", disk=disk, free_space_min=MARK), lambda watch, _second: said.append(watch.problem))
    assert said == [
        f"member a has {left / MARK:.1f} MiB free on its disk in a, and keeps 1.0 MiB (free_space_min, and a "
        "snapshot): free some space there, and it continues by itself"
    ]


def test_low_space_message_uses_gibibytes_for_large_sizes() -> None:
    disk, said = FaultyDisk(), list[str | None]()
    disk.free_bytes = 71 << 30
    watch_for(1, Storage("a", disk=disk, free_space_min=73 << 30), lambda watch, _second: said.append(watch.problem))
    assert "has 71.0 GiB free on its disk in a, and keeps 73.0 GiB" in str(said)


def test_bytes_written_between_polls_reduce_free_space_immediately() -> None:
    disk = FaultyDisk()
    disk.free_bytes = 3 * MARK
    seen = []
    told: list[Event] = []

    def write(watch: DiskSpace, _second: int) -> None:
        for _ in range(12):
            watch.record_write(MARK // 4)
            seen.append((watch.problem is not None, watch.is_full))

    async def run() -> None:
        watch = DiskSpace(Storage("a", disk=disk, free_space_min=MARK), "a", Worker(), lambda: 0, told.append)
        watch.start_polling()
        write(watch, 0)
        await asyncio.sleep(1.5)  # the disk itself has lost nothing
        seen.append((watch.problem is not None, watch.is_full))
        watch.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())
    assert seen == [(False, False)] * 8 + [(True, False)] * 3 + [(True, True), (False, False)]
    assert told == [DiskSpaceChanged(False), DiskSpaceChanged(True)]


@pytest.mark.long
@pytest.mark.parametrize("looks", [True, False], ids=["looked after", "not looked after"])
def test_follower_reports_externally_filled_disk_to_leader(looks: bool) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        _, users = await opened(cluster, session_timeout=120.0)
        leader = cluster.leader()
        others = sorted(name for name in cluster.nodes if name != leader)
        fill(cluster, *others, left=0)
        with pytest.raises(CopycatError):
            await users.put("ann", 1, timeout=3)  # in the log, perhaps, before anybody knew
        error = await refused(cluster, users)
        assert f"nothing can be committed without {', '.join(others)}" in str(error)
        for name in others:
            assert status(cluster, name).space_problem is not None
            cluster.nodes[name].disk.free_bytes = None
        assert await users.put("ann", 2, timeout=10) in (None, 1)
        await cluster.level()
        assert not cluster.faults["process ended by itself"]

    simulate(scenario, storage=STORAGE if looks else {}, seed=11)


def test_required_free_space_includes_size_of_next_snapshot() -> None:
    disk = FaultyDisk()
    disk.free_bytes = 5 * MARK
    problems = []
    storage = Storage("a", disk=disk, free_space_min=MARK)
    watch_for(1, storage, lambda watch, _: problems.append(watch.problem), snapshot=4 * MARK)
    watch_for(1, storage, lambda watch, _: problems.append(watch.problem), snapshot=4 * MARK + 1)
    assert problems[0] is None
    assert problems[1] is not None


@pytest.mark.parametrize(
    "storage",
    [Storage("a", disk=FaultyDisk(), free_space_min=0), Storage(level=StorageLevel.MEMORY)],
    ids=["switched off", "in memory"],
)
def test_free_space_is_not_polled_if_disabled_or_storage_is_in_memory(storage: Storage) -> None:
    if isinstance(storage.disk, FaultyDisk):
        storage.disk.free_bytes = 0
    seen = []
    watch_for(2, storage, lambda watch, _: seen.append((watch.free_bytes, watch.problem)))
    assert seen == [(None, None)] * 2


def test_failed_free_space_query_is_logged_and_retried(caplog: pytest.LogCaptureFixture) -> None:
    answers: list[int | None] = [None, None, *[KIBIBYTE] * 4, None]  # one that is full is asked more often

    class Silent(FaultyDisk):
        def free_space(self, path: str) -> int:
            answer = answers.pop(0) if answers else 2 * MARK
            if answer is None:
                raise OSError(5, "Input/output error")
            return answer

    disk = Silent()
    seen: list[bool] = []
    watch_for(5, Storage("a", disk=disk, free_space_min=MARK), lambda watch, _: seen.append(watch.problem is not None))
    assert seen == [False, False, True, False, False]
    assert sum("cannot tell" in record.getMessage() for record in caplog.records) == 2


def test_memory_disk_reports_ample_free_space() -> None:
    assert MemoryDisk().free_space(".") > 1024 * MARK


@pytest.mark.slow
@pytest.mark.parametrize("lacks_snapshot", [False, True])
def test_clients_of_a_full_follower_move_on_and_get_their_locks(lacks_snapshot):
    async def scenario(cluster):
        holder, _ = await opened(cluster)
        await (held := await holder.create("lock", DistributedLock)).lock()
        full = next(name for name in cluster.nodes if name != cluster.leader())
        if lacks_snapshot:
            cluster.crash(full)
            blobs = await holder.create("blobs", DistributedMap)
            for key in range(12):
                await blobs.put(key, Random(key).randbytes(MARK // 4))
                await asyncio.sleep(0.5)
            fill(cluster, full, left=2 * MARK)
            cluster.start(full)
            await asyncio.sleep(3)

        async def take_turn(cc):
            async with await cc.create("lock", DistributedLock):
                pass

        waiters = [asyncio.create_task(take_turn(await cluster.client())) for _ in range(8)]
        await asyncio.sleep(1)
        if not lacks_snapshot:
            fill(cluster, full, left=MARK // 8)
        await asyncio.sleep(A_LOOK)
        await held.unlock()
        await asyncio.wait_for(asyncio.gather(*waiters), 20)
        fill(cluster, full, left=64 * MARK)

    simulate(scenario, storage={**STORAGE, "snapshot_log_size": 32 * KIBIBYTE}, seed=8)


def test_client_that_reaches_only_a_full_follower_loses_no_lock_and_no_call(monkeypatch):
    async def scenario(cluster):
        full = next(name for name in cluster.nodes if name != cluster.leader())

        def pinned_client(members, **options):
            return CopycatClient([each for each in members if each.id == full], discover=False, **options)

        with monkeypatch.context() as patch:
            patch.setattr("copycat.testing.simulator.cluster.CopycatClient", pinned_client)
            cc = await cluster.client(session_timeout=1)
        states = set()
        cc.on_state_change(lambda state: states.add(state.name))
        numbers = await cc.create("numbers", DistributedMap)
        async with await cc.create("lock", DistributedLock) as held:
            fill(cluster, full, left=MARK // 8)
            for number in range(300):
                await numbers.put("last", number)
                assert await numbers.get("last") == number
                await asyncio.sleep(0.1)
            assert not held.lost
        assert states == {"SUSPENDED", "CONNECTED"}
        fill(cluster, full, left=64 * MARK)

    simulate(scenario, storage=STORAGE)

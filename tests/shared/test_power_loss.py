"""Tests of `durable=False` on a simulated host: which writes skip the sync, and what survives which fault."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from tools.host_simulator.disk import DIRECTORY
from tools.host_simulator.machine import SharedMachine, simulate_machine
from tools.host_simulator.power_cuts import run_power_cuts

from copycat.collections import DistributedCache, DistributedMap
from copycat.collections.entry_fence import EntryFence
from copycat.coordination import DistributedLock
from copycat.errors import CopycatError
from copycat.raft.protocol.levels import Level
from copycat.raft.server.driver import Driver
from copycat.raft.server.storage import durability
from copycat.raft.server.storage.disk import DEFERRED_SYNC_SECONDS
from copycat.raft.server.storage.durability import SyncPolicy, find_markers
from copycat.testing.simulator.cluster import SimulatedCluster, simulate

pytestmark = pytest.mark.simulation


class Process:
    """A process that has opened a durable map, a non-durable map and a non-durable cache."""

    cc: Any
    ledger: Any
    hits: Any
    pages: Any

    def __init__(self, machine: SharedMachine) -> None:
        self.machine = machine
        self.name = f"process-{len(machine.hosts)}"

    async def open(self) -> "Process":
        self.cc = await self.machine.client(self.name)
        self.ledger = await self.call(self.cc.create, "ledger", DistributedMap)
        self.hits = await self.call(self.cc.create, "hits", DistributedMap, durable=False)
        self.pages = await self.call(self.cc.create, "pages", DistributedCache, durable=False)
        await asyncio.sleep(0.05)  # the snapshot at startup
        return self

    async def call(self, method: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        async def run() -> Any:
            return await method(*arguments, **options)

        return await self.machine.run_on(self.name, run())

    @property
    def driver(self) -> Driver:
        driver: Driver = self.cc._replica_host.running_replica.server.driver
        return driver

    @property
    def is_synced(self) -> bool:
        return self.driver.log.durable_index == self.driver.log.last_index

    async def lose_a_deletion(self) -> None:
        """Store an entry durably, delete it without a sync, and cut the power so that the deletion is lost."""
        await self.call(self.pages.put, "deleted", 1)
        await self.call(self.hits.put, "deleted", 1)
        await self.call(self.ledger.put, "kept", 1)
        await self.call(self.pages.remove, "deleted")
        await self.call(self.hits.remove, "deleted")
        assert not self.is_synced
        self.machine.kill(*self.machine.hosts)
        self.machine.disk.crash(self.machine.streams["crash"], kept=0)
        self.machine.lose_power()

    async def sizes(self) -> list[int]:
        return [await self.call(each.size) for each in (self.ledger, self.hits, self.pages)]


def on_one_host(test: Callable[[Process], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    async def scenario(machine: SharedMachine) -> None:
        await test(await Process(machine).open())

    def run() -> None:  # pytest takes a lambda for the argument of a marker
        simulate_machine(scenario)

    return run


@on_one_host
async def test_only_writes_that_change_nothing_durable_skip_the_sync(process: Process) -> None:
    lock = await process.call(process.cc.create, "lock", DistributedLock)

    async def write_both() -> None:
        await asyncio.gather(process.pages.put("a", 1), process.ledger.put("a", 1))

    for write in (write_both, lock.lock, lambda: process.cc.create("hits", DistributedMap, durable=True)):
        await process.call(process.hits.put, "a", 1)
        assert not process.is_synced
        await process.call(write)
        assert process.is_synced
    await process.call(process.hits.put, "a", 1)
    assert process.is_synced


@on_one_host
async def test_check_of_a_fence_does_not_cause_a_sync(process: Process) -> None:
    async def write_under_entry(write: Callable[[], Any]) -> None:
        EntryFence.ask_for_support(process.ledger)
        await process.ledger.put("lock", "token")
        fence = EntryFence(process.ledger, "lock", "token")
        fence.enter()
        assert fence.checks_on_servers
        await write()

    async def put(transaction: Any) -> None:
        transaction.use(process.hits).put("a", 2)

    await process.call(write_under_entry, lambda: process.hits.put("a", 1))
    assert not process.is_synced
    for write in (lambda: process.ledger.put("a", 1), lambda: process.cc.transaction(put)):
        await process.call(write_under_entry, write)
        assert process.is_synced


@on_one_host
async def test_write_is_synced_if_a_durable_timer_fires_with_it(process: Process) -> None:
    await process.call(process.ledger.put, "lease", 1, ttl=0.01)
    await asyncio.sleep(0.02)
    await process.call(process.pages.put, "a", 1)
    assert (process.is_synced, len(process.driver.executor.context.timers)) == (True, 0)


@on_one_host
async def test_write_is_synced_while_events_could_end_the_session_of_an_old_client(process: Process) -> None:
    (session,) = process.driver.executor.sessions
    session.level = Level.GAP_EVENTS - 1
    await process.call(process.pages.put, "a", 1)
    assert process.is_synced


@pytest.mark.slow
def test_concurrent_writers_return_to_skipping_after_a_sync_on_a_slow_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tools.host_simulator.machine.DEFAULT_DISK_LATENCY_RANGE", (0.005, 0.005))

    async def write(each: Process, delay: float) -> None:
        await asyncio.sleep(delay)  # each writer starts during the flush of the one before
        for number in range(20):
            await each.call(each.pages.put, "a", number)

    async def test(process: Process) -> None:
        writers = [await Process(process.machine).open() for _ in range(3)]
        flusher = process.driver.flusher
        assert flusher.should_flush_in_background(is_loop_idle=True)
        before = flusher.durations.count
        await asyncio.gather(process.call(process.ledger.put, "a", 1), *map(write, writers, (0.002, 0.007, 0.012)))
        assert flusher.durations.count - before <= 3

    on_one_host(test)()


@on_one_host
async def test_skipped_sync_is_made_up_for_soon(process: Process) -> None:
    await process.call(process.pages.put, "a", 1)
    assert not process.is_synced
    await asyncio.sleep(DEFERRED_SYNC_SECONDS + 0.05)
    assert process.is_synced


def test_number_of_unsynced_entries_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(durability, "UNSYNCED_ENTRIES_MAX", 2)

    async def test(process: Process) -> None:
        for is_synced in (False, False, True, False):
            await process.call(process.pages.put, "a", 1)
            assert process.is_synced == is_synced

    on_one_host(test)()


@pytest.mark.slow
@on_one_host
async def test_unsynced_write_survives_a_killed_process(process: Process) -> None:
    await process.call(process.pages.put, "a", 1)
    process.machine.kill(process.name)
    assert await (await Process(process.machine).open()).sizes() == [0, 0, 1]


@on_one_host
async def test_clean_shutdown_keeps_the_entries_across_a_reboot(process: Process) -> None:
    await process.call(process.pages.put, "a", 1)
    await process.machine.close(process.name)
    process.machine.disk.crash(process.machine.streams["crash"], kept=0)
    process.machine.lose_power()
    assert await (await Process(process.machine).open()).sizes() == [0, 0, 1]


@pytest.mark.slow
@on_one_host
async def test_power_loss_empties_non_durable_resources_once_and_reuses_no_index(process: Process) -> None:
    await process.lose_a_deletion()
    lost_index = process.driver.log.last_index
    after = await Process(process.machine).open()
    assert await after.sizes() == [1, 0, 0]
    assert after.cc._session.session_id > lost_index + durability.UNSYNCED_ENTRIES_MAX // 2

    await after.call(after.pages.put, "new", 1)
    after.machine.kill(after.name)
    assert await (await Process(after.machine).open()).sizes() == [1, 0, 1]


@pytest.mark.long
def test_second_power_loss_at_any_step_of_recovery_brings_no_entry_back(monkeypatch: pytest.MonkeyPatch) -> None:
    recover = SyncPolicy.recover
    outcomes: list[str] = []

    async def test(process: Process) -> None:
        machine = process.machine
        await process.lose_a_deletion()

        def interrupted(policy: SyncPolicy, *, is_sole_member: bool) -> None:
            monkeypatch.setattr(SyncPolicy, "recover", recover)
            machine.disk.stop_after = len(outcomes)
            try:
                recover(policy, is_sole_member=is_sole_member)
            except BaseException:
                outcomes.append("interrupted")
            else:
                outcomes.append("complete")
            machine.disk.stop_after = None
            machine.loop.call_at_true(machine.now, machine.lose_power)
            machine.pause("interrupted")
            raise CopycatError("the power is gone")

        monkeypatch.setattr(SyncPolicy, "recover", interrupted)
        machine.run_on("interrupted", machine.create_process("interrupted").open())
        await asyncio.sleep(1)
        assert await (await Process(machine).open()).sizes() == [1, 0, 0]

    while "complete" not in outcomes:
        on_one_host(test)()
    assert len(outcomes) > 4


def test_without_a_boot_id_a_killed_process_counts_as_a_power_loss() -> None:
    async def scenario(machine: SharedMachine) -> None:
        machine.has_boot_id = False
        serving = await Process(machine).open()
        other = await Process(machine).open()
        await other.call(other.pages.put, "a", 1)
        await other.call(other.ledger.put, "a", 1)
        assert find_markers(machine.disk, DIRECTORY) == [f"unsynced-{other.pages._context.resource_id}.unknown"]
        machine.kill(serving.name)
        assert await other.sizes() == [1, 0, 0]

    simulate_machine(scenario)


def test_empty_boot_id_counts_as_no_boot_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tools.host_simulator.machine.FALLBACK_BOOT_ID_PREFIX", "")

    async def scenario(machine: SharedMachine) -> None:
        machine.has_boot_id = False
        await (await Process(machine).open()).lose_a_deletion()
        assert await (await Process(machine).open()).sizes() == [1, 0, 0]

    simulate_machine(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("closes", [False, True])
def test_failed_sync_of_acknowledged_writes_counts_as_a_power_loss(closes: bool) -> None:
    async def test(process: Process) -> None:
        machine = process.machine
        await process.call(process.ledger.put, "kept", 1)
        await process.call(process.pages.put, "a", 1)
        machine.disk.fail_syncs = True
        if closes:
            await process.call(process.driver.close)
        else:
            await asyncio.sleep(DEFERRED_SYNC_SECONDS + 0.05)
        machine.kill(process.name)
        machine.disk.heal()
        assert await (await Process(machine).open()).sizes() == [1, 0, 0]

    on_one_host(test)()


@pytest.mark.parametrize("count", [1, 3])
def test_servers_sync_every_write(count: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        pages = await (await cluster.client()).create("pages", DistributedCache[str, int], durable=False)
        await pages.put("a", 1)
        drivers = [node.server.driver for node in cluster.nodes.values() if node.server is not None]
        assert [driver and driver.log.written_index for driver in drivers] == [0] * count

    simulate(scenario, count)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_invariants_hold_through_repeated_power_cuts(seed: int) -> None:
    report = run_power_cuts(seed, cuts=6)

    assert not report.problems
    assert report.counts["checks"] > 0


MISTAKES: dict[str, tuple[Any, str, Any]] = {
    "every block skips the sync": (SyncPolicy, "may_skip_sync", lambda *_: True),
    "no marker is written": (SyncPolicy, "_create_marker", lambda _policy, _target: True),
}


@pytest.mark.long
@pytest.mark.parametrize("mistake", MISTAKES)
def test_power_cuts_reveal_a_planted_mistake(mistake: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*MISTAKES[mistake])

    assert any(run_power_cuts(seed, cuts=4).problems for seed in range(20))


@pytest.mark.slow
@pytest.mark.parametrize("is_other_busy", [False, True])
def test_resource_that_was_idle_for_ten_seconds_survives_a_power_loss(is_other_busy: bool) -> None:
    async def test(process: Process) -> None:
        await process.call(process.pages.put, "kept", 1)
        for number in range(19):  # expiry is no write
            await process.call(process.pages.put, number, 1, ttl=0.5 * (number + 1))
        for number in range(50):
            await asyncio.sleep(0.2)
            if is_other_busy:
                await process.call(process.hits.put, "a", number)
        assert len(find_markers(process.machine.disk, DIRECTORY)) == is_other_busy
        process.machine.lose_power()
        assert await (await Process(process.machine).open()).sizes() == [0, 0, 1]

    on_one_host(test)()


@pytest.mark.slow
def test_write_after_an_idle_time_marks_the_resource_again() -> None:
    async def test(process: Process) -> None:
        await process.call(process.pages.put, "a", 1)
        await process.call(process.hits.put, "a", 1)
        await asyncio.sleep(10)
        await process.lose_a_deletion()
        assert await (await Process(process.machine).open()).sizes() == [1, 0, 0]

    on_one_host(test)()


def test_marker_stays_until_the_log_is_synced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(durability, "IDLE_CHECK_SECONDS", DEFERRED_SYNC_SECONDS / 10)

    async def test(process: Process) -> None:
        await process.call(process.pages.put, "a", 1)
        while find_markers(process.machine.disk, DIRECTORY):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert process.is_synced

    on_one_host(test)()


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_invariants_hold_while_markers_come_and_go(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(durability, "IDLE_CHECK_SECONDS", 0.01)

    assert not run_power_cuts(seed, cuts=6).problems

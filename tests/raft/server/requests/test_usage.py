"""Tests that clients see no intermediate state while quota usage is counted over many event-loop iterations."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from copycat.client import CopycatClient
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedLock, DistributedQueue
from copycat.errors import OverloadedError
from copycat.raft.protocol.operations import PersistenceMode
from copycat.raft.server.options import ServerLimits
from copycat.raft.server.requests.quotas import Quotas
from copycat.raft.server.requests.usage import PathUsage, UsageMeter
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.transaction import Transaction
from copycat_trials.seeds.backups import start_backups
from copycat_trials.seeds.knobs import override_knobs

KNOBS = ("scan-seconds=0.0001", "counted-bytes=100", "part-bytes=64", "count-valid-bytes=10", "count-valid-resources=1")
MAPS = 20
VALUE = bytes(500)
QUOTA = 15_000  # the maps take about two thirds of it

Maps = list[DistributedMap[int, bytes]]


def run(scenario: Callable[[SimulatedCluster, CopycatClient, Maps], Awaitable[None]], **options: Any) -> None:
    """Run a scenario on maps with one entry each, under a byte quota."""

    async def main(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        maps = [await client.create(f"shop/{number}", DistributedMap[int, bytes]) for number in range(MAPS)]
        for each in maps:
            await each.put(0, VALUE)
        await client.access.set_quota(path="shop", size_bytes=QUOTA)
        await scenario(cluster, client, maps)
        assert cluster.invariants.marks.reached["a scan of the state took several event-loop iterations"]

    with override_knobs(KNOBS):
        simulate(main, step_seconds=0.002, **options)


async def used_bytes(client: CopycatClient) -> int:
    (usage,) = await client.access.quotas()
    return usage.used.size_bytes


def delay_counts(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Make each count from now on take this long, as that of a large path does."""
    advance = UsageMeter.advance
    ends: dict[UsageMeter, float] = {}

    def delayed(meter: UsageMeter, ticket: int, now_ms: int) -> bool:
        end_ms = ends.setdefault(meter, now_ms + seconds * 1000)
        is_complete = now_ms >= end_ms and advance(meter, ticket, now_ms)
        if is_complete:
            del ends[meter]
        return is_complete

    monkeypatch.setattr(UsageMeter, "advance", delayed)


async def use_up_estimate(client: CopycatClient, maps: Maps) -> None:
    """Overwrite until the leader must count before it admits 3,000 more bytes, although they fit."""
    await used_bytes(client)
    for _ in range(4):
        await maps[0].put(0, VALUE)


@pytest.mark.long
@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("limits", [ServerLimits(), ServerLimits(max_held_bytes=1)], ids=["held", "no room to hold"])
def test_overwrites_within_quota_are_never_refused(members: int, limits: ServerLimits) -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        async def overwrite(writer: CopycatClient) -> None:
            entries = await writer.get("shop/0", DistributedMap[int, bytes])
            for _ in range(10):
                await asyncio.gather(*(entries.put(0, VALUE) for _ in range(3)))

        await asyncio.gather(*[overwrite(await cluster.client()) for _ in range(3)])

        (usage,) = await client.access.quotas()
        assert usage.refusals == 0
        assert MAPS * len(VALUE) < usage.used.size_bytes < MAPS * (len(VALUE) + 100)

    run(scenario, members=members, options={"limits": limits})


@pytest.mark.slow
def test_overwrites_in_flight_do_not_count_as_new_entries() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await used_bytes(client)  # `run` expects a long scan, and a count of entries takes only one step
        await client.access.set_quota(path="shop", entries=MAPS + 1)
        handles = [await (await cluster.client()).get("shop/0", DistributedMap[int, bytes]) for _ in range(4)]

        for _ in range(5):
            await asyncio.gather(*(each.put(0, b"") for each in handles))

        (usage,) = await client.access.quotas()
        assert (usage.used.entries, usage.refusals) == (MAPS, 0)

    run(scenario)


@pytest.mark.long
def test_new_leader_counts_usage_before_admitting_writes_or_reporting_quotas() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        before = await used_bytes(client)
        cluster.crash(cluster.leader())

        refused, after = await asyncio.gather(maps[0].put(1, bytes(6000)), used_bytes(client), return_exceptions=True)

        assert isinstance(refused, OverloadedError)
        assert after == before

    run(scenario)


@pytest.mark.long
@pytest.mark.parametrize("is_awaited", [True, False])
def test_removal_frees_quota_for_next_write(is_awaited: bool) -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await maps[0].put(1, bytes(3500))
        with pytest.raises(OverloadedError, match="quota of 15,000 bytes"):
            await maps[1].put(1, bytes(3500))

        removal = maps[0].remove(1)
        await (removal if is_awaited else asyncio.sleep(0.0001))
        await maps[1].put(1, bytes(3500))

    run(scenario)


@pytest.mark.long
def test_expired_entries_free_their_quota() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await maps[0].put(1, bytes(3500), ttl=5)
        with pytest.raises(OverloadedError):
            await maps[1].put(1, bytes(3500))

        await asyncio.sleep(6)

        await maps[1].put(1, bytes(3500))

    run(scenario)


@pytest.mark.long
def test_small_writes_do_not_starve_large_write_that_fits_quota() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        async def overwrite(writer: CopycatClient) -> None:
            entries = await writer.get("shop/0", DistributedMap[int, bytes])
            while not is_done:
                await entries.put(0, VALUE)

        is_done = False
        room = QUOTA - await used_bytes(client)
        writers = [asyncio.ensure_future(overwrite(await cluster.client())) for _ in range(3)]
        await asyncio.sleep(0.5)

        await maps[1].put(0, bytes(room - 400), timeout=2)

        is_done = True
        await asyncio.gather(*writers)

    run(scenario)


@pytest.mark.long
def test_repeated_quota_refusals_do_not_each_trigger_a_usage_count(monkeypatch: pytest.MonkeyPatch) -> None:
    advance, counts = UsageMeter.advance, []

    def counted(meter: UsageMeter, ticket: int, now_ms: int) -> bool:
        counts.append(is_complete := advance(meter, ticket, now_ms))
        return is_complete

    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await used_bytes(client)
        monkeypatch.setattr(UsageMeter, "advance", counted)

        for _ in range(30):
            with pytest.raises(OverloadedError):
                await maps[0].put(1, bytes(6000))

        assert sum(counts) <= 2

    run(scenario)


@pytest.mark.long
def test_a_deferred_write_is_admitted_when_the_quota_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await used_bytes(client)
        await maps[0].put(0, VALUE)
        monkeypatch.setattr(UsageMeter, "advance", lambda *_: False)  # no count ever ends
        deferred = maps[0].put(1, bytes(6000))
        await asyncio.sleep(1)
        assert not deferred.done()

        await (await cluster.client()).access.set_quota(path="shop")

        await deferred

    run(scenario)


@pytest.mark.long
def test_read_behind_deferred_write_is_answered_when_write_is_refused() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await maps[0].put(0, VALUE)

        refused, read = await asyncio.gather(maps[0].put(0, bytes(6000)), maps[0].get(0), return_exceptions=True)

        assert isinstance(refused, OverloadedError)
        assert read == VALUE

    run(scenario)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(3))
def test_commands_continue_while_backups_state_checks_and_usage_counts_overlap(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        async def ask_for_usage(reader: CopycatClient) -> None:
            while not is_done:
                await used_bytes(reader)

        is_done = False
        asking = [asyncio.ensure_future(ask_for_usage(await cluster.client())) for _ in range(2)]
        backups = start_backups(cluster, 0.3)
        leader = cluster.nodes[cluster.leader()]
        driver = leader.server.driver

        def is_in_another_scan() -> bool:
            return driver.is_scanning and not driver.snapshots.taker.is_snapshot_in_progress

        for number in range(10):
            await maps[number].put(0, VALUE, timeout=2)
            await cluster.until(is_in_another_scan, 5, "a state check or a count", every=0.001)
            await leader.host.start(leader.server.take_snapshot())

        is_done = True
        backups.cancel()
        await asyncio.gather(*asking)
        assert cluster.invariants.marks.reached["a backup was restored"]
        assert cluster.invariants.marks.reached["a snapshot fell due during another scan"]

    run(scenario, seed=seed, options={"check_interval": 0.1})


@pytest.mark.slow
@pytest.mark.parametrize("count_seconds", [0, 1.5], ids=["answered", "not answered"])
def test_closing_client_ends_session_only_after_its_deferred_writes(
    count_seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        writer = await cluster.client(session_timeout=30)
        entries = await writer.get("shop/1", DistributedMap[int, bytes])
        await (await writer.create("lock", DistributedLock)).lock()
        await use_up_estimate(client, maps)
        delay_counts(monkeypatch, count_seconds)

        written = entries.put(1, bytes(3000))
        await writer.close()

        await (await client.get("lock", DistributedLock)).lock(timeout=3)
        assert await maps[1].get(1) == bytes(3000)
        assert (written.exception() is None) == (count_seconds == 0)

    run(scenario, members=1)


@pytest.mark.slow
def test_deferred_write_keeps_its_queue_position_when_client_reconnects(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        others = await (await cluster.client()).get("shop/0", DistributedMap[int, bytes])
        await use_up_estimate(client, maps)
        delay_counts(monkeypatch, 1.5)  # the client reconnects after one second without an answer
        began = cluster.now

        refused = maps[1].put(1, bytes(6000))
        while not refused.done():
            await others.remove(1)  # so no count is valid for a batch that arrives after its start
            await asyncio.sleep(0.05)

        assert isinstance(refused.exception(), OverloadedError)
        assert cluster.now - began < 2.5

    run(scenario, members=1)


@pytest.mark.long
def test_a_session_with_many_deferred_writes_does_not_starve_another() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        entries = await (await cluster.client()).get("shop/0", DistributedMap[int, bytes])
        backlog = []
        for _ in range(100):
            backlog.append(entries.put(0, VALUE))
            await asyncio.sleep(0.0001)  # each is a batch of its own

        await maps[1].put(0, bytes(2000))

        assert sum(each.done() for each in backlog) < 50
        await asyncio.gather(*backlog)

    run(scenario, members=1)


@pytest.mark.long
def test_deferred_writes_within_rate_quota_are_not_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await client.access.set_quota(path="shop", size_bytes=QUOTA, commands=10)
        await use_up_estimate(client, maps)
        delay_counts(monkeypatch, 2.5)

        writes = [maps[1].put(1, bytes(3000))]
        for _ in range(20):
            await asyncio.sleep(0.125)
            writes.append(maps[1].put(2, b""))
        await asyncio.gather(*writes)

        burst = await asyncio.gather(*(maps[1].put(2, b"") for _ in range(25)), return_exceptions=True)
        assert any(isinstance(each, OverloadedError) for each in burst)

    run(scenario, members=1)


@pytest.mark.long
def test_deleting_resource_frees_quota_for_next_write() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await maps[0].put(1, bytes(3500))
        with pytest.raises(OverloadedError):
            await maps[1].put(1, bytes(3500))

        await client.delete("shop/0")

        await maps[1].put(1, bytes(3500))

    run(scenario, members=1)


@pytest.mark.long
def test_new_quota_counts_writes_in_flight_when_it_was_set() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        admin = await cluster.client()
        entries = await (await cluster.client()).create("shop", DistributedMap[int, bytes])
        for name in cluster.nodes:
            cluster.slow_disk(name, 0.2)  # longer than a heartbeat, at which the leader starts to count

        limited = asyncio.ensure_future(admin.access.set_quota(path="shop", size_bytes=5000))
        await asyncio.sleep(0.1)
        await entries.put(0, bytes(4000))
        await limited

        with pytest.raises(OverloadedError):
            await entries.put(1, bytes(4000))

    simulate(scenario)


def test_entry_quota_counts_all_entries_added_by_a_transaction() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        entries = await client.create("shop", DistributedMap[int, int])
        await client.access.set_quota(path="shop", entries=10)

        async def fill(tx: Transaction) -> None:
            for key in range(20):
                tx.use(entries).put(key, 0)

        await client.transaction(fill)
        await asyncio.sleep(0.5)

        with pytest.raises(OverloadedError):
            await entries.put(20, 0)

    simulate(scenario, members=1)


@pytest.mark.long
@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("limit", [{"entries": 60}, {"size_bytes": 40_000}], ids=["entries", "bytes"])
@pytest.mark.parametrize("end", ["keys expire", "items expire", "session ends"])
def test_entries_awaiting_removal_cause_no_quota_refusal(end: str, limit: dict[str, Any]) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        client, owner = await cluster.client(), await cluster.client()
        kept = await client.create("shop/kept", DistributedMap[int, bytes])
        old: DistributedQueue[bytes] | DistributedMap[int, bytes]
        if end == "items expire":
            old = await client.create("shop/old", DistributedQueue[bytes])
            await asyncio.gather(*(old.put(VALUE, ttl=1) for _ in range(200)))
        else:
            old = await client.create("shop/old", DistributedMap[int, bytes])
            owned = await owner.get("shop/old", DistributedMap[int, bytes])
            lifetime: dict[str, Any] = {"ttl": 1} if end == "keys expire" else {"mode": PersistenceMode.EPHEMERAL}
            await asyncio.gather(*(owned.put(key, VALUE, **lifetime) for key in range(200)))
        await client.access.set_quota(path="shop", **limit)
        await owner.close()
        while await old.size():  # noqa: ASYNC110  # no event tells of it
            await asyncio.sleep(0.005)
        await asyncio.sleep(0.025)  # the validity of the count from before

        await kept.put(0, VALUE)

    with override_knobs(["timers-per-block=1", "ephemeral-removed-per-ms=1"]):
        simulate(scenario)


@pytest.mark.long
def test_usage_counts_for_many_quotas_are_spread_over_event_loop_iterations(monkeypatch: pytest.MonkeyPatch) -> None:
    advance = Quotas.advance_usage_counts
    durations = []

    def timed(quotas: Quotas) -> bool:
        began = asyncio.get_running_loop().time()
        has_changed = advance(quotas)
        durations.append(asyncio.get_running_loop().time() - began)
        return has_changed

    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        for number in range(40):
            await client.create(f"team {number}", DistributedMap[int, int])
            await client.access.set_quota(path=f"team {number}", size_bytes=QUOTA)
        monkeypatch.setattr(Quotas, "advance_usage_counts", timed)

        assert len(await client.access.quotas()) == 40

    simulate(scenario, members=1, step_seconds=0.002)
    assert 0 < max(durations) < 0.01


@pytest.mark.parametrize("kind", [DistributedMap, DistributedCache, DistributedSet, DistributedQueue])
def test_a_removal_makes_room_for_exactly_one_write_without_a_count(monkeypatch: pytest.MonkeyPatch, kind: Any) -> None:
    scan, scans = PathUsage._scan_bytes, []
    monkeypatch.setattr(PathUsage, "_scan_bytes", lambda usage: scans.append(usage) or scan(usage))

    async def scenario(cluster: SimulatedCluster) -> None:
        client = await cluster.client()
        handle = await client.create("shop", kind)

        def put(number: int) -> Awaitable[Any]:
            key = f"{number:01000}"
            if kind is DistributedSet:
                return handle.add(key)
            return handle.put(key) if kind is DistributedQueue else handle.put(key, 1)

        def remove(number: int) -> Awaitable[Any]:
            return handle.get() if kind is DistributedQueue else handle.remove(f"{number:01000}")

        await asyncio.gather(*map(put, range(12)))
        await remove(11)  # the count includes this removal, so it must not be subtracted again
        await client.access.set_quota(path="shop", size_bytes=1 << 30)
        limit = await used_bytes(client) + 800
        await client.access.set_quota(path="shop", size_bytes=limit)
        await used_bytes(client)
        scans.clear()
        for number in range(10):
            await remove(number)
            await put(20 + number)
        assert not scans
        with pytest.raises(OverloadedError):
            await put(99)
        assert await used_bytes(client) <= limit

    simulate(scenario, members=1)

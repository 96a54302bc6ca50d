"""Quota counts that take many event-loop iterations, of which clients see no intermediate state."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from copycat.client import CopycatClient
from copycat.collections import DistributedMap
from copycat.errors import OverloadedError
from copycat.raft.server.options import ServerLimits
from copycat.raft.server.usage import Meter
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat_trials.seeds.backups import start_backups
from copycat_trials.seeds.knobs import knobs_set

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

    with knobs_set(KNOBS):
        simulate(main, step_seconds=0.002, **options)


async def used_bytes(client: CopycatClient) -> int:
    (usage,) = await client.access.quotas()
    return usage.used.size_bytes


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("limits", [ServerLimits(), ServerLimits(max_held_bytes=1)], ids=["held", "no room to hold"])
def test_clients_that_overwrite_within_the_quota_are_never_refused(members: int, limits: ServerLimits) -> None:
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


def test_overwrites_in_flight_do_not_count_as_new_entries() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await client.access.set_quota(path="shop", entries=MAPS + 1)
        handles = [await (await cluster.client()).get("shop/0", DistributedMap[int, bytes]) for _ in range(4)]

        for _ in range(5):
            await asyncio.gather(*(each.put(0, b"") for each in handles))

        (usage,) = await client.access.quotas()
        assert (usage.used.entries, usage.refusals) == (MAPS, 0)

    run(scenario)


def test_a_new_leader_neither_admits_nor_reports_before_its_first_count() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        before = await used_bytes(client)
        cluster.crash(cluster.leader())

        refused, after = await asyncio.gather(maps[0].put(1, bytes(6000)), used_bytes(client), return_exceptions=True)

        assert isinstance(refused, OverloadedError)
        assert after == before

    run(scenario)


@pytest.mark.parametrize("is_awaited", [True, False])
def test_a_removal_makes_room_for_the_next_write(is_awaited: bool) -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await maps[0].put(1, bytes(3500))
        with pytest.raises(OverloadedError, match="quota of 15,000 bytes"):
            await maps[1].put(1, bytes(3500))

        removal = maps[0].remove(1)
        await (removal if is_awaited else asyncio.sleep(0.0001))
        await maps[1].put(1, bytes(3500))

    run(scenario)


def test_entries_that_have_expired_give_their_room_back() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await maps[0].put(1, bytes(3500), ttl=5)
        with pytest.raises(OverloadedError):
            await maps[1].put(1, bytes(3500))

        await asyncio.sleep(6)

        await maps[1].put(1, bytes(3500))

    run(scenario)


def test_small_writes_do_not_starve_a_large_one_that_fits() -> None:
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


def test_a_team_at_its_limit_does_not_make_the_leader_count_for_each_refusal(monkeypatch: pytest.MonkeyPatch) -> None:
    advance, counts = Meter.advance, []

    def counted(meter: Meter, ticket: int, now_ms: int) -> bool:
        counts.append(is_complete := advance(meter, ticket, now_ms))
        return is_complete

    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await used_bytes(client)
        monkeypatch.setattr(Meter, "advance", counted)

        for _ in range(30):
            with pytest.raises(OverloadedError):
                await maps[0].put(1, bytes(6000))

        assert sum(counts) <= 2

    run(scenario)


def test_a_deferred_write_is_admitted_when_the_quota_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await used_bytes(client)
        await maps[0].put(0, VALUE)
        monkeypatch.setattr(Meter, "advance", lambda *_: False)  # no count ever ends
        deferred = maps[0].put(1, bytes(6000))
        await asyncio.sleep(1)
        assert not deferred.done()

        await (await cluster.client()).access.set_quota(path="shop")

        await deferred

    run(scenario)


def test_a_read_behind_a_deferred_write_is_answered_when_the_write_is_refused() -> None:
    async def scenario(cluster: SimulatedCluster, client: CopycatClient, maps: Maps) -> None:
        await maps[0].put(0, VALUE)

        refused, read = await asyncio.gather(maps[0].put(0, bytes(6000)), maps[0].get(0), return_exceptions=True)

        assert isinstance(refused, OverloadedError)
        assert read == VALUE

    run(scenario)


@pytest.mark.parametrize("seed", range(3))
def test_backups_state_checks_and_counts_overlap_and_commands_continue(seed: int) -> None:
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
            return driver.is_scanning and not driver.snapshots.taker.is_taking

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

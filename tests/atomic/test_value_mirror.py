"""Tests of value mirrors: they show only written values, never move backwards, and converge to the current value."""

import asyncio
import random
from typing import Any

import pytest

from copycat import blocking
from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedSet
from copycat.errors import ClosedError, DecodeError, PermissionDeniedError, QueryTimeoutError, UnknownResourceError
from copycat.resource import event_stream
from copycat.testing import SimulatedCluster, simulate
from tests.support.claims import client, handles
from tests.support.replicas import Replicas
from tests.support.waiting import turns

LAST = 60


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedAtomicValue, count=2)


@pytest.fixture
async def values(replicas: Replicas) -> list[DistributedAtomicValue[Any]]:
    """Two programs on one value: one has a mirror, one writes."""
    return await handles(replicas, DistributedAtomicValue, 2)


async def test_mirror_reflects_writes_removals_and_expiry(
    replicas: Replicas, values: list[DistributedAtomicValue[Any]]
) -> None:
    reader, writer = values
    told: list[Any] = []
    await writer.set(1)

    async with reader.mirror(on_change=lambda value: told.append((value, local.value))) as local:
        assert local.value == 1
        for value in (0, None, 2):
            await writer.set(value)
            await local.wait_for(lambda found, value=value: found == value)
        await writer.set(3, ttl=1)
        await local.reached()
        assert local.value == 3
        replicas.advance(1.5)
        await local.wait_for(lambda found: found is None)
        with pytest.raises(QueryTimeoutError):
            await local.wait_for(bool, timeout=0)

    assert told == [(value, value) for value in (0, None, 2, 3, None)]
    with pytest.raises(ClosedError):
        _ = local.value


@pytest.mark.parametrize("seed", range(3))
async def test_mirror_is_monotonic_and_catches_up_after_session_loss(
    values: list[DistributedAtomicValue[Any]], seed: int
) -> None:
    reader, writer = values
    chooser, told = random.Random(seed), list[Any]()

    async with reader.mirror(on_change=told.append) as local:
        for number in range(1, 101):
            if chooser.random() < 0.1:
                client(reader).expire()
            written = writer.set(number)
            await turns(chooser.randrange(4))
            if chooser.random() < 0.2:
                await written
                await local.reached()
                assert local.value == number
        await local.wait_for(lambda found: found == 100, timeout=5)  # which is before it would ask by itself

    assert len(told) >= 20
    assert told == sorted(set(told))


async def test_mirror_raises_decode_error_until_wrongly_typed_value_is_replaced(
    replicas: Replicas, values: list[DistributedAtomicValue[Any]]
) -> None:
    (strict,) = await handles(replicas, DistributedAtomicValue[int], 1)
    told: list[Any] = []

    async with strict.mirror(on_change=told.append) as local:
        await values[1].set("one")
        await turns()
        with pytest.raises(DecodeError):
            _ = local.value
        await values[1].set(2)
        await turns()
        assert (local.value, told) == (2, [2])


async def test_closing_a_listener_or_mirror_leaves_other_mirrors_running(
    values: list[DistributedAtomicValue[Any]],
) -> None:
    reader, writer = values
    async with reader.mirror() as local:
        (await reader.on_change(print)).close()
        async with reader.mirror():
            pass
        await writer.set(1)
        await turns()
        assert local.value == 1
        await writer.delete()
        with pytest.raises(UnknownResourceError):
            await local.wait_for(lambda _: False)


async def test_mirror_resumes_when_read_permission_is_restored(
    values: list[DistributedAtomicValue[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> asyncio.Future[Any]:
        raise PermissionDeniedError("ann has no right to read 'price'")

    monkeypatch.setattr(event_stream, "IDLE_POLL_SECONDS", 0)
    told: asyncio.Queue[Any] = asyncio.Queue()
    async with values[0].mirror(on_change=told.put_nowait) as local:
        with monkeypatch.context() as revoked:
            revoked.setattr(values[0], "query", refuse)
            with pytest.raises(PermissionDeniedError):
                await local.wait_for(lambda _: False)
            await values[1].set(2)
        assert (await told.get(), local.value) == (2, 2)


@pytest.mark.long
def test_blocking_api_mirrors_values_and_sets() -> None:
    with blocking.open() as cc:
        price = cc.create("price", blocking.DistributedAtomicValue[int])
        banned = cc.create("banned", blocking.DistributedSet[str])
        with price.mirror() as local, banned.mirror() as names:
            price.set(3)
            banned.add("ann")
            local.wait_for(lambda found: found == 3)
            local.reached()
            names.wait_for(len)
            names.reached()
            assert (local.value, "ann" in names, names | {"bob"}) == (3, True, {"ann", "bob"})
        with pytest.raises(ClosedError):
            _ = local.value


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.simulation
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))])
def test_mirrors_are_monotonic_under_server_crashes_and_session_loss(seed: int) -> None:
    told: list[Any] = []

    async def read(client: Any) -> None:
        latest = await client.create("latest", DistributedAtomicValue[int])
        numbers = await client.create("numbers", DistributedSet[int])
        async with latest.mirror(on_change=told.append) as local, numbers.mirror() as members:

            def is_whole(found: Any) -> bool:
                assert found == set(range(1, len(found) + 1))
                return len(found) == LAST

            await members.wait_for(is_whole)
            await local.wait_for(lambda found: found == LAST, timeout=event_stream.IDLE_POLL_SECONDS / 2)

    async def scenario(cluster: SimulatedCluster) -> None:
        chooser, writer = cluster.streams["faults"], await cluster.client("writer", timeout=None)
        reading = cluster.run_on("reader", read(await cluster.client("reader", session_timeout=1, timeout=None)))
        latest = await writer.create("latest", DistributedAtomicValue[int])
        numbers = await writer.create("numbers", DistributedSet[int])
        await asyncio.sleep(1)
        for number in range(1, LAST + 1):
            if number % 20 == 0:
                cluster.suspend("reader", 3)  # the last time while the last number is written
            elif number % 10 == 0:
                victim = chooser.choice("abc")
                cluster.crash(victim)
                cluster.later(0.5, cluster.start, victim)
            await asyncio.gather(latest.set(number), numbers.add(number))
            await asyncio.sleep(chooser.uniform(0, 0.6))
        await reading

    simulate(scenario, seed=seed)

    assert told == sorted(set(told))
    assert (len(told) > 10, told[-1]) == (True, LAST)

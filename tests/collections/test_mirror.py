"""A mirror is the map, at every version it comes to, and can be read like a dict."""

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

from copycat.collections import DistributedMap, DistributedSet, MapChange, MapMirror, SetChange
from copycat.errors import (
    ClosedError,
    ConfigurationError,
    DecodeError,
    PermissionDeniedError,
    QueryTimeoutError,
    UnavailableError,
    UnknownResourceError,
    UsageError,
)
from copycat.resource import event_stream as watch
from copycat.resource import state as history
from tests.support.claims import client, handles, machine
from tests.support.replicas import Replicas
from tests.support.waiting import turns, wait_until


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedMap, count=2)


@pytest.fixture
async def maps(replicas: Replicas) -> list[DistributedMap[Any, Any]]:
    """Two programs on one map: one has a mirror, one writes."""
    return await handles(replicas, DistributedMap, 2)


@pytest.fixture
async def local(maps: list[DistributedMap[Any, Any]]) -> AsyncIterator[MapMirror[Any, Any]]:
    """A mirror of a map that has entries already."""
    await maps[1].put("a", 1)
    await maps[1].put("b", 2)
    async with maps[0].mirror() as local:
        yield local


async def test_map_mirror_supports_dict_read_operations(
    maps: list[DistributedMap[Any, Any]], local: MapMirror[Any, Any]
) -> None:
    assert (local["a"], local.get("c"), "b" in local, "c" in local, len(local)) == (1, None, True, False, 2)
    assert (local, list(local), list(local.values())) == ({"a": 1, "b": 2}, ["a", "b"], [1, 2])
    with pytest.raises(KeyError, match="c"):
        local["c"]
    assert "2 entries" in repr(local)

    await maps[1].put("b", 3)
    await maps[1].remove("a")
    await turns()
    assert dict(local.items()) == {"b": 3}


async def test_mirror_distinguishes_equal_keys_of_different_types(
    maps: list[DistributedMap[Any, Any]], local: MapMirror[Any, Any]
) -> None:
    await asyncio.gather(maps[1].put(1, "int"), maps[1].put(True, "bool"))
    await local.reached()
    assert (local[1], local[True], len(local)) == ("int", "bool", 4)
    assert ("int" in local.values(), (True, "bool") in local.items()) == (True, True)


async def test_mirror_iteration_is_unaffected_by_concurrent_changes(
    maps: list[DistributedMap[Any, Any]], local: MapMirror[Any, Any]
) -> None:
    for iteration in (local, local.items(), local.values()):
        seen = []
        for item in iteration:
            seen.append(item)
            await maps[1].put(f"new {len(seen)}", 0)
            await maps[1].remove("b")
            await turns()
        assert len(seen) == 2
        await maps[1].clear()
        await maps[1].put("a", 1)
        await maps[1].put("b", 2)
        await turns()


async def test_on_change_is_called_after_mirror_is_updated(maps: list[DistributedMap[Any, Any]]) -> None:
    told: list[Any] = []
    versions: list[Any] = []

    def tell(changes: list[MapChange[Any, Any]]) -> None:
        told.append(([(change.key, change.old, change.new) for change in changes], dict(local)))
        versions.append(({change.version for change in changes}, {local.version}))

    await maps[1].put("ax", 1)
    async with maps[0].mirror("a", on_change=tell) as local:
        await maps[1].put("ay", 2)
        await maps[1].put("b", 3)
        await maps[1].clear()
        await turns()

    assert told == [([("ay", None, 2)], {"ax": 1, "ay": 2}), ([("ax", 1, None), ("ay", 2, None)], {})]
    assert all(of_changes == of_copy for of_changes, of_copy in versions)


async def test_reached_waits_until_mirror_includes_earlier_writes(
    maps: list[DistributedMap[Any, Any]], local: MapMirror[Any, Any]
) -> None:
    for number in range(5):
        await maps[1].put("a", number)
        await local.reached()
        assert local["a"] == number

    await maps[1].put("b", 7)
    entry = await maps[1].entry("b")
    assert entry is not None
    await local.reached(entry.version)
    assert local["b"] == 7
    await local.reached(1)
    for version in (entry.version + 1000, -1000):
        if version > local.version:
            with pytest.raises(ConfigurationError, match="the cluster is at version"):
                await local.reached(version)


async def test_wait_for_evaluates_condition_at_every_version(
    maps: list[DistributedMap[Any, Any]], local: MapMirror[Any, Any]
) -> None:
    await local.wait_for(lambda here: here["a"] == 1)
    briefly = asyncio.create_task(local.wait_for(lambda here: len(here) == 5))
    wrong = asyncio.create_task(local.wait_for(lambda here: 1 // (5 - len(here)) < 0))
    await turns()

    await asyncio.gather(*(maps[1].put(number, 0) for number in range(3)), maps[1].clear())

    await briefly
    with pytest.raises(ZeroDivisionError):
        await wrong
    with pytest.raises(QueryTimeoutError, match=r"did not reach the condition within 0\.01 s"):
        await local.wait_for(len, timeout=0.01)
    assert local == {}

    async def condition(here: MapMirror[Any, Any]) -> bool:
        return len(here) > 0

    with pytest.raises(TypeError, match="a condition must be a plain function"):
        await local.wait_for(condition)


async def test_mirror_resyncs_after_gap_and_reports_differences(
    maps: list[DistributedMap[Any, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 3)
    await asyncio.gather(*(maps[1].put(key, 1) for key in ("same", "other", "gone")))
    told: list[Any] = []
    async with maps[0].mirror(on_change=told.append) as local:
        writes = [maps[1].put(f"new {number % 2}", number) for number in range(10)]
        await asyncio.gather(*writes, maps[1].put("other", 2), maps[1].remove("gone"))
        await turns()

        assert local == {"same": 1, "other": 2, "new 0": 8, "new 1": 9}
        assert sorted((change.key, change.old, change.new) for change in told.pop()) == [
            *(("gone", 1, None), ("new 0", None, 8), ("new 1", None, 9), ("other", 1, 2))
        ]
        assert told == []


@pytest.mark.long
@pytest.mark.parametrize("kept", [8, 10_000])
async def test_mirror_equals_map_at_every_version(
    replicas: Replicas, maps: list[DistributedMap[Any, Any]], monkeypatch: pytest.MonkeyPatch, kept: int
) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", kept)
    monkeypatch.setattr("copycat.collections.watching.PAGE_KEYS_MAX", 7)
    chooser = random.Random(kept)
    state: dict[int, int] = {}
    truth = {replicas.index: dict(state)}

    async def write(count: int) -> None:
        for number in range(count):
            key, choice = chooser.randrange(50), chooser.random()
            if choice < 0.7:
                state[key] = number
                written: asyncio.Future[Any] = maps[1].put(key, number)
            elif choice < 0.99:
                state.pop(key, None)
                written = maps[1].remove(key)
            else:
                state.clear()
                written = maps[1].clear()
            truth[replicas.index] = dict(state)
            if choice < 0.3:
                await written

    views: list[tuple[int, dict[int, int]]] = []

    await write(60)
    writing = asyncio.create_task(write(60))
    async with maps[0].mirror(on_change=lambda _: views.append((local.version, dict(local)))) as local:
        await writing
        for _ in range(10):
            await write(15)
            if chooser.random() < 0.5:
                client(maps[0]).expire()
            views.append((local.version, dict(local)))
        await local.reached()
        assert dict(local) == state
    assert len(views) >= 20
    for version, view in views:
        assert view == truth[max(index for index in truth if index <= version)], version


async def test_reading_inactive_mirror_raises_error_that_gives_the_cause(maps: list[DistributedMap[Any, Any]]) -> None:
    mirror = maps[0].mirror()
    with pytest.raises(ClosedError, match="in the body of its `async with`"):
        len(mirror)
    async with mirror as left:
        pass
    async with maps[0].mirror() as closed, maps[1].mirror() as deleted:
        waiting = asyncio.create_task(deleted.wait_for(len))
        await turns()
        await maps[0].close()
        await maps[1].delete()
        for local in (left, closed):
            with pytest.raises(ClosedError):
                local.get("a")
        with pytest.raises(UnknownResourceError):
            await waiting
        with pytest.raises(UnknownResourceError):
            list(deleted)
    with pytest.raises(UsageError, match="create a new mirror"):
        await mirror.__aenter__()


async def test_cancelled_or_exited_mirror_leaks_no_registration(
    replicas: Replicas, maps: list[DistributedMap[Any, Any]]
) -> None:
    await maps[1].put("a", 1)
    beginning = asyncio.create_task(maps[0].mirror().__aenter__())
    await turns(1)
    beginning.cancel()
    with pytest.raises(asyncio.CancelledError):
        await beginning
    async with maps[0].mirror():
        assert len(machine(replicas)._audience.by_topic) == 1
    await turns()
    assert machine(replicas)._audience.by_topic == {}
    assert len(maps[0]._callbacks) == 0


async def test_mirror_tracks_undecodable_entries_through_changes_and_reloads(
    replicas: Replicas, maps: list[DistributedMap[Any, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    await maps[1].put("before", "no int")
    (strict,) = await handles(replicas, DistributedMap[str, int], 1)  # type: ignore[type-abstract]  # a handle
    heard: list[Any] = []
    async with strict.mirror(on_change=heard.append, on_gap=lambda: heard.append("gap")) as local:
        await asyncio.gather(maps[1].put("a", 1), maps[1].put("b", "two"), maps[1].put("c", 3))
        await local.reached()
        assert (sorted(local), local["a"], local["c"]) == (["a", "b", "before", "c"], 1, 3)
        for key in ("before", "b"):
            with pytest.raises(DecodeError, match=f"key '{key}' is not of type int"):
                local.get(key)
        await maps[1].put("b", 2)
        await maps[1].remove("before")
        await maps[1].put("c", "three")
        await local.reached()
        assert (sorted(local), local["b"], local.get("before")) == (["a", "b", "c"], 2, None)

        heard.clear()
        monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 1)
        await asyncio.gather(maps[1].remove("c"), maps[1].put("d", 4), maps[1].put("e", "five"))
        await local.reached()
        assert (sorted(local), local["d"], local.get("c")) == (["a", "b", "d", "e"], 4, None)
        assert ([(each.key, each.new) for each in heard[0]], heard[1:]) == ([("c", None), ("d", 4)], ["gap"])
        with pytest.raises(DecodeError):
            local.get("e")


async def test_mirror_resumes_when_read_permission_is_restored(
    maps: list[DistributedMap[Any, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> asyncio.Future[Any]:
        raise PermissionDeniedError("ann has no right to read 'flags'")

    monkeypatch.setattr(watch, "IDLE_POLL_SECONDS", 0)
    told: list[Any] = []
    await maps[1].put("a", 1)
    async with maps[0].mirror(on_change=told.extend) as local:
        with monkeypatch.context() as revoked:
            revoked.setattr(maps[0], "_submit_query", refuse)
            with pytest.raises(PermissionDeniedError):
                await local.wait_for(lambda _: False)
            await maps[1].put("a", 2)
            await asyncio.sleep(0)
            with pytest.raises(PermissionDeniedError):
                local["a"]
        await wait_until(lambda: local._unavailable_error is None)
        assert dict(local) == {"a": 2}
        assert [(each.old, each.new) for each in told] == [(1, 2)]
        await maps[1].put("a", 3)
        await local.wait_for(lambda now: now["a"] == 3)


async def test_idle_mirror_raises_after_read_permission_is_revoked(
    maps: list[DistributedMap[Any, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> asyncio.Future[Any]:
        raise PermissionDeniedError("ann has no right to read 'flags'")

    monkeypatch.setattr(watch, "IDLE_POLL_SECONDS", 0)
    async with maps[0].mirror() as local:
        monkeypatch.setattr(maps[0], "_submit_query", refuse)
        with pytest.raises(PermissionDeniedError, match="ann has no right to read"):
            await local.wait_for(lambda _: False)
        with pytest.raises(PermissionDeniedError):
            len(local)


async def test_wait_for_uses_timeout_of_handle(maps: list[DistributedMap[Any, Any]]) -> None:
    async with maps[0].with_timeout(0.01).mirror() as local:
        with pytest.raises(QueryTimeoutError, match=r"within 0\.01 s") as caught:
            await local.wait_for(len)
    assert not isinstance(caught.value, UnavailableError)


# -- sets --------------------------------------------------------------------------------------------------------------


async def test_set_mirror_supports_set_read_operations() -> None:
    reader, writer = await handles(Replicas(DistributedSet, count=2), DistributedSet, 2)
    await asyncio.gather(*map(writer.add, ("ann", "amy", "bob")))
    told: list[Any] = []

    async with reader.mirror("a", on_change=lambda changes: told.append((changes, set(local)))) as local:
        assert ("ann" in local, "bob" in local, len(local), local == {"ann", "amy"}) == (True, False, 2, True)
        assert (local & {"ann", "cy"}, local - {"ann"}, {"cy"} | local) == ({"ann"}, {"amy"}, {"ann", "amy", "cy"})
        await writer.add("al")
        added = local.version
        await asyncio.gather(writer.add("ben"), writer.clear())
        await local.wait_for(lambda names: not names)

    assert [({(each.member, each.is_added) for each in changes}, seen) for changes, seen in told] == [
        ({("al", True)}, {"al", "amy", "ann"}),
        ({("al", False), ("amy", False), ("ann", False)}, set()),
    ]
    assert added <= told[0][0][0].version < told[1][0][0].version
    with pytest.raises(ClosedError):
        _ = "ann" in local


@pytest.mark.parametrize("kept", [4, 10_000])
async def test_set_mirror_equals_set_at_every_version(monkeypatch: pytest.MonkeyPatch, kept: int) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", kept)
    monkeypatch.setattr("copycat.collections.watching.PAGE_KEYS_MAX", 7)
    replicas = Replicas(DistributedSet, count=2)
    reader, writer = await handles(replicas, DistributedSet[int], 2)
    chooser, state, told = random.Random(kept), set[int](), set[int]()
    truth = {replicas.index: set(state)}
    views: list[tuple[int, set[int]]] = []

    async def write(count: int) -> None:
        for _ in range(count):
            member, is_added = chooser.randrange(50), chooser.random() < 0.6
            (state.add if is_added else state.discard)(member)
            written = (writer.add if is_added else writer.remove)(member)
            truth[replicas.index] = set(state)
            if chooser.random() < 0.2:
                await written

    def note(changes: list[SetChange[int]]) -> None:
        for change in changes:
            assert (change.member in told) != change.is_added
            told.symmetric_difference_update({change.member})
        views.append((local.version, set(local)))

    await write(60)
    writing = asyncio.create_task(write(60))
    async with reader.mirror(on_change=note) as local:
        told.update(local)
        await writing
        for _ in range(10):
            await write(15)
            if chooser.random() < 0.5:
                client(reader).expire()
            views.append((local.version, set(local)))
        await local.reached()
        assert local == state == set(told)
    assert len(views) >= 15
    for version, view in views:
        assert view == truth[max(index for index in truth if index <= version)], version


async def test_set_mirror_counts_wrongly_typed_members_and_raises_after_deletion() -> None:
    replicas = Replicas(DistributedSet)
    (writer,), (strict,) = await handles(replicas, DistributedSet, 1), await handles(replicas, DistributedSet[int], 1)
    await asyncio.gather(writer.add(1), writer.add("one"))

    async with strict.mirror() as local:
        await asyncio.gather(writer.add("two"), writer.add(2))
        await local.reached()
        assert (len(local), 2 in local, 3 in local) == (4, True, False)
        await writer.delete()
        with pytest.raises(UnknownResourceError):
            await local.wait_for(lambda _: False)

"""Tests of map and set watches, which deliver every change once and in order, or else report a gap."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from copycat import Transaction
from copycat.collections import DistributedMap, DistributedSet, MapChange, SetChange, SetWatch, map_machine
from copycat.errors import (
    ClosedError,
    ConfigurationError,
    DecodeError,
    NotYetSupportedError,
    QueryTimeoutError,
    UnknownResourceError,
    UsageError,
    WatchGapError,
)
from copycat.resource import PersistenceMode
from copycat.resource import event_stream as watch
from copycat.resource import state as history
from copycat.testing.state_dump import dump
from tests.support.claims import PATH, client, handles, listening_sessions, machine
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns

DAY_SECONDS = 24 * 60 * 60

Watch = AsyncIterator[list[MapChange[Any, Any]]]


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedMap, count=2)


@pytest.fixture
async def maps(replicas: Replicas) -> list[DistributedMap[Any, Any]]:
    """Two programs on one map: one watches, one writes."""
    return await handles(replicas, DistributedMap, 2)


class Seen:
    """What comes of a watch, a list for each index."""

    def __init__(self, watch: Watch) -> None:
        self.versions: list[int] = []
        self._steps: list[list[tuple[Any, Any, Any]]] = []
        self.task = asyncio.create_task(self._take(watch))

    async def _take(self, watch: Watch) -> None:
        async for changes in watch:
            assert len({change.version for change in changes}) == 1
            self.versions.append(changes[0].version)
            self._steps.append([(change.key, change.old, change.new) for change in changes])

    async def news(self) -> list[list[tuple[Any, Any, Any]]]:
        await turns()
        steps, self._steps = self._steps, []
        return steps


async def stop(seen: Seen) -> None:
    seen.task.cancel()
    await asyncio.wait([seen.task])


async def begin(watch: Watch) -> Seen:
    seen = Seen(watch)
    assert await seen.news() == []
    return seen


async def test_watch_reports_every_kind_of_change(replicas: Replicas, maps: list[DistributedMap[Any, Any]]) -> None:
    await maps[1].put("before", 0)
    seen = await begin(maps[0].watch())

    await maps[1].put("a", 1)
    await maps[1].put("a", 2)
    await maps[1].remove("a")
    assert await seen.news() == [[("a", None, 1)], [("a", 1, 2)], [("a", 2, None)]]

    await maps[1].put("b", 3, ttl=10)
    replicas.advance(11)
    assert await seen.news() == [[("b", None, 3)], [("b", 3, None)]]

    await maps[1].put("c", 4)
    await maps[1].clear()
    assert await seen.news() == [[("c", None, 4)], [("before", 0, None), ("c", 4, None)]]

    await asyncio.gather(maps[1].put("d", 5, mode=PersistenceMode.EPHEMERAL), maps[1].put("e", 6))
    client(maps[1]).expire()
    assert await seen.news() == [[("d", None, 5)], [("e", None, 6)], [("d", 5, None)], [("d", None, 5)]]
    assert seen.versions == sorted(set(seen.versions))


async def test_watch_started_before_reading_misses_no_change(maps: list[DistributedMap[Any, Any]]) -> None:
    await maps[1].put("a", 1)
    async with maps[0].watch() as changes:
        assert changes.version is not None
        await maps[1].put("b", 2)
        known = {key: value async for key, value in maps[0].items()}
        await maps[1].put("a", 3)
        async for step in changes:
            known |= {change.key: change.new for change in step}
            if known["a"] == 3:
                break
    assert known == {"a": 3, "b": 2}

    assert [step async for step in changes] == []  # it is over with the body


async def test_set_watch_reports_additions_and_removals() -> None:
    replicas = Replicas(DistributedSet, count=2)
    mine, others = await handles(replicas, DistributedSet, 2)
    await others.add("a")
    seen: list[list[tuple[Any, bool]]] = []

    async def follow(watch: SetWatch[Any]) -> None:
        async for step in watch:
            members = [(change.member, change.is_added) for change in step]
            seen.append(members)

    async with mine.watch() as changes, mine.watch("b") as some:
        following = asyncio.create_task(follow(changes))
        await others.add("bob", ttl=10)
        replicas.advance(11)
        client(mine).expire()
        await others.add("c")
        await others.add("c")
        await others.clear()
        await turns()
        assert seen == [[("bob", True)], [("bob", False)], [("c", True)], [("a", False), ("c", False)]]
        assert [(await anext(some))[0].is_added for _ in range(2)] == [True, False]

        version = changes.version
        following.cancel()
        await others.add("d")
        (change,) = await anext(mine.watch(after=version))
        assert change == SetChange("d", True, change.version)
        with pytest.raises(WatchGapError, match="read everything again in the body of `async with`"):
            await anext(mine.watch(after=1))
    first, second = replicas.replicas
    assert dump(first.manager) == dump(second.manager) == dump(replicas.replay().manager)


async def test_watch_with_prefix_reports_only_matching_keys(maps: list[DistributedMap[Any, Any]]) -> None:
    apples, app, data = [await begin(maps[0].watch(prefix)) for prefix in ("apple", "app", b"app")]

    for key in ("apple pie", "app", "ap", "banana", b"apple", 1):
        await maps[1].put(key, 0)

    assert await apples.news() == [[("apple pie", None, 0)]]
    assert await app.news() == [[("apple pie", None, 0)], [("app", None, 0)]]
    assert await data.news() == [[(b"apple", None, 0)]]


async def test_watch_delivers_each_change_once_across_session_loss(maps: list[DistributedMap[Any, Any]]) -> None:
    seen = Seen(maps[0].watch())
    await turns(1)  # it begins to listen
    client(maps[0]).expire()
    assert await seen.news() == []

    for number in range(6):
        await maps[1].put(number, 0)
        if number % 2:
            client(maps[0]).expire()
        await maps[1].put(number, 1)

    assert await seen.news() == [[(key, old, new)] for key in range(6) for old, new in ((None, 0), (0, 1))]


async def test_cancelling_anext_loses_no_changes(maps: list[DistributedMap[Any, Any]], replicas: Replicas) -> None:
    """`asyncio.wait_for(anext(watch), 1)` cancels in this way."""
    watch = maps[0].watch()
    seen: list[Any] = []
    for moment in range(60):
        step = asyncio.ensure_future(anext(watch))
        await turns(moment % 12)
        if moment > 12:
            await maps[1].put("a", moment)
        if not step.done():
            step.cancel()
        await asyncio.wait([step])
        seen += [] if step.cancelled() else [change.new for change in step.result()]
    while len(seen) < 47:
        seen += [change.new for change in await anext(watch)]

    assert seen == [*range(13, 60)]
    await watch.aclose()
    await turns()
    assert listening_sessions(replicas) == []


async def test_watch_continues_after_anext_raises_a_timeout(
    maps: list[DistributedMap[Any, Any]], monkeypatch: pytest.MonkeyPatch, replicas: Replicas
) -> None:
    """A timeout occurs while there is no leader. Ending the iteration would wrongly signal the end of the changes."""
    watch = maps[0].watch()

    def fail(*_: Any, **__: Any) -> asyncio.Future[Any]:
        answer = asyncio.get_running_loop().create_future()
        answer.set_exception(QueryTimeoutError("no answer in time"))
        return answer

    for value in range(3):
        with monkeypatch.context() as patch:
            patch.setattr(maps[0], "_submit_query", fail)
            step = asyncio.ensure_future(anext(watch))
            await turns()
            await maps[1].put("a", value)  # a watch that has begun shows it
            with pytest.raises(QueryTimeoutError):
                await step
        step = asyncio.ensure_future(anext(watch))
        await turns()
        if not value:
            await maps[1].put("a", value)
        assert [change.new for change in await step] == [value]

    await maps[1].delete()
    for _ in range(2):
        with pytest.raises(UnknownResourceError):
            await anext(watch)
    await watch.aclose()
    with pytest.raises(StopAsyncIteration):
        await anext(watch)


async def test_new_client_resumes_watch_from_saved_version(
    replicas: Replicas, maps: list[DistributedMap[Any, Any]]
) -> None:
    seen = await begin(maps[0].watch("a"))
    await maps[1].put("a", 1)
    await seen.news()
    await client(maps[0]).close()
    with pytest.raises(ClosedError):
        await seen.task
    await maps[1].put("a", 2)
    await maps[1].put("b", 2)
    replicas.advance(DAY_SECONDS - 60)
    await maps[1].put("a", 3)

    again = await (await connect(replicas)).get(PATH, DistributedMap[str, int])
    seen = Seen(again.watch("a", after=seen.versions[-1]))

    assert await seen.news() == [[("a", 1, 2)], [("a", 2, 3)]]


async def test_idle_watch_advances_its_version_while_other_keys_change(
    replicas: Replicas, maps: list[DistributedMap[Any, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 3)
    monkeypatch.setattr(watch, "IDLE_POLL_SECONDS", 0)
    quiet = maps[0].watch("quiet/")
    assert quiet.version is None
    seen = await begin(quiet)
    for number in range(10):
        await maps[1].put(f"busy/{number}", 0)
        await turns()
    assert quiet.version is not None
    await stop(seen)

    await maps[1].put("quiet/a", 1)
    seen = Seen(maps[0].watch("quiet/", after=quiet.version))

    assert await seen.news() == [[("quiet/a", None, 1)]]


async def test_watch_version_advances_only_when_next_batch_is_requested(maps: list[DistributedMap[Any, Any]]) -> None:
    seen = await begin(maps[0].watch())
    await asyncio.gather(*(maps[1].put(number, 0) for number in range(3)))
    await seen.news()
    first, second, third = seen.versions

    changes = maps[0].watch(after=first - 1)
    assert changes.version == first - 1
    for before, now in ((first - 1, first), (first, second), (second, third)):
        assert (await anext(changes))[0].version == now
        assert changes.version == before
    await changes.aclose()
    with pytest.raises(StopAsyncIteration):
        await anext(changes)
    assert changes.version == third


async def test_watch_reports_an_undecodable_old_value_as_none(
    replicas: Replicas, maps: list[DistributedMap[Any, Any]]
) -> None:
    await maps[1].put("b", "two")
    numbers = await (await connect(replicas)).get(PATH, DistributedMap[str, int])
    changes = numbers.watch()
    step = asyncio.ensure_future(anext(changes))
    await turns()
    await maps[1].put("b", 2)

    (change,) = await step
    assert (change.key, change.old, change.new) == ("b", None, 2)


async def test_watch_delivers_no_change_of_partly_undecodable_transaction(
    replicas: Replicas, maps: list[DistributedMap[Any, Any]]
) -> None:
    cc = await connect(replicas)
    numbers, mixed = await cc.get(PATH, DistributedMap[str, int]), await cc.get(PATH, DistributedMap[str, Any])
    changes = numbers.watch()
    step = asyncio.ensure_future(anext(changes))
    await turns()

    async def write(t: Transaction) -> None:
        for key, value in (("a", 1), ("b", "two"), ("c", 3)):
            t.use(mixed).put(key, value)

    await cc.transaction(write)
    with pytest.raises(DecodeError, match="key 'b' is not of type int"):
        await step


async def test_watch_raises_gap_error_if_history_was_truncated(
    maps: list[DistributedMap[Any, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 3)
    seen = await begin(maps[0].watch())
    writes = [maps[1].put(number, 0) for number in range(4)]
    with pytest.raises(WatchGapError, match="read everything again"):
        await seen.task
    await asyncio.gather(*writes)

    last = (await maps[1].entry(3)).version  # type: ignore[union-attr]  # it is there
    for after in (1, last - 4, last + 1000):
        with pytest.raises(WatchGapError, match=f"after version {after} "):
            await Seen(maps[0].watch(after=after)).task
    seen = Seen(maps[0].watch(after=last - 3))
    assert await seen.news() == [[(1, None, 0)], [(2, None, 0)], [(3, None, 0)]]


async def test_history_is_truncated_by_whole_log_index(
    maps: list[DistributedMap[Any, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "HISTORY_CHANGES_MAX", 3)
    await asyncio.gather(*(maps[1].put(number, 0) for number in range(4)))
    seen = await begin(maps[0].watch())

    await maps[1].clear()

    with pytest.raises(WatchGapError):
        await seen.task


async def test_large_backlog_of_changes_is_fetched_in_several_pages(
    maps: list[DistributedMap[Any, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(history, "PAGE_CHANGES_MAX", 3)
    seen = await begin(maps[0].watch())
    asked = len(client(maps[0]).calls)

    await asyncio.gather(*(maps[1].put(number, 0) for number in range(8)))
    await maps[1].clear()

    assert await seen.news() == [*([(key, None, 0)] for key in range(8)), [(key, 0, None) for key in range(8)]]
    assert len(client(maps[0]).calls) >= asked + 3


async def test_watch_rejects_invalid_arguments_and_closed_handle(maps: list[DistributedMap[Any, Any]]) -> None:
    for after in (-1, True, "1", 1.0):
        with pytest.raises(ConfigurationError, match="after must be the version of a change"):
            maps[0].watch(after=after)  # type: ignore[arg-type]  # wrong on purpose
    with pytest.raises(ConfigurationError, match="prefix must be a str, bytes or a tuple"):
        maps[0].watch(7)  # type: ignore[arg-type]  # wrong on purpose
    await maps[0].close()
    with pytest.raises(ClosedError):
        maps[0].watch()


async def test_watch_raises_when_handle_is_closed_or_map_is_deleted(maps: list[DistributedMap[Any, Any]]) -> None:
    closed, deleted = await begin(maps[0].watch()), await begin(maps[1].watch())
    await maps[0].close()
    with pytest.raises(ClosedError):
        await closed.task
    await maps[1].delete()
    with pytest.raises(UnknownResourceError):
        await deleted.task


async def test_change_history_is_retained_for_a_day_after_last_watch(
    replicas: Replicas, maps: list[DistributedMap[Any, Any]]
) -> None:
    await maps[1].put("a", 1)
    assert machine(replicas)._history is None
    seen = await begin(maps[0].watch())
    seen_until = replicas.index
    await maps[1].put("b", 1)
    for _ in range(3):
        replicas.advance(DAY_SECONDS)
    assert machine(replicas)._history is not None

    seen.task.cancel()
    async for _ in maps[0].watch(after=seen_until):
        break
    await turns()
    assert machine(replicas)._audience.by_topic == {}
    replicas.advance(DAY_SECONDS)
    assert machine(replicas)._history is not None
    replicas.advance(DAY_SECONDS)
    assert machine(replicas)._history is None
    assert dump(replicas.replicas[0]) == dump(replicas.replay())


async def test_watch_cannot_resume_from_version_before_backup_restore(
    maps: list[DistributedMap[Any, Any]], replicas: Replicas
) -> None:
    seen = await begin(maps[0].watch())
    await maps[1].put("a", 1)
    await seen.news()
    executor = replicas.replicas[0].executor

    executor.restart_as_new_cluster(1_000_000)

    pages = [machine(replicas)._history.page(1_000_005, b"", after) for after in (*seen.versions, 999_999, 1_000_000)]
    assert pages == [None, None, [1_000_005, False]]


async def test_map_at_version_1_refuses_watch_and_keeps_no_history() -> None:
    replicas = Replicas(DistributedMap, levels={})
    maps = await handles(replicas, DistributedMap, 2)

    with pytest.raises(NotYetSupportedError, match="start every member"):
        await Seen(maps[0].watch()).task

    await maps[1].put("a", 1)
    assert machine(replicas)._history is None
    assert {name for name, _ in machine(replicas).snapshot()} == {"entries"}


async def test_batched_put_fast_path_is_used_only_while_map_is_unwatched(
    replicas: Replicas, maps: list[DistributedMap[Any, Any]]
) -> None:
    puts = [[0, 0, map_machine.PUT, b"ia", b"1", 0, 0]]
    commit = type("Commit", (), {"index": 100})()
    results: list[Any] = []
    machine(replicas)._put_many(commit, puts, results)
    assert results == [None]
    await begin(maps[0].watch())

    machine(replicas)._put_many(commit, puts, results)

    assert results == [None]  # left to those who tell of every change


@pytest.mark.parametrize("is_in_contact", [True, False])
async def test_exiting_watch_context_ends_iteration_in_another_task(
    is_in_contact: bool, maps: list[DistributedMap[Any, Any]]
) -> None:
    ann, bob = maps
    changes = ann.watch()
    seen = Seen(changes)

    async def work() -> None:
        async with changes:
            await bob.put("a", 1)
            assert await seen.news() == [[("a", None, 1)]]
            if not is_in_contact:
                ann.query = lambda *_, **__: asyncio.get_running_loop().create_future()  # type: ignore[method-assign]  # no answer comes
                await bob.put("a", 2)
                await turns()
            raise LookupError("of the body")

    await turns()
    with pytest.raises(LookupError):  # and none that takes its place
        await work()
    await turns()

    assert seen.task.done()
    assert seen.task.exception() is None
    await bob.put("a", 3)
    assert await seen.news() == []
    assert [changes async for changes in changes] == []


async def test_watch_rejects_concurrent_iteration_by_two_tasks(maps: list[DistributedMap[Any, Any]]) -> None:
    async with maps[0].watch() as changes:
        seen = Seen(changes)
        await turns()
        with pytest.raises(UsageError, match="another task is already iterating over this watch"):
            await anext(changes)
        await maps[1].put("a", 1)
        assert await seen.news() == [[("a", None, 1)]]

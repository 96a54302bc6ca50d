"""Ordered listeners against a model: a call waits for exactly the earlier calls that it must follow."""

import asyncio
import random
from contextvars import ContextVar
from functools import partial

import pytest

from copycat.errors import ClosedError
from copycat.util import listeners
from copycat.util.call_order import CallOrder
from copycat.util.listeners import OrderedListeners
from copycat.util.tasks import TaskOwner
from tests.support.waiting import turns


def sharing_an_order(owner: TaskOwner, *kinds: str) -> list[OrderedListeners[int]]:
    order = CallOrder(owner)
    groups = [OrderedListeners[int](kind, tasks=owner) for kind in kinds]
    for group in groups:
        group.share_order(order, group.name)
    return groups


@pytest.mark.parametrize("seed", range(8))
async def test_call_begins_as_soon_as_the_calls_that_it_must_follow_have_finished(seed: int) -> None:
    rng = random.Random(seed)
    owner = TaskOwner("owner")
    groups = sharing_an_order(owner, "add", "add", "remove")
    unfinished: dict[int, tuple[int, int | None]] = {}  # the listener and the key of each call; None is a gap
    running: dict[int, asyncio.Event] = {}

    async def hear(number: int) -> None:
        running[number] = asyncio.Event()
        await running[number].wait()

    async def on_gap(who: int) -> None:
        await hear(next(number for number, call in unfinished.items() if call == (who, None)))

    def follows(number: int, earlier: int) -> bool:
        (who, key), (other, other_key) = unfinished[number], unfinished[earlier]
        is_related = who == other or groups[who].name != groups[other].name
        return earlier < number and is_related and (key == other_key or None in (key, other_key))

    added = [group.add(hear, partial(on_gap, who)) for who, group in enumerate(groups)]
    for number in range(80):
        who = rng.randrange(3)
        if running and rng.random() < 0.45:
            finished = rng.choice(list(running))
            running.pop(finished).set()
            del unfinished[finished]
        elif rng.random() < 0.1 and (who, None) not in unfinished.values():
            unfinished[number] = who, None
            groups[who].tell_gap(added[who])
        else:
            unfinished[number] = who, rng.randrange(3)
            groups[who].notify(number, key=unfinished[number][1])
        await turns()
        assert set(running) == {each for each in unfinished if not any(map(partial(follows, each), unfinished))}
    await owner.close()


async def test_burst_of_calls_that_never_suspend_takes_one_iteration_of_the_loop() -> None:
    heard: list[int] = []
    group = OrderedListeners[int]()

    async def hear(number: int) -> None:
        heard.append(number)

    group.add(hear)
    for number in range(50):
        group.notify(number)
    await asyncio.sleep(0)
    assert heard == list(range(50))
    await group.close()


async def test_backlog_behind_one_slow_call_takes_few_iterations_and_shares_no_context() -> None:
    """One call per iteration would be too few on a loop whose other tasks are busy."""
    latest: ContextVar[int | None] = ContextVar("latest", default=None)
    heard: list[tuple[int, int | None]] = []
    group = OrderedListeners[int]()

    async def hear(number: int) -> None:
        if number == 0:
            await asyncio.sleep(0)
        heard.append((number, latest.get()))
        latest.set(number)

    group.add(hear)
    for number in range(300):
        group.notify(number)
    for _ in range(15):
        await asyncio.sleep(0)
    assert heard == [(number, None) for number in range(300)]
    await group.close()


async def test_failed_or_cancelled_call_lets_the_next_call_begin(caplog: pytest.LogCaptureFixture) -> None:
    heard: list[int] = []
    group = OrderedListeners[int]()

    async def hear(number: int) -> None:
        heard.append(number)
        if number % 2:
            raise ZeroDivisionError
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await asyncio.sleep(0)

    group.add(hear)
    for number in range(4):
        group.notify(number)
    await turns()
    assert heard == [0, 1, 2, 3]
    assert caplog.text.count("hear failed: ZeroDivisionError") == 2


async def test_cancelling_all_tasks_drops_the_waiting_calls_but_not_on_end_or_later_calls() -> None:
    owner = TaskOwner("owner")
    heard: list[object] = []
    group = OrderedListeners[int](tasks=owner)

    async def hear(number: int) -> None:
        heard.append(number)
        if number == 1:
            await asyncio.Event().wait()

    listener = group.add(hear)
    group.notify(1)
    group.notify(2)
    group.tell_end(listener, heard.append, why := ClosedError())
    await turns()
    assert heard == [1]
    owner.cancel_all()
    group.notify(3)
    await turns()
    assert (heard, len(owner)) == ([1, why, 3], 0)


async def test_failure_of_on_gap_or_on_end_is_logged_as_that_of_a_callback(caplog: pytest.LogCaptureFixture) -> None:
    group = OrderedListeners[int]("news")
    listener = group.add(lambda _: None, lambda: 1 / 0)
    group.tell_gap(listener)
    group.tell_end(listener, lambda _: 1 / 0, ClosedError())
    assert caplog.messages == ["a callback of listeners to news failed: ZeroDivisionError('division by zero')"] * 2


async def test_gaps_that_follow_each_other_share_a_call_and_a_flood_of_them_is_bounded() -> None:
    heard: list[object] = []
    may_continue = asyncio.Event()
    group = OrderedListeners[int]()

    async def hear(number: int) -> None:
        await may_continue.wait()
        heard.append(number)

    listener = group.add(hear, partial(heard.append, "gap"))
    for number in (1, 2):
        group.notify(number)
        for _ in range(100):
            group.tell_gap(listener)
    may_continue.set()
    await turns()
    assert heard == [1, "gap", 2, "gap"]


async def test_last_call_of_on_gap_follows_what_other_kinds_accepted_before_the_last_missed_event(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Otherwise the removal would undo the reload, and the missed addition would never be repaired."""
    monkeypatch.setattr(listeners, "BACKLOG_BYTES_MAX", listeners.EVENT_BYTES_MIN)
    owner = TaskOwner("owner")
    additions, removals = sharing_an_order(owner, "add", "remove")
    heard: list[str] = []

    async def on_add(_: int) -> None:
        await asyncio.sleep(0)
        heard.append("added")

    additions.add(on_add, partial(heard.append, "gap"))
    removals.add(lambda _: heard.append("removed"))
    additions.notify(1, key="a")
    additions.notify(2, key="b")
    removals.notify(3, key="a")
    additions.notify(4, key="a")
    await turns()
    assert heard == ["added", "gap", "removed", "gap"]


async def test_backlog_of_calls_that_suspend_starts_few_spare_tasks_with_an_eager_factory() -> None:
    tasks = calls = 0
    rng = random.Random(0)
    finished = asyncio.Event()

    def start_eagerly(loop, coroutine, **options):
        nonlocal tasks
        tasks += 1
        return asyncio.Task(coroutine, loop=loop, **options | {"eager_start": True})

    async def hear(_number: int) -> None:
        nonlocal calls
        for _ in range(rng.randrange(1, 5)):
            await asyncio.sleep(0)
        if (calls := calls + 1) == 1000:
            finished.set()

    (group,) = sharing_an_order(TaskOwner("owner"), "update")
    group.add(hear)
    loop = asyncio.get_running_loop()
    loop.set_task_factory(start_eagerly)
    try:
        for number in range(1000):
            group.notify(number, key=number % 20)
        await finished.wait()
    finally:
        loop.set_task_factory(None)
    assert tasks < 4 * calls

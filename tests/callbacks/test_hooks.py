"""What the answers of hooks mean, and what the table of functions cannot show about `on_event` and plug-ins."""

import asyncio

import pytest

from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import topic
from copycat.etcd import Etcd
from copycat.plugins import Location
from copycat.util.fences import enclosing_fences
from copycat.web import Console
from tests.callbacks.functions import Feed, request
from tests.callbacks.inventory import ASYNCIO
from tests.callbacks.programs import in_apis

pytestmark = pytest.mark.slow


@in_apis(ASYNCIO, is_real=True)
async def test_console_admits_nobody_because_of_a_missing_await_or_a_yield(program):
    admins = await program.create(DistributedSet)

    async def is_admin(_scope, _action):
        return await admins.contains("ann")

    async def returns_coroutine(scope, action):
        return is_admin(scope, action)

    async def returns_future(_scope, _action):
        return admins.contains("ann")

    def yields(_scope, _action):
        yield False

    async def statuses():
        return [
            await request(Console(program.cc, allow=each), "/style.css") for each in (returns_coroutine, returns_future)
        ]

    assert await statuses() == [403, 403]
    await admins.add("ann")
    assert await statuses() == [200, 200]
    with pytest.raises(TypeError, match="remove `yield`"):
        await request(Console(program.cc, allow=yields), "/style.css")


@pytest.mark.parametrize("is_async", [True, False])
@in_apis(ASYNCIO, is_real=True)
async def test_check_of_etcd_admits_only_with_none_or_a_copycat(program, is_async):
    answers = [None, program.cc, False, True]

    async def check_later(_scope, _rights):
        return answers.pop(0)

    async with Etcd(program.cc, check=check_later if is_async else lambda _scope, _rights: answers.pop(0)) as gateway:
        assert [await request(gateway, "/version") for _ in range(4)] == [200, 200, 500, 500]
    assert len(program.errors("raise an exception to refuse")) == 2


@in_apis(ASYNCIO)
async def test_handler_of_an_event_does_not_inherit_the_fence_of_another_call(program):
    feed = await program.create(Feed)
    fences = []
    feed.on_event(topic.MESSAGE, lambda *_: fences.append(enclosing_fences.get()))
    token = enclosing_fences.set(("a lost lock",))
    feed._event_handlers.dispatch(1, topic.MESSAGE, [b""])
    enclosing_fences.reset(token)
    assert fences == [()]


@in_apis(ASYNCIO)
async def test_closing_a_handle_cancels_its_async_handlers(program):
    feed = await program.create(Feed)
    tasks = []
    feed.on_event(topic.MESSAGE, program.slow(lambda *_: tasks.append(asyncio.current_task()))[0])
    await feed.register()
    await feed.post(1)
    await program.settle()
    await feed.close()
    assert [each.cancelled() for each in tasks] == [True]


@in_apis()
async def test_condition_that_returns_a_generator_expression_is_reported(program):
    local, _ = await program.keep_open((await program.create(DistributedMap)).mirror())
    await program.call(local.wait_for, lambda entries: (each > 3 for each in entries.values()))
    assert program.errors("add any() or all()")


def test_once_does_not_repeat_a_function_that_returns_none(tmp_path):
    place = Location(tmp_path, setting="PLACE")
    calls = []
    with place.copycat:
        assert [place.once(calls.append), place.once(calls.append)] == [None, None]
    assert calls == [place]

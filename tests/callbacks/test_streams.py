"""Each stream listens when the manual says, stops when its loop does, and misses nothing in silence."""

import asyncio
import gc
from functools import wraps

import pytest

from copycat import blocking
from copycat.blocking.iteration import PREFETCH_MESSAGES_MAX
from copycat.coordination import DistributedTopic
from copycat.errors import ClosedError, CommandTimeoutError, UnknownResourceError, WatchGapError
from copycat.util import listeners
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.callbacks.programs import assert_stated, in_apis, run
from tests.callbacks.sources import LISTINGS, STREAMS, for_each


class Stream:
    """The stream of a row. Only `items` refers to the iterator, so that a test can drop it."""

    def __init__(self, program, row, handle):
        self.program = program
        self.row = row
        self.handle = handle
        self.items = row.open(handle)

    async def is_listening(self):
        await self.program.settle()
        return bool(getattr(self.handle, "_awaited", self.handle)._subscriptions)

    async def begin(self):
        """Take a first item, for which the loop was already waiting."""
        step = self.program.in_background(self.program.next(self.items))
        while not await self.is_listening():
            await self.program.sleep(0.001)
        await self.program.settle()
        await self.row.write(self.program, self.handle, 1)
        await self.program.until(lambda: step)
        assert number_in(step[0]) == 1

    async def assert_delivers(self, number):
        await self.row.write(self.program, self.handle, number)
        assert number_in(await self.program.next(self.items)) == number

    async def close(self):
        if self.row.api == ASYNCIO:
            await self.items.aclose()
        else:
            self.items.close()


def number_in(step):
    (item,) = step if isinstance(step, list) else [step]
    return getattr(item, "key", getattr(item, "member", getattr(item, "value", item)))


def with_stream(is_wanted=lambda _: True):
    def decorate(test):
        async def check(program, row):
            gc.disable()  # a stream must not depend on the collector
            program.ends.callback(gc.enable)
            await test(Stream(program, row, await program.create(row.resource)))
            assert program.errors() == []

        @wraps(test)
        def run_test(row):
            run(row.api, check, row)

        del run_test.__wrapped__
        return for_each(STREAMS, is_wanted)(run_test)

    return decorate


@with_stream()
async def test_stream_has_the_items_from_before_its_first_step(stream):
    if "watch" in stream.row.name:
        await stream.program.keep_open(stream.items)
    await stream.assert_delivers(7)


@with_stream()
async def test_stream_that_is_closed_before_its_loop_does_not_listen(stream):
    await stream.close()
    assert not await stream.is_listening()


@with_stream()
async def test_stream_that_is_dropped_before_its_loop_does_not_listen(stream):
    del stream.items
    assert not await stream.is_listening()


@with_stream()
async def test_closed_stream_stops_listening_and_ends(stream):
    await stream.begin()
    await stream.close()
    assert not await stream.is_listening()
    assert await stream.program.next(stream.items) == "the end"


@with_stream()
async def test_stream_stops_listening_after_a_break(stream):
    await stream.begin()
    del stream.items
    assert not await stream.is_listening()


@with_stream(lambda row: "watch" in row.name)
async def test_watch_continues_in_a_new_session(stream):
    await stream.begin()
    await stream.program.lose_session()
    await stream.assert_delivers(2)


@with_stream(lambda row: "messages" in row.name)
async def test_messages_finish_their_buffer_and_raise_after_a_lost_session(stream):
    await stream.begin()
    await stream.row.write(stream.program, stream.handle, 2)
    await stream.program.lose_session()
    await stream.row.write(stream.program, stream.handle, 3)
    assert await stream.program.next(stream.items) == 2
    with pytest.raises(WatchGapError, match="the session was lost"):
        await stream.program.next(stream.items)
    assert not await stream.is_listening()


@in_apis()
async def test_messages_raise_after_a_full_buffer_of_large_messages(program, monkeypatch):
    monkeypatch.setattr(listeners, "BACKLOG_BYTES_MAX", 3000)
    topic = await program.create(DistributedTopic)
    messages = topic.with_timeout(60).messages()
    await program.call(topic.publish, b"first")
    assert await program.next(messages) == b"first"
    for number in range(25):
        await program.call(topic.publish, bytes([number]) * 1000)
        await program.settle()
    count = 3 if program.api == ASYNCIO else 3 + PREFETCH_MESSAGES_MAX
    assert [(await program.next(messages))[0] for _ in range(count)] == list(range(count))
    with pytest.raises(WatchGapError, match="behind"):
        await program.next(messages)


@with_stream()
async def test_closing_the_handle_ends_a_waiting_loop_with_an_error(stream):
    await stream.begin()
    step = stream.program.in_background(stream.program.next(stream.items))
    await stream.program.call(stream.handle.close)
    await stream.program.until(lambda: step)
    assert isinstance(step[0], ClosedError)


@with_stream(lambda row: row.api == ASYNCIO)
async def test_cancelled_loop_stops_listening_although_its_stream_is_kept(stream):
    """Otherwise `publish` would count a browser that has disconnected."""
    await stream.begin()
    loop = asyncio.ensure_future(anext(stream.items))
    await stream.program.settle()
    loop.cancel()
    assert not await stream.is_listening()


@with_stream(lambda row: row.api == ASYNCIO)
async def test_timeout_of_a_step_ends_messages_but_not_a_watch(stream):
    await stream.begin()
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(anext(stream.items), 1)
    if "watch" in stream.row.name:
        await stream.assert_delivers(2)
    else:
        assert_stated("topics/callbacks.md", "A timeout or cancellation of one step ends the iterator.")
        assert await stream.program.next(stream.items) == "the end"


@pytest.mark.parametrize("fault", ["a change", "a lost session"])
@for_each(LISTINGS)
def test_listing_gives_each_lasting_item_once(row, fault, monkeypatch):
    monkeypatch.setattr("copycat.collections.watching.PAGE_KEYS_MAX", 2)

    async def check(program):
        handle = await program.create(row.resource)
        count = 5
        for number in range(count):
            await row.write(program, handle, number)
        items = row.open(handle)
        seen = [await program.next(items)]
        if fault == "a lost session":
            await program.lose_session()
        else:
            await row.write(program, handle, count)
        while (item := await program.next(items)) != "the end":
            seen.append(item)
        numbers = sorted(each[0] if isinstance(each, tuple) else getattr(each, "item", each) for each in seen)
        assert numbers in (list(range(count)), list(range(count + 1)))

    run(row.api, check)


@in_apis()
async def test_messages_raise_their_errors_in_the_loop_and_not_at_the_call(program):
    deleted = await program.create(DistributedTopic, "deleted")
    closed = await program.create(DistributedTopic, "closed")
    await program.call(program.cc.delete, "deleted")
    await program.call(closed.close)
    never_read = deleted.messages()
    for topic, error in ((deleted, UnknownResourceError), (closed, ClosedError)):
        messages = topic.messages()
        with pytest.raises(error):
            await program.next(messages)
    del never_read
    gc.collect()
    await program.settle()
    assert program.errors() == []


@in_apis()
async def test_messages_whose_registration_has_failed_raise_instead_of_beginning_late(program):
    topic = await program.create(DistributedTopic)
    awaited = getattr(topic, "_awaited", topic)

    def time_out_once(*_arguments, **_options):
        awaited._submit_command = program.client.command
        failed = asyncio.get_running_loop().create_future()
        failed.set_exception(CommandTimeoutError("no answer", operation=None))
        return failed

    awaited._submit_command = time_out_once
    messages = topic.messages()
    await program.settle()
    assert await program.call(topic.publish, "missed") == 0
    with pytest.raises(CommandTimeoutError, match="no answer"):
        await program.next(messages)


@in_apis(ASYNCIO, is_real=True)
async def test_messages_that_a_thread_created_can_be_read_on_the_event_loop(program):
    topic = await program.create(DistributedTopic)
    step = program.in_background(program.next(await asyncio.to_thread(topic.messages)))
    await program.settle()
    await topic.publish("hello")
    await program.until(lambda: step)
    assert step == ["hello"]


class Shouts(DistributedTopic):
    async def messages(self, *, key=None):
        async for each in super().messages(key=key):
            yield each.upper()


class BlockingShouts(blocking.DistributedTopic, of=Shouts):
    pass


@in_apis(BLOCKING)
async def test_blocking_messages_use_the_method_of_a_subclass(program):
    topic = await program.create(BlockingShouts)
    step = program.in_background(program.next(topic.messages()))
    await program.until(lambda: step or topic.publish("hello"))
    await program.until(lambda: step)
    assert step == ["HELLO"]

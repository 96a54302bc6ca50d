"""Tests of the Django Channels layer: group delivery across processes, and cleanup after closed sockets."""

import asyncio
import shutil
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from enum import Enum
from http import HTTPStatus
from importlib import import_module
from itertools import permutations
from pathlib import Path
from time import monotonic
from typing import Any

import pytest

import copycat
from copycat.access import Right
from copycat.errors import ConfigurationError, OverloadedError
from copycat.io.serializer import Serializer
from copycat.plugins import Location
from tests.channels.server import running_server
from tests.support.certificates import Certificates
from tests.support.repository import ROOT

pytest.importorskip("channels")
import django
from asgiref.testing import ApplicationCommunicator
from channels.exceptions import ChannelFull, MessageTooLarge
from django.conf import LazySettings, settings
from django.test import override_settings

from copycat.channels import Layer

EXAMPLES = ROOT / "examples"

if not settings.configured:
    settings.configure()
    django.setup()


@pytest.fixture
def layer(place: Location) -> Layer:
    return Layer(str(place), capacity=3, channel_capacity={"small*": 1})


@pytest.fixture
def other(place: Location) -> Iterator[Layer]:
    """As of another process."""
    return Layer(str(place))


async def is_silent(layer: Layer, channel: str) -> bool:
    """Whether nothing comes, once what was sent before has arrived."""
    marker = await layer.new_channel("marker")
    await layer.group_add("markers", marker)
    await layer.group_send("markers", {"type": "marker"})
    await layer.receive(marker)
    waiting = asyncio.ensure_future(layer.receive(channel))
    await asyncio.sleep(0)
    await asyncio.sleep(0)
    is_done = waiting.done()
    waiting.cancel()
    with suppress(asyncio.CancelledError):
        await waiting
    return not is_done


@pytest.mark.slow
async def test_group_send_reaches_member_channels_in_every_process(layer: Layer, other: Layer) -> None:
    ann, bob, cid = await layer.new_channel(), await other.new_channel(), await other.new_channel()
    for channel in (ann, bob, cid):
        await layer.group_add("news", channel)  # also of those that another process has
    assert await is_silent(other, bob)
    await other.group_discard("news", cid)

    await layer.group_send("news", {"type": "news", "text": "hello"})

    assert await layer.receive(ann) == await other.receive(bob) == {"type": "news", "text": "hello"}
    assert await is_silent(other, cid)


async def test_send_from_another_layer_arrives_in_order(layer: Layer, other: Layer) -> None:
    channel = await layer.new_channel()
    for number in range(3):
        await other.send(channel, {"type": "number", "number": number})

    assert [(await layer.receive(channel))["number"] for _ in range(3)] == [0, 1, 2]


async def test_each_receiver_gets_independent_copy_of_message(layer: Layer) -> None:
    ann, bob = await layer.new_channel(), await layer.new_channel()
    for each in (ann, bob):
        await layer.group_add("orders", each)
    order = {"type": "order", "items": [1]}
    await layer.group_send("orders", order)
    await layer.send(ann, order)
    order["items"].append(2)  # type: ignore[attr-defined]  # it is a list

    for each in (ann, bob, ann):
        (await layer.receive(each))["items"].pop()


async def test_named_worker_channel_can_join_and_leave_groups(layer: Layer, other: Layer) -> None:
    await layer.group_add("workers", "thumbnails")
    await layer.group_send("workers", {"type": "stop"})
    assert await other.receive("thumbnails") == {"type": "stop"}

    await layer.group_discard("workers", "thumbnails")
    await layer.group_send("workers", {"type": "stop"})
    assert await is_silent(other, "thumbnails")


@pytest.mark.slow
async def test_concurrently_created_channels_all_receive_group_message(tmp_path: Path) -> None:
    layer = Layer(tmp_path)
    channels = await asyncio.gather(*(layer.new_channel() for _ in range(9)))
    for channel in channels:
        await layer.group_add("board", channel)
    await layer.group_send("board", {"type": "changed"})
    for channel in channels:
        assert await layer.receive(channel) == {"type": "changed"}
    Location(tmp_path, setting="BOARD", patience=2.0).copycat.close()


@pytest.mark.parametrize("channel", ["thumbnails", "socket.other!1"])
async def test_oversized_message_raises_message_too_large(layer: Layer, channel: str) -> None:
    with pytest.raises(MessageTooLarge):
        await layer.send(channel, {"type": "make", "picture": "x" * 3_000_000})


async def test_message_to_named_channel_wakes_waiting_worker(layer: Layer, other: Layer) -> None:
    waiting = asyncio.ensure_future(other.receive("thumbnails"))
    await layer.send("thumbnails", {"type": "make", "id": 7})

    assert (await waiting)["id"] == 7


async def test_send_to_full_channel_raises_channel_full(layer: Layer) -> None:
    for channel, capacity in ((await layer.new_channel(), 3), ("small-jobs", 1)):
        for _ in range(capacity):
            await layer.send(channel, {"type": "more"})
        with pytest.raises(ChannelFull):
            await layer.send(channel, {"type": "more"})
    await layer.flush()
    await layer.send("small-jobs", {"type": "more"})


async def test_cancelled_receive_loses_no_message(layer: Layer) -> None:
    channel = await layer.new_channel()
    waiting = asyncio.ensure_future(layer.receive(channel))
    await is_silent(layer, await layer.new_channel())  # and so it waits by now
    await layer.send(channel, {"type": "late"})
    waiting.cancel()
    with suppress(asyncio.CancelledError):
        await waiting

    assert await layer.receive(channel) == {"type": "late"}


class Clock:
    """The layer's clock, which only a test advances."""

    now = 0.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    clock = Clock()
    clock.now = monotonic()  # layers of earlier tests still sweep
    monkeypatch.setattr("copycat.channels.router._clock", clock)
    return clock


async def sweep_after(seconds: float, layer: Layer, clock: Clock) -> None:
    clock.now += seconds
    here = await layer._get_router()
    await here.loop.reach(here._remove_expired)


async def is_member(layer: Layer, group: str, channel: str) -> bool:
    """Send to a group, and read the channel up to a marker."""
    await layer.group_send(group, {"type": "probe"})
    await layer.send(channel, {"type": "marker"})
    types = []
    while (message := await layer.receive(channel)) != {"type": "marker"}:
        types.append(message["type"])
    return "probe" in types


async def test_socket_busy_in_long_handler_stays_in_its_groups(other: Layer, clock: Clock) -> None:
    channel = await asyncio.create_task(other.new_channel())
    await other.group_add("busy", channel)
    await other.group_send("busy", {"type": "first"})
    await other.receive(channel)

    await sweep_after(3600, other, clock)

    assert await is_member(other, "busy", channel)


async def test_slow_reading_socket_stays_in_its_groups(other: Layer, clock: Clock) -> None:
    channel = await asyncio.create_task(other.new_channel())
    await other.group_add("slow", channel)
    for _ in range(2):
        await other.group_send("slow", {"type": "news"})
    clock.now += 50
    await other.receive(channel)

    await sweep_after(20, other, clock)

    assert await is_silent(other, channel)
    assert await is_member(other, "slow", channel)


async def test_running_consumer_stays_in_groups_when_its_messages_expire(other: Layer, clock: Clock) -> None:
    channel = await other.new_channel()
    await other.group_add("stuck", channel)
    await other.group_send("stuck", {"type": "takes an hour"})
    await other.receive(channel)
    await other.group_send("stuck", {"type": "expires"})

    await sweep_after(3600, other, clock)

    assert await is_member(other, "stuck", channel)


async def test_a_running_consumer_stays_in_its_groups_beyond_group_expiry(other: Layer, clock: Clock) -> None:
    channel = await other.new_channel()
    await other.group_add("lasting", channel)
    assert await is_member(other, "lasting", channel)

    await sweep_after(3 * 86_400, other, clock)

    assert await is_member(other, "lasting", channel)


async def test_receiver_waiting_longer_than_group_expiry_gets_every_message(other: Layer, clock: Clock) -> None:
    channel = await asyncio.create_task(other.new_channel())
    await other.group_add("quiet", channel)
    waiting = asyncio.ensure_future(other.receive(channel))
    await asyncio.sleep(0)
    await sweep_after(3 * 86_400, other, clock)

    here = await other._get_router()
    for name in ("first", "second"):
        here.loop.wait(here.broadcast, "quiet", {"type": name})  # blocks this loop, so the receiver cannot resume
    await other.send(channel, {"type": "marker"})

    assert await waiting == {"type": "first"}
    assert await other.receive(channel) == {"type": "second"}


async def test_a_channel_without_a_consumer_leaves_its_groups_after_group_expiry(other: Layer, clock: Clock) -> None:
    once, twice = await other.new_channel(), await other.new_channel()
    for channel in (once, twice):
        await other.group_add("unused", channel)
    clock.now += 86_000
    await other.group_add("unused", twice)

    clock.now += 401

    assert not await is_member(other, "unused", once)
    assert await other.receive(twice) == {"type": "probe"}


async def test_group_expiry_none_disables_membership_expiry(place: Location, clock: Clock) -> None:
    layer = Layer(str(place), group_expiry=None)
    channel = await layer.new_channel()
    await layer.group_add("endless", channel)

    await sweep_after(3 * 86_400, layer, clock)

    assert await is_member(layer, "endless", channel)


async def test_consumer_that_joins_group_after_long_handler_is_not_expired(other: Layer, clock: Clock) -> None:
    channel = await other.new_channel()
    assert not await is_member(other, "late", channel)
    await sweep_after(3600, other, clock)
    await other.group_add("late", channel)
    await other.group_send("late", {"type": "expires"})

    await sweep_after(3600, other, clock)

    assert await is_member(other, "late", channel)


async def test_sweep_keeps_only_first_channel_created_by_running_task(other: Layer, clock: Clock) -> None:
    names = [await other.new_channel() for _ in range(3)]
    for channel in names:
        await other.group_add("replies", channel)
        assert await is_member(other, "replies", channel)

    await sweep_after(86_401, other, clock)

    assert list((await other._get_router())._inboxes) == names[:1]


@pytest.mark.parametrize("end", ["returns", "is cancelled in receive", "never receives", "has a silent group"])
async def test_sweep_removes_all_state_of_disconnected_socket(other: Layer, clock: Clock, end: str) -> None:
    async def consume() -> None:
        channel = await other.new_channel()
        await other.group_add("gone", channel)
        if end == "returns":
            await other.send(channel, {"type": "last"})
            await other.receive(channel)
        elif end == "is cancelled in receive":
            assert await is_silent(other, channel)

    await (asyncio.create_task(consume()) if end == "returns" else consume())
    if end != "has a silent group":
        await other.group_send("gone", {"type": "unread"})

    await sweep_after(86_401 if end == "has a silent group" else 61, other, clock)

    here = await other._get_router()
    assert "gone" not in here._groups
    await sweep_after(86_401, other, clock)  # the markers of `is_silent`
    assert (here._groups, here._inboxes) == ({}, {})
    assert await here.loop.reach(here.topic.publish, {}, key=("group", "gone")) == 0


async def test_idle_layer_sweeps_expired_mailboxes(tmp_path: Path) -> None:
    layer = Layer(tmp_path, expiry=0.01)
    await layer.send(await layer.new_channel(), {"type": "unread"})
    here = await layer._get_router()

    while here._inboxes:  # noqa: ASYNC110  # there is no event for this
        await asyncio.sleep(0.01)

    assert not here._inboxes
    layer._location.copycat.close()


@pytest.fixture
def remote(place: Location) -> Iterator[Layer]:
    """A layer with a session and an event loop of its own."""
    layer = Layer(str(place), open={"name": "remote"}, socket_timeout=30)
    yield layer
    layer._location.copycat.close()


@pytest.mark.long
@pytest.mark.parametrize("is_socket", [True, False], ids=["socket", "queue"])
async def test_group_change_by_another_process_applies_to_next_message(
    place: Location, remote: Layer, is_socket: bool
) -> None:
    layer = Layer(str(place), socket_timeout=30)
    channel = await remote.new_channel() if is_socket else "next-message"
    for number in range(10):
        sender = (layer, remote)[number % 2]
        await layer.group_add("next", channel)
        await sender.group_send("next", {"type": "member", "number": number})
        await layer.group_discard("next", channel)
        await sender.group_send("next", {"type": "no member"})
        await layer.send(channel, {"type": "marker"})

        assert await remote.receive(channel) == {"type": "member", "number": number}
        assert await remote.receive(channel) == {"type": "marker"}


async def test_group_add_and_discard_accept_channel_of_exited_process(other: Layer, remote: Layer) -> None:
    channel = await remote.new_channel()
    remote._location.copycat.close()

    assert await other.group_add("ended", channel) is None
    assert await other.group_discard("ended", channel) is None


@pytest.mark.long
@pytest.mark.process
async def test_layer_works_without_rights_at_the_map_of_changes(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    admin_file = str(certificates.user("admin"))
    with running_server(tmp_path / "a", str(certificates.member("a")), admin_file) as server:
        async with copycat.open(server.url, tls=admin_file) as admin:
            for path in ("channels/said", "channels/groups"):
                for user in ("narrow", "reader"):
                    await admin.access.grant(user, path, Right.READ | Right.WRITE | Right.CREATE, prepare=True)
            await admin.access.grant("reader", "channels", Right.READ, prepare=True)
            await admin.access.grant("wide", "channels", Right.READ | Right.WRITE | Right.CREATE, prepare=True)
            await admin.access.set_mode("on")
        with ExitStack() as stack:
            layers = []
            for user in ("narrow", "wide", "reader"):
                layers.append(Layer(server.url, open={"tls": str(certificates.user(user))}))
                await layers[-1].new_channel()
                stack.enter_context(layers[-1]._location.copycat)

            for caller, owner in permutations(layers, 2):
                channel = await owner.new_channel()
                await caller.group_add("granted", channel)
                await caller.send(channel, {"type": "added"})
                assert await owner.receive(channel) == {"type": "added"}
                assert await is_member(owner, "granted", channel)
            await layers[0].flush()


@pytest.mark.long
async def test_flush_empties_queues_even_when_quota_is_exceeded(tmp_path: Path) -> None:
    layer = Layer(tmp_path)
    for _ in range(3):
        await layer.send("filling", {"type": "job", "data": "x" * 100_000})
    with layer._location.copycat as cluster:
        await asyncio.to_thread(cluster.access.set_quota, path="channels", size_bytes=100_000)
        with suppress(ChannelFull):
            while True:
                await layer.group_send("nobody", {"type": "until the quota applies"})

        with suppress(OverloadedError):  # the leader may notice the room too late for the message to other workers
            await layer.flush()

        here = await layer._get_router()
        assert await here.loop.reach((await here.get_queue("filling")).size) == 0


async def test_named_channel_works_again_after_its_queue_is_deleted(
    place: Location, other: Layer, remote: Layer
) -> None:
    await other.send("deleted", {"type": "before"})
    await remote.receive("deleted")
    waiting = asyncio.ensure_future(remote.receive("deleted"))
    await remote.group_send("nobody", {"type": "round trip"})

    await asyncio.to_thread(place.copycat.delete, "channels/queue/deleted")
    await other.send("deleted", {"type": "after"})

    assert await waiting == {"type": "after"}


async def test_cancelled_receive_on_named_channel_does_not_lose_dequeued_message(other: Layer) -> None:
    here = await other._get_router()
    queue = await here.get_queue("cancelled")
    await other.send("cancelled", {"type": "job"})
    waiting = asyncio.ensure_future(other.receive("cancelled"))
    await asyncio.sleep(0)
    here.loop.wait(queue.join, timeout=30)  # blocks this loop, so that the result cannot reach the receiver
    here.loop.wait(queue.size)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting

    assert await asyncio.wait_for(other.receive("cancelled"), 30) == {"type": "job"}


async def test_the_first_use_of_a_queue_does_not_block_the_event_loop(other: Layer) -> None:
    here = await other._get_router()
    resume = threading.Event()
    has_resumed = []
    here.loop.tell(lambda: has_resumed.append(resume.wait(10)))
    sending = asyncio.ensure_future(other.send("first-use", {"type": "job"}))
    await asyncio.sleep(0)
    resume.set()
    await sending

    assert has_resumed == [True]


async def largest_step(counter: list[Any], total: int) -> int:
    """Return the most that a list grows by in one iteration of the running loop, until it has `total` items."""
    largest = 0
    while (before := len(counter)) < total:
        await asyncio.sleep(0)
        largest = max(largest, len(counter) - before)
    return largest


@pytest.mark.slow
@pytest.mark.parametrize(("sockets", "size_bytes", "receivers_max"), [(1500, 1, 64), (40, 100_000, 3)])
async def test_large_group_send_is_split_across_event_loop_iterations(
    other: Layer, monkeypatch: pytest.MonkeyPatch, sockets: int, size_bytes: int, receivers_max: int
) -> None:
    here = await other._get_router()
    group = f"crowd-{sockets}"
    names = [await other.new_channel() for _ in range(sockets)]
    await asyncio.gather(*(other.group_add(group, each) for each in names))
    delivered: list[str] = []
    received: list[dict[str, Any]] = []
    deliver = here.deliver
    monkeypatch.setattr(here, "deliver", lambda name, envelope: delivered.append(name) or deliver(name, envelope))

    async def consume(channel: str) -> list[int]:
        numbers = []
        for _ in range(2):  # the second message is in the channel before its `receive`
            received.append(await other.receive(channel))
            numbers.append(received[-1]["number"])
        return numbers

    async def broadcast() -> int:
        watching = asyncio.ensure_future(largest_step(delivered, 2 * sockets))
        for number in range(2):
            await here.broadcast(group, {"type": "table", "number": number, "rows": ["x" * size_bytes]})
        return await watching

    consumers = asyncio.gather(*map(consume, names))
    await asyncio.sleep(0)

    assert here.loop.wait(broadcast) <= 500
    assert await largest_step(received, 2 * sockets) <= receivers_max
    assert await consumers == [[0, 1]] * sockets
    assert len({id(each["rows"]) for each in received}) == 2 * sockets


@pytest.mark.slow
async def test_send_does_not_overtake_earlier_group_send(other: Layer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("copycat.channels.router.DELIVERIES_PER_ITERATION", 1)
    names = [await other.new_channel() for _ in range(300)]
    await asyncio.gather(*(other.group_add("ordered", each) for each in names))

    await other.group_send("ordered", {"type": "first"})
    await other.send(names[-1], {"type": "second"})

    assert await other.receive(names[-1]) == {"type": "first"}


@pytest.mark.long
async def test_registered_custom_type_is_preserved_in_messages(tmp_path: Path) -> None:
    layer = Layer(tmp_path, open={"serializer": Serializer().register(HTTPStatus, id=1)})
    channel = await layer.new_channel()
    await layer.group_add("typed", channel)
    await layer.group_send("typed", {"type": "done", "status": HTTPStatus.OK})

    assert (await layer.receive(channel))["status"] is HTTPStatus.OK
    layer._location.copycat.close()


async def test_send_within_process_delivers_copy_of_arbitrary_object(other: Layer) -> None:
    @dataclass
    class Order:
        items: list[int]

    size = Enum("size", ["SMALL"])
    channel = await other.new_channel()
    order = Order([1])
    await other.send(channel, {"type": "order", "order": order, "size": size.SMALL, "file": Path("a")})
    order.items.append(2)

    assert await other.receive(channel) == {"type": "order", "order": Order([1]), "size": size.SMALL, "file": Path("a")}


def test_relative_location_is_rejected() -> None:
    with pytest.raises(ConfigurationError, match='"location" in CHANNEL_LAYERS is'):
        Layer("data")


@pytest.mark.long
async def test_documented_chat_example_delivers_message_to_both_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    shutil.copy(EXAMPLES / "with_channels.py", tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    with ExitStack() as stack:
        monkeypatch.setattr(
            LazySettings, "configure", lambda _, **options: stack.enter_context(override_settings(**options))
        )
        program = import_module("with_channels")
        stack.callback(Location(tmp_path / "data", setting="DATA").copycat.close)
        ann, bob = (ApplicationCommunicator(program.application, {"type": "websocket", "path": "/"}) for _ in range(2))
        for each in (ann, bob):
            await each.send_input({"type": "websocket.connect"})
            assert (await each.receive_output(timeout=150))["type"] == "websocket.accept"

        await ann.send_input({"type": "websocket.receive", "text": '{"text": "hello"}'})

        assert [(await each.receive_output(timeout=150))["text"] for each in (ann, bob)] == ['{"text": "hello"}'] * 2
        for each in (ann, bob):
            await each.send_input({"type": "websocket.disconnect", "code": 1000})
            await each.wait(timeout=150)

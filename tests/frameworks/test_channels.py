"""A layer of Django Channels: sockets of all processes hear their groups, and nothing stays of those that closed."""

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from importlib import import_module
from pathlib import Path

import pytest

from copycat.errors import ConfigurationError
from copycat.plugins import Location

pytest.importorskip("channels")
import django
from asgiref.testing import ApplicationCommunicator
from channels.exceptions import ChannelFull, MessageTooLarge
from django.conf import LazySettings, settings
from django.test import override_settings

from copycat.channels import Layer

EXAMPLES = Path(__file__).parent.parent.parent / "examples"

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


async def test_a_group_reaches_its_channels_in_every_process(layer: Layer, other: Layer) -> None:
    ann, bob, cid = await layer.new_channel(), await other.new_channel(), await other.new_channel()
    for channel in (ann, bob, cid):
        await layer.group_add("news", channel)  # also of those that another process has
    assert await is_silent(other, bob)
    await other.group_discard("news", cid)

    await layer.group_send("news", {"type": "news", "text": "hello"})

    assert await layer.receive(ann) == await other.receive(bob) == {"type": "news", "text": "hello"}
    assert await is_silent(other, cid)


async def test_a_channel_is_reached_from_anywhere_and_in_order(layer: Layer, other: Layer) -> None:
    channel = await layer.new_channel()
    for number in range(3):
        await other.send(channel, {"type": "number", "number": number})

    assert [(await layer.receive(channel))["number"] for _ in range(3)] == [0, 1, 2]


async def test_each_socket_has_a_message_of_its_own(layer: Layer) -> None:
    ann, bob = await layer.new_channel(), await layer.new_channel()
    for each in (ann, bob):
        await layer.group_add("orders", each)
    order = {"type": "order", "items": [1]}
    await layer.group_send("orders", order)
    await layer.send(ann, order)
    order["items"].append(2)  # type: ignore[attr-defined]  # it is a list

    for each in (ann, bob, ann):
        (await layer.receive(each))["items"].pop()


async def test_channels_of_workers_are_in_groups_too(layer: Layer, other: Layer) -> None:
    await layer.group_add("workers", "thumbnails")
    await layer.group_send("workers", {"type": "stop"})
    assert await other.receive("thumbnails") == {"type": "stop"}

    await layer.group_discard("workers", "thumbnails")
    await layer.group_send("workers", {"type": "stop"})
    assert await is_silent(other, "thumbnails")


async def test_sockets_that_connect_at_once_hear_their_group(tmp_path: Path) -> None:
    layer = Layer(tmp_path)
    channels = await asyncio.gather(*(layer.new_channel() for _ in range(9)))
    for channel in channels:
        await layer.group_add("board", channel)
    await layer.group_send("board", {"type": "changed"})
    for channel in channels:
        assert await layer.receive(channel) == {"type": "changed"}
    Location(tmp_path, setting="BOARD", patience=2.0).copycat.close()


@pytest.mark.parametrize("channel", ["thumbnails", "socket.other!1"])
async def test_a_message_that_is_too_large_is_refused(layer: Layer, channel: str) -> None:
    with pytest.raises(MessageTooLarge):
        await layer.send(channel, {"type": "make", "picture": "x" * 3_000_000})


async def test_a_message_of_no_process_is_for_one_worker(layer: Layer, other: Layer) -> None:
    waiting = asyncio.ensure_future(other.receive("thumbnails"))
    await layer.send("thumbnails", {"type": "make", "id": 7})

    assert (await waiting)["id"] == 7


async def test_a_channel_that_is_full_says_so(layer: Layer) -> None:
    for channel, capacity in ((await layer.new_channel(), 3), ("small-jobs", 1)):
        for _ in range(capacity):
            await layer.send(channel, {"type": "more"})
        with pytest.raises(ChannelFull):
            await layer.send(channel, {"type": "more"})
    await layer.flush()
    await layer.send("small-jobs", {"type": "more"})


async def test_giving_up_the_wait_loses_no_message(layer: Layer) -> None:
    channel = await layer.new_channel()
    waiting = asyncio.ensure_future(layer.receive(channel))
    await is_silent(layer, await layer.new_channel())  # and so it waits by now
    await layer.send(channel, {"type": "late"})
    waiting.cancel()
    with suppress(asyncio.CancelledError):
        await waiting

    assert await layer.receive(channel) == {"type": "late"}


async def test_nothing_stays_of_a_socket_that_was_closed(place: Location) -> None:
    layer = Layer(str(place), expiry=0.01)
    closed = await layer.new_channel()
    await layer.group_add("closed", closed)
    here = await layer._here()
    await layer.group_send("closed", {"type": "news"})
    living = await layer.new_channel()
    await layer.group_add("living", living)

    while "closed" in here._groups or closed in here._boxes:
        await layer.group_send("living", {"type": "more"})

    assert list(here._boxes) == [living]


def test_a_relative_location_is_refused() -> None:
    with pytest.raises(ConfigurationError, match='"location" in CHANNEL_LAYERS is'):
        Layer("data")


async def test_the_program_of_the_page_is_a_chat(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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

"""Tests that the channel layer and channels_redis return or raise the same for the same calls.

Each deployment has two layers, which represent two workers. `CHANNELS_SEEDS=200` runs more seeds, and `-s` shows how
many operations were compared.
"""

import asyncio
import enum
import os
import random
import re
from collections import Counter, OrderedDict, defaultdict, namedtuple
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from types import MappingProxyType
from uuid import UUID, uuid4

import pytest

from copycat.errors import CopycatError
from tests.channels.server import running_server

pytest.importorskip("channels")
pytest.importorskip("channels_redis")
import redis
from asgiref.sync import async_to_sync
from channels_redis.core import RedisChannelLayer
from django.conf import settings
from django.db import models
from django.template import Context, Engine
from django.utils.functional import lazystr

from copycat.channels import Layer

if not settings.configured:
    settings.configure()

SEEDS = range(int(os.environ.get("CHANNELS_SEEDS", "2")))
STEPS = 60
HANG_SECONDS = 30


class State(models.TextChoices):
    PAID = "paid"


class Priority(enum.IntEnum):
    HIGH = 1


class Colour(enum.Enum):
    RED = "red"


class Text(str):
    __slots__ = ()


class Price(float):
    pass


class ReturnDict(dict):
    """Like the class of Django REST framework, it cannot be constructed without its serializer."""

    def __init__(self, *arguments, serializer):
        super().__init__(*arguments)
        self.serializer = serializer


class ReturnList(list):
    pass


def nested(depth):
    return [nested(depth - 1)] if depth else 0


VALUES = {
    "text": "Grüße \N{GRINNING FACE}\0",
    "flat": [None, True, False, 0, -1, 1.5, "", b""],
    "floats": [float("inf"), float("nan"), -0.0],
    "64-bit integers": [2**63 - 1, -(2**63), 2**64 - 1],
    "bytes": b"\xff\x00",
    "bytearray": bytearray(b"ab"),
    "memoryview": memoryview(b"ab"),
    "rendered template": Engine().from_string("<li>{{ text }}</li>").render(Context({"text": "<hi>"})),
    "TextChoices": State.PAID,
    "IntEnum": Priority.HIGH,
    "float subclass": Price(1.5),
    "OrderedDict": OrderedDict(b=1, a=2),
    "defaultdict": defaultdict(list, a=[1]),
    "Counter": Counter("aab"),
    "ReturnDict": ReturnDict({"id": 1}, serializer=object()),
    "ReturnList": ReturnList([OrderedDict(state=State.PAID)]),
    "subclasses as keys": {State.PAID: 1, Text("a"): 2, b"b": 3},
    "tuple": (1, (2, 3), [()]),
    "namedtuple": namedtuple("Point", "x y")(1, 2),
    "table": [{"id": number, "tags": ("a", "b")} for number in range(40)],
    "nested": nested(50),
}
LARGE = {"one megabyte": "x" * 1_000_000}
REFUSED = {"object": object(), "lazy text": lazystr("text"), "generator": iter(())}
"""Both layers raise TypeError. Copycat does not for a socket of the same worker, as the page says."""
ONLY_COPYCAT = {
    "datetime": datetime(2026, 1, 1, tzinfo=UTC),
    "UUID": UUID(int=1),
    "Decimal": Decimal("1.5"),
    "set": {1},
    "65-bit integer": 2**64,
    "integer keys": {1: 2},
}
"""channels_redis raises in `send` or in `receive`. The page lists this difference."""

GROUPS = ["chat", "paid", State.PAID, Text("chat"), "g" * 99]
QUEUES = ["thumbnails", "paid", State.PAID, Text("thumbnails"), "q" * 99]
INVALID_NAMES = ["", "a b", "a:b", "é", "a!b!c", "n" * 100, None, 7, b"chat", Colour.RED]
MARKER = {"type": "marker"}


def describe(value):
    """Return a form of `value` that differs whenever a type, an order or a value differs."""
    if isinstance(value, dict):
        return type(value), [(describe(key), describe(each)) for key, each in value.items()]
    if isinstance(value, list | tuple):
        return type(value), [describe(each) for each in value]
    return type(value), repr(value)


async def outcome(call):
    """Await a call, and describe its result or its exception."""
    try:
        async with asyncio.timeout(HANG_SECONDS):
            return describe(await call)
    except Exception as error:
        return TypeError if isinstance(error, TypeError) else type(error)


class Deployment:
    """Two layers with their sockets. A channel is either a name, or the index of a socket."""

    def __init__(self, make_layer):
        self.layers = [make_layer(), make_layer()]
        self.sockets = []

    def name(self, channel):
        return self.sockets[channel][1] if isinstance(channel, Socket) else channel

    def reader(self, worker, channel):
        return self.sockets[channel][0] if isinstance(channel, Socket) else worker

    async def new_channel(self, worker, *prefix):
        name = await self.layers[worker].new_channel(*prefix)
        self.sockets.append((worker, name))
        return re.sub(r"\w+!\w+$", "!", name)

    async def send(self, worker, channel, message):
        await self.layers[worker].send(self.name(channel), message)

    async def group_send(self, worker, group, message):
        await self.layers[worker].group_send(group, message)

    async def send_and_mutate(self, worker, channel):
        message = {"type": "order", "items": [1]}
        await self.send(worker, channel, message)
        message["items"].append(2)

    async def group_add(self, worker, group, channel):
        await self.layers[worker].group_add(group, self.name(channel))

    async def group_discard(self, worker, group, channel):
        await self.layers[worker].group_discard(group, self.name(channel))

    async def receive(self, worker, channel):
        layer = self.layers[worker]
        message = await layer.receive(self.name(channel))
        if isinstance(layer, RedisChannelLayer):
            await layer.wait_received()  # until then, its other layer would receive the message again
        return message

    async def drain(self, worker, channel):
        """Receive everything that a channel holds. A marker from the other worker shows where that ends."""
        reader = self.reader(worker, channel)
        await self.send(1 - reader, channel, MARKER)
        messages = []
        while (message := await self.receive(reader, channel)) != MARKER:
            messages.append(message)
        return messages

    async def cancel_receive(self, worker, channel):
        messages = await self.drain(worker, channel)
        waiting = asyncio.ensure_future(self.receive(self.reader(worker, channel), channel))
        await self.send(worker, "round-trip", MARKER)
        await self.receive(worker, "round-trip")
        while not waiting.done():  # redis-py can swallow a cancellation
            waiting.cancel()
            await asyncio.wait([waiting], timeout=0.1)
        return messages, waiting.cancelled()

    async def flush(self, worker):
        # channels_redis keeps the messages that a worker has already fetched for its sockets.
        messages = [await self.drain(worker, Socket(index)) for index in range(len(self.sockets))]
        await self.layers[worker].flush()
        return messages

    async def close_pools(self, worker):
        await self.layers[worker].close_pools()

    async def from_thread(self, worker, method, *arguments):
        """Call as a synchronous view or a Celery task does: each call has an event loop of its own."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(None, async_to_sync(getattr(self, method)), worker, *arguments)


class Socket(int):
    """The index of a socket in its deployment."""


ROUTES = (Socket(0), Socket(1), "thumbnails")
"""For worker 0: a socket of its own, a socket of the other worker, and a queue."""


class Comparison:
    """A deployment on Redis and a deployment on Copycat."""

    def __init__(self, redis_url, location, socket_timeout=HANG_SECONDS, **config):
        self.prefix = uuid4().hex
        self.redis = Deployment(lambda: RedisChannelLayer([redis_url], prefix=self.prefix, **config))
        self.copycat = Deployment(lambda: Layer(location, socket_timeout=socket_timeout, **config))
        self.history = []

    async def outcomes(self, method, *arguments):
        self.history.append(f"{method}{arguments!r}"[:150])
        return [await outcome(getattr(each, method)(*arguments)) for each in (self.redis, self.copycat)]

    async def check(self, method, *arguments):
        expected, found = await self.outcomes(method, *arguments)
        assert expected is not TimeoutError
        assert found == expected, "\n".join(self.history[-30:])
        return found

    async def close(self):
        for layer in self.redis.layers:
            await layer.close_pools()


@pytest.fixture
async def compare(redis_server, place):
    """Make a comparison of empty layers, in which socket 0 belongs to worker 0, and socket 1 to worker 1."""
    made = []

    async def make(location=place, **config):
        both = Comparison(redis_server.url(), str(location), **config)
        made.append(both)
        if location is place:
            await both.copycat.layers[0].flush()
        for worker in (0, 1):
            await both.check("new_channel", worker)
        return both

    yield make
    print(f"compared {sum(len(each.history) for each in made)} operations")  # noqa: T201  # for campaigns
    for each in made:
        await each.close()


def generate(seed):
    """Yield the calls of a random program, and then read every channel."""
    rng = random.Random(seed)
    sockets = [Socket(0), Socket(1)]
    for number in range(STEPS):
        worker = rng.randrange(2)
        channel = rng.choice(sockets if rng.random() < 0.7 else QUEUES)
        group = rng.choice(GROUPS)
        message = {"type": "event", "number": number, "value": rng.choice([*VALUES.values()])}
        calls = [
            (2, ("new_channel", *rng.choice([(), ("socket",), ("socket.",), (State.PAID,)]))),
            (8, ("send", channel, message)),
            (1, ("send_and_mutate", channel)),
            (10, ("group_add", group, channel)),
            (5, ("group_discard", group, channel)),
            (12, ("group_send", group, message)),
            (5, ("drain", channel)),
            (1, ("cancel_receive", channel)),
            (0.5, ("close_pools",)),
            (0.5, ("flush",)),
        ]
        _, (method, *arguments) = rng.choices(calls, [weight for weight, _ in calls])[0]
        if method == "new_channel":
            sockets.append(Socket(len(sockets)))
        if method.startswith(("send", "group")) and rng.random() < 0.15:
            yield "from_thread", worker, method, *arguments
        else:
            yield method, worker, *arguments
    for channel in [*sockets, *QUEUES]:
        yield "drain", 0, channel


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("seed", SEEDS)
async def test_random_call_sequence_gives_same_results_as_redis(compare, seed):
    both = await compare(capacity=1000)
    for call in generate(seed):
        await both.check(*call)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
async def test_channel_capacity_is_enforced_as_on_redis(compare, redis_server, seed):
    """Each worker has one socket, to which only that worker sends. The guide lists the cases that differ."""
    both = await compare(capacity=3, channel_capacity={"small*": 1, re.compile("^closed"): 0, "large": 5})
    rng = random.Random(seed)
    channels = [Socket(0), Socket(1), "small-jobs", "closed", "large", "thumbnails"]
    for channel in channels:
        await both.check("group_add", both.redis.reader(0, channel), "all", channel)
    with redis.Redis.from_url(redis_server.url()) as client:
        for number in range(STEPS // 2):
            channel = rng.choice(channels)
            worker = both.redis.reader(rng.randrange(2), channel)
            key = both.prefix + both.redis.layers[0].non_local_name(both.redis.name(channel))
            if rng.random() < 0.1:
                await both.check("group_send", worker, "all", {"type": "event", "number": number})
                await both.check("group_send", 1 - worker, "empty", MARKER)  # the other worker has the message now
            elif rng.random() < 0.5 and client.zcard(key):
                await both.check("receive", worker, channel)
            else:
                await both.check("send", worker, channel, {"type": "event", "number": number})


async def send_by_every_route(both, message, channels=ROUTES):
    """Send from worker 0 to each channel, and to a group of all of them."""
    for channel in channels:
        await both.check("group_add", both.redis.reader(0, channel), "chat", channel)
        await both.check("send", 0, channel, message)
    await both.check("group_send", 0, "chat", message)
    for channel in channels:
        await both.check("drain", 0, channel)


@pytest.mark.nightly_after(8)
@pytest.mark.long
@pytest.mark.parametrize("name", VALUES | LARGE | REFUSED)
async def test_message_values_are_converted_or_rejected_as_on_redis(compare, name):
    message = {"type": "event", "value": (VALUES | LARGE | REFUSED)[name]}
    await send_by_every_route(await compare(), message, ROUTES[1:] if name in REFUSED else ROUTES)


@pytest.mark.long
async def test_a_message_may_be_a_subclass_of_dict_or_empty(compare):
    both = await compare()
    await send_by_every_route(both, ReturnDict({"type": State.PAID}, serializer=None))
    await both.check("group_send", 0, "chat", MappingProxyType({"type": "event"}))
    await both.check("send", 0, "thumbnails", {})
    await both.check("drain", 0, "thumbnails")


@pytest.mark.parametrize("message", ["text", b"bytes", ["type"]], ids=repr)
async def test_message_that_is_no_dict_arrives_as_in_the_pubsub_layer_of_redis(compare, message):
    layer = (await compare()).copycat
    for channel in (Socket(0), Socket(1), "thumbnails"):
        await layer.send(0, channel, message)
        assert await layer.drain(0, channel) == [message]


async def test_reserved_key_is_rejected_as_on_redis(compare):
    message = {"__asgi_channel__": "x"}
    both = await compare()
    for channel in (Socket(0), Socket(1), "thumbnails"):
        assert await both.check("send", 0, channel, message) is AssertionError


@pytest.mark.long
@pytest.mark.parametrize("name", ONLY_COPYCAT)
async def test_copycat_transports_some_types_that_redis_rejects(compare, name):
    both = await compare()
    message = {"type": "event", "value": ONLY_COPYCAT[name]}
    for channel in (Socket(0), Socket(1), "thumbnails"):
        await both.copycat.send(0, channel, message)
        assert describe(await both.copycat.drain(0, channel)) == describe([message])
    with pytest.raises((TypeError, OverflowError, ValueError)):  # noqa: PT012  # either call raises
        await both.redis.send(0, "thumbnails", message)
        await both.redis.receive(0, "thumbnails")


async def test_invalid_channel_or_group_name_is_rejected_as_on_redis(compare):
    both = await compare()
    for name in INVALID_NAMES:
        for method, *arguments in [
            ("send", name, MARKER),
            ("receive", name),
            ("group_send", name, MARKER),
            ("group_add", name, Socket(0)),
            ("group_add", "chat", name),
            ("group_discard", name, Socket(0)),
            ("group_discard", "chat", name),
        ]:
            assert await both.check(method, 0, *arguments) is TypeError


@pytest.mark.long
@pytest.mark.parametrize(("group", "queue"), [*zip(GROUPS, QUEUES, strict=True)], ids=range(len(GROUPS)))
async def test_valid_channel_and_group_names_are_accepted_as_on_redis(compare, group, queue):
    both = await compare()
    for channel in (Socket(0), queue):
        await both.check("group_add", 0, group, channel)
        await both.check("group_send", 1, group, {"type": "event"})
        await both.check("drain", 0, channel)


async def test_worker_cannot_receive_on_channel_of_another_worker(compare):
    both = await compare()
    assert await both.check("receive", 0, Socket(1)) is AssertionError


@pytest.mark.slow
async def test_group_change_by_another_worker_applies_to_next_message(compare):
    both = await compare()
    for number in range(5):
        for channel in (Socket(1), "thumbnails"):
            for method in ("group_add", "group_discard"):
                await both.check(method, 0, "chat", channel)
                await both.check("group_send", number % 2, "chat", {"type": method})
            await both.check("drain", 0, channel)


@pytest.mark.long
async def test_flush_empties_the_channels_and_groups_of_every_worker(compare):
    both = await compare()
    channels = [Socket(0), Socket(1), "thumbnails"]
    for channel in channels:
        await both.check("group_add", both.redis.reader(0, channel), "chat", channel)
    await both.check("group_send", 0, "chat", {"type": "before"})
    for deployment in (both.redis, both.copycat):
        await deployment.layers[0].flush()
    await both.check("group_send", 0, "chat", {"type": "after"})
    for channel in channels:
        assert await both.check("drain", 0, channel) == describe([])


@pytest.mark.slow
async def test_layer_has_same_attributes_as_redis_and_works_after_close_pools(compare):
    both = await compare(expiry=5, group_expiry=7, capacity=9)
    for name in ("extensions", "expiry", "group_expiry", "capacity"):
        assert getattr(both.copycat.layers[0], name) == getattr(both.redis.layers[0], name)
    await both.check("group_add", 0, "chat", Socket(0))
    await both.check("close_pools", 0)
    await both.check("group_send", 0, "chat", {"type": "event"})
    await both.check("drain", 0, Socket(0))


@pytest.mark.long
async def test_very_large_expiry_values_are_accepted(compare):
    await send_by_every_route(await compare(expiry=10**13, group_expiry=10**13), {"type": "event"})


@pytest.mark.long
@pytest.mark.parametrize("setting", ["expiry", "group_expiry"])
async def test_messages_and_group_memberships_expire_as_on_redis(compare, setting):
    both = await compare(**{setting: 2})
    channels = [Socket(0), Socket(1), "thumbnails"]
    for channel in channels:
        await both.check("group_add", both.redis.reader(0, channel), "chat", channel)
        await both.check("send", 0, channel, {"type": "old"})
    await asyncio.sleep(3.1)  # Redis follows the real clock, and channels_redis rounds to seconds
    if setting == "group_expiry":
        await both.check("group_send", 0, "chat", {"type": "new"})
    for channel in channels:
        assert await both.check("drain", 0, channel) == describe([] if setting == "expiry" else [{"type": "old"}])


@pytest.fixture
def server(tmp_path):
    with running_server(tmp_path / "a") as server:
        yield server


async def until_it_succeeds(call, *arguments):
    while True:
        with suppress(CopycatError):
            return await call(*arguments)
        await asyncio.sleep(0.05)


@pytest.mark.nightly
@pytest.mark.process
async def test_layer_keeps_messages_groups_and_pending_receives_across_server_restart(compare, redis_server, server):
    both = await compare(server.url, socket_timeout=2)
    channels = [Socket(0), Socket(1), "thumbnails"]
    for channel in channels:
        await both.check("group_add", both.redis.reader(0, channel), "chat", channel)
    await both.check("group_add", 0, "left", Socket(0))
    await both.check("group_send", 0, "chat", {"type": "before"})
    await both.check("new_channel", 0)
    waiting = [asyncio.ensure_future(both.copycat.receive(0, each)) for each in (Socket(2), "mail")]
    await both.check("group_send", 1, "empty", MARKER)

    redis_server.stop()
    server.stop()
    try:
        started_late = Layer(server.url, socket_timeout=0.2)
        waiting.append(asyncio.ensure_future(started_late.receive("reports")))
        waiting.append(asyncio.ensure_future(both.copycat.receive(0, "exports")))
        await both.check("new_channel", 1)
        await both.check("close_pools", 0)
        for method, *arguments in [
            ("send", "lost", MARKER),
            ("send", Socket(3), MARKER),
            ("group_send", "lost", MARKER),
            ("group_add", "lost", Socket(2)),
            ("group_add", "lost", Socket(3)),
            ("group_add", "lost", "lost"),
            ("group_discard", "lost", Socket(3)),
            ("group_discard", "lost", "lost"),
        ]:
            expected, found = await both.outcomes(method, 0, *arguments)
            assert issubclass(expected, redis.ConnectionError)
            assert issubclass(found, CopycatError), (method, arguments)
        # These two need no server, unlike with Redis.
        await both.copycat.group_discard(0, "left", Socket(0))
        await both.copycat.group_add(0, "chat", Socket(0))
        await asyncio.sleep(3)
    finally:
        redis_server.start()
        server.start()

    for worker in (0, 1):
        await until_it_succeeds(both.copycat.group_send, worker, "empty", MARKER)
    await both.close()
    await both.redis.group_discard(0, "left", Socket(0))
    for group in ("chat", "left"):
        await both.check("group_send", 1, group, {"type": group})
    for channel in channels:
        assert await both.check("drain", 0, channel) == describe([{"type": "before"}, {"type": "chat"}])
    for channel, receive in zip([Socket(2), "mail", "reports", "exports"], waiting, strict=True):
        await both.copycat.send(1, channel, MARKER)
        assert await receive == MARKER
    await both.check("flush", 0)

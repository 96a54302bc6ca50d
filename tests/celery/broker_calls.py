"""Generated calls of kombu and commands of Celery, which run against any broker."""

import enum
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from hashlib import sha256
from io import StringIO
from random import Random
from typing import Any
from uuid import UUID

import pytest

from copycat.util.waiting import Backoff

kombu = pytest.importorskip("kombu")

Broadcast = pytest.importorskip("kombu.common").Broadcast
ChannelError = pytest.importorskip("amqp.exceptions").ChannelError

SOON = 20.0
"""Seconds in which a message arrives on a busy machine."""


class Text(str):
    """A subclass of `str`, like Django's `SafeString`."""

    __slots__ = ()


class Money:
    """A class that kombu's JSON encoder converts."""

    def __json__(self) -> dict[str, int]:
        return {"cents": 5}


Level = enum.IntEnum("Level", {"HIGH": 3})

HEADER_VALUES = [
    *(None, True, 7, 2**70, 0.5, "", "grüße", "file\udcff", b"\xff", Text("safe"), Level.HIGH, Money()),
    *(datetime(2030, 1, 2, tzinfo=UTC), date(2030, 1, 2), Decimal("1.10"), UUID(int=5)),
    *([1, Text("a")], {Text("a"): ["\udcff"]}, type("Settings", (dict,), {})(a=1), object()),
]
BODIES = ["text", "", "grüße \udcff", Text("safe"), b"\x00\xff", b"", {"a": [1, None]}, [], 5, b"large" * 250_000]
PUBLISH_OPTIONS = [
    *[{}] * 6,
    {"compression": "zlib"},
    {"serializer": "pickle"},
    {"correlation_id": Text("id"), "reply_to": Text("answers")},
    {"expiration": 3600},
    {"expiration": 10**12},
    {"delivery_mode": "transient"},
    {"retry": True},
    {"headers": {"eta": "when it is done"}},
    {"headers": {"eta": datetime(2020, 1, 1, tzinfo=UTC)}},
]


def spellings(text: str) -> list[str]:
    """Return the forms in which applications pass one name."""
    mixed: Any = enum.Enum(f"Mixed {text}", {"NAME": text}, type=str)  # kombu tells queues apart by `format(name)`
    modern: Any = enum.StrEnum("Modern", {"NAME": text})
    return [text, text, text, Text(text), mixed.NAME, modern.NAME]


def outcome(call: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
    """Return the result of a call, or the name of its exception."""
    try:
        return call(*arguments, **options)
    except Exception as error:
        return f"raises {type(error).__name__}"


def content(message: Any) -> Any:
    """Return what an application sees of a message."""
    if message is None:
        return None
    headers = {name: value for name, value in message.headers.items() if name != "redelivered"}
    properties = [message.properties.get(name) for name in ("correlation_id", "reply_to", "delivery_mode")]
    route = [message.delivery_info[name] for name in ("exchange", "routing_key")]
    body = type(message.body), sha256(message.body or b"").hexdigest()[:8]
    return ascii([sorted(headers.items()), body, message.content_type, message.content_encoding, properties, route])


class Scenario:
    """An application that makes random calls. Each method that begins with `do_` is an operation.

    Two scenarios with one seed draw the same random numbers as long as their brokers behave alike.
    """

    def __init__(self, url: str, seed: int) -> None:
        self.url = url
        self.is_redis = url.startswith("redis")
        self.random = Random(seed)
        self.prefix = f"{type(self).__name__}{seed}-"
        self.sent = 0

    def priority(self, urgency: int) -> int:
        """Return the priority for an urgency from 0 to 3: on Redis, the lowest number comes first."""
        return 9 - 3 * urgency if self.is_redis else urgency

    def spell(self, name: str) -> str:
        spelling = self.random.choice(spellings(name))
        # The Redis transport formats a member of `(str, Enum)` as "Mixed.NAME" in some keys, and loses its messages.
        return name if self.is_redis and f"{spelling}" != name else spelling

    def operations(self) -> list[str]:
        return [name for name in dir(self) if name.startswith("do_")]

    def close(self) -> None:
        """Release the connections."""


class Messaging(Scenario):
    """Calls of kombu's channels and connections."""

    def __init__(self, url: str, seed: int, **transport_options: Any) -> None:
        super().__init__(url, seed)
        self.connect = partial(kombu.Connection, url, transport_options=transport_options)
        self.connections = [self.connect(), self.connect()]
        self.plain = [self.prefix + name for name in ("mail", "größe/a b", "long" * 200)]
        self.ranked = [self.prefix + "ranked", (self.prefix + "just fits").ljust(499, "!")]
        self.names = self.plain + self.ranked
        self.keys = {"direct": ["red", "blue"], "topic": ["*.red", "dark.#"]}

    def operations(self) -> list[str]:
        return super().operations() + ["do_publish"] * 8 + ["do_publish_to_exchange"] * 3 + ["do_bind"]

    def close(self) -> None:
        for connection in self.connections:
            connection.release()

    def channel(self) -> Any:
        return self.random.choice(self.connections).default_channel

    def queue(self, name: str) -> Any:
        return kombu.Queue(self.spell(name), max_priority=3 if name in self.ranked else None)

    def exchange(self, channel: Any, kind: str) -> str:
        name = self.spell(self.prefix + kind)
        channel.exchange_declare(name, kind)
        return name

    def binding(self, channel: Any) -> tuple[str, str, str]:
        kind = self.random.choice(list(self.keys))
        key = self.spell(self.random.choice(self.keys[kind]))
        return self.spell(self.random.choice(self.names)), self.exchange(channel, kind), key

    def bind_all(self, channel: Any, name: str) -> None:
        """Redis deletes a queue only on a connection that has made its bindings."""
        for kind, keys in self.keys.items():
            for key in keys:
                channel.queue_bind(name, self.exchange(channel, kind), key)

    def size(self, channel: Any, name: str) -> int:
        """Redis does not find an empty queue."""
        try:
            return int(channel.queue_declare(self.spell(name), passive=True).message_count)
        except ChannelError:
            return 0

    def publish(self, channel: Any, urgency: int = 0, **route: Any) -> Any:
        self.sent += 1
        options: dict[str, Any] = dict(self.random.choice(PUBLISH_OPTIONS))
        options["headers"] = {**options.get("headers", {}), "number": self.sent}
        if self.random.random() < 0.4:
            options["headers"][self.spell("odd")] = self.random.choice(HEADER_VALUES)
        body = self.random.choice(BODIES)
        return outcome(kombu.Producer(channel).publish, body, priority=self.priority(urgency), **options, **route)

    def take_all(self, name: str) -> list[str]:
        """Empty a queue. The result is sorted, because Redis puts a returned message in another place."""
        channel = self.channel()
        return sorted(map(content, iter(lambda: channel.basic_get(name, no_ack=True), None)))

    def hold(self, channel: Any) -> tuple[str, Any]:
        """Get a message that was sent without an exchange: Redis routes a returned message again."""
        name = self.random.choice(self.names)
        channel.queue_purge(name)
        for body in (self.random.choice(BODIES[-3:]), "behind"):
            kombu.Producer(channel).publish(body, routing_key=name, priority=self.priority(0))
        return name, channel.basic_get(name)

    def receive(self, connection: Any, received: list[Any], count: int) -> None:
        while len(received) < count:
            connection.drain_events(timeout=SOON)

    def do_declare(self) -> Any:
        return tuple(self.queue(self.random.choice(self.names))(self.channel()).queue_declare())

    def do_size(self) -> Any:
        return self.size(self.channel(), self.random.choice(self.names))

    def do_ask_for_a_missing_queue(self) -> Any:
        channel = self.channel()
        name = self.spell(self.prefix + "missing")
        return channel.queue_purge(name), channel.basic_get(name), outcome(channel.queue_declare, name, passive=True)

    def do_bind(self) -> Any:
        channel = self.channel()
        return channel.queue_bind(*self.binding(channel))

    def do_unbind(self) -> Any:
        """Redis does not remove the binding, so it is made again."""
        channel = self.channel()
        binding = self.binding(channel)
        return channel.queue_unbind(*binding), channel.queue_bind(*binding)

    def do_list_bindings(self) -> Any:
        channel = self.channel()
        bindings = [each for each in channel.list_bindings() if "SimpleBuffer" not in each[0]]  # it has auto_delete
        return sorted(channel.get_exchanges()), sorted(bindings)

    def do_publish(self) -> Any:
        name = self.random.choice(self.names)
        urgency = self.random.randrange(4) if name in self.ranked else 0
        return self.publish(self.channel(), urgency, routing_key=self.spell(name), declare=[self.queue(name)])

    def do_publish_to_exchange(self) -> Any:
        channel = self.channel()
        exchange = self.exchange(channel, self.random.choice(list(self.keys)))
        key = self.spell(self.random.choice(["red", "blue", "dark.red", "dark.blue.sky", "nowhere"]))
        return self.publish(channel, exchange=exchange, routing_key=key)

    def do_publish_one_message_twice(self) -> Any:
        channel = self.channel()
        name = self.random.choice(self.plain)
        message = channel.prepare_message(b"twice", priority=self.priority(0))
        for _ in range(2):
            channel.basic_publish(message, "", name)
        return channel.queue_purge(name)

    def do_publish_with_an_invalid_priority(self) -> Any:
        channel = self.channel()
        name = self.random.choice(self.names)
        kombu.Producer(channel).publish("x", routing_key=name, priority=self.random.choice(["high", "2", -1, 99, None]))
        return channel.queue_purge(name)

    def do_get(self) -> Any:
        how = self.random.choice(["no_ack", "ack", "reject"])
        message = self.channel().basic_get(self.spell(self.random.choice(self.names)), no_ack=how == "no_ack")
        if message is not None and how != "no_ack":
            getattr(message, how)()
        return content(message), message and outcome(message.ack)

    def do_requeue(self) -> Any:
        channel = self.channel()
        name, message = self.hold(channel)
        purged = self.channel().queue_purge(name)
        message.requeue()
        again = self.channel().basic_get(name, no_ack=True)
        return purged, content(again), again.delivery_info["redelivered"]

    def do_recover(self) -> Any:
        channel = self.channel()
        name, _ = self.hold(channel)
        return outcome(channel.basic_recover), channel.basic_recover(requeue=True), self.take_all(name)

    def do_close_with_a_message(self) -> Any:
        number = self.random.randrange(2)
        name, _ = self.hold(self.connections[number].default_channel)
        self.connections[number].release()
        self.connections[number] = self.connect()
        return self.take_all(name)

    def do_purge(self) -> Any:
        with self.connect() as connection:
            channel = self.random.choice([connection.default_channel, self.channel()])
            return channel.queue_purge(self.spell(self.random.choice(self.names)))

    def do_delete(self) -> Any:
        channel = self.channel()
        name = self.random.choice(self.names)
        self.bind_all(channel, name)
        return channel.queue_delete(self.spell(name), if_empty=self.random.random() < 0.3), self.size(channel, name)

    def do_exchange_calls(self) -> Any:
        channel = self.channel()
        name = self.spell(self.prefix + "spare")
        return [
            outcome(channel.exchange_declare, name, passive=True),
            channel.exchange_declare(name, self.random.choice(["direct", "topic", "fanout"])),
            outcome(channel.exchange_declare, name, "topic"),
            outcome(channel.exchange_bind, name, name),
            outcome(channel.exchange_unbind, name, name),
            channel.exchange_delete(name),
            channel.typeof(name).type,
            outcome(channel.flow),
        ]

    def do_connection_calls(self) -> Any:
        with self.random.choice(self.connections).clone() as connection:
            connection.ensure_connection(max_retries=1)
            with connection.channel() as channel:
                size = self.size(channel, self.random.choice(self.names))
            kinds = [connection.supports_exchange_type(kind) for kind in ("direct", "topic", "fanout", "headers")]
            state = connection.connected, connection.heartbeat_check(), connection.is_evented
            return size, kinds, state, outcome(connection.drain_events, timeout=0.001)

    def do_consume(self) -> Any:
        connection = self.random.choice(self.connections)
        name = self.random.choice(self.names)
        limit = self.random.choice([None, None, 1, 3])
        count = self.random.randint(0, self.size(self.channel(), name))
        received: list[Any] = []

        def on_message(message: Any) -> None:
            received.append(content(message))
            message.ack()

        # A consumer need not repeat the arguments with which the sender declared the queue.
        queue = self.random.choice([self.queue(name), kombu.Queue(name)])
        with connection.channel() as channel:
            with kombu.Consumer(channel, [queue], on_message=on_message, prefetch_count=limit):
                self.receive(connection, received, count)
                left = None if limit else self.size(channel, name)  # with a limit, Copycat prefetches
            return received, left, self.size(channel, name)

    def do_consume_several_queues(self) -> Any:
        connection = self.random.choice(self.connections)
        sizes = [self.size(self.channel(), name) for name in self.plain]
        received: list[tuple[int, str]] = []
        with connection.channel() as channel:
            for number, name in enumerate(self.plain):
                channel.basic_consume(
                    self.spell(name),
                    no_ack=True,
                    callback=lambda message, number=number: received.append((number, content(message))),
                    consumer_tag=str(number),
                    nowait=True,
                )
            self.receive(connection, received, sum(sizes))
        first_round = sorted(number for number, _ in received[: sum(map(bool, sizes))])
        return first_round, sorted(received, key=lambda each: each[0])

    def do_broadcast(self) -> Any:
        received: list[Any] = []
        queue = Broadcast(self.spell(self.prefix + "news"))
        with self.connect() as connection, kombu.Consumer(connection, [queue], on_message=received.append):
            pauses = Backoff(0.001)
            while self.is_redis and not connection.default_channel.client.pubsub_numpat():
                with suppress(TimeoutError):
                    connection.drain_events(timeout=pauses.next_delay())  # Redis subscribes in this call
            producer = kombu.Producer(self.channel(), queue.exchange)
            producer.publish("news", headers={"odd": self.random.choice(HEADER_VALUES[:-1])})
            self.receive(connection, received, 1)
            received[0].ack()
        return content(received[0])

    def do_simple_queue(self) -> Any:
        connection = self.random.choice(self.connections)
        make = self.random.choice([connection.SimpleQueue, connection.SimpleBuffer])
        with connection.channel() as channel, make(self.spell(self.prefix + make.__name__), channel=channel) as simple:
            for number in range(5):
                simple.put(number)
            first = simple.get(timeout=SOON)
            second = simple.get_nowait()
            results = [first.payload, second.payload, len(simple), simple.clear(), outcome(simple.get_nowait)]
            if not simple.no_ack:
                first.ack()
                second.ack()
        return results


def command(app: Any, *arguments: str) -> str:
    """Run the `celery` command in this process, and return its output."""
    main = pytest.importorskip("celery.bin.celery").celery
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(StringIO()) as output:
        patch.setattr(main.params[0], "default", app)  # as `app.start` does
        main.main(list(arguments), standalone_mode=False)
    return output.getvalue()


def compare(expected: Scenario, actual: Scenario, count: int) -> None:
    """Run each operation once and then `count` random ones on both brokers."""
    operations = expected.operations()
    operations += expected.random.choices(operations, k=count)
    expected.random.shuffle(operations)
    actual.random.setstate(expected.random.getstate())
    try:
        for step, name in enumerate(operations):
            result = getattr(expected, name)()
            assert getattr(actual, name)() == result, f"step {step}: {name}"
    finally:
        expected.close()
        actual.close()

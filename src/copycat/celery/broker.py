"""Celery's broker: a transport of kombu on Copycat's queues.

Calls of kombu come from any thread, and wait. What a worker consumes arrives on the loop of the Copycat. It reaches the
worker's thread through a queue, with a bell that the event loop of kombu hears.

A queue that belongs to one process, as that of a worker for `inspect` and `control`, is no resource but a *box*: the
process that declared it hears a topic by the name of the queue. So nothing stays behind when it is killed. All
processes share a map of which queues and boxes an exchange sends to, and one of the types of exchanges.
"""

import logging
import os
import re
import socket
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import cache, partial
from math import inf
from queue import Empty
from time import monotonic
from typing import Any, Final
from uuid import uuid4

from billiard.exceptions import WorkerLostError
from kombu.exceptions import DecodeError, EncodeError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.transport.virtual.base import queue_declare_ok_t

from copycat import PersistenceMode, __version__, collections, coordination
from copycat.blocking import DistributedMap, DistributedTopic
from copycat.celery.consumer import Consumer, Item, Message, Pool, Queue, Settled
from copycat.errors import (
    ConfigurationError,
    ConnectError,
    CopycatError,
    IndeterminateError,
    NotYetSupportedError,
    RetryableError,
    SessionError,
    StorageError,
    TooLargeError,
    TransportError,
    UnknownResourceError,
)
from copycat.plugins import PATIENCE_SECONDS, Location, Parts, in_time
from copycat.util.loop_thread import Mailbox

_log = logging.getLogger(__name__)

SCHEME: Final = "copycat://"
SETTING: Final = "broker_url"

ATTEMPTS: Final = 20
"""How often a message is delivered to workers that die with it, as with RabbitMQ."""

LEVELS_MAX: Final = 4
"""So many queues stand for the priorities of one that was declared with `max_priority`: a worker looks into each."""

UNCONFIRMED: Final = 30.0
"""Seconds for a message to be stored whose sender does not wait."""
UNCONFIRMED_MAX: Final = 128 << 10
"""The sender of a longer body always waits: it may need parts, or be too large."""
RETRYING_SECONDS: Final = 60.0
"""So long after a message is done, its queue leaves out a copy that kombu sends because it got no answer."""

BINDINGS: Final = "celery/bindings"
TYPES: Final = "celery/exchanges"
READERS: Final = "celery/readers"
ANSWERS: Final = "celery/answers"
PARTS: Final = "celery/parts"
ASIDE: Final = "celery/aside"
ASIDE_SECONDS: Final = 30 * 86400.0
"""So long the workers know which messages that were set aside they have told of."""
BOX_MAX: Final = 10_000
"""Messages that a box keeps for a process which does not read them; older ones go."""

OF_ONE_PROCESS: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\.pidbox$")
"""How kombu and Celery name a queue that only one process reads: for replies, events, broadcasts, remote control."""

Arrived = tuple[Any, str, Message]
"""A channel, the name of a queue, and a message of it."""

Binding = tuple[str, str, str]
"""An exchange, a queue, and a routing key."""


PartMap = collections.DistributedMap[str, bytes]


class TooLargeToStoreError(TooLargeError, EncodeError):
    """Arguments or a result are too large. Celery ends a task as FAILURE that meets an EncodeError when it is done."""


@contextmanager
def refusing(what: str) -> Iterator[None]:
    """Raise TooLargeToStoreError for what is too large."""
    try:
        yield
    except TooLargeError as error:
        raise TooLargeToStoreError(
            f"{what}: {error}", size_bytes=error.size_bytes, limit_bytes=error.limit_bytes, outcome=error.outcome
        ) from None


def parts_path(path: str) -> str:
    """The map with the large values of the resource at a path."""
    return PARTS + path.removeprefix("celery")


class Name(str):
    """The name of a message that this process sends. What it has received, and sends on, has a text."""

    __slots__ = ()


class QoS(virtual.QoS):
    """The limit of a channel. What it has not acknowledged is in its Consumer."""

    def append(self, message: Any, delivery_tag: str) -> None:
        """Nothing to remember: the queue holds it."""

    def ack(self, delivery_tag: str) -> None:
        """The message is done."""
        self.channel.settle(delivery_tag, Settled.DONE)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """The message is done, or returns to its place."""
        self.channel.settle(delivery_tag, Settled.REFUSED if requeue else Settled.DONE)

    def restore_unacked_once(self, stderr: Any = None) -> None:
        """Nothing to restore: what a process holds returns when it ends."""
        self._on_collect.cancel()


class CopycatChannel(virtual.Channel):
    """A channel of kombu.

    Of `broker_transport_options`: socket_timeout: the seconds that senders wait for a cluster which is away.
    confirm_publish: whether sending waits until the message is on disk. delay_eta:
    whether tasks for later wait in the queue, not in workers. attempts: how often a message is delivered to workers
    that die with it, before it is set aside.
    """

    QoS = QoS
    supports_fanout = True
    body_encoding = None
    from_transport_options = (*virtual.Channel.from_transport_options, "confirm_publish", "delay_eta", "attempts")
    confirm_publish = True
    delay_eta = True
    attempts = ATTEMPTS

    def __init__(self, connection: "CopycatTransport", **options: Any) -> None:
        super().__init__(connection, **options)
        self._place = connection.place
        self._workplace = connection.workplace
        self._arrive = connection.arrive
        self._consumer: Consumer | None = None
        self._pool = Pool(None)
        self._loop = connection.place.loop

    # -- queues --------------------------------------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> dict[str, Any]:
        """Name arguments as RabbitMQ does."""
        prepared: dict[str, Any] = to_rabbitmq_queue_arguments(arguments, **options)
        return prepared

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Declare a queue; passive: only ask how many messages it has. Raises ChannelError if there is none then."""
        if passive and queue and self._has_queue(queue):
            return queue_declare_ok_t(queue, self._size(queue), 0)
        return super().queue_declare(queue, passive, **options)

    def _has_queue(self, queue: str, **options: Any) -> bool:
        return queue in self._exchanges.boxes or self._exchanges.is_bound(queue) or bool(self._found_paths(queue))

    def _found_paths(self, queue: str) -> list[str]:
        """The resources of a queue that are there, whichever process has declared it."""
        paths = [self._path(queue, level) for level in range(LEVELS_MAX)]
        return [path for path in paths if self._place.copycat.exists(path, timeout=self._place.seconds)]

    def _new_queue(self, queue: str, **options: Any) -> None:
        is_transient = bool(options.get("exclusive") or options.get("auto_delete"))
        if is_transient and OF_ONE_PROCESS.search(queue):
            self._exchanges.open_box(queue)
        else:
            if is_transient:
                self.connection.transient.add(queue)
            arguments = options.get("arguments") or {}
            lifetime_ms = arguments.get("x-message-ttl")
            self.connection.lifetimes[queue] = None if lifetime_ms is None else int(lifetime_ms) / 1000
            self.connection.priorities[queue] = max(0, int(arguments.get("x-max-priority") or 0))

    def _paths(self, queue: str) -> list[str]:
        """The resources that hold the messages of a queue, the most urgent first."""
        levels = min(self.connection.priorities.get(queue, 0) + 1, LEVELS_MAX)
        return [self._path(queue, level) for level in reversed(range(levels))]

    def _path_for(self, queue: str, message: Message) -> str:
        """The resource for a message of this priority: higher numbers are more urgent, as in RabbitMQ; none is 0."""
        highest = self.connection.priorities.get(queue, 0)
        priority = min(max(0, int(message["properties"].get("priority") or 0)), highest)
        return self._path(queue, priority * min(highest + 1, LEVELS_MAX) // (highest + 1))

    def _path(self, queue: str, level: int) -> str:
        return f"celery/priority/{level}/{queue}" if level else f"celery/queue/{queue}"

    def basic_publish(self, message: Message, exchange: str, routing_key: str, **options: Any) -> Any:
        """Send a message. When kombu had to try again to declare its queue, it has closed this channel, and uses it
        all the same: an error has it send by its new one."""
        if self.closed:
            raise ConnectError("the channel was closed after an error: send it again")
        return super().basic_publish(message, exchange, routing_key, **options)

    def _put(self, queue: str, message: Message, **options: Any) -> None:
        name = str(message["properties"]["delivery_tag"])  # a plain text from here on
        message = {**message, "properties": {**message["properties"], "delivery_tag": name}}
        if queue not in self.connection.lifetimes and self._is_for_box(queue, message):
            return
        delay = self._delay(message) if self.delay_eta else 0.0
        lifetime = self.connection.lifetimes.get(queue)
        is_revoked = (message.get("headers") or {}).get("expires")  # by a worker, for those who wait for the task
        if (expiration := message["properties"].get("expiration")) and not is_revoked:
            lifetime = min(int(expiration) / 1000, lifetime or float("inf"))
        if lifetime is not None:
            lifetime += delay  # it counts from when a worker may take it
        put = {"delay": delay, "ttl": lifetime}
        path = self._path_for(queue, message)
        if not self.confirm_publish and len(message["body"] or "") <= UNCONFIRMED_MAX:
            self._with_queue(path, lambda found: self._loop.start(found.with_timeout(UNCONFIRMED).put, message, **put))
            return
        once = {"id": name, "keep_id": RETRYING_SECONDS}
        try:
            self._store(path, message, **put, **once)
        except NotYetSupportedError:
            self._store(path, message, **put)

    def _is_for_box(self, queue: str, message: Message) -> bool:
        """Send a message to the box of this name. Returns whether there is one, or was: its process may have gone."""
        try:
            if self._exchanges.answer(queue, message):
                return True
        except TooLargeError:
            if OF_ONE_PROCESS.search(queue) and not self._found_paths(queue):
                with refusing("a reply or a broadcast"):
                    raise
        return bool(OF_ONE_PROCESS.search(queue)) and not self._found_paths(queue)

    def _store(self, path: str, message: Message, **options: Any) -> None:
        """Put a message into a queue: as it is, or with its body in parts."""
        with suppress(TooLargeError):
            self._with_queue(path, lambda found: self._loop.call(found.put, message, **options))
            return
        rest = {**message, "body": None}

        def split(queue: Queue, entries: PartMap) -> None:
            def refer(name: str) -> Any:
                item: Item = name, rest
                return queue.put(item, **options)

            self._loop.wait(Parts(self._loop, entries).write, message["body"] or b"", refer, ttl=options["ttl"])

        with refusing(f"a message for {path!r}"):
            self._with_queue(path, lambda queue: self._with(parts_path(path), PartMap, partial(split, queue)))

    def _inplace_augment_message(self, message: Message, exchange: str, routing_key: str) -> None:
        """Name a message. When kombu sends it again after an error, it keeps its name, by which queues know it."""
        given = message["properties"].get("delivery_tag")
        super()._inplace_augment_message(message, exchange, routing_key)
        name = given if isinstance(given, Name) else Name(message["properties"]["delivery_tag"])
        message["properties"]["delivery_tag"] = name

    def _delay(self, message: Message) -> float:
        """Seconds until the task is due."""
        eta = (message.get("headers") or {}).get("eta")
        if not eta:
            return 0.0
        due = datetime.fromisoformat(eta)
        return max(0.0, ((due if due.tzinfo else due.replace(tzinfo=UTC)) - datetime.now(UTC)).total_seconds())

    def _get(self, queue: str, timeout: float | None = None) -> Message:
        if (box := self._exchanges.boxes.get(queue)) is not None:
            message = box.get()
        else:
            message = next(filter(None, map(self._get_at, self._paths(queue))), None)
        if message is None:
            raise Empty
        return message

    def _get_at(self, path: str) -> Message | None:
        found: Message | None = self._with_queue(path, lambda queue: self._loop.wait(self._consuming().get, queue))
        return found

    def _size(self, queue: str) -> int:
        if (box := self._exchanges.boxes.get(queue)) is not None:
            return len(box)
        paths = self._paths(queue) if queue in self.connection.priorities else self._found_paths(queue)
        return sum(self._with_queue(path, lambda found: self._loop.call(found.size)) for path in paths)

    def _purge(self, queue: str) -> int:
        if (box := self._exchanges.boxes.get(queue)) is not None:
            return box.clear()
        return sum(self._with_queue(path, partial(self._loop.wait, self._clear)) for path in self._paths(queue))

    async def _clear(self, queue: Queue) -> int:
        """Remove the messages that wait, and all large bodies but those set aside. Workers have read theirs."""
        gone = await queue.clear()
        if (entries := await self._part_map(queue.path)) is not None:
            names = {Parts.name_of(key) async for key in entries.keys(None)}
            async for dead in queue.dead():
                if isinstance(dead.item, tuple):
                    names.discard(dead.item[0])
            for name in filter(None, names):
                await Parts(self._loop, entries).remove(name)
        return gone

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any) -> None:
        """Delete a queue, its messages, and its bindings."""
        if if_empty and self._size(queue):
            return
        self.state.queue_bindings_delete(queue)
        self._exchanges.unbind(queue)
        if queue in self._exchanges.boxes:
            self._exchanges.close_box(queue)
        else:
            for path in self._paths(queue):
                for each, kind in ((path, Queue), (parts_path(path), PartMap)):
                    self._place.copycat.delete(each, timeout=self._place.seconds)
                    self._place.forget(each, kind)

    def _with_queue(self, path: str, call: Callable[[Queue], Any]) -> Any:
        return self._with(path, Queue, call)

    def _with(self, path: str, resource: Any, call: Callable[[Any], Any]) -> Any:
        """Call this with what is there, which is created if need be."""
        try:
            return call(self._place.handle(path, resource))
        except UnknownResourceError:  # another process has deleted it
            self._place.forget(path, resource)
            return call(self._place.handle(path, resource))

    async def _part_map(self, path: str) -> PartMap | None:
        """The map with the large bodies of the queue at a path, if it ever had one."""
        try:
            return await self._loop.copycat.get(parts_path(path), PartMap)
        except UnknownResourceError:
            return None

    async def _parts(self, path: str) -> Parts | None:
        entries = await self._part_map(path)
        return None if entries is None else Parts(self._loop, entries)

    # -- exchanges -----------------------------------------------------------------------------------------------------

    @property
    def _exchanges(self) -> "Exchanges":
        return self._place.once(Exchanges)

    def exchange_declare(
        self, exchange: str | None = None, type: str = "direct", *arguments: Any, **options: Any
    ) -> None:
        """Declare an exchange: all processes learn its type."""
        super().exchange_declare(exchange, type, *arguments, **options)
        if exchange and type not in (None, "direct"):
            self._exchanges.set_type(exchange, type)

    def typeof(self, exchange: str, default: str = "direct") -> Any:
        """The type of an exchange, also if another process has declared it."""
        is_known = exchange in self.state.exchanges
        return super().typeof(exchange, default if is_known else self._exchanges.type_of(exchange) or default)

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str, queue: str) -> None:
        self._exchanges.bind(exchange, queue, routing_key or "", is_transient=queue in self._exchanges.boxes)

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **options: Any
    ) -> None:
        """Send to this queue no more."""
        super().queue_unbind(queue, exchange, routing_key, arguments, **options)
        self._exchanges.unbind(queue, exchange, routing_key or "")

    def get_table(self, exchange: str) -> list[tuple[str, str | None, str]]:
        """The bindings of an exchange, as its type has them."""
        prepare = self.typeof(exchange).prepare_bind
        return [prepare(queue, exchange, key, None) for queue, key in self._exchanges.table(exchange)]

    def _lookup(self, exchange: str, routing_key: str, default: str | None = None) -> list[str]:
        if exchange and self.typeof(exchange).type == "direct":  # to one queue, which may have been bound just now
            table = self._exchanges.table(exchange)
            if all(key != routing_key for _, key in table):
                self._exchanges.table(exchange, is_fresh=True)
        found: list[str] = super()._lookup(exchange, routing_key, default)
        return found

    def _put_fanout(self, exchange: str, message: Message, routing_key: str, **options: Any) -> None:
        for queue, _ in self._exchanges.table(exchange):
            self._put(queue, message)

    # -- consumers -----------------------------------------------------------------------------------------------------

    def _consuming(self) -> Consumer:
        """The consumer that holds messages for this channel. Called on the loop."""
        if self._consumer is None:
            self._consumer = Consumer(
                self._on_message,
                self.connection.fail,
                attempts=self.attempts,
                room=lambda: self._pool.room,
                is_first=self._is_first_to_tell,
                parts=self._parts,
                lose=self._lose,
            )
        return self._consumer

    async def _is_first_to_tell(self, path: str, id: int) -> bool:
        told: Any = await self._loop.copycat.create(ASIDE, collections.DistributedMap[tuple[str, int], bool])
        return await told.put_if_absent((path, id), True, ttl=ASIDE_SECONDS) is None

    def _on_message(self, queue: str, message: Message) -> None:
        self._arrive(self, queue, message)

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        """Hold so many messages at once; 0: as many as is sensible."""
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        self._loop.tell(lambda: self._consuming().set_limit(prefetch_count))

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], Any], consumer_tag: str, **options: Any
    ) -> None:
        """Have `callback` called with the messages of a queue."""

        def deliver(raw: Message) -> Any:
            message = self.Message(raw, channel=self)
            if no_ack:
                self.basic_ack(message.delivery_tag)
            return callback(message)

        self._tag_to_queue[consumer_tag] = queue
        self._consumers.add(consumer_tag)
        self.connection._callbacks[queue] = deliver
        self._pool = Pool(callback)
        if (box := self._exchanges.boxes.get(queue)) is not None:
            box.consume(lambda message: self._on_message(queue, message))
        else:
            if queue in self.connection.transient:
                self._exchanges.enter(queue, self._reader(consumer_tag))
            found = [self._workplace.handle(path, Queue) for path in self._paths(queue)]
            if self._pool.is_of_worker:
                self._loop.tell(lambda: self._consuming().watch(self._set_aside))
            self._loop.tell(lambda: self._consuming().consume(queue, found))

    def _reader(self, consumer_tag: str) -> str:
        """The name of a consumer that no other process has."""
        return f"{self._exchanges.id}/{self.channel_id}/{consumer_tag}"

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:
        """The next message of a queue, or None. no_ack: it is done at once."""
        message = super().basic_get(queue, no_ack, **options)
        if message is not None and no_ack:
            self.basic_ack(message.delivery_tag)
        return message

    def basic_cancel(self, consumer_tag: str) -> None:
        """Take no more messages for this consumer. What it has stays its own."""
        if consumer_tag not in self._consumers:
            return
        self._consumers.remove(consumer_tag)
        queue = self._tag_to_queue.pop(consumer_tag)
        self.connection._callbacks.pop(queue, None)
        if queue in self._exchanges.boxes:
            self.queue_delete(queue)  # as RabbitMQ does with the queues of a connection
            return
        if (consumer := self._consumer) is not None:
            self._loop.tell(lambda: consumer.cancel(queue))
        if queue in self.connection.transient and self._exchanges.leave(queue, self._reader(consumer_tag)):
            self.queue_delete(queue)  # it was the last one

    def _set_aside(self, path: str, message: Message, attempts: int) -> None:
        """Tell of a message at which workers died each time, and those who wait for its task."""
        _log.error(
            "task %s was set aside after %d attempts, because its workers died with it: it is in %s",
            (message.get("headers") or {}).get("id"),
            attempts,
            path,
        )
        why = WorkerLostError(f"its workers died with it, {attempts} times")
        self._pool.fail(self.Message(message, channel=self), why)

    def _lose(self, message: Message) -> None:
        """Tell of a message whose large body has gone, and those who wait for its task."""
        why = DecodeError("its large arguments are gone: its queue was purged, or it was set aside for 30 days")
        _log.error("task %s is left out: %s", (message.get("headers") or {}).get("id"), why)
        if self._pool.is_of_worker:
            self._pool.fail(self.Message(message, channel=self), why)

    def settle(self, delivery_tag: str, settled: Settled) -> None:
        """A message was dealt with. Nothing happens if it has gone to another worker."""
        if (consumer := self._consumer) is not None:
            self._loop.tell(lambda: consumer.settle(delivery_tag, settled))

    def close(self) -> None:
        """Return what was not acknowledged. A child process closes what it inherited, and its parent goes on."""
        if self._loop.is_inherited:
            return
        super().close()
        if (consumer := self._consumer) is not None:
            self._consumer = None
            with suppress(CopycatError):  # it was closed first, and has returned all that
                self._loop.wait(consumer.close)


class CopycatTransport(virtual.Transport):
    """A connection of kombu."""

    Channel = CopycatChannel
    can_parse_url = True
    driver_type = "copycat"
    driver_name = "copycat"
    connection_errors = (
        *virtual.Transport.connection_errors,
        *(IndeterminateError, RetryableError, SessionError, StorageError, TransportError),
    )
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        _keep_urls_whole(client)
        how = client.transport_options.get("open")
        if prefix := client.transport_options.get("global_keyprefix"):
            _tell_of_prefix(prefix)
        patience = client.transport_options.get("socket_timeout", PATIENCE_SECONDS)
        self.place = Location(client.hostname, how, setting=SETTING, patience=patience)
        self.workplace = Location(client.hostname, how, setting=SETTING)  # for consumers, which have time
        self.lifetimes: dict[str, float | None] = {}  # of the messages of each queue that was declared, in seconds
        self.priorities: dict[str, int] = {}  # the highest of each
        self.transient: set[str] = set()  # those that go with their last reader
        self._arrived: Mailbox[Arrived | CopycatError] = Mailbox()
        self._bell: tuple[int, int] | None = None  # a pipe

    def driver_version(self) -> str:
        """The version of Copycat."""
        return __version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """The URL as it was given, for logs: there is no password in it."""
        return uri

    # -- what arrives, on any thread -----------------------------------------------------------------------------------

    def arrive(self, channel: Any, queue: str, message: Message) -> None:
        """A message has come for a consumer."""
        self._arrived.put((channel, queue, message))
        self._ring()

    def fail(self, error: CopycatError) -> None:
        """A consumer has ended."""
        self._arrived.put(error)
        self._ring()

    def _ring(self) -> None:
        if (bell := self._bell) is not None:
            with suppress(BlockingIOError, OSError):  # it rings already, or the connection is closed
                os.write(bell[1], b"!")

    # -- and is delivered, on the worker's -----------------------------------------------------------------------------

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Wait for a message, and deliver it."""
        try:
            self._hand_over(self._arrived.get(timeout=timeout))
        except Empty:
            raise socket.timeout from None  # noqa: UP041  # as kombu has it

    def _hand_over(self, arrived: Arrived | CopycatError) -> None:
        if isinstance(arrived, CopycatError):
            raise ConnectError(f"no more messages: {arrived}") from arrived
        channel, queue, message = arrived
        callback = self._callbacks.get(queue)
        if callback is None:  # its consumer was cancelled just now
            channel.settle(message["properties"]["delivery_tag"], Settled.RETURNED)
        else:
            callback(message)

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Deliver what arrives from now on on this loop of kombu's."""
        if self._bell is None:
            self._bell = os.pipe()
            for end in self._bell:
                os.set_blocking(end, False)
        loop.add_reader(self._bell[0], self._on_bell)
        self._ring()  # for what has arrived already

    def _on_bell(self) -> None:
        """Deliver one message. Celery acknowledges a task in the next turn of its loop, and some pools have done it by
        now: were all delivered at once, those of a worker that is killed meanwhile would all be done again."""
        if self._bell is not None:
            with suppress(BlockingIOError):
                os.read(self._bell[0], 65536)
        if not self._arrived.empty():
            try:
                self._hand_over(self._arrived.get())
            finally:
                if not self._arrived.empty():
                    self._ring()

    def close_connection(self, connection: Any) -> None:
        """Close all channels."""
        super().close_connection(connection)
        bell, self._bell = self._bell, None
        for end in bell or ():
            os.close(end)


@cache
def _tell_of_prefix(prefix: str) -> None:
    """Warn once in each process. It cannot become the namespace: tasks that wait without one would never be done."""
    _log.warning(
        "global_keyprefix does not keep the tasks of applications apart in Copycat: in broker_transport_options, write "
        '"open": {"namespace": "%s"}',
        prefix.strip(":/"),
    )


def _keep_urls_whole(client: Any) -> None:
    """Take the scheme off the URLs of a list, and put it back on the one in use.

    When kombu switches to the next one, it takes a URL apart, and fails at several servers. A name without a scheme it
    leaves as it is, and uses the transport of the first.
    """
    client.hostname = SCHEME + (client.hostname or "").removeprefix(SCHEME)
    if any(url.startswith(SCHEME) for url in client.alt):
        if rest := [url for url in client.alt if "://" not in url]:
            raise ConfigurationError(
                f"{SETTING}: {rest[0]!r} follows a ; which parts URLs: write {SCHEME + rest[0]!r} if it is one, or %3B "
                "for a ; in the name of a directory"
            )
        client.alt = [url.removeprefix(SCHEME) for url in client.alt]
        client.cycle = client.failover_strategy(client.alt)
        next(client.cycle)  # which is in use


# -- exchanges ---------------------------------------------------------------------------------------------------------


class Exchanges:
    """The bindings of all queues, in a live copy, and the boxes of this process."""

    def __init__(self, place: Location) -> None:
        self._place = place
        self._copy = self._bindings.mirror().__enter__()
        self._known_types = self._types.mirror().__enter__()
        self.id = uuid4().hex
        self.boxes: dict[str, Box] = {}  # by queue

    @property
    def _bindings(self) -> DistributedMap[Binding, bool]:
        """The map of whether the queue of a binding is a box."""
        return self._place.handle(BINDINGS, DistributedMap[Binding, bool])

    @property
    def _answers(self) -> DistributedTopic[Message]:
        return self._place.handle(ANSWERS, DistributedTopic[Message])

    @property
    def _types(self) -> DistributedMap[str, str]:
        """The types of exchanges that are not direct."""
        return self._place.handle(TYPES, DistributedMap[str, str])

    @property
    def _readers(self) -> DistributedMap[tuple[str, str], bool]:
        """The consumers of queues that go with the last of them."""
        return self._place.handle(READERS, DistributedMap[tuple[str, str], bool])

    def set_type(self, exchange: str, type: str) -> None:
        """All processes send to this exchange by its type."""
        if self._known_types.get(exchange) != type:
            self._types.put(exchange, type)
            self._known_types.reached()

    def type_of(self, exchange: str) -> str | None:
        """The type of an exchange that is not direct."""
        return self._known_types.get(exchange)

    def enter(self, queue: str, reader: str) -> None:
        """A consumer reads a queue, as long as this process lives."""
        self._readers.put((queue, reader), True, mode=PersistenceMode.EPHEMERAL)

    def leave(self, queue: str, reader: str) -> bool:
        """Let a consumer read that no more. The result is whether no other does."""
        self._readers.remove((queue, reader))
        others = self._readers.keys()
        return all(each != queue for each, _ in others)

    def is_bound(self, queue: str) -> bool:
        """Whether an exchange sends to a queue."""
        return any(each == queue for _, each, _ in self._copy)

    def bind(self, exchange: str, queue: str, routing_key: str, *, is_transient: bool) -> None:
        """Send to this queue, too. is_transient: only as long as this process lives."""
        mode = PersistenceMode.EPHEMERAL if is_transient else PersistenceMode.PERSISTENT
        key = exchange, queue, routing_key
        if is_transient or key not in self._copy:  # what another process bound may go with that
            self._bindings.put(key, queue in self.boxes, mode=mode)
            self._copy.reached()

    def unbind(self, queue: str, exchange: str | None = None, routing_key: str | None = None) -> None:
        """Send there no more; without an exchange: from nowhere."""
        bound = [each for each in self._copy if each[1] == queue]
        ended = [each for each in bound if exchange in (None, each[0]) and routing_key in (None, each[2])]
        for each in ended:
            self._bindings.remove(each)
        if ended:
            self._copy.reached()

    def table(self, exchange: str, *, is_fresh: bool = False) -> list[tuple[str, str]]:
        """The queues bound to an exchange, and their routing keys. is_fresh: with what was bound just now."""
        if is_fresh:
            self._copy.reached()
        return [(queue, key) for each, queue, key in self._copy if each == exchange]

    def is_box(self, exchange: str, queue: str) -> bool:
        """Whether a queue that is bound there belongs to one process."""
        return any(is_box for key, is_box in self._copy.items() if key[:2] == (exchange, queue))

    def answer(self, queue: str, message: Message) -> int:
        """Put a message into a box, wherever it is. The result is 0 if there is none."""
        return self._answers.publish(message, key=queue)

    def open_box(self, queue: str) -> None:
        """Hear what is sent to a queue of this process, from now on."""
        if queue not in self.boxes:
            answers = self._place.handle(ANSWERS, coordination.DistributedTopic[Message])
            box = self.boxes[queue] = Box()
            try:
                listener = self._place.loop.wait(in_time, answers, answers.on_message, box.hear, key=queue)
            except CopycatError:
                del self.boxes[queue]
                raise
            box.close = lambda: self._place.loop.tell(listener.close)

    def close_box(self, queue: str) -> None:
        """The queue is gone."""
        if (box := self.boxes.pop(queue, None)) is not None:
            box.close()


class Box:
    """The messages of a queue that belongs to this process. `arrive` is called with each, once there is a consumer."""

    def __init__(self) -> None:
        self._messages: deque[tuple[float, Message]] = deque(maxlen=BOX_MAX)  # each with the time at which it goes
        self.arrive: Callable[[Message], object] | None = None
        self.close: Callable[[], object] = lambda: None

    def hear(self, message: Message) -> None:
        """A message has come."""
        lifetime_ms = message["properties"].get("expiration")
        self._messages.append((monotonic() + int(lifetime_ms) / 1000 if lifetime_ms else inf, message))
        self._pass_on()

    def __len__(self) -> int:
        """The number of messages that wait."""
        return len(self._messages)

    def get(self) -> Message | None:
        """The oldest message that waits, or None."""
        while self._messages:
            with suppress(IndexError):  # another thread was faster
                until, message = self._messages.popleft()
                if monotonic() < until:
                    return message
        return None

    def clear(self) -> int:
        """Drop what waits. The result is how many messages that were."""
        gone = len(self._messages)
        self._messages.clear()
        return gone

    def consume(self, arrive: Callable[[Message], object] | None) -> None:
        """Call this with what is there and what comes; None: keep it."""
        self.arrive = arrive
        self._pass_on()

    def _pass_on(self) -> None:
        """Any thread may do that, and two at once."""
        while (arrive := self.arrive) is not None and (message := self.get()) is not None:
            arrive(message)

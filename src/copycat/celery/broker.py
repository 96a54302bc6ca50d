"""Celery's broker: a transport of kombu on Copycat's queues.

Calls of kombu come from any thread, and wait. What a worker consumes arrives on the loop of the Copycat. It reaches the
worker's thread through a queue, with a bell that the event loop of kombu hears.
"""

import logging
import os
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from queue import Empty
from typing import Any, Final

from billiard.exceptions import WorkerLostError
from kombu.exceptions import DecodeError, EncodeError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.transport.virtual.base import queue_declare_ok_t
from kombu.utils.scheduling import cycle_by_name

from copycat import __version__, collections
from copycat.celery.consumer import PARTING_SECONDS, UNLIMITED, Consumer, Pool, Settled
from copycat.celery.messages import Message as Payload
from copycat.celery.messages import ReceivedMessage, delay_of, to_stored
from copycat.celery.queues import Declaration, PartMap, Queue, Queues, parts_path
from copycat.celery.role import is_worker_or_beat
from copycat.celery.routing import Box, Exchanges
from copycat.errors import (
    ConfigurationError,
    ConnectError,
    CopycatError,
    IndeterminateError,
    RetryableError,
    SessionError,
    StorageError,
    TooLargeError,
    TransportError,
)
from copycat.plugins import PATIENCE_SECONDS, TROUBLE, Location, key_text
from copycat.util.clock import monotonic
from copycat.util.loop_thread import Mailbox

__all__ = ["SCHEME", "CopycatChannel", "CopycatTransport", "PartMap", "TooLargeToStoreError", "parts_path", "refusing"]

_log = logging.getLogger(__name__)

SCHEME: Final = "copycat://"
SETTING: Final = "broker_url"

ATTEMPTS: Final = 20
"""How often a message is delivered to workers that die with it, as with RabbitMQ."""
TRANSIENT: Final = 1
"""The `delivery_mode` of events and of remote control."""
STATUS_EVENTS: Final = ("worker.heartbeat", "worker.offline")
"""The routing keys of events that do not wait through an outage: the worker could not shut down meanwhile."""

ASIDE: Final = "celery/aside"
ASIDE_SECONDS: Final = 30 * 86400.0
"""So long the workers know which messages that were set aside they have told of."""

OF_ONE_PROCESS: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\.pidbox$")
"""How kombu and Celery name a queue that only one process reads: for replies, events, broadcasts, remote control."""

Arrived = tuple[Any, str, Payload, Box | None]
"""A channel, the name of a queue, a message of it, and its box if the queue is one."""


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


def _text(name: Any) -> str:
    """Return the name of a queue or exchange, or a routing key, as a plain `str`. None is the empty name."""
    return "" if name is None else key_text(name)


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

    def restore_unacked(self) -> None:
        """Requeue every message that was delivered and is not acknowledged."""
        self.channel.requeue_all()

    def restore_unacked_once(self, stderr: Any = None) -> None:
        """Nothing to restore: what a process holds returns when it ends."""
        self._on_collect.cancel()


class CopycatChannel(virtual.Channel):
    """A channel of kombu.

    Its methods convert names to plain `str`, because applications also pass enums and other subclasses.
    docs/how-to/use-celery.md describes the `broker_transport_options`.
    """

    Message = ReceivedMessage
    QoS = QoS
    supports_fanout = True
    body_encoding = None
    from_transport_options = (
        *virtual.Channel.from_transport_options,
        *("confirm_publish", "delay_eta", "attempts", "queue_order_strategy"),
    )
    confirm_publish = True
    delay_eta = True
    attempts = ATTEMPTS
    queue_order_strategy: str | None = None

    def __init__(self, connection: "CopycatTransport", **options: Any) -> None:
        super().__init__(connection, **options)
        self._loop = connection.place.loop
        self._transport = connection  # kombu resets `connection` when it closes the channel
        self._queues = Queues(lambda: connection.place, connection.declared)
        self._consumer: Consumer | None = None
        self._pool = Pool(None)
        self._limit = 0  # of the consumer
        self._is_paused = False  # whether the consumer has queues from which it does not take yet
        self._from_boxes: dict[str, tuple[Box, Payload]] = {}  # delivered and not settled, by delivery tag

    # -- queues --------------------------------------------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> dict[str, Any]:
        """Name arguments as RabbitMQ does."""
        prepared: dict[str, Any] = to_rabbitmq_queue_arguments(arguments, **options)
        return prepared

    def queue_declare(self, queue: str | None = None, passive: bool = False, **options: Any) -> Any:
        """Declare a queue;

        Args:
            passive: only ask how many messages it has. Raises ChannelError if there is none then.
        """
        queue = _text(queue)
        if passive and queue and self._has_queue(queue):
            return queue_declare_ok_t(queue, self._size(queue), 0)
        return super().queue_declare(queue, passive, **options)

    def _has_queue(self, queue: str, **options: Any) -> bool:
        return queue in self._exchanges.boxes or self._exchanges.is_bound(queue) or bool(self._queues.paths(queue))

    def _new_queue(self, queue: str, **options: Any) -> None:
        is_transient = bool(options.get("exclusive") or options.get("auto_delete"))
        if is_transient and OF_ONE_PROCESS.search(queue):
            self._exchanges.open_box(queue)
        else:
            if is_transient:
                self._transport.transient.add(queue)
            arguments = options.get("arguments") or {}
            ttl_ms = arguments.get("x-message-ttl")
            # A declaration without arguments keeps the earlier ones, because kombu's senders declare a queue only once.
            earlier = self._transport.declared.get(queue, Declaration())
            self._transport.declared[queue] = Declaration(
                max_priority=max(0, int(arguments.get("x-max-priority") or earlier.max_priority)),
                message_ttl=earlier.message_ttl if ttl_ms is None else int(ttl_ms) / 1000,
            )

    def _size(self, queue: str) -> int:
        box = self._exchanges.boxes.get(queue)
        return self._queues.size(queue) if box is None else len(box)

    def _purge(self, queue: str) -> int:
        queue = _text(queue)
        box = self._exchanges.boxes.get(queue)
        return self._queues.purge(queue) if box is None else box.clear()

    def queue_delete(self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any) -> None:
        """Delete a queue, its messages, and its bindings."""
        queue = _text(queue)
        if if_empty and self._size(queue):
            return
        self.state.queue_bindings_delete(queue)
        self._exchanges.unbind(queue)
        if queue in self._exchanges.boxes:
            self._exchanges.close_box(queue)
        else:
            self._queues.delete(queue)

    # -- sending -------------------------------------------------------------------------------------------------------

    def basic_publish(self, message: Payload, exchange: str, routing_key: str, **options: Any) -> Any:
        """Send a message. When kombu had to try again to declare its queue, it has closed this channel, and uses it
        all the same: an error has it send by its new one."""
        if self.closed:
            raise ConnectError("the channel was closed after an error: send it again")
        properties = message["properties"]
        if exchange and self.confirm_publish and properties.get("delivery_mode") != TRANSIENT:
            self._exchanges.refresh(with_type=exchange not in self.state.exchanges)
        result = super().basic_publish(message, _text(exchange), _text(routing_key), **options)
        properties["delivery_tag"] = str(properties["delivery_tag"])  # to publish it again is no longer a retry
        return result

    def _inplace_augment_message(self, message: Payload, exchange: str, routing_key: str) -> None:
        """Name a message. When kombu sends it again after an error, it keeps its name, by which queues know it."""
        given = message["properties"].get("delivery_tag")
        super()._inplace_augment_message(message, exchange, routing_key)
        name = given if isinstance(given, Name) else Name(message["properties"]["delivery_tag"])
        message["properties"]["delivery_tag"] = name

    def _put(self, queue: str, message: Payload, **options: Any) -> None:
        properties = {**message["properties"], "delivery_tag": str(message["properties"]["delivery_tag"])}
        message = to_stored({**message, "properties": properties}, self._loop.copycat.serializer)
        if queue not in self._transport.declared and self._is_for_box(queue, message):
            return
        delay = delay_of(message) if self.delay_eta else 0.0
        with refusing(f"a message for the queue {queue!r}"):
            self._queues.put(queue, message, delay=delay, confirm=self.confirm_publish)

    def _is_for_box(self, queue: str, message: Payload) -> bool:
        """Send a message to the box of this name. Returns whether there is one, or was: its process may have gone."""
        is_status = message["properties"].get("delivery_info", {}).get("routing_key") in STATUS_EVENTS
        exchanges = Exchanges(self._transport.fail_fast_place) if is_status else self._exchanges
        try:
            if exchanges.answer(queue, message):
                return True
        except TooLargeError:
            if OF_ONE_PROCESS.search(queue) and not self._queues.paths(queue):
                with refusing("a reply or a broadcast"):
                    raise
        return bool(OF_ONE_PROCESS.search(queue)) and not self._queues.paths(queue)

    def _put_fanout(self, exchange: str, message: Payload, routing_key: str, **options: Any) -> None:
        for queue in {queue for queue, _ in self._exchanges.table(exchange)}:
            self._put(queue, message)

    # -- exchanges -----------------------------------------------------------------------------------------------------

    @property
    def _exchanges(self) -> Exchanges:
        return Exchanges(self._transport.place)

    def exchange_declare(
        self, exchange: str | None = None, type: str = "direct", *arguments: Any, **options: Any
    ) -> None:
        """Declare an exchange: all processes learn its type."""
        exchange = _text(exchange)
        type = _text(type or "direct")
        super().exchange_declare(exchange, type, *arguments, **options)
        if exchange and type != "direct" and not options.get("passive"):
            self._exchanges.set_type(exchange, type)

    def exchange_delete(self, exchange: str, *arguments: Any, **options: Any) -> None:
        """Delete an exchange, and the empty queues that are bound to it."""
        exchange = _text(exchange)
        self._exchanges.refresh(with_type=True)
        super().exchange_delete(exchange, *arguments, **options)
        self._exchanges.set_type(exchange, None)

    def typeof(self, exchange: str, default: str = "direct") -> Any:
        """The type of an exchange, also if another process has declared it."""
        exchange = _text(exchange)
        is_known = exchange in self.state.exchanges
        return super().typeof(exchange, default if is_known else self._exchanges.type_of(exchange) or default)

    def queue_bind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **options: Any
    ) -> None:
        """Bind a queue to an exchange."""
        binding = _text(queue), _text(exchange or "amq.direct"), _text(routing_key)
        try:
            super().queue_bind(*binding, arguments, **options)
        except CopycatError:
            self.state.binding_delete(*binding)  # else kombu would skip the next attempt
            raise

    def _queue_bind(self, exchange: str, routing_key: str, pattern: str, queue: str) -> None:
        self._exchanges.bind(exchange, queue, routing_key)

    def queue_unbind(
        self, queue: str, exchange: str | None = None, routing_key: str = "", arguments: Any = None, **options: Any
    ) -> None:
        """Send to this queue no more."""
        binding = _text(queue), _text(exchange or "amq.direct"), _text(routing_key)
        self.state.binding_delete(*binding)
        self._exchanges.unbind(*binding)

    def get_table(self, exchange: str) -> list[tuple[str, str | None, str]]:
        """The bindings of an exchange, as its type has them."""
        prepare = self.typeof(exchange).prepare_bind
        return [prepare(queue, exchange, key, None) for queue, key in self._exchanges.table(exchange)]

    def _lookup(self, exchange: str, routing_key: str, default: str | None = None) -> list[str]:
        is_direct = exchange and self.typeof(exchange).type == "direct"
        if is_direct and all(key != routing_key for _, key in self._exchanges.table(exchange)):
            self._exchanges.refresh()  # the queue for a reply was bound just now
        found: list[str] = super()._lookup(exchange, routing_key, default)
        return found

    # -- consumers -----------------------------------------------------------------------------------------------------

    def _consuming(self) -> Consumer:
        """The consumer that holds messages for this channel. Called on the loop."""
        if self._consumer is None:
            self._consumer = Consumer(
                lambda queue, message: self._transport.arrive((self, queue, message, None)),
                self._transport.fail,
                attempts=self.attempts,
                room=lambda: self._pool.room,
                is_first=self._is_first_to_tell,
                parts=self._queues.parts,
                lose=self._lose,
            )
        return self._consumer

    async def _is_first_to_tell(self, path: str, id: int) -> bool:
        told: Any = await self._loop.copycat.create(ASIDE, collections.DistributedMap[tuple[str, int], bool])
        return await told.put_if_absent((path, id), True, ttl=ASIDE_SECONDS) is None

    def basic_qos(self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False) -> None:
        """Hold at most `prefetch_count` messages at once; 0: no limit."""
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        self._update_limit()

    def _update_limit(self) -> None:
        limit = self.qos.prefetch_count or (UNLIMITED if self._pool.is_of_worker else 0)
        self._loop.tell(lambda: self._consuming().set_limit(limit))
        if not self._limit:  # the consumer has taken messages one request at a time, and waits for the next
            self._is_paused = True
        self._limit = limit

    def basic_consume(
        self, queue: str, no_ack: bool, callback: Callable[[Any], Any], consumer_tag: str, **options: Any
    ) -> None:
        """Have `callback` called with the messages of a queue."""
        queue = _text(queue)

        def deliver(raw: Payload) -> Any:
            message = self.Message(raw, channel=self)
            if no_ack:
                self.basic_ack(message.delivery_tag)
            return callback(message)

        self._tag_to_queue[consumer_tag] = queue
        self._consumers.add(consumer_tag)
        self._transport._callbacks[queue] = deliver
        if not self._pool.is_of_worker:
            self._pool = Pool(callback)
        if (box := self._exchanges.boxes.get(queue)) is not None:
            box.consume(lambda message: self._transport.arrive((self, queue, message, box)))
        else:
            self._consume_stored(queue, consumer_tag)
        # kombu passes `nowait` with all queues of a consumer but the last. To begin before that would favour the first.
        if self._limit and not options.get("nowait"):
            self.request_messages()
        self._transport.ring()

    def _consume_stored(self, queue: str, consumer_tag: str) -> None:
        order = cycle_by_name(self.queue_order_strategy or self._pool.queue_order_strategy)()
        if queue in self._transport.transient:
            self._exchanges.enter(queue, self._reader(consumer_tag))
        levels = [self._transport.workplace.handle(path, Queue) for path in self._queues.paths_to_consume(queue)]
        self._update_limit()
        if self._pool.is_of_worker:
            self._loop.tell(lambda: self._consuming().watch(self._set_aside))
        self._loop.tell(lambda: self._consuming().consume(queue, levels, order))
        self._is_paused = True

    def request_messages(self) -> None:
        """Tell the consumer that the application is ready for a message."""
        if self._is_paused or (self._consumer is not None and not self._limit):
            self._is_paused = False
            self._loop.tell(lambda: self._consuming().request())

    def deliver(self, queue: str, message: Payload, box: Box | None) -> bool:
        """Pass a message that has arrived to its callback. Return False if it was cancelled or lost since."""
        tag = message["properties"]["delivery_tag"]
        callback = self._transport._callbacks.get(queue)
        if box is not None:
            if callback is None:
                return False
            self._from_boxes[tag] = box, message
        elif self._consumer is None or not self._consumer.claim(tag):
            return False
        if callback is None:  # its consumer was cancelled just now
            self.settle(tag, Settled.RETURNED)
            return False
        callback(message)
        return True

    def _reader(self, consumer_tag: str) -> str:
        """The name of a consumer that no other process has."""
        return f"{self._exchanges.id}/{self.channel_id}/{consumer_tag}"

    def _get(self, queue: str, timeout: float | None = None) -> Payload:
        if (box := self._exchanges.boxes.get(queue)) is None:
            message = next(filter(None, map(self._get_at, self._queues.paths(queue))), None)
        elif (message := box.get()) is not None:
            self._from_boxes[message["properties"]["delivery_tag"]] = box, message
        if message is None:
            raise Empty
        return message

    def _get_at(self, path: str) -> Payload | None:
        return self._queues.call(path, lambda queue: self._loop.wait(lambda: self._consuming().get(queue)))

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:
        """The next message of a queue, or None.

        Args:
            no_ack: it is done at once.
        """
        message = super().basic_get(_text(queue), no_ack, **options)
        if message is not None and no_ack:
            self.basic_ack(message.delivery_tag)
        return message

    def basic_cancel(self, consumer_tag: str) -> None:
        """Take no more messages for this consumer. What it has stays its own."""
        if consumer_tag not in self._consumers:
            return
        self._consumers.remove(consumer_tag)
        queue = self._tag_to_queue.pop(consumer_tag)
        self._transport._callbacks.pop(queue, None)
        if queue in self._exchanges.boxes:
            self._drop_box(queue)  # as RabbitMQ does with the queues of a connection
            return
        self._release(lambda consumer: consumer.cancel(queue))
        if queue in self._transport.transient and self._exchanges.leave(queue, self._reader(consumer_tag)):
            self.queue_delete(queue)  # it was the last one

    def _drop_box(self, queue: str) -> None:
        """Delete a box. A shutdown does not wait through an outage for this: the bindings end with the process."""
        self.state.queue_bindings_delete(queue)
        with suppress(*TROUBLE):
            Exchanges(self._transport.fail_fast_place).unbind(queue)
        self._exchanges.close_box(queue)

    def _set_aside(self, path: str, message: Payload, attempts: int) -> None:
        """Tell of a message at which workers died each time, and those who wait for its task."""
        _log.error(
            "task %s was set aside after %d attempts, because its workers died with it: it is in %s",
            (message.get("headers") or {}).get("id"),
            attempts,
            path,
        )
        why = WorkerLostError(f"its workers died with it, {attempts} times")
        self._pool.fail(self.Message(message, channel=self), why)

    def _lose(self, message: Payload) -> None:
        """Tell of a message whose large body has gone, and those who wait for its task."""
        why = DecodeError("its large arguments are gone: its queue was purged, or it was set aside for 30 days")
        _log.error("task %s is left out: %s", (message.get("headers") or {}).get("id"), why)
        if self._pool.is_of_worker:
            self._pool.fail(self.Message(message, channel=self), why)

    def settle(self, delivery_tag: str, settled: Settled) -> None:
        """A message was dealt with. Nothing happens if it has gone to another worker."""
        if (boxed := self._from_boxes.pop(delivery_tag, None)) is not None:
            if settled is not Settled.DONE:
                boxed[0].requeue(boxed[1])
        elif settled is not Settled.DONE:
            self._release(lambda consumer: consumer.settle(delivery_tag, settled))
        elif (consumer := self._consumer) is not None:
            self._loop.tell(lambda: consumer.settle(delivery_tag, settled))

    def requeue_all(self) -> None:
        """Requeue every message that was delivered and is not acknowledged."""
        for tag in reversed(list(self._from_boxes)):
            self.settle(tag, Settled.REFUSED)
        self._release(Consumer.requeue_delivered)

    def _release(self, release: Callable[[Consumer], object]) -> None:
        """Call a function that returns messages to their queues, and wait until others can get them.

        A worker does not wait, because its event loop has other tasks to serve.
        """
        if (consumer := self._consumer) is None:
            return
        self._loop.tell(lambda: release(consumer))
        if not self._pool.is_of_worker:
            with suppress(CopycatError):  # the Copycat is closed, and has returned them
                self._loop.wait(consumer.wait_for_returns, self._transport.place.seconds or PARTING_SECONDS)

    def close(self) -> None:
        """Return what was not acknowledged. A child process closes what it inherited, and its parent goes on."""
        if self._loop.is_inherited:
            return
        try:
            super().close()
        finally:  # in an outage, cancelling a consumer may raise
            self._from_boxes.clear()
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
        self.fail_fast_place = Location(client.hostname, how, setting=SETTING, patience=patience)
        self.workplace = Location(client.hostname, how, setting=SETTING)  # its calls wait through a restart
        self.declared: dict[str, Declaration] = {}  # by queue
        self.transient: set[str] = set()  # those that go with their last reader
        self._arrived: Mailbox[Arrived | CopycatError] = Mailbox()
        self._bell: tuple[int, int] | None = None  # a pipe

    @property
    def place(self) -> Location:
        """The location for the calls of this process: they fail fast unless it is a worker or a beat."""
        return self.workplace if is_worker_or_beat() else self.fail_fast_place

    def establish_connection(self) -> Any:
        """Connect. With a list of URLs, a worker waits through an outage only at the last, so that it tries all."""
        if self.client.hostname.removeprefix(SCHEME) in self.client.alt[:-1]:
            _ = self.fail_fast_place.loop
        return super().establish_connection()

    def driver_version(self) -> str:
        """The version of Copycat."""
        return __version__

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        """The URL as it was given, for logs: there is no password in it."""
        return uri

    # -- what arrives, on any thread -----------------------------------------------------------------------------------

    def arrive(self, arrived: Arrived) -> None:
        """A message has come for a consumer."""
        self._arrived.put(arrived)
        self.ring()

    def fail(self, error: CopycatError) -> None:
        """A consumer has ended."""
        self._arrived.put(error)
        self.ring()

    def ring(self) -> None:
        """Wake the event loop of kombu, if there is one."""
        if (bell := self._bell) is not None:
            with suppress(BlockingIOError, OSError):  # it rings already, or the connection is closed
                os.write(bell[1], b"!")

    # -- and is delivered, on the worker's -----------------------------------------------------------------------------

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Wait for a message, and deliver it."""
        deadline = None if timeout is None else monotonic() + timeout
        while True:
            self._request_messages()
            try:
                arrived = self._arrived.get(timeout=None if deadline is None else max(0.0, deadline - monotonic()))
            except Empty:
                raise socket.timeout from None  # noqa: UP041  # as kombu has it
            if self._hand_over(arrived):
                return

    def _request_messages(self) -> None:
        if self._arrived.empty():
            for channel in self.channels:
                channel.request_messages()

    def _hand_over(self, arrived: Arrived | CopycatError) -> bool:
        if isinstance(arrived, CopycatError):
            raise ConnectError(f"no more messages: {arrived}") from arrived
        channel, *rest = arrived
        return bool(channel.deliver(*rest))

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        """Deliver what arrives from now on on this loop of kombu's."""
        if self._bell is None:
            self._bell = os.pipe()
            for end in self._bell:
                os.set_blocking(end, False)
        loop.add_reader(self._bell[0], self._on_bell)
        self.ring()  # for what has arrived already

    def _on_bell(self) -> None:
        """Deliver one message. Celery acknowledges a task in the next turn of its loop, and some pools have done it by
        now: were all delivered at once, those of a worker that is killed meanwhile would all be done again."""
        if self._bell is not None:
            with suppress(BlockingIOError):
                os.read(self._bell[0], 65536)
        try:
            if not self._arrived.empty():
                self._hand_over(self._arrived.get())
        finally:
            self._request_messages()
            if not self._arrived.empty():
                self.ring()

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

"""Exchanges, bindings, and the local queues that belong to a single process.

A queue that only one process reads, such as a worker's queue for `inspect` and `control`, is not stored as a resource.
It is a *local queue*: the process that declared it listens to a topic under the queue's name, and buffers the messages
in memory. Nothing is left behind if that process is killed. All processes share one map of bindings and one map of
exchange types.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Final
from uuid import uuid4

from copycat import PersistenceMode, coordination
from copycat.blocking import DistributedMap, DistributedTopic
from copycat.celery.messages import Message
from copycat.errors import CopycatError
from copycat.plugins import Location, in_time, stored_key
from copycat.util.clock import monotonic

if TYPE_CHECKING:
    from copycat.blocking import MapMirror

BINDINGS_PATH: Final = "celery/bindings"
EXCHANGE_TYPES_PATH: Final = "celery/exchanges"
QUEUE_CONSUMERS_PATH: Final = "celery/readers"
LOCAL_QUEUE_TOPIC_PATH: Final = "celery/answers"

LOCAL_QUEUE_MESSAGES_MAX: Final = 10_000
"""The maximum number of unread messages in a local queue. Beyond it, the oldest messages are dropped."""

Binding = tuple[str, str, str]
"""The exchange, queue and routing key of a binding."""

BindingMap = DistributedMap[Binding, bool]
"""A map from each binding to whether its queue is local to one process."""
ExchangeTypeMap = DistributedMap[str, str]
"""A map from exchange name to exchange type. Direct exchanges are not listed."""
AsyncMessageTopic = coordination.DistributedTopic[Message]


class _ProcessState:
    """The state that all connections of a process share: mirrors of bindings and exchange types, and local queues."""

    def __init__(self, location: Location) -> None:
        self.bindings = location.handle(BINDINGS_PATH, BindingMap).mirror().__enter__()
        self.exchange_types = location.handle(EXCHANGE_TYPES_PATH, ExchangeTypeMap).mirror().__enter__()
        self.id = uuid4().hex
        self.local_queues = get_local_queues(location)


def get_local_queues(location: Location) -> "dict[str, LocalQueue]":
    """Return this process's local queues by name. This starts no mirror, which a full cluster would refuse."""
    return location.once(_create_local_queues)


def _create_local_queues(_location: Location) -> "dict[str, LocalQueue]":
    return {}


class Exchanges:
    """Access to the cluster-wide bindings and exchange types, and to this process's local queues.

    Calls use the timeouts of `location`.
    """

    def __init__(self, location: Location) -> None:
        self._location = location
        state = location.once(_ProcessState)
        self._bindings_mirror = state.bindings
        self._types_mirror = state.exchange_types
        self.id = state.id
        self.local_queues = state.local_queues

    @property
    def _bindings(self) -> BindingMap:
        return self._location.handle(BINDINGS_PATH, BindingMap)

    @property
    def _queue_consumers(self) -> DistributedMap[tuple[str, str], bool]:
        """The map of the active consumers of auto-delete queues, which are deleted when their last consumer leaves."""
        return self._location.handle(QUEUE_CONSUMERS_PATH, DistributedMap[tuple[str, str], bool])

    def refresh(self, *, with_type: bool = False) -> None:
        """Wait until the local mirror of the bindings is up to date. `with_type` also waits for exchange types."""
        self._wait_for_mirror(self._bindings_mirror)
        if with_type:
            self._wait_for_mirror(self._types_mirror)

    def _wait_for_mirror(self, mirror: "MapMirror[Binding, bool] | MapMirror[str, str]") -> None:
        # Pass a timeout, because the mirror's default comes from whichever connection happened to create it.
        location = self._location
        mirror.reached(
            timeout=location.seconds or location.handle(LOCAL_QUEUE_TOPIC_PATH, AsyncMessageTopic).default_timeout
        )

    def set_type(self, exchange: str, type: str | None) -> None:
        """Store the type of an exchange, so that all processes route by it. None removes the stored type."""
        if self._types_mirror.get(exchange) != type:
            types = self._location.handle(EXCHANGE_TYPES_PATH, ExchangeTypeMap)
            if type is None:
                types.remove(exchange)
            else:
                types.put(exchange, type)
            self._wait_for_mirror(self._types_mirror)

    def type_of(self, exchange: str) -> str | None:
        """Return the stored type of an exchange, or None if the exchange is direct or unknown."""
        return self._types_mirror.get(exchange)

    def register_consumer(self, queue: str, consumer_id: str) -> None:
        """Register a consumer of an auto-delete queue. The registration is removed when this process exits."""
        self._queue_consumers.put((queue, consumer_id), True, mode=PersistenceMode.EPHEMERAL)

    def unregister_consumer(self, queue: str, consumer_id: str) -> bool:
        """Unregister a consumer of an auto-delete queue, and return whether it was the queue's last consumer."""
        self._queue_consumers.remove((queue, consumer_id))
        others = self._queue_consumers.keys()
        return all(each != queue for each, _ in others)

    def is_bound(self, queue: str) -> bool:
        """Whether `queue` is bound to any exchange."""
        return any(each == queue for _, each, _ in self._bindings_mirror)

    def bind(self, exchange: str, queue: str, routing_key: str) -> None:
        """Bind a queue to an exchange. The binding of a local queue lasts only as long as this process."""
        is_local = queue in self.local_queues
        key = exchange, queue, routing_key
        # Always rewrite a local queue's binding: an existing entry may be another process's, and vanish with it.
        if is_local or key not in self._bindings_mirror:
            self._bindings.put(
                key, is_local, mode=PersistenceMode.EPHEMERAL if is_local else PersistenceMode.PERSISTENT
            )
            self.refresh()

    def unbind(self, queue: str, exchange: str | None = None, routing_key: str | None = None) -> None:
        """Unbind the queue from `exchange`, or from all exchanges if it is None."""
        if queue not in self.local_queues:
            self.refresh()  # another process may have bound it just now
        bound = [each for each in self._bindings_mirror if each[1] == queue]
        ended = [each for each in bound if exchange in (None, each[0]) and routing_key in (None, each[2])]
        for each in ended:
            self._bindings.remove(each)
        if ended:
            self.refresh()

    def bindings_of(self, exchange: str) -> list[tuple[str, str]]:
        """Return the queue name and routing key of each binding of an exchange."""
        return [(queue, key) for each, queue, key in self._bindings_mirror if each == exchange]

    def send_to_local_queue(self, queue: str, message: Message) -> int:
        """Send a message to a local queue in whichever process owns it. Return 0 if no process is listening."""
        return self._location.handle(LOCAL_QUEUE_TOPIC_PATH, DistributedTopic[Message]).publish(
            message, key=stored_key(queue)
        )

    def open_local_queue(self, queue: str) -> None:
        """Create a local queue in this process, and start listening for the messages that are sent to it."""
        if queue not in self.local_queues:
            answers = self._location.handle(LOCAL_QUEUE_TOPIC_PATH, AsyncMessageTopic)
            box = self.local_queues[queue] = LocalQueue()
            try:
                key = stored_key(queue)
                listener = self._location.loop.wait(in_time, answers, answers.on_message, box.put, key=key)
            except CopycatError:
                del self.local_queues[queue]
                raise
            box.close = lambda: self._location.loop.tell(listener.close)

    def close_local_queue(self, queue: str) -> None:
        """Remove a local queue from this process, and stop listening for its messages."""
        if (box := self.local_queues.pop(queue, None)) is not None:
            box.close()


class LocalQueue:
    """An in-memory message queue that belongs to this process, such as a worker's remote-control queue.

    Messages are buffered until a consumer sets the `on_message` callback.
    """

    def __init__(self) -> None:
        # Each message is paired with its expiry time.
        self._messages: deque[tuple[float, Message]] = deque(maxlen=LOCAL_QUEUE_MESSAGES_MAX)
        self.on_message: Callable[[Message], object] | None = None
        self.close: Callable[[], object] = lambda: None

    def put(self, message: Message) -> None:
        """Append a received message, and deliver it if there is a consumer."""
        lifetime_ms = message["properties"].get("expiration")
        self._messages.append((monotonic() + int(lifetime_ms) / 1000 if lifetime_ms else inf, message))
        self._deliver_buffered_messages()

    def requeue(self, message: Message) -> None:
        """Put a delivered message back at the front of the queue, and mark it as redelivered."""
        message["properties"]["delivery_info"]["redelivered"] = True
        self._messages.appendleft((inf, message))
        self._deliver_buffered_messages()

    def __len__(self) -> int:
        """Return the number of buffered messages."""
        return len(self._messages)

    def get(self) -> Message | None:
        """Remove and return the oldest unexpired message, or return None if there is none."""
        while self._messages:
            with suppress(IndexError):  # another thread was faster
                until, message = self._messages.popleft()
                if monotonic() < until:
                    return message
        return None

    def clear(self) -> int:
        """Discard all buffered messages, and return their number."""
        count = len(self._messages)
        self._messages.clear()
        return count

    def consume(self, on_message: Callable[[Message], object] | None) -> None:
        """Pass all buffered and future messages to `on_message`. With None, buffer messages instead."""
        self.on_message = on_message
        self._deliver_buffered_messages()

    def _deliver_buffered_messages(self) -> None:
        """Pass the buffered messages to the consumer, if any. Several threads may call this concurrently."""
        while (arrive := self.on_message) is not None and (message := self.get()) is not None:
            arrive(message)

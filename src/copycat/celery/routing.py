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
from typing import Any, Final
from uuid import uuid4

from copycat import PersistenceMode, coordination
from copycat.blocking import DistributedMap, DistributedTopic
from copycat.celery.messages import Message
from copycat.errors import CopycatError
from copycat.plugins import Location, in_time, stored_key
from copycat.util.clock import monotonic

BINDINGS: Final = "celery/bindings"
TYPES: Final = "celery/exchanges"
READERS: Final = "celery/readers"
ANSWERS: Final = "celery/answers"

BOX_MAX: Final = 10_000
"""The maximum number of unread messages in a local queue. Beyond it, the oldest messages are dropped."""

Binding = tuple[str, str, str]
"""The exchange, queue and routing key of a binding."""

BindingMap = DistributedMap[Binding, bool]
"""A map from each binding to whether its queue is local to one process."""
TypeMap = DistributedMap[str, str]
"""A map from exchange name to exchange type. Direct exchanges are not listed."""
AwaitedTopic = coordination.DistributedTopic[Message]


class _ProcessState:
    """The state that all connections of a process share: mirrors of bindings and exchange types, and local queues."""

    def __init__(self, place: Location) -> None:
        self.bindings = place.handle(BINDINGS, BindingMap).mirror().__enter__()
        self.types = place.handle(TYPES, TypeMap).mirror().__enter__()
        self.id = uuid4().hex
        self.boxes: dict[str, Box] = {}  # by queue


class Exchanges:
    """Access to the cluster-wide bindings and exchange types, and to this process's local queues.

    Calls use the timeouts of `location`.
    """

    def __init__(self, place: Location) -> None:
        self._place = place
        state = place.once(_ProcessState)
        self._copy = state.bindings
        self._known_types = state.types
        self.id = state.id
        self.boxes = state.boxes

    @property
    def _bindings(self) -> BindingMap:
        return self._place.handle(BINDINGS, BindingMap)

    @property
    def _readers(self) -> DistributedMap[tuple[str, str], bool]:
        """The map of the active consumers of auto-delete queues, which are deleted when their last consumer leaves."""
        return self._place.handle(READERS, DistributedMap[tuple[str, str], bool])

    def refresh(self, *, with_type: bool = False) -> None:
        """Wait until the local mirror of the bindings is up to date. `with_type` also waits for exchange types."""
        self._catch_up(self._copy)
        if with_type:
            self._catch_up(self._known_types)

    def _catch_up(self, mirror: Any) -> None:
        # Pass a timeout, because the mirror's default comes from whichever connection happened to create it.
        place = self._place
        mirror.reached(timeout=place.seconds or place.handle(ANSWERS, AwaitedTopic).default_timeout)

    def set_type(self, exchange: str, type: str | None) -> None:
        """Store the type of an exchange, so that all processes route by it. None removes the stored type."""
        if self._known_types.get(exchange) != type:
            types = self._place.handle(TYPES, TypeMap)
            if type is None:
                types.remove(exchange)
            else:
                types.put(exchange, type)
            self._catch_up(self._known_types)

    def type_of(self, exchange: str) -> str | None:
        """Return the stored type of an exchange, or None if the exchange is direct or unknown."""
        return self._known_types.get(exchange)

    def enter(self, queue: str, reader: str) -> None:
        """Register a consumer of an auto-delete queue. The registration is removed when this process exits."""
        self._readers.put((queue, reader), True, mode=PersistenceMode.EPHEMERAL)

    def leave(self, queue: str, reader: str) -> bool:
        """Unregister a consumer of an auto-delete queue, and return whether it was the queue's last consumer."""
        self._readers.remove((queue, reader))
        others = self._readers.keys()
        return all(each != queue for each, _ in others)

    def is_bound(self, queue: str) -> bool:
        """Whether `queue` is bound to any exchange."""
        return any(each == queue for _, each, _ in self._copy)

    def bind(self, exchange: str, queue: str, routing_key: str) -> None:
        """Bind a queue to an exchange. The binding of a local queue lasts only as long as this process."""
        is_box = queue in self.boxes
        key = exchange, queue, routing_key
        # Always rewrite a local queue's binding: an existing entry may be another process's, and vanish with it.
        if is_box or key not in self._copy:
            self._bindings.put(key, is_box, mode=PersistenceMode.EPHEMERAL if is_box else PersistenceMode.PERSISTENT)
            self.refresh()

    def unbind(self, queue: str, exchange: str | None = None, routing_key: str | None = None) -> None:
        """Unbind the queue from `exchange`, or from all exchanges if it is None."""
        if queue not in self.boxes:
            self.refresh()  # another process may have bound it just now
        bound = [each for each in self._copy if each[1] == queue]
        ended = [each for each in bound if exchange in (None, each[0]) and routing_key in (None, each[2])]
        for each in ended:
            self._bindings.remove(each)
        if ended:
            self.refresh()

    def table(self, exchange: str) -> list[tuple[str, str]]:
        """Return the queue name and routing key of each binding of an exchange."""
        return [(queue, key) for each, queue, key in self._copy if each == exchange]

    def answer(self, queue: str, message: Message) -> int:
        """Send a message to a local queue in whichever process owns it. Return 0 if no process is listening."""
        return self._place.handle(ANSWERS, DistributedTopic[Message]).publish(message, key=stored_key(queue))

    def open_box(self, queue: str) -> None:
        """Create a local queue in this process, and start listening for the messages that are sent to it."""
        if queue not in self.boxes:
            answers = self._place.handle(ANSWERS, AwaitedTopic)
            box = self.boxes[queue] = Box()
            try:
                key = stored_key(queue)
                listener = self._place.loop.wait(in_time, answers, answers.on_message, box.hear, key=key)
            except CopycatError:
                del self.boxes[queue]
                raise
            box.close = lambda: self._place.loop.tell(listener.close)

    def close_box(self, queue: str) -> None:
        """Remove a local queue from this process, and stop listening for its messages."""
        if (box := self.boxes.pop(queue, None)) is not None:
            box.close()


class Box:
    """An in-memory message queue that belongs to this process, such as a worker's remote-control queue.

    Messages are buffered until a consumer sets the `on_message` callback.
    """

    def __init__(self) -> None:
        # Each message is paired with its expiry time.
        self._messages: deque[tuple[float, Message]] = deque(maxlen=BOX_MAX)
        self.arrive: Callable[[Message], object] | None = None
        self.close: Callable[[], object] = lambda: None

    def hear(self, message: Message) -> None:
        """Append a received message, and deliver it if there is a consumer."""
        lifetime_ms = message["properties"].get("expiration")
        self._messages.append((monotonic() + int(lifetime_ms) / 1000 if lifetime_ms else inf, message))
        self._pass_on()

    def requeue(self, message: Message) -> None:
        """Put a delivered message back at the front of the queue, and mark it as redelivered."""
        message["properties"]["delivery_info"]["redelivered"] = True
        self._messages.appendleft((inf, message))
        self._pass_on()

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
        gone = len(self._messages)
        self._messages.clear()
        return gone

    def consume(self, arrive: Callable[[Message], object] | None) -> None:
        """Pass all buffered and future messages to `on_message`. With None, buffer messages instead."""
        self.arrive = arrive
        self._pass_on()

    def _pass_on(self) -> None:
        """Pass the buffered messages to the consumer, if any. Several threads may call this concurrently."""
        while (arrive := self.arrive) is not None and (message := self.get()) is not None:
            arrive(message)

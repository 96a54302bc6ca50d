"""Exchanges and bindings, and the queues that belong to one process.

A queue that belongs to one process, as that of a worker for `inspect` and `control`, is no resource but a *box*: the
process that declared it hears a topic by the name of the queue. So nothing stays behind when it is killed. All
processes share a map of which queues and boxes an exchange sends to, and one of the types of exchanges.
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
"""Messages that a box keeps for a process which does not read them; older ones go."""

Binding = tuple[str, str, str]
"""An exchange, a queue, and a routing key."""

BindingMap = DistributedMap[Binding, bool]
"""Whether the queue of each binding is a box."""
TypeMap = DistributedMap[str, str]
"""The types of the exchanges that are not direct."""
AwaitedTopic = coordination.DistributedTopic[Message]


class _ProcessState:
    """The state that all connections of a process share: mirrors of the bindings and exchange types, and boxes."""

    def __init__(self, place: Location) -> None:
        self.bindings = place.handle(BINDINGS, BindingMap).mirror().__enter__()
        self.types = place.handle(TYPES, TypeMap).mirror().__enter__()
        self.id = uuid4().hex
        self.boxes: dict[str, Box] = {}  # by queue


class Exchanges:
    """The bindings of all queues and the boxes of this process. Calls have the timeouts of `place`."""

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
        """The consumers of queues that go with the last of them."""
        return self._place.handle(READERS, DistributedMap[tuple[str, str], bool])

    def refresh(self, *, with_type: bool = False) -> None:
        """Wait until this process knows all bindings that were made before, and optionally all exchange types."""
        self._catch_up(self._copy)
        if with_type:
            self._catch_up(self._known_types)

    def _catch_up(self, mirror: Any) -> None:
        # The mirror's own timeout is that of the connection which happened to create it.
        place = self._place
        mirror.reached(timeout=place.seconds or place.handle(ANSWERS, AwaitedTopic).default_timeout)

    def set_type(self, exchange: str, type: str | None) -> None:
        """All processes send to this exchange by its type. None removes the type."""
        if self._known_types.get(exchange) != type:
            types = self._place.handle(TYPES, TypeMap)
            if type is None:
                types.remove(exchange)
            else:
                types.put(exchange, type)
            self._catch_up(self._known_types)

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

    def bind(self, exchange: str, queue: str, routing_key: str) -> None:
        """Send to this queue, too. The binding of a box lasts only as long as this process."""
        is_box = queue in self.boxes
        key = exchange, queue, routing_key
        if is_box or key not in self._copy:  # what another process bound may go with that
            self._bindings.put(key, is_box, mode=PersistenceMode.EPHEMERAL if is_box else PersistenceMode.PERSISTENT)
            self.refresh()

    def unbind(self, queue: str, exchange: str | None = None, routing_key: str | None = None) -> None:
        """Send there no more; without an exchange: from nowhere."""
        if queue not in self.boxes:
            self.refresh()  # another process may have bound it just now
        bound = [each for each in self._copy if each[1] == queue]
        ended = [each for each in bound if exchange in (None, each[0]) and routing_key in (None, each[2])]
        for each in ended:
            self._bindings.remove(each)
        if ended:
            self.refresh()

    def table(self, exchange: str) -> list[tuple[str, str]]:
        """The queues bound to an exchange, and their routing keys."""
        return [(queue, key) for each, queue, key in self._copy if each == exchange]

    def answer(self, queue: str, message: Message) -> int:
        """Put a message into a box, wherever it is. The result is 0 if there is none."""
        return self._place.handle(ANSWERS, DistributedTopic[Message]).publish(message, key=stored_key(queue))

    def open_box(self, queue: str) -> None:
        """Hear what is sent to a queue of this process, from now on."""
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

    def requeue(self, message: Message) -> None:
        """Put a message that was delivered back at the front."""
        message["properties"]["delivery_info"]["redelivered"] = True
        self._messages.appendleft((inf, message))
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

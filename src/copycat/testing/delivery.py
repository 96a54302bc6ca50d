r"""A checker for topics: listeners must receive every published message exactly once, in the same order.

Linearizability does not fit a topic, because messages arrive some time after they are published. The messages in a
topic's history must be unique. The history has these operations:

- `publish` has the message as its value. Its result is ignored.
- After `listen` completes with `ok`, the process must receive every message that is published later.
- `receive` returns one message to a listening process. Its `index`, if present, is the message's log index.
- After `close` is invoked, or any operation ends in `info`, the process need not receive further messages.

For example:

    violations = check_delivery(read("run.jsonl"))
    assert not violations, "\n".join(violations)
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterator
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import TYPE_CHECKING, TypeVar

from copycat.errors import CopycatError
from copycat.testing.history import FAIL, INFO, INVOKE, NEMESIS, OK, Event, History, HistoryError
from copycat.testing.recorder import Recorder

if TYPE_CHECKING:
    from copycat.util.typedefs import JsonValue

R = TypeVar("R")

Node = int | tuple[Hashable]
"""A node of the happens-before graph: a position in the history, or a message wrapped in a 1-tuple."""


@dataclass(slots=True)
class _Message:
    """The progress of the `publish` operation of one message.

    `invoked_at` and `acknowledged_at` are positions in the history's list of events.
    """

    invoked_at: int
    acknowledged_at: int | None = None
    is_refused: bool = False
    is_certainly_published: bool = False


@dataclass(slots=True)
class _Listener:
    """One process's subscription to a topic, as recorded in a history.

    Attributes:
        opened_at: The position in the history at which the process started listening.
        closed_at: The position at which the process stopped listening.
        received: A (message, position in the history, log index) tuple for each received message.
    """

    opened_at: int | None = None
    closed_at: int | None = None
    received: list[tuple[Hashable, int, int | None]] = field(default_factory=list)


def check_delivery(history: History, *, settled: bool = True) -> list[str]:
    """Return a description of each delivery violation in a history, or an empty list if there is none.

    Args:
        settled: Whether every listener had time to receive all messages before the history ended. If false, messages
            after a listener's last received message do not count as missing.

    Raises:
        HistoryError: If a message is published twice, or an operation is not a topic operation.
    """
    topics: dict[str, _TopicChecker] = {}
    for place, event in enumerate(history.events):
        if event.process != NEMESIS:
            topics.setdefault(event.resource, _TopicChecker()).add_event(place, event)
    return [
        f"{resource}: {violation}" if resource else violation
        for resource, topic in topics.items()
        for violation in topic.violations(settled)
    ]


class _TopicChecker:
    """Collects the messages and listeners of one topic from a history, and finds delivery violations."""

    def __init__(self) -> None:
        self._messages: dict[Hashable, _Message] = {}
        self._listeners: dict[int | str, _Listener] = {}
        self._open_publish_by_process: dict[int | str, _Message] = {}  # by process

    def add_event(self, place: int, event: Event) -> None:
        """Update the messages and listeners from the event at position `place` in the history."""
        if event.f == "publish":
            self._add_publish_event(place, event)
            return
        if event.f not in ("listen", "receive", "close"):
            raise HistoryError(f"a topic does not support the operation {event.f!r}", line=place + 2)
        listener = self._listeners.setdefault(event.process, _Listener())
        if event.f == "listen" and event.type == OK:
            listener.opened_at = place
            listener.closed_at = None
        elif event.f == "receive" and event.type == OK:
            listener.received.append((event.value, place, event.index))
        elif event.type == INFO or (event.f == "close" and event.type == INVOKE):
            listener.closed_at = place

    def _add_publish_event(self, place: int, event: Event) -> None:
        if event.type == INVOKE:
            if event.value in self._messages:
                raise HistoryError(f"{event.value!r} is published twice; messages must be unique", line=place + 2)
            self._messages[event.value] = self._open_publish_by_process[event.process] = _Message(place)
            return
        message = self._open_publish_by_process.pop(event.process)
        message.is_refused = event.type == FAIL
        if event.type == OK:
            message.acknowledged_at = place
            message.is_certainly_published = True

    def violations(self, settled: bool) -> Iterator[str]:
        """Yield a description of each delivery violation on this topic."""
        for listener in self._listeners.values():
            for value, _, _ in listener.received:
                if value in self._messages:
                    self._messages[value].is_certainly_published = True
        predecessors = self._build_happens_before_graph()
        for process, listener in self._listeners.items():
            for violation in (
                *self._unexpected_deliveries(listener),
                *self._missing_deliveries(listener, predecessors, settled),
            ):
                yield f"process {process} {violation}"
        try:
            TopologicalSorter(predecessors).prepare()
        except CycleError as error:
            circle = [repr(node[0]) for node in error.args[1] if isinstance(node, tuple)]
            yield f"no order of publishing matches the order of receipt: see {', '.join(dict.fromkeys(circle))}"

    def _unexpected_deliveries(self, listener: _Listener) -> Iterator[str]:
        """Yield a violation for each duplicate, unpublished or out-of-order message that `listener` received."""
        seen: set[Hashable] = set()
        last = -1
        for value, _, index in listener.received:
            if value in seen:
                yield f"received {value!r} twice"
            elif value not in self._messages:
                yield f"received {value!r}, which was never published"
            elif self._messages[value].is_refused:
                yield f"received {value!r}, whose publish was reported as failed"
            elif index is not None:
                if index <= last:
                    yield f"received {value!r} of index {index} after index {last}"
                last = index
            seen.add(value)

    def _missing_deliveries(
        self, listener: _Listener, predecessors: dict[Node, set[Node]], settled: bool
    ) -> Iterator[str]:
        """Yield a violation for each message that `listener` should have received, but did not.

        Args:
            settled: Whether the listener had time to receive all messages. If false, only skipped messages count.
        """
        if listener.opened_at is None:
            return
        received = {value for value, _, _ in listener.received}
        before = _ancestors(predecessors, [(value,) for value in received if value in self._messages])
        for value, message in self._messages.items():
            if value in received or not message.is_certainly_published or message.invoked_at < listener.opened_at:
                continue
            if (value,) in before:
                yield f"never received {value!r}, but received a later message"
            elif settled and listener.closed_at is None:
                yield f"never received {value!r}"

    def _build_happens_before_graph(self) -> dict[Node, set[Node]]:
        """Return the happens-before graph, as a mapping from each node to its direct predecessors.

        A node is either a message or the position of an event in the history. The edges are:

        - Each position precedes the next position.
        - The invocation of a `publish` precedes its message.
        - A message precedes its acknowledgement and each of its deliveries.
        - A message precedes the next message that the same listener received.

        A cycle means that no single order of the messages explains the history.
        """
        graph: dict[Node, set[Node]] = {}
        for value, message in self._messages.items():
            graph.setdefault((value,), set()).add(message.invoked_at)
            graph.setdefault(message.invoked_at, set())
            if message.acknowledged_at is not None:
                graph.setdefault(message.acknowledged_at, set()).add((value,))
        for listener in self._listeners.values():
            last: Node | None = None
            for value, place, _ in {each[0]: each for each in reversed(listener.received)}.values():
                if value not in self._messages:
                    continue
                graph.setdefault(place, set()).add((value,))
                if last is not None:
                    graph[last].add((value,))
                last = (value,)
        moments = sorted(node for node in graph if isinstance(node, int))
        for earlier, later in pairwise(moments):
            graph[later].add(earlier)
        return graph


def _ancestors(predecessors: dict[Node, set[Node]], nodes: list[Node]) -> set[Node]:
    """Return all nodes that transitively precede any of `nodes`."""
    found: set[Node] = set()
    while nodes:
        for node in predecessors.get(nodes.pop(), ()):
            if node not in found:
                found.add(node)
                nodes.append(node)
    return found


LISTEN_RETRY_SECONDS = 0.2


class ListenerRecorder:
    """Records the life of one subscription in a history.

    The recorded operations are `listen`, then one `receive` for each value, and finally `close`. Values that arrive
    before `listen` has completed are buffered until it completes.
    """

    def __init__(self, recorder: Recorder, path: str) -> None:
        self._caller = recorder.caller(path)
        self._values_received_before_open: list[JsonValue] = []
        self._is_open = self._is_closed = False

    async def open(self, listen: Callable[[], Awaitable[R]], *, result: "Callable[[R], JsonValue] | None" = None) -> R:
        """Subscribe by awaiting `listen()`, retrying on CopycatError, and return the result.

        Each attempt is recorded in the history as a "listen" operation.

        Args:
            result: A function that converts the result before it is recorded, as for `Caller.record`.
        """
        while True:
            try:
                return await self.try_open(listen, result=result)
            except CopycatError:
                await asyncio.sleep(LISTEN_RETRY_SECONDS)

    async def try_open(
        self, listen: Callable[[], Awaitable[R]], *, result: "Callable[[R], JsonValue] | None" = None
    ) -> R:
        """Subscribe by awaiting `listen()` once, and return the result or raise its exception.

        The attempt is recorded in the history as a "listen" operation.
        """
        answer = await self._caller.record("listen", listen, result=result)
        self._is_open = True
        waiting, self._values_received_before_open = self._values_received_before_open, []
        for value in waiting:
            self._record_receive(value)
        if self._is_closed:
            self._caller.invoke("close")
        return answer

    def on_value(self, value: "JsonValue") -> None:
        """Record that the listener received `value`."""
        if self._is_closed:
            return
        if self._is_open:
            self._record_receive(value)
        else:
            self._values_received_before_open.append(value)

    def close(self) -> None:
        """Record the end of the subscription, so that the checker expects no further deliveries."""
        if self._is_open and not self._is_closed:
            self._caller.invoke("close")
        self._is_closed = True

    def _record_receive(self, value: "JsonValue") -> None:
        self._caller.invoke("receive")
        self._caller.ok(value)

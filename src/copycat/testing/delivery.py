"""Check what listeners received: every message once, in the one order, and no other.

Linearizability is not the notion for a topic, whose messages arrive some time after they were published. In the history
of a topic, where no two messages are alike:

- `publish` with the message as value; the answer does not matter.
- `listen`: when it is `ok`, that process hears all that is published from then on.
- `receive` answers a message, by the process that listens; one operation for each. `index`, where known, is its place.
- `close`: from its invocation on that process need not hear any more. So it is after an operation that ended in `info`.

    violations = check_delivery(read("run.jsonl"))
    assert not violations, "\n".join(violations)
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable, Iterator
from dataclasses import dataclass, field
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import Any

from copycat.errors import CopycatError
from copycat.testing.history import FAIL, INFO, INVOKE, NEMESIS, OK, Event, History, HistoryError
from copycat.testing.recorder import Recorder

Node = int | tuple[Hashable]
"""A moment, which is a place in the history; or a message, alone in a tuple."""


@dataclass(slots=True)
class _Message:
    """The places in the history where a message was published and answered, and whether it is certain that it was."""

    begun: int
    ended: int | None = None
    is_refused: bool = False
    is_certain: bool = False


@dataclass(slots=True)
class _Listener:
    """From which place in the history to which a client listens, and what was received: message, place, index."""

    opened: int | None = None
    closed: int | None = None
    received: list[tuple[Hashable, int, int | None]] = field(default_factory=list)


def check_delivery(history: History, *, settled: bool = True) -> list[str]:
    """Find what is wrong with the deliveries in a history, each in words; empty when nothing is.

    Raises HistoryError when a message is published twice, or an operation is none of a topic's.

    Args:
        settled: the history ends when every listener has had the time to receive all there is. False: what would have
            come after the last message that a listener received is not missed.
    """
    topics: dict[str, _Topic] = {}
    for place, event in enumerate(history.events):
        if event.process != NEMESIS:
            topics.setdefault(event.resource, _Topic()).take(place, event)
    return [
        f"{resource}: {violation}" if resource else violation
        for resource, topic in topics.items()
        for violation in topic.violations(settled)
    ]


class _Topic:
    """The messages and listeners of one topic."""

    def __init__(self) -> None:
        self._messages: dict[Hashable, _Message] = {}
        self._listeners: dict[int | str, _Listener] = {}
        self._publishing: dict[int | str, _Message] = {}  # by process

    def take(self, place: int, event: Event) -> None:
        """Follow one event more."""
        if event.f == "publish":
            self._take_publish(place, event)
            return
        if event.f not in ("listen", "receive", "close"):
            raise HistoryError(f"a topic knows no operation {event.f!r}", line=place + 2)
        listener = self._listeners.setdefault(event.process, _Listener())
        if event.f == "listen" and event.type == OK:
            listener.opened = place
            listener.closed = None
        elif event.f == "receive" and event.type == OK:
            listener.received.append((event.value, place, event.index))
        elif event.type == INFO or (event.f == "close" and event.type == INVOKE):
            listener.closed = place

    def _take_publish(self, place: int, event: Event) -> None:
        if event.type == INVOKE:
            if event.value in self._messages:
                raise HistoryError(f"{event.value!r} is published twice; make every message its own", line=place + 2)
            self._messages[event.value] = self._publishing[event.process] = _Message(place)
            return
        message = self._publishing.pop(event.process)
        message.is_refused = event.type == FAIL
        if event.type == OK:
            message.ended = place
            message.is_certain = True

    def violations(self, settled: bool) -> Iterator[str]:
        """Yield what is wrong."""
        for listener in self._listeners.values():
            for value, _, _ in listener.received:
                if value in self._messages:
                    self._messages[value].is_certain = True
        predecessors = self._predecessors()
        for process, listener in self._listeners.items():
            for violation in (*self._superfluous(listener), *self._missing(listener, predecessors, settled)):
                yield f"process {process} {violation}"
        try:
            TopologicalSorter(predecessors).prepare()
        except CycleError as error:
            circle = [repr(node[0]) for node in error.args[1] if isinstance(node, tuple)]
            yield f"no order of publishing explains what was received when: see {', '.join(dict.fromkeys(circle))}"

    def _superfluous(self, listener: _Listener) -> Iterator[str]:
        """Yield what a listener received that it should not have."""
        seen: set[Hashable] = set()
        last = -1
        for value, _, index in listener.received:
            if value in seen:
                yield f"received {value!r} twice"
            elif value not in self._messages:
                yield f"received {value!r}, which was never published"
            elif self._messages[value].is_refused:
                yield f"received {value!r}, which never took effect, as its publisher knows"
            elif index is not None:
                if index <= last:
                    yield f"received {value!r} of index {index} after index {last}"
                last = index
            seen.add(value)

    def _missing(self, listener: _Listener, predecessors: dict[Node, set[Node]], settled: bool) -> Iterator[str]:
        """Yield what it should have received: what came before something it did, and in a settled history all."""
        if listener.opened is None:
            return
        received = {value for value, _, _ in listener.received}
        before = _ancestors(predecessors, [(value,) for value in received if value in self._messages])
        for value, message in self._messages.items():
            if value in received or not message.is_certain or message.begun < listener.opened:
                continue
            if (value,) in before:
                yield f"never received {value!r}, but what came after it"
            elif settled and listener.closed is None:
                yield f"never received {value!r}"

    def _predecessors(self) -> dict[Node, set[Node]]:
        """Return what certainly came before what.

        A moment before the next; a message after it was invoked, and before it was answered, before it was received,
        and before what the same listener received after it. There is one order of all unless this goes in a circle.
        """
        graph: dict[Node, set[Node]] = {}
        for value, message in self._messages.items():
            graph.setdefault((value,), set()).add(message.begun)
            graph.setdefault(message.begun, set())
            if message.ended is not None:
                graph.setdefault(message.ended, set()).add((value,))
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
    """All that certainly came before any of these."""
    found: set[Node] = set()
    while nodes:
        for node in predecessors.get(nodes.pop(), ()):
            if node not in found:
                found.add(node)
                nodes.append(node)
    return found


RETRY_SECONDS = 0.2


class Hearing:
    """A listener in the history: `listen`, then `receive` for each thing heard, until `close`.

    What is heard before the listening is known to have begun is written down after that.
    """

    def __init__(self, recorder: Recorder, path: str) -> None:
        self._caller = recorder.caller(path)
        self._waiting: list[Any] = []
        self._is_open = self._is_closed = False

    async def open(self, listen: Callable[[], Awaitable[Any]], **options: Any) -> Any:
        """Begin, however often that has to be tried; the result is that of `listen`.

        Args:
            options: of `Caller.record`.
        """
        while True:
            try:
                return await self.begin(listen, **options)
            except CopycatError:
                await asyncio.sleep(RETRY_SECONDS)

    async def begin(self, listen: Callable[[], Awaitable[Any]], **options: Any) -> Any:
        """Try once to begin. Raises what `listen` raises."""
        answer = await self._caller.record("listen", listen, **options)
        self._is_open = True
        waiting, self._waiting = self._waiting, []
        for value in waiting:
            self._receive(value)
        if self._is_closed:
            self._caller.invoke("close")
        return answer

    def take(self, value: Any) -> None:
        """Something was heard."""
        if self._is_closed:
            return
        if self._is_open:
            self._receive(value)
        else:
            self._waiting.append(value)

    def close(self) -> None:
        """Nothing need be heard from now on."""
        if self._is_open and not self._is_closed:
            self._caller.invoke("close")
        self._is_closed = True

    def _receive(self, value: Any) -> None:
        self._caller.invoke("receive")
        self._caller.ok(value)

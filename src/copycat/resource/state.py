"""Parts of state machines: pieces of a snapshot, numbers, last changes and listeners.

The many entries of a state travel as the parts of its snapshot: some rows in each, one after the other in a flat list,
which is what is encoded and decoded the fastest.

    def snapshot(self) -> Iterable[Any]:
        return chain(
            section("entries", iter_parts(self._executor.copy(self._entries))),  # replaced, never changed
            section("lifetimes", self._lifetimes.snapshot(self._executor)),
        )

    def restore(self, parts: Iterable[Any]) -> None:
        for name, part in parts:
            if name == "entries":
                self._entries.update(rows(part, 2))
            else:
                self._lifetimes.restore(self._executor, part)

Source: protocol §6.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Hashable, Iterable, Iterator
from itertools import chain, islice
from operator import itemgetter
from typing import Any, Final, TypeVar

import msgspec

from copycat.errors import ConfigurationError
from copycat.raft.protocol.entries import RESULT_BYTES_MAX as RESULT_BYTES_MAX
from copycat.raft.protocol.operations import Oversized as Oversized
from copycat.raft.protocol.state_machine import GAP, Commit, Derived, Executor, Session, StatePart, found_sessions

T = TypeVar("T")

PART_BYTES: Final = 16 << 10
"""About how large a part becomes: small enough to be encoded between two turns, large enough to be few."""

ROW_BYTES: Final = 16  # counted for each row, whatever it holds


def iter_parts(entries: Iterable[tuple[Any, ...]]) -> Iterator[list[Any]]:
    """Parts of a snapshot: `entries` one after the other in flat lists, made as they are asked for.

    What `entries` goes over must not change meanwhile.
    """
    part: list[Any] = []
    size = 0
    for entry in entries:
        part += entry
        size += ROW_BYTES
        for each in entry:
            if each.__class__ is bytes or each.__class__ is str:
                size += len(each)
        if size >= PART_BYTES:
            yield part
            part = []
            size = 0
    if part:
        yield part


def rows(part: list[Any], width: int) -> Iterator[tuple[Any, ...]]:
    """The entries, of `width` members each, of one part. Raises ValueError when it holds no whole number of them."""
    members = iter(part)
    return zip(*[members] * width, strict=True)


def section(name: str, parts: Iterable[T]) -> Iterator[tuple[str, T]]:
    """These parts, each with a name, for snapshots that are made of several things."""
    return ((name, part) for part in parts)


NUMBER_MIN: Final = -(1 << 63)
NUMBER_MAX: Final = (1 << 63) - 1
"""State machines add to whole numbers of 64 bits, as every system has them."""

NUMBER_BYTES_MAX: Final = 9  # of canonical bytes of 64 bits


def check_number(number: Any) -> int:
    """The number, for a call. Raises ConfigurationError unless it is an int of 64 bits."""
    if number.__class__ is not int or not NUMBER_MIN <= number <= NUMBER_MAX:
        raise ConfigurationError(f"a counter takes an int of 64 bits, not {number!r}")
    return int(number)


def sum_of(there: int, number: int) -> int:
    """Add a number to what is there, in a state machine. Raises TypeError, and ValueError for what has more bits."""
    if number.__class__ is not int:
        raise TypeError("a counter counts whole numbers")
    if not NUMBER_MIN <= there + number <= NUMBER_MAX:
        raise ValueError(f"the counter is {there}, and {there + number} is beyond its 64 bits")
    return there + number


def number_in(value: bytes) -> int:
    """Decode canonical bytes, if they are a number that can be added to. Raises TypeError for anything else."""
    try:
        found = msgspec.msgpack.decode(value) if len(value) <= NUMBER_BYTES_MAX else None
    except msgspec.DecodeError as error:
        if "UTF-8" in str(error):  # from 0.23 on; members may have others, and are to keep the same result
            raise UnicodeDecodeError("utf-8", value, 0, len(value), "no text") from None
        raise
    if found.__class__ is not int:
        raise TypeError("the value of this key is no whole number, so nothing can be added to it")
    return int(found)


NOW: Final = -1
"""Asks for the last index of all instead of changes."""

COUNT_MAX: Final = 10_000
BYTES_MAX: Final = 8 << 20
"""How many changes are kept, and how many bytes of them, unless the owner decides; and at most of one index, for which
an answer has room. These numbers are part of the replicated behaviour."""

PAGE_COUNT: Final = 1000
PAGE_BYTES: Final = 256 << 10
"""An answer ends with the index that reaches either."""

Change = tuple[int, bytes, bytes | None, bytes | None]
"""Index, key, old value, new value; None: there is none."""


class ChangeHistory:
    """The last changes of a state machine, kept on the servers for programs that must miss none.

    Events only say that there is something new, and clients then ask for it here. So a client that was away or is slow
    catches up with the same questions as any other, and unread changes cannot end a session.

    Here is every change after the index `start`, and none up to it: what one index changed is here, or gone, as a
    whole.

    Args:
        is_wanted: whether a watcher has asked for changes to be kept since this was last set to False.
        is_limited: whether what is more than COUNT_MAX and BYTES_MAX is forgotten; else the owner calls `forget`.
    """

    def __init__(self, start: int, is_wanted: bool = True, *, is_limited: bool = True) -> None:
        self.start = start
        self.is_wanted = is_wanted
        self.is_limited = is_limited
        self._changes: deque[Change] = deque()
        self._size = 0

    def add(self, index: int, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """A change at `index`, the last one or a later one."""
        self._changes.append((index, key, old, new))
        self._size += _size(key, old, new)
        if self.is_limited:
            self.shrink()

    def shrink(self) -> None:
        """Forget what is more than COUNT_MAX and BYTES_MAX."""
        changes = self._changes
        while len(changes) > COUNT_MAX or self._size > BYTES_MAX:
            self.forget(changes[0][0])

    def forget(self, index: int) -> None:
        """Keep only what changed after `index`."""
        changes = self._changes
        self.start = max(self.start, index)
        while changes and changes[0][0] <= index:
            self._size -= _size(*changes.popleft()[1:])

    @property
    def last(self) -> int:
        """The index of the last change that is kept; 0 if there is none."""
        return self._changes[-1][0] if self._changes else 0

    def behind(self, index: int) -> Iterator[Change]:
        """Yield the changes after `index`, the latest first."""
        return islice(reversed(self._changes), self._count_after(index))

    def _count_after(self, index: int) -> int:
        return len(self._changes) - bisect_right(self._changes, index, key=itemgetter(0))

    def _after(self, index: int) -> Iterable[Change]:
        """The changes after `index`, in order: at once for the few latest, which are asked for most."""
        count = self._count_after(index)
        if count > PAGE_COUNT:
            return islice(self._changes, len(self._changes) - count, None)
        return reversed(list(islice(reversed(self._changes), count)))

    def page(self, now: int, prefix: bytes, after: int) -> list[Any] | None:
        """Return the changes since `after` under keys that begin with `prefix`, in order: the index up to which this is
        all, whether there is more, then the members of each change. None: not all of it is here.

        Args:
            now: the last index of all.
        """
        if not self.start <= after <= now:  # after the last index: it is that of another cluster
            return None
        page: list[Any] = [now, False]
        size = 0
        for change in self._after(after):
            index, key, old, new = change
            if index != after and (len(page) > 4 * PAGE_COUNT or size > PAGE_BYTES):
                page[:2] = after, True
                break
            after = index
            if key.startswith(prefix):
                page += change
                size += _size(key, old, new)
        return page

    def snapshot(self) -> Iterator[tuple[str, list[Any]]]:
        """Parts of a snapshot, as of now: "history" is what makes this again, "changes" are for `restore`."""
        return chain(
            section("history", [[self.start, self.is_wanted]]), section("changes", iter_parts(self._changes.copy()))
        )

    def restore(self, part: list[Any]) -> None:
        """Take one part of the changes, in its order."""
        for change in rows(part, 4):
            self.add(*change)


def fit_in_an_answer(count: int, size: int) -> bool:
    """Whether `count` changes of one index with `size` bytes, which no answer parts, are few and small enough."""
    return count <= COUNT_MAX and size <= BYTES_MAX


def _size(key: bytes, old: bytes | None, new: bytes | None) -> int:
    return len(key) + len(old or b"") + len(new or b"")


Handle = tuple[int, int]  # session id, instance


class _Topics(dict[int, dict[tuple[Hashable, int], None]], Derived):
    """session -> its topics, with the instance: `by_topic` by session, in whatever order."""


class Audience(StatePart):
    """The handles that listen to a resource, by topic: one kind of event, say, or one kind and one key.

    A handle registers with the state machine, by a command, for what its `Subscription` is about. The state machine
    publishes to registered handles, and forgets those whose session ends.

    Annotate the attribute, as in `listeners: Audience`. Then sessions that end leave by themselves, and it is in
    snapshots. A machine with a `snapshot` of its own calls `leave`, `snapshot` and `restore`.

    `by_topic` is for looking: `if audience.by_topic` is the cheapest way to learn whether any handle listens.

    Args:
        may_miss: whether a client that does not keep up may miss what is published: then its `Subscription` calls
            `on_gap`, see `Executor.publish`. Otherwise its session ends, with everything that depends on it.
    """

    def __init__(self, *, may_miss: bool = False) -> None:
        self._may_miss = may_miss
        self.by_topic: dict[Hashable, dict[Handle, Session]] = {}
        self._topics = _Topics()

    def add(self, commit: Commit, topic: Hashable) -> None:
        """The handle of this commit listens; once, however often it says so."""
        self._add(commit.session, commit.instance, topic)

    def _add(self, session: Session, instance: int, topic: Hashable) -> None:
        self.by_topic.setdefault(topic, {})[session.id, instance] = session
        self._topics.setdefault(session.id, {})[topic, instance] = None

    def remove(self, commit: Commit, topic: Hashable) -> None:
        """The handle of this commit does not listen, or not any more."""
        topics = self._topics.get(commit.session.id, {})
        if (topic, commit.instance) in topics:
            del topics[topic, commit.instance]
            if not topics:
                del self._topics[commit.session.id]
            self._forget(topic, (commit.session.id, commit.instance))

    @found_sessions
    def leave(self, session: Session) -> None:
        """The session has ended."""
        for topic, instance in self._topics.pop(session.id, ()):
            self._forget(topic, (session.id, instance))

    def publish(self, executor: Executor, topic: Hashable, event_id: int, *arguments: object) -> int:
        """Tell every handle that listens to the topic, in the order they came. Returns how many there are."""
        handles = self.by_topic.get(topic)
        if handles is None:
            return 0
        executor.publish_to(handles, event_id, *arguments, may_miss=self._may_miss)
        return len(handles)

    def miss(self, executor: Executor) -> bool:
        """Tell every handle, once, that it is not told of something, because that would be very much.

        Returns whether that was done: not if a client among them is so old that it would not understand.
        """
        handles = {handle: session for each in self.by_topic.values() for handle, session in each.items()}
        if not all(session.hears_gaps for session in handles.values()):
            return False
        executor.publish_to(handles, GAP, may_miss=True)
        return True

    def end(self, executor: Executor, event_id: int) -> None:
        """Tell every handle, once, that nothing more will be published, and forget all."""
        executor.publish_to(dict.fromkeys(chain.from_iterable(self.by_topic.values())), event_id)
        self.by_topic.clear()
        self._topics.clear()

    def snapshot(self) -> Iterator[list[Any]]:
        """Parts of a snapshot, as of now. Topics must be what a serializer encodes."""
        handles = [(topic, *handle) for topic, handles in self.by_topic.items() for handle in handles]
        return iter_parts(handles)

    def restore(self, executor: Executor, part: list[Any]) -> None:
        """Take one part, in its order, of those that `snapshot` made."""
        for topic, session_id, instance in rows(part, 3):
            session = executor.session(session_id)
            if session is None:
                raise ValueError(f"session {session_id} listens, and is not open")
            self._add(session, instance, topic)

    def _forget(self, topic: Hashable, handle: Handle) -> None:
        handles = self.by_topic[topic]
        del handles[handle]
        if not handles:
            del self.by_topic[topic]

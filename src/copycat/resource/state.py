"""Building blocks for state machines: snapshot parts, 64-bit arithmetic, change history and listeners.

A snapshot stores a large state as a sequence of parts. Each part is a flat list that concatenates several rows, because
a flat list is the fastest form to encode and decode.

    def snapshot(self) -> Iterable[Section]:
        return chain(
            section("entries", iter_parts(self._executor.copy(self._entries))),  # values are never mutated
            section("lifetimes", self._lifetimes.snapshot(self._executor)),
        )

    def restore(self, parts: Iterable[Section]) -> None:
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
from copycat.raft.protocol.operations import OversizedValue as OversizedValue
from copycat.raft.protocol.state_machine import GAP, Commit, Derived, Executor, Session, StatePart, found_sessions

T = TypeVar("T")

Row = tuple[Any, ...]
"""The fields of one record in a snapshot or a page of results, such as (key, value, version).

Each state machine defines the order and the types of its fields.
"""

FlatRows = list[Any]
"""Rows of equal width, concatenated into one list, as in a snapshot part or a page of results. `rows` splits it."""

Section = tuple[str, FlatRows]
"""One chunk of a snapshot, as (section name, flat list of rows). A large section consists of many chunks."""

PART_BYTES: Final = 16 << 10
"""The target size of a snapshot part.

A part is small enough to encode between two event-loop iterations, but large enough to keep the number of parts low.
"""

ROW_OVERHEAD_BYTES: Final = 16  # the estimated overhead of each row


def iter_parts(entries: Iterable[Row]) -> Iterator[FlatRows]:
    """Lazily group `entries` into snapshot parts, each a flat list of consecutive rows.

    The collection behind `entries` must not change during the iteration.
    """
    part: FlatRows = []
    size = 0
    for entry in entries:
        part += entry
        size += ROW_OVERHEAD_BYTES
        for each in entry:
            if each.__class__ is bytes or each.__class__ is str:
                size += len(each)
        if size >= PART_BYTES:
            yield part
            part = []
            size = 0
    if part:
        yield part


def rows(part: FlatRows, width: int) -> Iterator[Row]:
    """Split a flat snapshot part into tuples of `width` items.

    Raises:
        ValueError: If the length of the part is not a multiple of `width`.
    """
    if part.__class__ is list and len(part) == width:  # as in most transactions, where `zip` costs far more
        return iter((tuple(part),))
    members = iter(part)
    return zip(*[members] * width, strict=True)


def section(name: str, parts: Iterable[T]) -> Iterator[tuple[str, T]]:
    """Tag each snapshot part with `name`, for a snapshot that consists of several sections."""
    return ((name, part) for part in parts)


NUMBER_MIN: Final = -(1 << 63)
NUMBER_MAX: Final = (1 << 63) - 1
"""The largest counter value. Counters are signed 64-bit integers, which every system supports."""

NUMBER_BYTES_MAX: Final = 9  # the encoded size of a 64-bit integer


def check_number(number: Any) -> int:
    """Validate a caller's argument and return it. Raise ConfigurationError unless it is a 64-bit int."""
    if number.__class__ is not int or not NUMBER_MIN <= number <= NUMBER_MAX:
        raise ConfigurationError(
            f"counting takes a 64-bit int, not {number!r}. For other numbers, use `update` of a map or a value"
        )
    return int(number)


def checked_add(current: int, number: int) -> int:
    """Add `number` to a counter's current value, inside a state machine.

    Raises:
        TypeError: If `number` is not an int.
        ValueError: If the sum does not fit in 64 bits.
    """
    if number.__class__ is not int:
        raise TypeError("a counter counts whole numbers")
    if not NUMBER_MIN <= current + number <= NUMBER_MAX:
        raise ValueError(f"the counter is {current}, and {current + number} is beyond its 64 bits")
    return current + number


def decode_number(value: bytes) -> int:
    """Decode a stored value as an integer that can be incremented, or raise TypeError if it is not one."""
    try:
        found = msgspec.msgpack.decode(value) if len(value) <= NUMBER_BYTES_MAX else None
    except msgspec.DecodeError as error:
        # Msgspec 0.23 and later raise DecodeError for invalid UTF-8. Members may run different msgspec versions but
        # must produce the same result, so raise the error of the earlier versions.
        if "UTF-8" in str(error):
            raise UnicodeDecodeError("utf-8", value, 0, len(value), "no text") from None
        raise
    if found.__class__ is not int:
        raise TypeError("the value of this key is no whole number, so nothing can be added to it")
    return int(found)


LATEST_INDEX: Final = -1
"""A special log index. Given this index, a query for changes returns the latest log index instead of changes."""

OLDEST_INDEX: Final = -2
"""A special log index. Given this index, a query for events returns `ChangeHistory.oldest_page`."""

HISTORY_CHANGES_MAX: Final = 10_000
HISTORY_BYTES_MAX: Final = 8 << 20
"""The maximum total size of the changes that a ChangeHistory retains by default.

HISTORY_CHANGES_MAX limits the number of changes. The changes at a single log index must also stay within both limits,
because they are sent in one response. All members must use the same values.
"""

PAGE_CHANGES_MAX: Final = 1000
PAGE_BYTES: Final = 256 << 10
"""The size in bytes at which a page of changes ends. PAGE_CHANGES_MAX limits the number of changes likewise.

The changes at one log index are never split across pages, so a page may exceed these limits.
"""

Change = tuple[int, bytes, bytes | None, bytes | None]
"""A change as (log index, key, old value, new value). None means that the key had, or has, no value."""


ChangePage = list[Any]
"""A page of changes as it is sent: `[last index covered, whether more changes follow, *fields of each Change]`."""

ChangesResult = ChangePage | int | None
"""The result of a query for changes.

It is normally a page of changes. It is the latest log index if the query passed LATEST_INDEX, and None if the requested
changes have been discarded.
"""


class ChangeHistory:
    """The recent changes of a state machine, retained on the servers so that watchers miss none.

    The servers do not push changes to watchers. They only announce that there are new changes, and each watcher then
    queries this history. A slow or disconnected client thus catches up with ordinary queries. Unread changes also
    cannot overflow a session's event queue, which could end the session.

    The changes at one log index are retained or discarded together.

    Args:
        start: The history contains exactly the changes after this log index. The `start` attribute advances as changes
            are discarded.
        is_requested: Whether a client has recently started a watch. This is stored as `was_recently_watched`, a flag
            that the state machine sets and periodically clears.
        is_limited: Whether to discard the oldest changes automatically when there are too many. If False, the state
            machine must call `discard_through`.
    """

    def __init__(self, start: int, is_requested: bool = True, *, is_limited: bool = True) -> None:
        self.start = start
        self.was_recently_watched = is_requested
        self.trims_automatically = is_limited
        self._changes: deque[Change] = deque()
        self._size_bytes = 0

    def add(self, index: int, key: bytes, old: bytes | None, new: bytes | None) -> None:
        """Record a change. `index` must not be lower than the index of the previous change."""
        self._changes.append((index, key, old, new))
        self._size_bytes += change_size(key, old, new)
        if self.trims_automatically:
            self.trim_to_limits()

    def trim_to_limits(self) -> None:
        """Discard the oldest changes until the history is within its count and size limits."""
        changes = self._changes
        while len(changes) > HISTORY_CHANGES_MAX or self._size_bytes > HISTORY_BYTES_MAX:
            self.discard_through(changes[0][0])

    def discard_through(self, index: int) -> None:
        """Discard all changes up to and including `index`."""
        changes = self._changes
        self.start = max(self.start, index)
        while changes and changes[0][0] <= index:
            self._size_bytes -= change_size(*changes.popleft()[1:])

    @property
    def last_index(self) -> int:
        """The log index of the newest retained change, or 0 if the history is empty."""
        return self._changes[-1][0] if self._changes else 0

    def reversed_changes_after(self, index: int) -> Iterator[Change]:
        """Iterate over the changes after `index`, newest first."""
        return islice(reversed(self._changes), self._count_after(index))

    def _count_after(self, index: int) -> int:
        return len(self._changes) - bisect_right(self._changes, index, key=itemgetter(0))

    def _changes_after(self, index: int) -> Iterable[Change]:
        """Iterate over the changes after `index`, oldest first."""
        count = self._count_after(index)
        if count > PAGE_CHANGES_MAX:
            return islice(self._changes, len(self._changes) - count, None)
        # Usually only the latest few changes are requested. Read from the end, to avoid scanning the older ones.
        return reversed(list(islice(reversed(self._changes), count)))

    def start_of(self, prefix: bytes) -> int:
        """Return a log index after which the history has every change of the keys that start with `prefix`."""
        return self.start

    def page(self, now: int, prefix: bytes, after: int) -> ChangePage | None:
        """Return the next page of changes after the log index `after`. Only keys that start with `prefix` are included.

        Args:
            now: The latest log index.

        Returns:
            The flat list `[last index covered, whether more changes follow, *fields of each change]`. Each change has
            four fields: log index, key, old value and new value. The result is None if the history lacks some of the
            requested changes.
        """
        # An index beyond `now` comes from another cluster.
        if not self.start_of(prefix) <= after <= now:
            return None
        page: ChangePage = [now, False]
        size = 0
        for change in self._changes_after(after):
            index, key, old, new = change
            if index != after and (len(page) > 4 * PAGE_CHANGES_MAX or size > PAGE_BYTES):
                page[:2] = after, True
                break
            after = index
            if key.startswith(prefix):
                page += change
                size += change_size(key, old, new)
        return page

    def oldest_page(self, now: int) -> ChangePage:
        """Return a log index that precedes the oldest retained change, followed by the fields of the page after it.

        One query returns both, because each new change may discard the oldest change. The index is never zero, which
        would mean "the oldest change" again to a watch that resumes from it, and thus hide a gap.
        """
        after = self.start or (self._changes[0][0] - 1 if self._changes else now)
        return [after, *(self.page(now, b"", after) or ())]

    def snapshot(self) -> Iterator[Section]:
        """Return the history as two snapshot sections.

        The section "history" contains the arguments with which to construct the history again. The section "changes"
        contains the changes, which `restore` loads.
        """
        return chain(
            section("history", [[self.start, self.was_recently_watched]]),
            section("changes", iter_parts(self._changes.copy())),
        )

    def restore(self, part: FlatRows) -> None:
        """Load one "changes" part of a snapshot. Parts must be loaded in order."""
        for change in rows(part, 4):
            self.add(*change)


def changes_fit_in_response(count: int, size: int) -> bool:
    """Return whether `count` changes with a total of `size` bytes fit in a single response.

    The changes at one log index are never split across responses.
    """
    return count <= HISTORY_CHANGES_MAX and size <= HISTORY_BYTES_MAX


def change_size(key: bytes, old: bytes | None, new: bytes | None) -> int:
    """Return the bytes that a change counts towards the limits of a history."""
    return len(key) + len(old or b"") + len(new or b"")


HandleId = tuple[int, int]  # session id, instance


class _TopicsBySession(dict[int, dict[tuple[Hashable, int], None]], Derived):
    """Maps a session id to the (topic, handle instance) pairs for which that session has registered listeners.

    This is the reverse of `Audience.by_topic`. The pairs are in arbitrary order.
    """


class Audience(StatePart):
    """The handles that listen to a resource, grouped by topic.

    A topic is any hashable value, such as an event type, or an event type and a key. A client's handle registers for a
    topic by submitting a command, in which the state machine calls `add`. The machine then calls `publish` to send an
    event to all handles of that topic.

    Declare the audience with an annotation in the state machine's class, as in `listeners: Audience`. The audience is
    then included in snapshots, and handles are removed when their session ends. A machine that overrides `snapshot`
    must instead call `leave`, `snapshot` and `restore` itself.

    Treat `by_topic` as read-only. `if audience.by_topic` is the cheapest way to check whether any handle is listening.

    Args:
        may_miss: What happens when a client does not keep up with its events. If True, events are dropped, and the
            client's `on_gap` callbacks are called. If False, the client's session is ended. See `Executor.publish`.
    """

    def __init__(self, *, may_miss: bool = False) -> None:
        self._may_miss = may_miss
        self.by_topic: dict[Hashable, dict[HandleId, Session]] = {}
        self._topics_by_session = _TopicsBySession()

    def add(self, commit: Commit, topic: Hashable) -> None:
        """Register the handle that sent `commit` for `topic`. Registering it again has no effect."""
        self._add(commit.session, commit.instance, topic)

    def _add(self, session: Session, instance: int, topic: Hashable) -> None:
        self.by_topic.setdefault(topic, {})[session.id, instance] = session
        self._topics_by_session.setdefault(session.id, {})[topic, instance] = None

    def remove(self, commit: Commit, topic: Hashable) -> None:
        """Deregister the handle that sent `commit` from `topic`, if it is registered."""
        topics = self._topics_by_session.get(commit.session.id, {})
        if (topic, commit.instance) in topics:
            del topics[topic, commit.instance]
            if not topics:
                del self._topics_by_session[commit.session.id]
            self._remove_handle(topic, (commit.session.id, commit.instance))

    @found_sessions
    def leave(self, session: Session) -> None:
        """Remove all registrations of a session that has ended."""
        for topic, instance in self._topics_by_session.pop(session.id, ()):
            self._remove_handle(topic, (session.id, instance))

    def publish(self, executor: Executor, topic: Hashable, event_id: int, *arguments: object) -> int:
        """Send an event to the handles registered for `topic`, in registration order, and return their number."""
        handles = self.by_topic.get(topic)
        if handles is None:
            return 0
        executor.publish_to(handles, event_id, *arguments, may_miss=self._may_miss)
        return len(handles)

    def miss(self, executor: Executor) -> bool:
        """Tell every listening handle that it has missed events.

        Use this instead of publishing a very large number of events.

        Returns:
            Whether the notification was sent. Nothing is sent if any listening client is too old to support it.
        """
        handles = {handle: session for each in self.by_topic.values() for handle, session in each.items()}
        if not all(session.hears_gaps for session in handles.values()):
            return False
        executor.publish_to(handles, GAP, may_miss=True)
        return True

    def end(self, executor: Executor, event_id: int) -> None:
        """Send each handle one final event with `event_id`, and remove all registrations."""
        executor.publish_to(dict.fromkeys(chain.from_iterable(self.by_topic.values())), event_id)
        self.by_topic.clear()
        self._topics_by_session.clear()

    def snapshot(self) -> Iterator[FlatRows]:
        """Return the current registrations as snapshot parts. The topics must be serializable."""
        handles = [(topic, *handle) for topic, handles in self.by_topic.items() for handle in handles]
        return iter_parts(handles)

    def restore(self, executor: Executor, part: FlatRows) -> None:
        """Load one of the parts that `snapshot` returned. Parts must be loaded in order."""
        for topic, session_id, instance in rows(part, 3):
            session = executor.session(session_id)
            if session is None:
                raise ValueError(f"session {session_id} listens, and is not open")
            self._add(session, instance, topic)

    def _remove_handle(self, topic: Hashable, handle: HandleId) -> None:
        handles = self.by_topic[topic]
        del handles[handle]
        if not handles:
            del self.by_topic[topic]

"""Sessions on the servers: who may send commands, what was executed, and what the client has not acknowledged yet.

A session executes each sequence number once. It keeps results as runs: one for each batch as it was encoded, or several
if that is large. It keeps events in a queue. Only an acknowledgement in the log removes either, so every replica
forgets them at the same index.

The leader decides that a session has expired (`raft/server/admission`); `executor` ends it.

Source: protocol §5.1, §5.2, §5.4, §6; reliability §5 (36) to (41).
"""

from bisect import bisect_right
from collections.abc import Callable, Iterator
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, NamedTuple

from msgspec import Struct

from copycat.errors import broken, check
from copycat.raft.protocol.levels import Level

if TYPE_CHECKING:
    from copycat.raft.machine.access import UserRights


class Results(NamedTuple):
    """The results of a batch of commands, as they are kept and as they are sent.

    Attributes:
        first: its sequences.
        count: its sequences.
        index: of the last command.
        event_index: the last one with an event for the session by then.
        data: the results, encoded.
    """

    session: int
    first: int
    count: int  # type: ignore[assignment]  # hides a method of tuples, which is not needed here
    index: int  # type: ignore[assignment]  # likewise
    event_index: int
    data: bytes


_new_tuple = tuple.__new__  # makes Results in one step, where one is made for each batch


class ServerSession:
    """One session. `sequence` is the highest executed, `ack` the highest whose result the client has.

    Args:
        level: of Copycat's own, what was in force and known to the client when it last registered.
        name: what its client calls it, for people; "" for nothing.
    """

    __slots__ = (
        "_state", "ack", "activity_index", "events", "id", "level", "name", "nonce", "rights", "runs", "secret",
        "sequence", "timeout_ms", "used", "user",
    )  # fmt: skip

    def __init__(
        self, session_id: int, nonce: bytes, secret: bytes, timeout_ms: int, level: int = Level.FIRST, name: str = ""
    ) -> None:
        self.id = session_id
        self.nonce = nonce
        self.secret = secret
        self.timeout_ms = timeout_ms
        self.level = level
        self.name = name
        # Targets it has called, perhaps others; not part of the state.
        self.used: set[int] | frozenset[int] = frozenset()
        self.sequence = 0
        self.ack = 0
        self.activity_index = session_id
        self.runs: list[Results] = []  # as a deque, an empty one alone would take as much as the rest of a session
        self.events: EventQueue | None = None  # made when something is published to it
        self.rights: UserRights | None = None  # of whose it is, as they follow from `access`; None: all
        self.user = ""  # whose it is, as `access` knows
        self._state = "open"

    @property
    def is_open(self) -> bool:
        return self._state == "open"

    @property
    def is_expired(self) -> bool:
        return self._state == "expired"

    @property
    def is_closed(self) -> bool:
        return self._state != "open"

    @property
    def hears_gaps(self) -> bool:
        return self.level >= Level.GAPS_TOLD

    @property
    def _asks_again(self) -> bool:
        return self.level >= Level.TIMERS_IN_PARTS

    def use(self, target: int) -> None:
        """Note that it has something at this target, perhaps."""
        if isinstance(self.used, frozenset):  # most do nothing but live
            self.used = set()
        self.used.add(target)

    def end(self, expired: bool) -> None:
        """The session is over."""
        check(self.is_open, "a session ends once", self.id)
        self._state = "expired" if expired else "closed"
        self.runs.clear()
        if self.events is not None:
            self.events.clear()

    @property
    def event_index(self) -> int:
        """The last index at which something was published to this session; 0 for none.

        That includes what the client misses: it waits for what comes then, which is the word that it did.
        """
        return 0 if self.events is None else self.events.missed_index or self.events.index

    def begin_events(self) -> "EventQueue":
        """The queue, new and empty."""
        self.events = EventQueue(self.level)
        return self.events

    def learn(self, level: int) -> None:
        """The client can do what came with this level, which was not yet in force when the session began."""
        if level > self.level:
            self.level = level
            if self.events is not None:
                self.events.serve(level)

    def acknowledge_events(self, index: int) -> None:
        """The client has every event up to `index`: forget them."""
        if self.events is not None:
            self.events.acknowledge(index)

    def acknowledge(self, ack: int) -> None:
        """The client has every result up to `ack`: forget them. Never raises `sequence` (protocol §5.2)."""
        if ack >= self.sequence:
            self.ack = self.sequence
            self.runs.clear()
        elif ack > self.ack:
            self.ack = ack
            known = 0
            for run in self.runs:
                if run.first + run.count - 1 > ack:
                    break
                known += 1
            del self.runs[:known]

    def executed(self, first: int, count: int, index: int, data: bytes) -> Results:
        """Remember a batch's results until they are acknowledged; returned as they are kept."""
        if first != self.sequence + 1:
            raise broken("sequences are executed in order", self.id, first, self.sequence)
        self.sequence = first + count - 1
        self.activity_index = index
        event_index = 0 if self.events is None else self.event_index
        run = _new_tuple(Results, (self.id, first, count, index, event_index, data))
        self.runs.append(run)
        return run

    def runs_of(self, first: int, count: int) -> list[Results]:
        """The kept results of this batch: its parts, without those that were acknowledged; none of another batch."""
        return [run for run in self.runs if first <= run.first and run.first + run.count <= first + count]

    def __repr__(self) -> str:
        return f"<Session {self.id} {self._state}>"


NO_SESSION = ServerSession(0, b"", b"", 0)
"""The session of queries that came without one."""


class Sessions:
    """The open sessions, in order of registration."""

    def __init__(self) -> None:
        self._sessions: dict[int, ServerSession] = {}
        self._by_nonce: dict[bytes, ServerSession] = {}
        self.get: Callable[[int], ServerSession | None] = self._sessions.get  # the open session with this id

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[ServerSession]:
        return iter(list(self._sessions.values()))

    def by_nonce(self, nonce: bytes) -> ServerSession | None:
        """The open session registered with this nonce: a repeated registration returns it."""
        return self._by_nonce.get(nonce)

    def add(self, session: ServerSession) -> None:
        """A session begins."""
        self._sessions[session.id] = session
        self._by_nonce[session.nonce] = session

    def remove(self, session: ServerSession, expired: bool) -> None:
        """A session ends."""
        del self._sessions[session.id]
        del self._by_nonce[session.nonce]
        session.end(expired)


# -- events ------------------------------------------------------------------------------------------------------------

EVENTS_COUNT_MAX = 1 << 17
EVENTS_BYTES_MAX = 32 << 20
BATCH_BYTES_MAX = 15 << 20
"""How many events a session may have unacknowledged, their bytes, and the bytes of what travels in one frame: a batch,
or an event if batches come in parts. A session that exceeds one of these ends, on every server at one index, so the
numbers are part of the replicated behaviour. For a client that knows GAP, events that may be missed are left out
instead, and the others may take twice as much."""

SHARES = 8
"""So many batches that come in parts always have room, however large they are. This number, too, is part of the
behaviour."""

UNBOUNDED = 1 << 60


class EventBatch(Struct, eq=False):
    """The events that one index had for a session, each encoded, and their size; `previous` is the index of the batch
    before. A large event may be a `SharedEvent` instead of bytes."""

    index: int
    previous: int
    events: list[bytes]
    size: int


_index_of = attrgetter("index")


class EventQueue:
    """The events of one session. `index` is the last one with an event, `ack` the last acknowledged; 0 for none.

    How much a connection was sent is not replicated. Only the server with that connection knows, and it may send again
    anything that is in the queue.

    All events of an index are one batch. A batch names the index of the batch before it, so that a client notices a
    missing one, and drops what it has.

    The listener cannot decide how much one index publishes: clearing a map, or the end of a session that wrote many
    entries, gives an event for each. So if the client takes large batches in parts, only a share of such a batch counts
    towards the limit.

    Some events may be missed; the grant of a lock may not. A full queue takes only events that may not be missed. Of
    the others it notes which handles missed some. These get a GAP when half of the queue is free again, or before the
    next event that may not be missed. So nothing in the queue ever changes, and a GAP stands where events are missing.

    Attributes:
        in_parts: whether the client takes a batch in parts.
        has_gaps: whether it knows GAP. See `serve`.
        count: of the events, as far as they count.
        size: of the events, as far as they count.
        gaps: the events that will tell of what was missed, one for each handle.
        missed_index: the last with any; else 0.
    """

    __slots__ = (
        "_batches", "_count_share", "_room", "_size_share", "ack", "count", "gaps", "has_gaps", "in_parts", "index",
        "missed_index", "size",
    )  # fmt: skip

    def __init__(self, level: int = Level.FIRST) -> None:
        self.gaps: dict[bytes, None] = {}
        self.missed_index = 0
        self._batches: list[EventBatch] = []
        self.index = 0
        self.ack = 0
        self.serve(level)

    def serve(self, level: int) -> None:
        """From now on the queue is for a client that knows this level of Copycat's own."""
        self.in_parts = level >= Level.EVENTS_IN_PARTS
        self.has_gaps = level >= Level.GAPS_TOLD
        self._room = 2 if self.has_gaps else 1
        self._count_share = EVENTS_COUNT_MAX // SHARES if self.in_parts else UNBOUNDED
        self._size_share = EVENTS_BYTES_MAX // SHARES if self.in_parts else UNBOUNDED
        self.count = sum(min(len(batch.events), self._count_share) for batch in self._batches)
        self.size = sum(min(batch.size, self._size_share) for batch in self._batches)

    @property
    def overflows(self) -> bool:
        """Whether more is unacknowledged than a session may have, or the newest is more than a frame holds."""
        if self.count > self._room * EVENTS_COUNT_MAX or self.size > self._room * EVENTS_BYTES_MAX:
            return True
        if not self._batches or self._batches[-1].size <= BATCH_BYTES_MAX:
            return False
        return not self.in_parts or len(self._batches[-1].events[-1]) > BATCH_BYTES_MAX

    def takes(self, event: bytes) -> bool:
        """Whether there is room for an event that may be missed. Once some were, there is none until a GAP says so."""
        return (
            not self.gaps
            and self.count < EVENTS_COUNT_MAX
            and self.size < EVENTS_BYTES_MAX
            and len(event) <= BATCH_BYTES_MAX
        )

    def miss(self, index: int, gap: bytes) -> None:
        """An event that was published at `index` found no room; `gap` is to tell its handle."""
        self.gaps[gap] = None
        self.missed_index = index
        self.tell_gaps(index)  # at once, where it was only too large

    def tell_gaps(self, index: int) -> None:
        """Tell the handles that missed events, at `index`, if half of the queue is free."""
        if self.gaps and 2 * self.count <= EVENTS_COUNT_MAX and 2 * self.size <= EVENTS_BYTES_MAX:
            self._tell_gaps(index)

    def _tell_gaps(self, index: int) -> None:
        gaps, self.gaps, self.missed_index = self.gaps, {}, 0
        for gap in gaps:
            self.add(index, gap)

    def add(self, index: int, event: bytes) -> None:
        """An event was published at `index`, the last one or a later one."""
        if self.gaps:
            self._tell_gaps(index)
        if index > self.index or not self._batches:
            size = len(event)
            self._batches.append(EventBatch(index, self.index, [event], size))
            self.index = index
            self.count += 1
            self.size += size if size < self._size_share else self._size_share
            return
        batch = self._batches[-1]
        batch.events.append(event)
        before = batch.size
        batch.size = size = before + len(event)
        if len(batch.events) <= self._count_share:
            self.count += 1
        if size <= self._size_share:
            self.size += size - before
        elif before < self._size_share:
            self.size += self._size_share - before

    def acknowledge(self, index: int) -> None:
        """The client has every event up to `index`: forget them. What was never published cannot be acknowledged."""
        self.ack = max(self.ack, min(index, self.index))
        end = self._position_after(self.ack)
        for batch in islice(self._batches, end):
            count = len(batch.events)
            size = batch.size
            self.count -= count if count < self._count_share else self._count_share
            self.size -= size if size < self._size_share else self._size_share
        del self._batches[:end]

    def after(self, index: int, size_max: int) -> list[EventBatch]:
        """The batches after `index`, oldest first, of about `size_max` bytes at most but one at least; or none."""
        first = end = self._position_after(index)
        size = 0
        while end < len(self._batches) and (end == first or size + self._batches[end].size <= size_max):
            size += self._batches[end].size
            end += 1
        return self._batches[first:end]

    def _position_after(self, index: int) -> int:
        return bisect_right(self._batches, index, key=_index_of)

    def waiting(self) -> list[EventBatch]:
        """Return what was not acknowledged, oldest first: batches of indices that are over, and so change no more."""
        return self._batches.copy()

    def put_back(self, index: int, previous: int, events: list[bytes]) -> None:
        """A batch as it was; in order of index."""
        batch = EventBatch(index, previous, events, sum(map(len, events)))
        self._batches.append(batch)
        self.count += min(len(events), self._count_share)
        self.size += min(batch.size, self._size_share)

    def clear(self) -> None:
        """The session is over."""
        self._batches.clear()
        self.gaps.clear()
        self.count = self.size = 0

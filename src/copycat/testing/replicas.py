"""In-memory replicas without servers, which apply a shared log that is stored in a list.

Log time moves only when `advance` is called. The replicas' outcomes are compared after every block, because a state
machine must behave identically on all of them.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

from copycat.errors import check
from copycat.raft.machine.executor import LogExecutor, Machines, Outcome, SessionRegistered, SessionTerminated
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.machine.sessions import ServerSession
from copycat.raft.protocol.entries import REGISTER, BlockKind, ItemKind, SessionEndReason, pack_item
from copycat.raft.protocol.wire import decode_operations, encode_msgpack, encode_results

R = TypeVar("R", bound="Replica")

ACK_ALL_EVENTS_INDEX = 1 << 60
SESSION_TIMEOUT_MS = 5_000


@dataclass(slots=True)
class Block:
    """A batch of entries in the in-memory log, with only the fields that LogExecutor reads."""

    first_index: int
    count: int
    time: int
    body: bytes
    kind: int = BlockKind.ITEMS
    wall_ms: int = 0


class Replica:
    """The replicated part of one member: its state machines, and the executor that applies the log to them."""

    def __init__(self, context: ReplicaContext, machines: Machines) -> None:
        self.context = context
        self.executor = LogExecutor(
            context=context,
            machines=machines,
            decode_operations=decode_operations,
            encode_results=encode_results,
            encode_event=encode_msgpack,
        )

    def session(self, session_id: int) -> ServerSession | None:
        """Return the open session with this id, or None."""
        return self.executor.sessions.get(session_id)


class ReplicatedLog(Generic[R]):
    """An in-memory log that applies every appended item to a set of replicas, and checks that they agree.

    Args:
        make: A function that creates a replica.
        count: The number of replicas.
        on_published: Called with the ids of the sessions that have new events.
    """

    def __init__(
        self,
        make: Callable[[], R],
        *,
        count: int = 1,
        on_published: Callable[[list[int]], object] | None = None,
    ) -> None:
        self.replicas = [make() for _ in range(count)]
        self.blocks: list[Block] = []
        self.time = 1_000
        self.make = make
        self._registration_count = 0
        self._on_published = on_published

    @property
    def index(self) -> int:
        """The last index of the log."""
        return self.blocks[-1].first_index + self.blocks[-1].count - 1 if self.blocks else 0

    def append(self, kind: ItemKind, session: int, sequence: int, ack: int, count: int, blob: bytes) -> Outcome:
        """Append a block with one item, apply it on every replica, and return its outcome.

        Raises:
            InvariantError: If the replicas produce different results or events.
        """
        body = pack_item(kind, session, sequence, ack, count, blob)
        self.blocks.append(Block(self.index + 1, count, self.time, body))
        outcomes = [replica.executor.apply(self.blocks[-1]) for replica in self.replicas]
        published = [replica.executor.take_published() for replica in self.replicas]
        first = outcomes[0]
        if not isinstance(first[0] if first else None, SessionRegistered):  # sessions compare by identity
            check(all(each == first for each in outcomes), "all replicas return the same results", *outcomes)
        check(all(each == published[0] for each in published), "all replicas publish the same events", *published)
        if published[0] and self._on_published is not None:
            self._on_published(published[0])
        return first[0] if first else SessionTerminated(0, SessionEndReason.UNKNOWN)

    def advance(self, seconds: float) -> None:
        """Advance log time by `seconds`, and append ticks until all due timers have fired."""
        self.time += round(seconds * 1000)
        self.tick()
        while self.replicas[0].executor.has_overdue_timers:
            self.tick()

    def tick(self) -> None:
        """Append an empty entry that carries the current log time, as a leader does to fire timers."""
        self.append(ItemKind.TICK, 0, 0, 0, 1, b"")

    def register(self) -> int:
        """Open a session, and return its id."""
        self._registration_count += 1
        blob = REGISTER.pack(self._registration_count.to_bytes(16, "big"), bytes(16), SESSION_TIMEOUT_MS)
        outcome = self.append(ItemKind.REGISTER, 0, 0, 0, 1, blob)
        if not isinstance(outcome, SessionRegistered):
            raise TypeError(outcome)
        return outcome.session.id

    def end(self, session: int, *, expired: bool = False) -> None:
        """Close a session, or expire it if `expired` is true."""
        self.append(ItemKind.EXPIRE if expired else ItemKind.UNREGISTER, session, 0, ACK_ALL_EVENTS_INDEX, 1, b"")

    def replay(self) -> R:
        """Create a new replica, apply the whole log to it, and return it."""
        fresh = self.make()
        for block in self.blocks:
            fresh.executor.apply(block)
        return fresh

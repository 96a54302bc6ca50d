"""The compact timers that end the time to live of entries in built-in resources.

A cache may have millions of such timers, and a `Timer` object for each would cost more than the entries. An *expiry*
is therefore a single bytes object: the due time, the sequence number and the log index of the write, followed by the
entry's key. The numbers are big-endian, so expiries sort in the order in which timers fire.

An expiry takes its sequence number from the same counter as other timers, and fires exactly when a `Timer` would.

Source: protocol §4.3.
"""

from bisect import bisect_left, insort
from struct import Struct
from typing import Final, Protocol

from copycat.raft.protocol.state_machine import Derived

Expiry = bytes

EXPIRY_HEADER: Final = Struct(">QQQ")
pack_expiry_header: Final = EXPIRY_HEADER.pack
unpack_expiry_header: Final = EXPIRY_HEADER.unpack_from

DUE_TIME_MAX: Final = (1 << 63) - 1
"""The latest due time of an expiry. All members must use the same value."""

EXPIRIES_PER_RUN_MAX: Final = 1000
"""The length at which a sorted run is split. Inserting into a list of this length takes about 0.1 µs."""


class QueueOwner(Protocol):
    """The timers of a replica, as an `ExpiryQueue` sees them."""

    sequence: int
    expiry_count: int

    def on_earliest_expiry_added(self, queue: "ExpiryQueue") -> None: ...

    def on_expiry_queue_emptied(self, queue: "ExpiryQueue") -> None: ...


class ExpiryQueue(Derived):
    """The pending expiries of the state machine `target`, in order. Each calls `method(key, index)` when it is due.

    The queue is a list of short sorted lists, called *runs*. Unlike a heap, it frees a cancelled expiry immediately,
    never needs to be rebuilt, and can count the overdue expiries without visiting them.

    Snapshots do not include the queue. The state machine saves its expiries with its entries, and inserts them again.
    """

    def __init__(self, owner: QueueOwner, target: int, method: str) -> None:
        self.target = target
        self.method = method
        self.runs: list[list[Expiry]] = []  # none is empty
        self._owner = owner
        self._bounds: list[Expiry] = []  # for each run: at least its last expiry, and less than those of the next run

    def schedule(self, due: int, key: bytes, index: int) -> Expiry:
        """Create and insert an expiry with the next sequence number."""
        self._owner.sequence += 1
        expiry = pack_expiry_header(due, self._owner.sequence, index) + key
        self.insert(expiry)
        return expiry

    def insert(self, expiry: Expiry) -> None:
        """Insert a new or restored expiry."""
        runs = self.runs
        bounds = self._bounds
        if not runs:
            runs.append([])
            bounds.append(b"")
        if expiry > bounds[-1]:  # always true if all entries have the same time to live
            position = len(runs) - 1
            run = runs[position]
            run.append(expiry)
            bounds[position] = expiry
        else:
            position = bisect_left(bounds, expiry)
            run = runs[position]
            insort(run, expiry)
        if len(run) > EXPIRIES_PER_RUN_MAX:
            half = len(run) // 2
            runs[position : position + 1] = run[:half], run[half:]
            bounds.insert(position, run[half - 1])
        self._owner.expiry_count += 1
        if runs[0][0] is expiry:
            self._owner.on_earliest_expiry_added(self)

    def insert_many(self, expiries: list[Expiry]) -> None:
        """Insert the expiries of one snapshot part, of which there is at least one."""
        run = sorted(expiries)
        # Entries are saved in write order, so with a single time to live each part continues the queue.
        if self.runs and run[0] > self._bounds[-1]:
            self.runs.append(run)
            self._bounds.append(run[-1])
            self._owner.expiry_count += len(run)
        else:
            for expiry in run:
                self.insert(expiry)

    def discard(self, expiry: Expiry) -> None:
        """Remove an expiry, unless it has already fired or been cancelled."""
        runs = self.runs
        position = bisect_left(self._bounds, expiry)
        if position == len(runs):
            return
        run = runs[position]
        offset = bisect_left(run, expiry)
        if offset == len(run) or run[offset] != expiry:
            return
        del run[offset]
        self._owner.expiry_count -= 1
        if not run:
            del runs[position], self._bounds[position]
            if not runs:
                self._owner.on_expiry_queue_emptied(self)

    def take_all(self) -> list[list[Expiry]]:
        """Cancel all expiries of a queue that is not empty, and return their runs, which the caller frees."""
        runs = self.runs
        self.runs = []
        self._bounds = []
        self._owner.expiry_count -= sum(map(len, runs))
        self._owner.on_expiry_queue_emptied(self)
        return runs

    def count_due(self, time: int) -> int:
        """Return the number of expiries that are due at or before `time`."""
        limit = pack_expiry_header(min(time, DUE_TIME_MAX) + 1, 0, 0)
        position = bisect_left(self._bounds, limit)
        count = sum(map(len, self.runs[:position]))
        return count + bisect_left(self.runs[position], limit) if position < len(self.runs) else count

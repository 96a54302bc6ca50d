"""What the table needs to know about a call."""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedGroup, DistributedQueue, DistributedTopic
from copycat.errors import OverloadedError
from copycat.resource import StateMachine, command, query

MAP = DistributedMap[str, int]
SET = DistributedSet[str]
CACHE = DistributedCache[str, int]
VALUE = DistributedAtomicValue[int]
QUEUE = DistributedQueue[str]
TOPIC = DistributedTopic[str]
GROUP = DistributedGroup[str]

RIVAL_SECONDS = 0.015
"""How long a call that has to wait is kept waiting. This is longer than its request takes."""


class Bank(StateMachine):
    balance: int = 0

    @command
    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance

    @query
    def total(self) -> int:
        return self.balance


class Kind(Enum):
    """Selects the check of a row's effect in `checks.py`."""

    READ = auto()
    WRITE = auto()
    CACHED = auto()  # a function that returns its result whether or not the cache works
    CLAIM = auto()
    ITEM = auto()
    ITEM_IN_TRANSACTION = auto()


@dataclass(frozen=True, kw_only=True, eq=False)
class Row:
    """A call. Each of its functions takes the cell, and returns an awaitable.

    Attributes:
        calls: The names of the public calls that the row covers, separated by spaces.
        variant: Distinguishes several rows of the same calls.
        resource: The type of `cell.handle`, which is the caller's, and of `cell.observed`, which is the observer's.
        others: The types of further resources by name, for `cell.mine` and `cell.theirs`.
        prepare: Runs on the observer's host before the call. Its result becomes `cell.prepared`.
        call: Runs on the caller's host, and is interrupted.
        state: Returns what the observer sees of the call's effect.
        is_left: Returns whether the caller still holds something.
        grants: How many locks or items a block of the call has to release.
        is_repeatable: Whether the call succeeds a second time.
        is_single_command: Whether the call only submits one command, which a cancellation does not withdraw.
        uses_handle: Whether closing `cell.handle`, or deleting its resource, concerns the call.
        uses_default_timeout: Whether only the Copycat's timeout can limit the call.
        uses_session: False if the call has its own connections, which `close` does not end.
        is_cluster_wide: Whether two cells of the row would disturb each other on one cluster.
        ends_with_session: Whether the effect disappears with the caller's session.
    """

    calls: str
    variant: str = ""
    kind: Kind = Kind.WRITE
    resource: type = MAP
    others: Mapping[str, type] = field(default_factory=dict)
    prepare: Callable | None = None
    call: Callable
    state: Callable | None = None
    is_left: Callable | None = None
    grants: int = 0
    is_repeatable: bool = True
    is_single_command: bool = False
    uses_handle: bool = True
    uses_default_timeout: bool = False
    uses_session: bool = True
    is_cluster_wide: bool = False
    ends_with_session: bool = False

    @property
    def name(self):
        return ", ".join(filter(None, [*self.calls.split(), self.variant]))

    def __repr__(self):
        return self.name


def name_of(resource, method):
    return f"{getattr(resource, '__origin__', resource).__name__}.{method}"


def calling(method, *arguments, **options):
    """Return a row's `call` for a method of the caller's handle that takes a timeout."""
    return lambda cell: getattr(cell.handle, method)(*arguments, **options, timeout=cell.timeout)


def write_later(cell, write):
    """Let the observer call `write()` once the caller is waiting for it."""

    async def run():
        await cell.has_begun.wait()
        await asyncio.sleep(RIVAL_SECONDS)
        while True:
            try:
                return await write()
            except OverloadedError:
                await asyncio.sleep(0.5)

    cell.start_on_observer(run())

"""Timers of state machines in log time; `Remains` and `Copies` free and copy very many objects little by little.

Source: protocol §4.3.
"""

from collections import Counter, deque
from collections.abc import Iterator
from heapq import heapify, heappop, heappush, heapreplace, merge
from itertools import chain, islice
from operator import attrgetter, itemgetter
from typing import Any, Final

from copycat.errors import broken

_Entry = tuple[int, int, int]
"""When a timer is due, its sequence, and its target."""


class Timer:
    """One scheduled call of `method` on the machine of `target`. `interval_ms` 0: once."""

    __slots__ = ("arguments", "calls", "due", "interval_ms", "method", "sequence", "target")

    def __init__(
        self,
        calls: "_Calls | None",
        target: int,
        method: str,
        arguments: tuple[Any, ...],
        due: int,
        interval_ms: int,
        sequence: int,
    ) -> None:
        self.calls = calls  # None when it will not fire (again)
        self.target = target
        self.method = method
        self.arguments = arguments
        self.due = due
        self.interval_ms = interval_ms
        self.sequence = sequence

    @property
    def id(self) -> int:
        """Its name: no other timer of the replica had or will have it."""
        return self.sequence

    @property
    def waits(self) -> bool:
        """Whether it will fire (again)."""
        calls = self.calls
        return calls is not None and calls.timers is not None

    @property
    def entry(self) -> _Entry:
        """Its place among all timers of the replica."""
        return self.due, self.sequence, self.target

    def __lt__(self, other: "Timer") -> bool:
        return (self.due, self.sequence) < (other.due, other.sequence)

    def cancel(self) -> None:
        """Never fire (again). Does nothing when it has fired for the last time or was cancelled."""
        if self.calls is not None and self.calls.timers is not None:
            self.calls.timers.forget(self)


class _Calls:
    """The timers that call one method of one machine.

    Args:
        timers: None when all were cancelled.

    Attributes:
        waiting: those that will fire, by sequence, in that order.
        dues: how many of them are due at each time.
    """

    __slots__ = ("dues", "repeats", "timers", "waiting")

    def __init__(self, timers: "Timers") -> None:
        self.timers: Timers | None = timers
        self.repeats = False  # whether any had an interval
        self.waiting: dict[int, Timer] = {}
        self.dues: dict[int, int] = {}

    def count(self, due: int, change: int) -> None:
        """One more is due then, or one less."""
        if number := self.dues.get(due, 0) + change:
            self.dues[due] = number
        else:
            del self.dues[due]


SPARE: Final = 64
"""So many entries of a heap may be void before it is made again."""


class _Schedule:
    """The timers of one machine.

    Attributes:
        entry: by which `Timers` finds the first one; perhaps that of one before it.
    """

    __slots__ = ("calls", "count", "entry", "heap")

    def __init__(self) -> None:
        self.calls: dict[str, _Calls] = {}  # by method
        self.count = 0
        self.heap: list[Timer] = []
        self.entry: _Entry | None = None

    @property
    def first(self) -> Timer:
        """The timer that fires next; there is one."""
        for _ in range(SPARE):
            if self.heap[0].waits:
                return self.heap[0]
            heappop(self.heap)
        self.drop_cancelled()
        return self.heap[0]

    def drop_cancelled(self) -> list[Timer]:
        """Keep only timers that wait. Returns the heap as it was."""
        before = self.heap
        waiting = chain.from_iterable(calls.waiting.values() for calls in self.calls.values())
        # What is in order is a heap. To sort twice by a number is much quicker than to compare timers.
        self.heap = sorted(sorted(waiting, key=attrgetter("sequence")), key=attrgetter("due"))
        return before


TIMERS_A_BLOCK: Final = 500
"""Some 5 ms of work. Part of the replicated behaviour, as is the next one."""

TIMERS_IN_TURN: Final = 10
"""So many timers each machine fires before another one fires more."""


class Timers:
    """All timers of one replica: names of methods and arguments, never closures, so that snapshots can hold them.

    They fire in order of (due, sequence), which every replica computes alike. Very many may be due at one moment, as
    when the entries of a day end at midnight. So one block fires so many at most, and those that are left fire with the
    next blocks. Each machine has its turn, however many timers another one has.

    Each machine has a heap of its own. Cancelled timers stay in it until they are more than half of it. So cancelling
    is cheap, and memory stays bounded. All timers of a machine, or of one of its methods, are cancelled at once.

    Attributes:
        sequence: the newest timer's.
    """

    def __init__(self) -> None:
        self.remains = Remains()
        self._schedules: dict[int, _Schedule] = {}  # by target, of those with a timer
        self._next: list[_Entry] = []  # a heap with the entry of each schedule, and others that are void
        self._count = 0
        self.sequence = 0

    def __len__(self) -> int:
        return self._count

    def add(self, target: int, method: str, arguments: tuple[Any, ...], due: int, interval_ms: int) -> Timer:
        """Schedule a call at `due`, then every `interval_ms` if not zero."""
        self.sequence += 1
        return self.put(self.sequence, target, method, arguments, due, interval_ms)

    def get(self, target: int, sequence: int) -> Timer | None:
        """The timer of this machine with this sequence, if it will fire."""
        schedule = self._schedules.get(target)
        for calls in () if schedule is None else schedule.calls.values():
            if (timer := calls.waiting.get(sequence)) is not None:
                return timer
        return None

    def targets_due(self, time: int) -> set[int]:
        """Find the machines that may have a timer due at `time`."""
        return {target for due, _, target in self._next if due <= time} if self.may_be_due(time) else set()

    def overdue(self, target: int, method: str, time: int) -> int:
        """Count the timers that call this method, are due at `time`, and have yet to fire."""
        schedule = self._schedules.get(target)
        first = self.next_due()
        if schedule is None or method not in schedule.calls or first is None or first > time:
            return 0
        dues = schedule.calls[method].dues
        if time - first < len(dues):  # those before are none: they have fired
            return sum(dues.get(due, 0) for due in range(first, time + 1))
        return sum(number for due, number in dues.items() if due <= time)

    # -- firing --------------------------------------------------------------------------------------------------------

    def may_be_due(self, time: int) -> bool:
        """Whether a timer may be due at `time`: the quickest way to learn that none is."""
        entries = self._next
        return bool(entries) and entries[0][0] <= time

    def next_due(self) -> int | None:
        """The time of the next timer; None without one."""
        schedule = self._first()
        return None if schedule is None else schedule.heap[0].due

    def pop_due(self, time: int) -> Timer | None:
        """The next timer due at or before `time`, taken out, or put back for the next time when it has an interval."""
        schedule = self._first()
        return None if schedule is None or schedule.heap[0].due > time else self._pop(schedule)

    def pop_some(self, time: int) -> Iterator[Timer]:
        """The timers that a block fires at `time`, each as of `pop_due`."""
        left = TIMERS_A_BLOCK
        for in_turn in (TIMERS_IN_TURN, TIMERS_A_BLOCK):
            fired: Counter[int] = Counter()  # by target
            while left and (schedule := self._first()) is not None and schedule.heap[0].due <= time:
                left -= 1
                timer = self._pop(schedule)
                fired[timer.target] += 1
                if fired[timer.target] == in_turn:
                    schedule.entry = None  # void, so that others have their turn
                yield timer
            for target in fired:
                if (schedule := self._schedules.get(target)) is not None and schedule.entry is None:
                    self._enter(schedule)

    def _first(self) -> _Schedule | None:
        """The schedule with the next timer, which is the first of its heap; None without one."""
        entries = self._next
        while entries:
            entry = entries[0]
            schedule = self._schedules.get(entry[2])
            if schedule is None or schedule.entry != entry:
                heappop(entries)
                continue
            schedule.entry = schedule.first.entry
            if schedule.entry == entry:
                return schedule
            heapreplace(entries, schedule.entry)
        return None

    def _pop(self, schedule: _Schedule) -> Timer:
        timer = heappop(schedule.heap)
        if timer.interval_ms:
            calls = schedule.calls[timer.method]
            calls.count(timer.due, -1)
            timer.due += timer.interval_ms
            calls.count(timer.due, 1)
            heappush(schedule.heap, timer)
        else:
            self.forget(timer)
        return timer

    def _enter(self, schedule: _Schedule) -> None:
        """The first timer of a schedule is another one."""
        schedule.entry = schedule.first.entry
        if len(self._next) > SPARE + 2 * len(self._schedules):
            self._next = [each.entry for each in self._schedules.values() if each.entry is not None]
            heapify(self._next)
        else:
            heappush(self._next, schedule.entry)

    # -- cancelling ----------------------------------------------------------------------------------------------------

    def forget(self, timer: Timer) -> None:
        """This one will not fire (again)."""
        schedule = self._schedules[timer.target]
        calls = timer.calls
        if calls is None:
            raise broken("a timer is forgotten once", timer.sequence)
        timer.calls = None
        del calls.waiting[timer.sequence]
        calls.count(timer.due, -1)
        schedule.count -= 1
        self._count -= 1
        if not calls.waiting:
            self._end(timer.target, timer.method)

    def drop(self, target: int, method: str = "") -> None:
        """Cancel every timer of a machine that is gone, or all that call one of its methods."""
        schedule = self._schedules.get(target)
        for name in [] if schedule is None else [method] if method else list(schedule.calls):
            self._end(target, name)

    def _end(self, target: int, method: str) -> None:
        """The method has no timers any more."""
        schedule = self._schedules[target]
        calls = schedule.calls.pop(method, None)
        if calls is None:
            return
        schedule.count -= len(calls.waiting)
        self._count -= len(calls.waiting)
        calls.timers = None
        self.remains.add(calls.waiting)
        if not schedule.calls:
            self.remains.add(schedule.heap)
            del self._schedules[target]
        elif len(schedule.heap) > SPARE + 2 * schedule.count:
            self.remains.add(schedule.drop_cancelled())

    # -- snapshots -----------------------------------------------------------------------------------------------------

    def view(self, copies: "Copies | None" = None) -> tuple[Iterator[Timer], dict[int, int]]:
        """The timers that will fire, in order of sequence, and when the repeating ones are due next, which is all that
        changes in a timer."""
        methods = [calls for schedule in self._schedules.values() for calls in schedule.calls.values()]
        timers = [map(itemgetter(1), (copies.of if copies else copy_at_once)(each.waiting)) for each in methods]
        repeating = chain.from_iterable(each.waiting.values() for each in methods if each.repeats)
        dues = {timer.sequence: timer.due for timer in repeating if timer.interval_ms}
        return merge(*timers, key=attrgetter("sequence")), dues

    def put(
        self, sequence: int, target: int, method: str, arguments: tuple[Any, ...], due: int, interval_ms: int
    ) -> Timer:
        """A timer as it was or is to be; in order of sequence."""
        schedule = self._schedules.get(target)
        if schedule is None:
            schedule = self._schedules[target] = _Schedule()
        calls = schedule.calls.get(method)
        if calls is None:
            calls = schedule.calls[method] = _Calls(self)
        timer = calls.waiting[sequence] = Timer(calls, target, method, arguments, due, interval_ms, sequence)
        calls.count(due, 1)
        calls.repeats = calls.repeats or interval_ms > 0
        schedule.count += 1
        self._count += 1
        if len(schedule.heap) > SPARE + 2 * schedule.count:
            self.remains.add(schedule.drop_cancelled())
        else:
            heappush(schedule.heap, timer)
        if schedule.heap[0] is timer:
            self._enter(schedule)
        return timer


FREED_AT_ONCE: Final = 10_000
"""Objects: some 1 ms of work."""


class Remains:
    """Containers that nothing else refers to, and that are freed little by little.

    Python frees an object as soon as nothing refers to it. For a million entries that takes a tenth of a second, for
    which all wait. So who clears or deletes much leaves it here. Some of it is freed with each block, and some in each
    turn of the server.
    """

    def __init__(self) -> None:
        self._left: list[Any] = []

    def add(self, container: dict[Any, Any] | list[Any]) -> None:
        """Take a dict or a list that the caller is about to forget."""
        if len(container) > FREED_AT_ONCE:
            self._left.append(container)

    def free_some(self) -> bool:
        """Free as many objects as one turn may. Returns whether there are more."""
        if not self._left:
            return False
        container = self._left[-1]
        if isinstance(container, list):
            del container[-FREED_AT_ONCE:]
        else:
            for _ in range(min(FREED_AT_ONCE, len(container))):
                container.popitem()
        if not container:
            self._left.pop()
        return bool(self._left)


COPIED_AT_ONCE: Final = 10_000
"""Entries: less than 1 ms of work."""


def copy_at_once(entries: dict[Any, Any]) -> Iterator[tuple[Any, Any]]:
    """The items of a dict as they are now, in the order in which they were added."""
    return zip(tuple(dict.keys(entries)), tuple(dict.values(entries)), strict=True)


class Copies:
    """Copies of dicts, which are made little by little after they were asked for, and freed as they are read.

    The dicts must not change until `make` is through.
    """

    def __init__(self) -> None:
        self._making: list[Iterator[None]] = []

    def of(self, entries: dict[Any, Any]) -> Iterator[tuple[Any, Any]]:
        """Ask for the items of a dict. To read them before `make` is through copies the rest at once."""
        if len(entries) <= COPIED_AT_ONCE:
            return copy_at_once(entries)
        parts = deque[Iterator[tuple[Any, Any]]]()

        def make() -> Iterator[None]:
            keys, values = iter(dict.keys(entries)), iter(dict.values(entries))  # an OrderedDict is ten times as slow
            while some := tuple(islice(keys, COPIED_AT_ONCE)):  # the collector soon passes over tuples of plain things
                parts.append(zip(some, tuple(islice(values, COPIED_AT_ONCE)), strict=True))
                yield None

        def read() -> Iterator[Iterator[tuple[Any, Any]]]:
            deque(making, maxlen=0)
            while parts:
                yield parts.popleft()

        self._making.append(making := make())
        return chain.from_iterable(read())

    def make(self) -> Iterator[None]:
        """Make them, a part with each step."""
        return chain.from_iterable(self._making)

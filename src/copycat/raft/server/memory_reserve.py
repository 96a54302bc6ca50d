"""The default memory rule: a leader keeps enough memory free to save its data, and to load it again.

A fixed share of the machine cannot be the limit. The process may belong to a large program, other programs use the
same host, and a snapshot of a user's class needs several times the memory of its state. The rule therefore compares
the *free* memory with a *reserve* that follows from the state:

- The state's memory is the growth of the process, but at most 16 times its encoded size, because the growth includes
  the program's own objects.
- The reserve is a multiple of that memory, which is larger for users' classes than for built-in resources. It is
  smaller for a sole member, which never holds a leader's state beside its own.

A refusal helps only if the data grows. During a shortage, the leader therefore counts its data, and refuses commands
once the data has grown by 1 MiB. Between counts, the rule assumes the worst of all growth. That estimate can start a
count, or make commands wait for one, but only a count leads to a refusal.

The size at the beginning of a shortage is stored until the shortage ends. If each start or term allowed the growth
again, a program that is restarted after every refusal would use up the reserve, and could not open its data any more.

This module does no I/O.

Source: protocol §5.3.
"""

from collections.abc import Callable
from typing import Final, NamedTuple, Protocol

MEBIBYTE: Final = 1 << 20

STATE_BYTES_PER_ENCODED_BYTE_MAX: Final = 16  # small numbers and records take about ten times their encoding

# The reserve, in multiples of the state's memory. See the peaks in docs/reference/limits.md.
PICKLED_STATE_COPIES: Final = 6.0
USERS_STATE_COPIES: Final = 5.0
SOLE_USERS_STATE_COPIES: Final = 4.0
BUILTIN_STATE_COPIES: Final = 1.0
SOLE_BUILTIN_STATE_COPIES: Final = 0.25

DATA_GROWTH_BYTES_MAX: Final = MEBIBYTE  # how much the data may grow during a shortage

# During a shortage, commands wait for a count once the process has grown by this share of its state or of the free
# memory. Otherwise a fast writer would use up the reserve while the leader counts.
URGENT_STATE_DIVISOR: Final = 32
URGENT_FREE_DIVISOR: Final = 16
UNCONFIRMED_FREE_DIVISOR: Final = 4
SHRINKAGE_FREE_DIVISOR: Final = 8  # a process may return this share of the free memory, and retake it without a count

NEAR_LIMIT_FRACTION: Final = 0.75  # just below the alert CopycatMemoryNearLimit, which needs an exact limit
UNCERTAIN_LIMIT_DIVISOR: Final = 16

# What live data takes, for an allocator that never returns memory: its bytes with the rounding of their blocks, and
# for each object a header and a slot in its container.
LIVE_BYTES_PER_ENCODED_BYTE: Final = 1.25
LIVE_BYTES_PER_OBJECT: Final = 128


class FreeMemory(NamedTuple):
    """How many more bytes a process can get.

    Attributes:
        host: The available memory of the host, or None if it is unknown.
        container: The room below the limits of the process's cgroups, or None if they have no limit.
        total: The smallest of the host's size and those limits.
    """

    host: int | None
    container: int | None
    total: int

    @property
    def least(self) -> int:
        return min(each for each in (self.host, self.container, self.total) if each is not None)


class DataCount(NamedTuple):
    """The result of a *count*, which measures the replicated state by encoding it as a snapshot would.

    Attributes:
        users_bytes: The encoded size of all user-defined state machines.
        builtin_bytes: The encoded size of all built-in resources, such as maps and queues.
        pickled_bytes: The part of `users_bytes` that belongs to classes with `pickle=True`.
    """

    users_bytes: int
    builtin_bytes: int
    pickled_bytes: int = 0

    @property
    def total_bytes(self) -> int:
        return self.users_bytes + self.builtin_bytes

    def estimate_live_bytes(self, objects: int, uncounted_bytes: int) -> int:
        """Estimate the memory of this data and of later commands, without looking at the size of the process."""
        return int((self.total_bytes + uncounted_bytes) * LIVE_BYTES_PER_ENCODED_BYTE) + objects * LIVE_BYTES_PER_OBJECT


class MemberFacts(NamedTuple):
    """What the reserve depends on, besides the data.

    Attributes:
        members_on_host: The number of the cluster's members on this host, including this member.
        stored_bytes: The size of the newest snapshot and of the log after it, which is seldom less than the data.
    """

    is_leader: bool
    is_sole: bool
    members_on_host: int
    has_users_state: bool
    stored_bytes: int


class CountedData(Protocol):
    """What the memory rules need of `DataCounter`, which documents these members."""

    latest: DataCount | None

    @property
    def has_changed(self) -> bool: ...
    @property
    def is_state_being_copied(self) -> bool: ...
    @property
    def bytes_at_shortage(self) -> int | None: ...
    def save_shortage(self, data_bytes: int | None) -> None: ...
    def describe_member(self) -> MemberFacts: ...
    def request_count(self, *, is_urgent: bool = False) -> None: ...
    def resume_commands(self) -> None: ...


class Measurement(NamedTuple):
    """One look at the memory.

    Attributes:
        used: The size of the process.
        growth: How much of that size can belong to the state.
        admitted: The total size of the commands that this member has ever accepted as a leader.
    """

    used: int
    growth: int
    admitted: int
    free: FreeMemory


class _Shortage(NamedTuple):
    """Limits on the writes that a leader still accepts while it is low on memory.

    Such a leader refuses to let the data grow, but clients may reuse the memory that they free by deleting data.

    Attributes:
        demand_bytes_max: Memory may be reused while the process size plus the reserve is at most this value.
        live_bytes: The estimated memory of the data when its size was first measured in this shortage.
        data_bytes_min: The smallest encoded size that the data has had in this shortage.
    """

    demand_bytes_max: int
    live_bytes: int
    data_bytes_min: int


class _ObjectGrowth:
    """Uses the number of Python objects to estimate how much the state has grown since its size was last measured.

    Measuring the state or taking a snapshot leaves freed memory in the process. New data fills that memory first, so
    the size of the process does not show such growth.
    """

    def __init__(self) -> None:
        self._latest = 0
        self._least: int | None = None  # the garbage of a count may be collected much later
        self._rise_bytes = 0
        self._own_bytes = 0  # the largest rise so far that was caused by the program's own objects
        self._data_bytes: int | None = None

    @property
    def grown_bytes(self) -> int:
        return self._rise_bytes - self._own_bytes

    def update(self, objects: int, *, is_settled: bool) -> None:
        """Update the estimate in `grown_bytes` from `objects`, the current number of objects in the process.

        Args:
            is_settled: False if a temporary copy of the state may exist, in which case a rise is ignored.
        """
        self._latest = objects
        self._least = objects if self._least is None else min(self._least, objects)
        if is_settled:
            self._rise_bytes = max(self._rise_bytes, (objects - self._least) * LIVE_BYTES_PER_OBJECT)

    def restart(self, data_bytes: int) -> None:
        """Start estimating the growth from zero. `data_bytes` is the newly measured size of the encoded state."""
        if self._data_bytes is not None:
            explained = max(0, data_bytes - self._data_bytes) * STATE_BYTES_PER_ENCODED_BYTE_MAX
            self._own_bytes = max(self._own_bytes, self._rise_bytes - explained)
        self._data_bytes = data_bytes
        self._least = self._latest
        self._rise_bytes = 0


class MemoryReserve:
    """Applies the default rule to one member.

    Args:
        count_objects: Returns the number of the process's objects. It is slow, and is called only during a shortage.

    Attributes:
        reserve_bytes: The memory that must stay free. On a host with several members, it is the reserve of all.
        free_bytes: The free memory of the host or of the container, whichever leaves less beyond its reserve.
        is_refusing: Whether the leader accepts only commands that remove data.
        is_holding: Whether commands must wait for a count.
        is_crowded: Whether the leader is short of memory only because of other programs.
    """

    def __init__(self, count_objects: Callable[[], int]) -> None:
        self.reserve_bytes = 0
        self.free_bytes = 0
        self.is_refusing = False
        self.is_holding = False
        self.is_crowded = False
        self._count_objects = count_objects
        self._objects: _ObjectGrowth | None = None  # during a shortage
        self._state_bytes = 0
        self._at_count: Measurement | None = None
        self._reserve_at_count = 0
        self._reference: Measurement | None = None  # at the start of the shortage, or at its latest count
        self._shortage: _Shortage | None = None

    @property
    def room_bytes(self) -> int:
        """The free memory beyond the reserve, which is negative during a shortage."""
        return self.free_bytes - self.reserve_bytes

    def update(self, now: Measurement, data: CountedData, *, has_counted: bool = False, is_start: bool = False) -> None:
        """Apply the rule to a new measurement, and request a count if one is needed.

        Args:
            has_counted: Whether `data.latest` has just been counted.
            is_start: Whether this member has just become the leader.
        """
        facts = data.describe_member()
        if has_counted:
            self._at_count = now
        self._estimate_reserve(now, data.latest, facts)
        if has_counted:
            self._reserve_at_count = self.reserve_bytes
        if self.room_bytes < 0 and facts.is_leader:
            self._handle_shortage(now, data, facts, has_counted=has_counted)
            if is_start and facts.is_sole:
                self._hold_for_first_count(now, data, facts)
            return
        self.is_refusing = self.is_holding = self.is_crowded = False
        self._reference = self._shortage = self._objects = None
        if self.room_bytes >= 0 and not data.is_state_being_copied:  # during a start, the state is still incomplete
            data.save_shortage(None)
        limit = now.used + self.room_bytes
        is_uncertain = self.reserve_bytes - self._reserve_at_count > max(MEBIBYTE, limit // UNCERTAIN_LIMIT_DIVISOR)
        is_near = now.used >= limit * NEAR_LIMIT_FRACTION
        if is_near and is_uncertain and not data.is_state_being_copied and _has_room_to_count(now, data.latest, facts):
            data.request_count()

    def _hold_for_first_count(self, now: Measurement, data: CountedData, facts: MemberFacts) -> None:
        """Make commands wait for a count, because a short program would otherwise end before any count.

        A new shortage that other programs have caused holds nothing.
        """
        is_lasting = data.bytes_at_shortage is not None or not self._fits_alone(now, facts)
        if is_lasting and _has_room_to_count(now, data.latest, facts):
            self.is_holding = True
            data.request_count(is_urgent=True)

    def _fits_alone(self, now: Measurement, facts: MemberFacts) -> bool:
        return now.used * facts.members_on_host + self.reserve_bytes <= now.free.total

    def _estimate_reserve(self, now: Measurement, count: DataCount | None, facts: MemberFacts) -> None:
        builtin_copies = SOLE_BUILTIN_STATE_COPIES if facts.is_sole else BUILTIN_STATE_COPIES
        users_copies = SOLE_USERS_STATE_COPIES if facts.is_sole else USERS_STATE_COPIES
        copies_max = PICKLED_STATE_COPIES if facts.has_users_state else builtin_copies
        state = now.growth
        reserve = state * copies_max
        if count is not None and self._at_count is not None:
            admitted = now.admitted - self._at_count.admitted
            grown = max(0, now.used - self._at_count.used)  # a small command can create much data
            state = min(state, (count.total_bytes + admitted) * STATE_BYTES_PER_ENCODED_BYTE_MAX + grown)
            state = max(state, count.total_bytes)  # the state may have reused memory that the program had freed
            users_share = count.users_bytes / max(1, count.total_bytes)
            copies = users_share * users_copies + (1 - users_share) * builtin_copies
            copies += count.pickled_bytes / max(1, count.total_bytes) * (PICKLED_STATE_COPIES - users_copies)
            uncounted = min(state, max(admitted, grown))
            reserve = (state - uncounted) * copies + uncounted * copies_max
        self._state_bytes = state
        bounds = [(now.free.host, int(reserve) * facts.members_on_host), (now.free.container, int(reserve))]
        known = [(free, needed) for free, needed in bounds if free is not None]
        self.free_bytes, self.reserve_bytes = min(known, key=lambda each: each[0] - each[1])

    def _handle_shortage(self, now: Measurement, data: CountedData, facts: MemberFacts, *, has_counted: bool) -> None:
        if has_counted or self._reference is None:
            self._reference = now
        # Lower the reference when the process shrinks, or new data could refill the returned memory unnoticed.
        used_max = now.used + self.free_bytes // SHRINKAGE_FREE_DIVISOR
        self._reference = self._reference._replace(used=min(self._reference.used, used_max))
        object_count = self._count_objects()
        objects = self._objects = self._objects or _ObjectGrowth()
        objects.update(object_count, is_settled=not (has_counted or data.is_state_being_copied))
        if has_counted and data.latest is not None:
            objects.restart(data.latest.total_bytes)
            first_bytes = data.latest.total_bytes if data.bytes_at_shortage is None else data.bytes_at_shortage
            data.save_shortage(first_bytes)
            self._judge_count(now, data.latest, object_count, first_bytes)
            self.is_holding = False
        has_room_to_count = _has_room_to_count(now, data.latest, facts)
        is_certain = self._shortage is not None or not has_room_to_count
        self.is_crowded = is_certain and self._fits_alone(now, facts)
        if has_counted:
            return
        if self.is_refusing:
            if data.has_changed:
                data.request_count()
            return
        # Objects that reuse freed memory do not enlarge the process, so they never justify a count that lacks memory.
        grown = max(now.used - self._reference.used, objects.grown_bytes if has_room_to_count else 0)
        admitted = now.admitted - self._reference.admitted
        urgent_bytes = min(self._state_bytes // URGENT_STATE_DIVISOR, self.free_bytes // URGENT_FREE_DIVISOR)
        # A copy of the state explains the growth, unless the commands could have taken a share of the free memory. The
        # share is larger until a count has confirmed the shortage, because the copy may be its only cause.
        share = self.free_bytes // (UNCONFIRMED_FREE_DIVISOR if self._shortage is None else URGENT_FREE_DIVISOR)
        may_be_data = not data.is_state_being_copied or admitted * STATE_BYTES_PER_ENCODED_BYTE_MAX >= share
        self.is_holding |= grown >= max(MEBIBYTE, urgent_bytes) and may_be_data and data.has_changed
        is_due = self._shortage is None or (max(admitted, grown) >= DATA_GROWTH_BYTES_MAX and data.has_changed)
        if self.is_holding or (is_due and has_room_to_count):
            data.request_count(is_urgent=self.is_holding)

    def _judge_count(self, now: Measurement, count: DataCount, objects: int, first_bytes: int) -> None:
        """Decide whether the data has grown during the shortage.

        Removed data may be replaced, although the process seldom shrinks. But the new data may need more memory for
        each encoded byte, so the replacement also ends when it has used a quarter of the memory that was free.
        """
        data_bytes = count.total_bytes
        live = max(1, count.estimate_live_bytes(objects, 0))
        first = self._shortage or _Shortage(now.used + self.reserve_bytes + self.free_bytes // 4, live, first_bytes)
        # A count leaves freed memory in the process, and the reserve for users' classes multiplies that error.
        share = min(1.0, live / first.live_bytes) if count.users_bytes > count.builtin_bytes else 1.0
        demand = now.used + self.reserve_bytes * share
        self._shortage = first._replace(data_bytes_min=min(first.data_bytes_min, data_bytes))
        allowed = first_bytes if demand <= first.demand_bytes_max else self._shortage.data_bytes_min
        self.is_refusing = data_bytes >= allowed + DATA_GROWTH_BYTES_MAX


def _has_room_to_count(now: Measurement, count: DataCount | None, facts: MemberFacts) -> bool:
    """Return whether an optional count is safe. It copies the state of users' classes, while a buffer may double."""
    users_bytes = facts.stored_bytes if count is None else count.users_bytes
    return not facts.has_users_state or now.free.least >= 2 * users_bytes

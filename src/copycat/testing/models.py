"""Sequential models of the built-in resources, for `copycat.testing.linearizability.check`.

If the history does not state an operation's result, any result is accepted. For example, a `put` that is recorded
without its result is checked as a plain write. Values are compared with `==`, so True, 1 and 1.0 count as equal.
"""

from collections.abc import Hashable
from typing import Any, Final

from copycat.testing.history import UNSTATED, HistoryError, Operation
from copycat.testing.linearizability import IMPOSSIBLE, WHOLE, Impossible, Model

MapState = frozenset[tuple[Hashable, Hashable]]


class MapModel(Model[MapState]):
    """A model of DistributedMap, whose values are never None.

    An event's `key` is the map key. The `value` of an invocation is:

    - For `put`, `put_if_absent` and `replace`, the new value.
    - For `remove_value` and `contains_value`, the value to remove or find.
    - For `replace_value` and its alias `cas`, a list of the old and the new value.

    Each key is checked separately, unless the history contains `clear`, `size`, `is_empty` or `contains_value`.
    """

    reads = frozenset({"get", "contains_key", "contains_value", "size", "is_empty"})

    def initial(self) -> MapState:
        return frozenset()

    def partition(self, operation: Operation) -> Hashable:
        return WHOLE if operation.f in ("clear", "size", "is_empty", "contains_value") else operation.key

    def describe(self, state: MapState) -> str:
        entries = sorted(f"{key!r}: {value!r}" for key, value in state)
        return f"{{{', '.join(entries)}}}"

    def apply(self, state: MapState, operation: Operation) -> tuple[Hashable, MapState]:
        key = operation.key
        argument = operation.argument
        previous = next((value for each, value in state if each == key), None)
        match operation.f:
            case "get":
                return previous, state
            case "put":
                return previous, _replace_entry(state, key, previous, argument)
            case "put_if_absent":
                return previous, state if previous is not None else _replace_entry(state, key, None, argument)
            case "replace":
                return previous, state if previous is None else _replace_entry(state, key, previous, argument)
            case "replace_value" | "cas":
                old, new = _argument_pair(operation)
                is_so = previous is not None and previous == old
                return is_so, _replace_entry(state, key, previous, new) if is_so else state
            case "remove":
                return previous, _replace_entry(state, key, previous, None)
            case "remove_value":
                is_so = previous is not None and previous == argument
                return is_so, _replace_entry(state, key, previous, None) if is_so else state
            case "contains_key":
                return previous is not None, state
            case "contains_value":
                return any(value == argument for _, value in state), state
            case "size":
                return len(state), state
            case "is_empty":
                return not state, state
            case "clear":
                return None, frozenset()
        raise self.stranger(operation)


def _argument_pair(operation: Operation) -> tuple[Any, Any]:
    """Return the two arguments of an operation such as compare-and-set."""
    match operation.argument:
        case (old, new):
            return old, new
    raise HistoryError(f"{operation}: its value must be a list of the expected and the new value")


def _replace_entry(state: MapState, key: Hashable, previous: Hashable, value: Hashable) -> MapState:
    """Return the map with `value` instead of `previous` at `key`. None stands for a missing entry."""
    if previous is not None:
        state -= {(key, previous)}
    return state if value is None else state | {(key, value)}


class ValueModel(Model[Hashable]):
    """A model of a single register, which is None by default.

    The operations are `get` (or `read`), `set` (or `write`), `get_and_set`, and `compare_and_set` (or `cas`), whose
    value is a list of the expected and the new value. If operations have keys, each key is a separate register.
    """

    reads = frozenset({"get", "read"})

    def __init__(self, initial: Hashable = None) -> None:
        self._initial = initial

    def initial(self) -> Hashable:
        return self._initial

    def apply(self, state: Hashable, operation: Operation) -> tuple[Hashable, Hashable]:
        match operation.f:
            case "get" | "read":
                return state, state
            case "set" | "write":
                return None, operation.argument
            case "get_and_set":
                return state, operation.argument
            case "compare_and_set" | "cas":
                expected, new = _argument_pair(operation)
                return (True, new) if state == expected else (False, state)
        raise self.stranger(operation)


class CounterModel(Model[int]):
    """A model of a counter that starts at 0.

    The operations are `get`, `set`, `add`, `increment`, `decrement` and `get_and_add`. `add`, `increment` and
    `decrement` return the new number, and `get_and_add` returns the old number.
    """

    reads = frozenset({"get"})

    def initial(self) -> int:
        return 0

    def apply(self, state: int, operation: Operation) -> tuple[int | None, int]:
        match operation.f:
            case "get":
                return state, state
            case "set":
                return None, operation.argument
            case "add":
                return state + operation.argument, state + operation.argument
            case "increment":
                return state + 1, state + 1
            case "decrement":
                return state - 1, state - 1
            case "get_and_add":
                return state, state + operation.argument
        raise self.stranger(operation)


class SetModel(Model[frozenset[Hashable]]):
    """A model of a set.

    `add`, `remove` and `contains` take the element as their value. `add` and `remove` return whether the set changed.
    Each element is checked separately, unless the history contains `size`, `is_empty` or `clear`.
    """

    reads = frozenset({"contains", "size", "is_empty"})

    def initial(self) -> frozenset[Hashable]:
        return frozenset()

    def partition(self, operation: Operation) -> Hashable:
        return WHOLE if operation.f in ("size", "is_empty", "clear") else operation.argument

    def describe(self, state: frozenset[Hashable]) -> str:
        return f"{{{', '.join(sorted(map(repr, state)))}}}"

    def apply(self, state: frozenset[Hashable], operation: Operation) -> tuple[int | None, frozenset[Hashable]]:
        element = operation.argument
        match operation.f:
            case "add":
                return element not in state, state | {element}
            case "remove":
                return element in state, state - {element}
            case "contains":
                return element in state, state
            case "size":
                return len(state), state
            case "is_empty":
                return not state, state
            case "clear":
                return None, frozenset()
        raise self.stranger(operation)


LOCK_FREE: Final = 0
LOCK_MAYBE_HELD: Final = -1

LockState = tuple[int, int]  # the holder's fencing token, FREE or LOCK_MAYBE_HELD, and the last known token


class LockModel(Model[LockState]):
    """A model of DistributedLock, whose fencing tokens increase with every grant.

    It also models a leader election, with epochs as tokens. The operations are:

    - `lock` and `try_lock` return the token. `try_lock` returns None if the lock is held.
    - `unlock` takes a token, and returns whether that token held the lock. A result of None is treated as True.
    - `is_locked` returns whether the lock is held.
    - `lost` records that a holder lost the lock because its session ended. It takes the holder's token, and has no
      result. Record its invocation when the loss becomes possible, and its completion when the loss is certain. For a
      killed holder, record only the invocation.

    If the result of a `lock` call is unknown, the lock may have been granted and then released when the caller's
    session ended. After such a call, the model allows the lock to be either held or free.
    """

    reads = frozenset({"is_locked"})

    def initial(self) -> LockState:
        return LOCK_FREE, 0

    def describe(self, state: LockState) -> str:
        holder, last = state
        words = {LOCK_FREE: "a free lock", LOCK_MAYBE_HELD: "a lock that may be held"}
        return f"{words.get(holder, f'a lock held by token {holder}')}, after token {last}"

    def step(self, state: LockState, operation: Operation) -> LockState | Impossible:
        holder, last = state
        result = operation.result
        match operation.f:
            case "try_lock" if result is None:
                return IMPOSSIBLE if holder == LOCK_FREE else state
            case "lock" | "try_lock":
                if holder > LOCK_FREE:
                    # A `try_lock` with an unknown result may simply have been refused.
                    return state if operation.f == "try_lock" and result is UNSTATED else IMPOSSIBLE
                if result is UNSTATED:
                    return LOCK_MAYBE_HELD, last
                if not isinstance(result, int):
                    raise HistoryError(f"{operation}: the result of a grant must be its token")
                return (result, result) if result > last else IMPOSSIBLE
            case "unlock":
                token = operation.argument
                held = token == holder or (holder == LOCK_MAYBE_HELD and token > last)
                if result is False:
                    return IMPOSSIBLE if token == holder else state
                if held:
                    return LOCK_FREE, token
                return state if result is UNSTATED else IMPOSSIBLE
            case "lost":
                token = operation.argument
                if token == holder or (holder == LOCK_MAYBE_HELD and token > last):
                    return LOCK_FREE, token
                return IMPOSSIBLE
            case "is_locked":
                if result is UNSTATED or holder == LOCK_MAYBE_HELD:
                    return state
                return state if result == (holder != LOCK_FREE) else IMPOSSIBLE
        raise self.stranger(operation)

    def expected(self, state: LockState, operation: Operation) -> str:
        holder, last = state
        if operation.f in ("lock", "try_lock") and operation.result is not None:
            return f"the lock is held by token {holder}" if holder > LOCK_FREE else f"its token must be above {last}"
        if operation.f in ("unlock", "lost"):
            return "that token holds it" if operation.result is False else "that token does not hold it"
        return "the lock is free" if holder == LOCK_FREE else f"the lock is held by token {holder}"


SemaphoreState = tuple[frozenset[tuple[int, int]], int]  # each holder's token and permits, and the last known token


class SemaphoreModel(Model[SemaphoreState]):
    """A model of DistributedSemaphore and DistributedReadWriteLock, with increasing fencing tokens.

    `lock` takes `[permits, limit]`, and returns the token. `unlock` and `lost` are as in LockModel.

    A `lock` call with an unknown result never blocks another call, because its permits may have been released when the
    caller's session ended.
    """

    def initial(self) -> SemaphoreState:
        return frozenset(), 0

    def describe(self, state: SemaphoreState) -> str:
        held, last = state
        shown = ", ".join(f"{permits} by token {token}" for token, permits in sorted(held)) or "none"
        return f"permits that are held: {shown}; after token {last}"

    def step(self, state: SemaphoreState, operation: Operation) -> SemaphoreState | Impossible:
        held, last = state
        token = operation.argument
        match operation.f:
            case "lock" if operation.result is UNSTATED:
                return state
            case "lock":
                permits, limit = _argument_pair(operation)
                if not isinstance(operation.result, int):
                    raise HistoryError(f"{operation}: the result of a grant must be its token")
                if operation.result <= last or permits + sum(each for _, each in held) > limit:
                    return IMPOSSIBLE
                return held | {(operation.result, permits)}, operation.result
            case "unlock" | "lost":
                rest = frozenset(each for each in held if each[0] != token)
                if operation.f == "unlock" and operation.result is False:
                    return state if rest == held else IMPOSSIBLE
                if rest != held:
                    return rest, last
                return state if operation.result is UNSTATED and operation.f == "unlock" else IMPOSSIBLE
        raise self.stranger(operation)

    def _find_early(self, operations: list[Operation]) -> list[Operation]:
        # Freeing permits can only contradict a completed release of the same token. Without this rule, the search would
        # try each subset of the holders that may have lost their permits.
        releases = [each for each in operations if each.f in ("unlock", "lost")]
        released = {each.argument for each in releases if each.ended is not None}
        return [*super()._find_early(operations), *(each for each in releases if each.argument not in released)]

    def expected(self, state: SemaphoreState, operation: Operation) -> str:
        held, last = state
        if operation.f == "lock":
            return f"{sum(each for _, each in held)} permits are held, and its token must be above {last}"
        return "that token holds permits" if operation.result is False else "that token holds no item"


HeldItems = frozenset[tuple[int, Hashable]]  # token and item
QueueState = tuple[frozenset[Hashable], HeldItems, int]  # waiting items, held items, and the last known token


class QueueModel(Model[QueueState]):
    """A model of DistributedQueue with unique items, which may be taken in any order.

    The operations are:

    - `put` adds its argument to the queue.
    - `take` returns `[token, item]`. The token identifies this delivery of the item.
    - `done` takes a token and removes its item. `back` takes a token and requeues its item. Both return whether the
      token still held an item. A result of None is treated as True.
    - `hand_on` takes `[token, new_items]`, and performs `done` and `put` atomically.
    - `lost` takes a token whose item was requeued automatically. It is recorded as in LockModel.

    A `take` with an unknown result is ignored, because its item is requeued at the latest when the session ends.
    """

    def initial(self) -> QueueState:
        return frozenset(), frozenset(), 0

    def describe(self, state: QueueState) -> str:
        waiting, held, last = state
        shown = [f"{item!r} by token {token}" for token, item in sorted(held, key=lambda each: each[0])]
        return f"a queue of {sorted(map(repr, waiting))}, with {', '.join(shown) or 'nothing'} held, after token {last}"

    def step(self, state: QueueState, operation: Operation) -> QueueState | Impossible:
        waiting, held, last = state
        argument = operation.argument
        result = operation.result
        match operation.f:
            case "put":
                return waiting | {argument}, held, last
            case "take" if result is UNSTATED:
                return state
            case "take":
                if not isinstance(result, list | tuple) or len(result) != 2:
                    raise HistoryError(f"{operation}: its result must be a list of the token and the item")
                token, item = result
                if token <= last or item not in waiting:
                    return IMPOSSIBLE
                return waiting - {item}, held | {(token, item)}, token
            case "hand_on":
                token, items = _argument_pair(operation)
                ended = {each for each in held if each[0] == token}
                return (waiting.union(items), held - ended, last) if ended else IMPOSSIBLE
            case "done" | "back" | "lost":
                ended = {each for each in held if each[0] == argument}
                if result is False:
                    return IMPOSSIBLE if ended else state
                if not ended:
                    return state if result is UNSTATED and operation.f != "lost" else IMPOSSIBLE
                items = frozenset(item for _, item in ended)
                return waiting if operation.f == "done" else waiting | items, held - ended, last
        raise self.stranger(operation)

    def expected(self, state: QueueState, operation: Operation) -> str:
        if operation.f == "take":
            return f"it would have to return a waiting item, and a token above {state[2]}"
        return "that token holds an item" if operation.result is False else "that token holds no item"


StoredRecord = tuple[Hashable, Hashable, int, int]  # key, value, revision at which it was put, lease
EtcdState = tuple[int, frozenset[StoredRecord]]


class EtcdModel(Model[EtcdState]):
    """A model of an etcd key-value store, in which each change increments the revision.

    The operations are:

    - `get` returns `[revision, sorted_records]`. Each record is `[key, value, mod_revision, lease]`.
    - `put` takes `[value, lease]`.
    - `cas` takes `[expected_mod_revision, value, lease]`. An expected revision of 0 means that the key must be absent.
    - `remove` deletes the key, and `clear` deletes all keys from the given key on.
    - `lapse` represents the expiry of a lease. It takes the lease's id, and deletes the lease's keys. Record its
      invocation when the lease is granted, because the lease may expire at any later time.

    Each write returns `[new_revision, has_changed]`.
    """

    reads = frozenset({"get"})

    def initial(self) -> EtcdState:
        return 1, frozenset()

    def partition(self, operation: Operation) -> Hashable:
        return WHOLE

    def apply(self, state: EtcdState, operation: Operation) -> tuple[Hashable, EtcdState]:
        revision, records = state
        key = operation.key
        argument = operation.argument
        there = frozenset(each for each in records if each[0] == key)
        put_at = max((each[2] for each in there), default=0)
        match operation.f, argument:
            case "get", _:
                return (revision, tuple(sorted(records))), state
            case "put", (value, lease):
                after = records - there | {(key, value, revision + 1, lease)}
            case "cas", (expected, value, lease):
                after = records - there | {(key, value, revision + 1, lease)} if expected == put_at else records
            case "remove", _:
                after = records - there
            case "clear", _:
                after = frozenset(each for each in records if str(each[0]) < str(key))
            case "lapse", lease:
                after = frozenset(each for each in records if each[3] != lease)
            case _:
                raise self.stranger(operation)
        has_changed = after != records
        return (revision + has_changed, has_changed), (revision + has_changed, after)


class GroupModel(Model[frozenset[Hashable]]):
    """A model of DistributedGroup, in which each member is identified by a unique value that it supplies on joining.

    `join` and `leave` take that value. `members` returns the values of the current members. A member that lost its
    session is temporarily absent, so the result may omit members. The result never includes a member that has not
    joined or has left.
    """

    reads = frozenset({"members"})
    early = frozenset({"join"})
    late = frozenset({"leave"})

    def initial(self) -> frozenset[Hashable]:
        return frozenset()

    def describe(self, state: frozenset[Hashable]) -> str:
        return f"a group of {', '.join(sorted(map(repr, state))) or 'no members'}"

    def step(self, state: frozenset[Hashable], operation: Operation) -> frozenset[Hashable] | Impossible:
        match operation.f:
            case "join":
                return state | {operation.argument}
            case "leave":
                return state - {operation.argument}
            case "members":
                return state if operation.result is UNSTATED or state.issuperset(operation.result) else IMPOSSIBLE
        raise self.stranger(operation)

    def expected(self, state: frozenset[Hashable], operation: Operation) -> str:
        return f"there is {self.describe(state)}"

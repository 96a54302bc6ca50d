"""A linearizability checker for recorded histories.

A history is linearizable if each operation could have taken effect at one instant between its invocation and its
completion.

    verdict = check(read("run.jsonl"), MapModel())
    assert verdict, verdict.explanation

A depth-first search orders the operations one at a time. An operation may come next only if it was invoked before any
remaining operation completed. The search tries each such operation that the model allows, and backtracks at a dead end.
It remembers each visited pair of (set of ordered operations, model state), and never explores a pair twice.

Independent parts of a resource, such as the keys of a map, are checked separately. That gives the same verdict, and is
much faster.

An operation with an unknown outcome is expensive, because it may take effect at any later point. Four rules limit the
cost of these operations:

- Reads are dropped.
- The others are tried after all completed candidates.
- Of several identical operations, only the first is tried.
- A branch is skipped if the same state was already reached with a subset of these operations.

The problem is hard in general, so the number of search steps is limited. If the limit is reached, the verdict is
UNKNOWN, which does not count as a pass.

Source: Wing & Gong 1993 (the search); Lowe 2017 (memoization); Horn & Kroening 2015 (partitioning).
"""

import enum
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, ClassVar, Final, Generic, Literal, TypeAlias, TypeVar

from copycat.testing.history import UNSTATED, History, HistoryError, Operation

S = TypeVar("S", bound=Hashable)

STEPS_MAX: Final = 1_000_000  # takes a second or two, and at most a few hundred megabytes
OPERATIONS_SHOWN_MAX: Final = 5  # in an explanation


class _StepResult(enum.Enum):
    IMPOSSIBLE = "impossible"


IMPOSSIBLE: Final = _StepResult.IMPOSSIBLE
"""The value that `Model.step` returns if an operation cannot produce its recorded result in the given state."""

Impossible: TypeAlias = Literal[_StepResult.IMPOSSIBLE]

# A linked list of the ordered operations, last first.
OrderedOperationsLinkedList: TypeAlias = "tuple[int, OrderedOperationsLinkedList] | None"


class Whole(enum.Enum):
    """The type of the WHOLE constant, a partition key that stands for all keys of a resource."""

    WHOLE = "whole"


WHOLE: Final = Whole.WHOLE
"""The partition key of an operation that affects all keys of a resource, such as a map's `clear`.

If a resource has such an operation, all its operations are checked together, instead of key by key.
"""


class Model(Generic[S]):
    """The sequential specification of a resource. Subclass it, and implement `initial` and `apply`.

    The state type `S` must be immutable and hashable. It should be small, because the search stores many states. An
    operation's effect may depend only on its `f`, `key`, `argument` and `result`.

    Attributes:
        reads: The names of the operations that never change the state.
        early: The names of the operations that never make another operation impossible. The search orders them as early
            as it can, which prunes it.
        late: The names of the operations that never make another operation possible. The search orders them as late as
            it can, which prunes it.
    """

    reads: ClassVar[frozenset[str]] = frozenset()
    early: ClassVar[frozenset[str]] = frozenset()
    late: ClassVar[frozenset[str]] = frozenset()

    def initial(self) -> S:
        """Return the state before the first operation."""
        raise NotImplementedError

    def apply(self, state: S, operation: Operation) -> tuple[Any, S]:
        """Return the result that `operation` must have in `state`, and the next state.

        Raises:
            HistoryError: If the model does not support the operation.
        """
        raise NotImplementedError

    def step(self, state: S, operation: Operation) -> S | Impossible:
        """Return the state after `operation`, or IMPOSSIBLE if its recorded result is wrong in `state`.

        Override this method if an operation can have more than one valid result.
        """
        result, after = self.apply(state, operation)
        return after if operation.result is UNSTATED or operation.result == result else IMPOSSIBLE

    def partition(self, operation: Operation) -> Hashable:
        """Return the key of the independent part of the resource that `operation` uses, or WHOLE for all parts."""
        return operation.key

    def _find_early(self, operations: list[Operation]) -> list[Operation]:
        """Return the operations that can be linearized at the first point where they are valid, such as reads.

        The linearizability check tries no later point for them, which shortens its search. That is safe for an
        operation if applying it sooner cannot invalidate the result of any other operation.
        """
        names = self.reads | self.early
        return [each for each in operations if each.f in names]

    def expected(self, state: S, operation: Operation) -> str:
        """Return a phrase for failure reports that explains which result `operation` should have had in `state`."""
        result, _ = self.apply(state, operation)
        return f"it would have to answer {result!r}"

    def describe(self, state: S) -> str:
        """Return a description of `state` for failure reports."""
        return repr(state)

    def stranger(self, operation: Operation) -> HistoryError:
        """Create the error that `apply` raises for an unsupported operation."""
        return HistoryError(f"{type(self).__name__} does not support the operation {operation.f!r}")


class Conclusion(enum.Enum):
    """The outcome of a linearizability check."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class Failure(Generic[S]):
    """A counterexample that shows why the operations on one resource or key are not linearizable.

    It consists of the best valid ordering that the search found, and the operations that cannot follow that ordering.

    Attributes:
        part: A (resource path, key) pair. The key is WHOLE if all keys were checked together.
        order: The valid sequence of operations that covers the history up to the latest point in time.
        state: The model's state after `order`.
        stuck: The operations that would have to follow `order` but cannot, sorted by completion. No valid sequence
            contains both `stuck[0]` and all operations that completed before it.
        total: The number of operations on this resource or key.
        reasons: For each operation in `stuck`, the reason why it cannot come next.
        described: The model's description of `state`.
    """

    part: tuple[str, Hashable]
    order: tuple[Operation, ...]
    state: S
    stuck: tuple[Operation, ...]
    total: int
    reasons: tuple[str, ...]
    described: str

    def __str__(self) -> str:
        lines = [f"{_describe_partition(self.part)}: no order of its {self.total} operations explains their results."]
        if self.order:
            lines.append(f"The order that gets furthest has {len(self.order)} of them. It ends with")
            lines += [f"    {each}" for each in self.order[-OPERATIONS_SHOWN_MAX:]]
            lines.append(f"and leaves {self.described}. What would have to be next, and cannot be:")
        else:
            lines.append(f"At first there is {self.described}. What would have to be first, and cannot be:")
        lines += [f"    {each}: {reason}" for each, reason in zip(self.stuck, self.reasons, strict=True)]
        return "\n".join(lines)


@dataclass(frozen=True, slots=True, kw_only=True)
class Verdict:
    """The result of `check`, which is truthy only if the history is linearizable.

    Attributes:
        operations: The number of operations checked. Verify that it is not suspiciously small.
        parts: The number of independent parts of the history.
        steps: The total number of search steps.
        failures: A counterexample for each part that is not linearizable.
        undecided: The parts whose search reached the step limit.
    """

    conclusion: Conclusion
    operations: int
    parts: int
    steps: int
    failures: tuple[Failure[Any], ...] = ()
    undecided: tuple[tuple[str, Hashable], ...] = ()

    def __bool__(self) -> bool:
        return self.conclusion is Conclusion.LINEARIZABLE

    @property
    def explanation(self) -> str:
        """A human-readable explanation of the verdict."""
        lines = [str(each) for each in self.failures]
        lines += [
            f"{_describe_partition(each)}: undecided, because the search reached its step limit"
            for each in self.undecided
        ]
        if not lines:
            lines.append(f"{self.operations} operations in {self.parts} parts are linearizable")
        return "\n".join(lines)


def check(history: History | Iterable[Operation], model: Model[S], *, steps_max: int = STEPS_MAX) -> Verdict:
    """Check whether a history is linearizable with respect to `model`.

    Args:
        steps_max: The maximum number of candidate operations to try, for each part of the history.

    Raises:
        HistoryError: If the history contains an operation that the model does not support.
    """
    operations = history.operations() if isinstance(history, History) else sorted(history, key=lambda each: each.begun)
    wanted = [each for each in operations if each.ended is not None or each.f not in model.reads | model.late]
    failures = []
    undecided = []
    steps = 0
    parts = _partition_operations(wanted, model)
    for part, members in parts.items():
        search = _LinearizationSearch(members, model, steps_max)
        found = search.run()
        steps += search.steps
        if found is Conclusion.NOT_LINEARIZABLE:
            failures.append(search.build_failure(part))
        elif found is Conclusion.UNKNOWN:
            undecided.append(part)
    conclusion = Conclusion.LINEARIZABLE
    if failures or undecided:
        conclusion = Conclusion.NOT_LINEARIZABLE if failures else Conclusion.UNKNOWN
    return Verdict(
        conclusion=conclusion,
        operations=len(wanted),
        parts=len(parts),
        steps=steps,
        failures=tuple(failures),
        undecided=tuple(undecided),
    )


def _partition_operations(operations: list[Operation], model: Model[S]) -> dict[tuple[str, Hashable], list[Operation]]:
    """Group the operations by resource and partition key, preserving their order."""
    keys = [model.partition(each) for each in operations]
    undivided = {each.resource for each, key in zip(operations, keys, strict=True) if key is WHOLE}
    parts: dict[tuple[str, Hashable], list[Operation]] = {}
    for each, key in zip(operations, keys, strict=True):
        part = (each.resource, WHOLE if each.resource in undivided else key)
        parts.setdefault(part, []).append(each)
    return parts


class _LinearizationSearch(Generic[S]):
    """A depth-first search for a valid sequential order of `operations`, which must be sorted by invocation.

    Each operation is identified by a number. Completed operations are numbered from 0 in order of invocation, and
    operations with an unknown outcome get the numbers after those.

    The completed operations that are not yet ordered form a doubly linked list, so that backtracking can cheaply put an
    operation back.
    """

    def __init__(self, operations: list[Operation], model: Model[S], steps_max: int) -> None:
        self.steps = 0
        self._model = model
        self._greedily_ordered_ids = {*map(id, model._find_early(operations))}
        self._steps_max = steps_max
        self._completed_operations = [each for each in operations if each.ended is not None]
        self._completion_positions = [each.ended for each in operations if each.ended is not None]
        self._unknown_outcome_operations = [each for each in operations if each.ended is None]
        self._earlier_duplicate_indices = _find_earlier_duplicates(self._unknown_outcome_operations)
        count = len(self._completed_operations)
        # The circular linked list of unordered operations. Its sentinel node has the number `count`.
        self._next_unordered_index = [*range(1, count + 1), 0]
        self._previous_unordered_index = [count, *range(count)]
        self._furthest_dead_end_progress = (
            -1,
            -1,
        )  # the completion that blocked the best order, and that order's length
        self._furthest_dead_end: tuple[S, OrderedOperationsLinkedList, list[int]]

    def run(self) -> Conclusion:
        """Run the search, and count its steps in `steps`.

        Three local variables record which operations have been ordered:

        - `ordered_prefix_length`: All completed operations with a lower number are ordered.
        - `ordered_mask`: Bit `n` is set if completed operation `ordered_prefix_length + n` is ordered.
        - `unknown_mask`: Bit `n` is set if the `n`-th operation with an unknown outcome is ordered.
        """
        step = self._model.step
        known = self._completed_operations
        unknown = self._unknown_outcome_operations
        count = left = len(known)
        state = self._model.initial()
        ordered_prefix_length = 0
        ordered_mask = 0
        unknown_mask = 0
        seen: dict[tuple[int, int, S], list[int]] = {(ordered_prefix_length, ordered_mask, state): [unknown_mask]}
        line: OrderedOperationsLinkedList = None
        # The backtracking stack.
        back: list[tuple[int, S, int, int, int, OrderedOperationsLinkedList, Iterator[int]]] = []
        moves = iter(self._next_candidates(unknown_mask))
        while left:
            for move in moves:
                self.steps += 1
                if self.steps > self._steps_max:
                    return Conclusion.UNKNOWN
                after = step(state, known[move] if move < count else unknown[move - count])
                if after is IMPOSSIBLE:
                    continue
                if move < count:
                    bits = ordered_mask | 1 << (move - ordered_prefix_length)
                    done = (~bits & (bits + 1)).bit_length() - 1  # the number of trailing one bits
                    place = (ordered_prefix_length + done, bits >> done, after)
                    used = unknown_mask
                else:
                    place = (ordered_prefix_length, ordered_mask, after)
                    used = unknown_mask | 1 << (move - count)
                before = seen.setdefault(place, [])
                if any(each & used == each for each in before):
                    continue
                before.append(used)
                if id(self._operation_by_number(move)) in self._greedily_ordered_ids:
                    moves = iter(())  # if any valid order exists, one continues with this move
                back.append((move, state, ordered_prefix_length, ordered_mask, unknown_mask, line, moves))
                (ordered_prefix_length, ordered_mask, state), unknown_mask, line = place, used, (move, line)
                if move < count:
                    self._remove_from_unordered(move)
                    left -= 1
                moves = iter(self._next_candidates(unknown_mask))
                break
            else:
                self._record_dead_end(state, unknown_mask, line, len(back))
                if not back:
                    return Conclusion.NOT_LINEARIZABLE
                move, state, ordered_prefix_length, ordered_mask, unknown_mask, line, moves = back.pop()
                if move < count:
                    self._restore_to_unordered(move)
                    left += 1
        return Conclusion.LINEARIZABLE

    def _next_candidates(self, unknown_mask: int) -> list[int]:
        """Return the numbers of the operations that may come next in the order.

        An operation may come next only if it was invoked before any remaining operation completed. Operations with an
        unknown outcome are listed last.
        """
        known = self._completed_operations
        moves = []
        end = None
        count = len(known)
        move = self._next_unordered_index[count]
        while move != count and (end is None or known[move].begun < end):
            moves.append(move)
            end = self._completion_positions[move] if end is None else min(end, self._completion_positions[move])
            move = self._next_unordered_index[move]
        if late := self._model.late:
            moves = [each for each in moves if self._completion_positions[each] == end or known[each].f not in late]
        for number, operation in enumerate(self._unknown_outcome_operations):
            if end is None or operation.begun > end:
                break
            twin = self._earlier_duplicate_indices[number]
            if not unknown_mask >> number & 1 and (twin is None or unknown_mask >> twin & 1):
                moves.append(count + number)
        return moves

    def _remove_from_unordered(self, move: int) -> None:
        before = self._previous_unordered_index[move]
        after = self._next_unordered_index[move]
        self._next_unordered_index[before], self._previous_unordered_index[after] = after, before

    def _restore_to_unordered(self, move: int) -> None:
        self._next_unordered_index[self._previous_unordered_index[move]] = self._previous_unordered_index[
            self._next_unordered_index[move]
        ] = move

    def _record_dead_end(self, state: S, unknown_mask: int, line: OrderedOperationsLinkedList, length: int) -> None:
        """Save the current dead end for the failure report, if the search has not come this far before.

        Progress is measured by the earliest completion among the remaining operations: later is better. Ties go to the
        dead end with more ordered operations.
        """
        moves = self._next_candidates(unknown_mask)
        end = min(self._completion_positions[move] for move in moves if move < len(self._completed_operations))
        if (end, length) > self._furthest_dead_end_progress:
            self._furthest_dead_end_progress = (end, length)
            self._furthest_dead_end = (state, line, moves)

    def _operation_by_number(self, move: int) -> Operation:
        count = len(self._completed_operations)
        return self._completed_operations[move] if move < count else self._unknown_outcome_operations[move - count]

    def build_failure(self, part: tuple[str, Hashable]) -> Failure[S]:
        """Build the counterexample after `run` has found no valid order."""
        state, line, moves = self._furthest_dead_end
        order = []
        while line is not None:
            move, line = line
            order.append(self._operation_by_number(move))
        # A possible candidate would have extended the order, unless its outcome is unknown and it changes nothing.
        stuck = [each for each in map(self._operation_by_number, moves) if self._model.step(state, each) is IMPOSSIBLE]
        stuck.sort(key=lambda each: (each.ended is None, each.ended))
        return Failure(
            part=part,
            order=tuple(reversed(order)),
            state=state,
            stuck=tuple(stuck),
            total=len(self._completed_operations) + len(self._unknown_outcome_operations),
            reasons=tuple(self._model.expected(state, each) for each in stuck),
            described=self._model.describe(state),
        )


def _find_earlier_duplicates(operations: list[Operation]) -> list[int | None]:
    """Return, for each operation, the index of its nearest earlier duplicate, or None if it has none.

    Duplicates have the same name, key and argument. All `operations` have an unknown outcome, so duplicates are
    interchangeable, and the search needs to try only the earliest unused one.
    """
    last: dict[Hashable, int] = {}
    twins = []
    for number, each in enumerate(operations):
        what = (each.f, each.key, each.argument)
        twins.append(last.get(what))
        last[what] = number
    return twins


def _describe_partition(part: tuple[str, Hashable]) -> str:
    resource, key = part
    return " ".join(each for each in (resource, "" if key in (None, WHOLE) else repr(key)) if each) or "the history"

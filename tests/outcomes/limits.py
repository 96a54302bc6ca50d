"""The problems that are no bugs, each with the sentence of the manual that admits it."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.outcomes.checks import Problem, lateness

PAGE = "how-to/handle-errors.md"


@dataclass(frozen=True, kw_only=True)
class Limit:
    """A problem that a cell may have if `applies(cell)` is true.

    Attributes:
        example: The names of a row and an interruption that have the problem at some step. When they no longer have it,
            a test fails, so that the manual does not keep the caveat.
    """

    sentence: str
    problem: Problem
    applies: Callable
    example: tuple[str, str]


def is_of(cell, *calls):
    return not set(calls).isdisjoint(cell.row.calls.split())


def has_timeout_per_request(cell):
    return any(each.endswith((".watch", ".mirror", ".reached", ".start_periodic")) for each in cell.row.calls.split())


def ends_second_late(cell):
    return cell.ended - cell.interrupted <= cell.interruption.ends_within + 1


TIMEOUTS = [
    Limit(
        sentence="| A queue's `get` | One more round trip",
        problem=Problem.LATE_TIMEOUT,
        applies=lambda cell: is_of(cell, "DistributedQueue.get") and cell.ending.error is None and lateness(cell) <= 1,
        example=("DistributedQueue.get", "slow link, timeout"),
    ),
    Limit(
        sentence="| The start of `watch` or `mirror`; `reached`; `start_periodic` | Each of up to four requests gets",
        problem=Problem.LATE_TIMEOUT,
        applies=lambda cell: has_timeout_per_request(cell) and max(cell.waits) <= 4 * cell.timeout,
        example=("DistributedMap.watch", "slow link, timeout"),
    ),
    Limit(
        sentence="| `cc.backup` | Each server that it tries, and each piece of the file, gets the whole timeout",
        problem=Problem.LATE_TIMEOUT,
        applies=lambda cell: is_of(cell, "Copycat.backup"),
        example=("Copycat.backup", "cut off, timeout"),
    ),
    Limit(
        sentence="No timeout limits a queue's `run`, `keep`, `run_periodic`, or the wait for the next event",
        problem=Problem.LATE_TIMEOUT,
        applies=lambda cell: is_of(cell, "DistributedTopic.messages"),
        example=("DistributedTopic.messages", "cut off, timeout"),
    ),
    Limit(
        sentence="[cached function](cache-a-function.md#outages) has limits of its own",
        problem=Problem.LATE_TIMEOUT,
        applies=lambda cell: is_of(cell, "FunctionCache.memoize") and max(cell.waits) <= 5,
        example=("FunctionCache.memoize, invalidate", "cut off, timeout"),
    ),
]

INTERRUPTED_CALLS = [
    Limit(
        sentence="In an outage, a cancelled block ends up to a second late",
        problem=Problem.LATE_END,
        applies=lambda cell: cell.interruption.is_outage and cell.row.grants > 0 and ends_second_late(cell),
        example=("hold_all", "cut off, cancel"),
    ),
    Limit(
        sentence="Closing a Copycat does not end a running call of `access`, `backup` or `status`",
        problem=Problem.LATE_END,
        applies=lambda cell: not cell.row.uses_session and cell.interruption.closes and not cell.interruption.cancels,
        example=("Access.show", "cut off, Copycat closed"),
    ),
    Limit(
        sentence="`create` may have created its resource",
        problem=Problem.FALSE_DENIAL,
        applies=lambda cell: is_of(cell, "Copycat.create") and bool(cell.row.variant),
        example=("Copycat.create, not durable", "Copycat closed"),
    ),
    Limit(
        sentence="an item that it has finished can be delivered again",
        problem=Problem.REPEATED_ITEM,
        applies=lambda cell: cell.interruption.loses_session,
        example=("DistributedQueue.take", "session expires"),
    ),
    Limit(
        sentence="on its way to the worker when the session was lost, the item uses up",
        problem=Problem.USED_ATTEMPT,
        applies=lambda cell: cell.interruption.loses_session,
        example=("DistributedQueue.take, of an empty queue", "session expires, timeout"),
    ),
]

LIMITS = [*TIMEOUTS, *INTERRUPTED_CALLS]


def limit_for(problem, cell):
    return next((each for each in LIMITS if each.problem is problem and each.applies(cell)), None)

"""Judges a cell, by comparing what its caller was told with the truth, and with a run that was not interrupted."""

from asyncio import CancelledError
from enum import Enum

from copycat.errors import CopycatError, Outcome, RetryableError, SessionExpiredError
from tests.outcomes.cell import DELETED
from tests.outcomes.interruptions import CANCEL, CANCEL_TWICE, DELETION, ENCLOSING_TIMEOUT, NO_INTERRUPTION
from tests.outcomes.row import Kind

TIMEOUT_SLACK_SECONDS = 0.051  # the page on errors promises 0.05, and sums of times are not exact
SAFE_TO_REPEAT = RetryableError | SessionExpiredError


class Problem(Enum):
    HANG = "the call hangs"
    FOREIGN_ERROR = "the error is not a CopycatError"
    WRONG_CLASS = "the error's class invites a repetition, but its outcome is not NOT_APPLIED"
    SWALLOWED_CANCELLATION = "the cancellation is swallowed"
    LATE_TIMEOUT = "the call outlasts its timeout"
    LATE_END = "the call outlasts its cancellation, or the closing or deletion of what it uses"
    WRONG_RESULT = "the result is wrong"
    NOT_ONCE = "the state is neither the old one, nor the one after a single call"
    FALSE_SUCCESS = "the caller is told that the call took effect, but it did not"
    FALSE_DENIAL = "the caller is told that nothing happened, but something did"
    CANCELLED_WRITE = "a cancellation has withdrawn a write"
    FAILED_FUNCTION = "a cached function fails, or runs twice"
    LEFT = "the caller still holds something"
    LOST_ITEM = "an item is lost, or set aside"
    DUPLICATE_ITEM = "an item waits twice"
    REPEATED_ITEM = "an item was finished, but waits again"
    LOST_ID = "the waiting item has lost its id"
    USED_ATTEMPT = "an attempt is used up, although the body never ran"
    UNUSABLE = "the next call fails"
    NOISE = "an error is logged, an exception is never retrieved, or a task is left"


def denies(error):
    """Return whether the error says that nothing happened."""
    return isinstance(error, CopycatError) and error.outcome is Outcome.NOT_APPLIED


def affirms(error):
    """Return whether this error, or the absence of an error, says that the call took effect."""
    return error is None or (isinstance(error, CopycatError) and error.outcome is Outcome.APPLIED)


def lateness(cell):
    """Return by how many seconds the slowest part of the call has outlasted its timeout."""
    return max(cell.waits) - cell.timeout


async def find_problems(cell, normal):
    """Return the problems of a cell that has run. `normal` is the report of its row without an interruption."""
    if cell.ending is None:
        return {Problem.HANG}
    problems = {*check_errors(cell), *check_time(cell)}
    if cell.is_left:
        problems.add(Problem.LEFT)
    is_deleted = cell.after == DELETED or (cell.interruption is DELETION and cell.interrupted is not None)
    if cell.interruption is not NO_INTERRUPTION and not is_deleted:
        problems |= {each async for each in CHECK_BY_KIND[cell.row.kind](cell, normal)}
    return problems


def check_errors(cell):
    error = cell.ending.error
    is_cancelled = cell.interruption.cancels and isinstance(error, CancelledError)
    is_expired = cell.interruption is ENCLOSING_TIMEOUT and type(error) is TimeoutError
    errors = [None if is_cancelled or is_expired else error, cell.operation and cell.operation.error]
    for each in filter(None, errors):
        if not isinstance(each, CopycatError):
            yield Problem.FOREIGN_ERROR
        elif isinstance(each, SAFE_TO_REPEAT) and not denies(each):
            yield Problem.WRONG_CLASS
    if cell.interruption in (CANCEL, CANCEL_TWICE) and cell.interrupted is not None and not is_cancelled:
        yield Problem.SWALLOWED_CANCELLATION


def check_time(cell):
    if lateness(cell) > TIMEOUT_SLACK_SECONDS:
        yield Problem.LATE_TIMEOUT
    if cell.interrupted is not None and cell.ended - cell.interrupted > cell.interruption.ends_within:
        yield Problem.LATE_END


def check_report(ending, is_applied):
    if affirms(ending.error) and not is_applied:
        yield Problem.FALSE_SUCCESS
    if denies(ending.error) and is_applied:
        yield Problem.FALSE_DENIAL


async def check_read(cell, normal):
    if cell.ending.error is None and cell.ending.result != normal.result:
        yield Problem.WRONG_RESULT


async def check_write(cell, normal):
    row, interruption = cell.row, cell.interruption
    is_applied = cell.after == normal.after
    if not is_applied and cell.after != normal.before:
        yield Problem.NOT_ONCE
        return
    if row.ends_with_session and not is_applied and (interruption.closes or interruption.loses_session):
        return
    for ending in filter(None, (cell.inner or cell.ending, cell.operation)):
        for problem in check_report(ending, is_applied):
            yield problem
    if cell.ending.error is None and cell.ending.result != normal.result:
        yield Problem.WRONG_RESULT
    if row.is_single_command and interruption is CANCEL and not is_applied:
        yield Problem.CANCELLED_WRITE


async def check_cached_function(cell, normal):
    if isinstance(cell.ending.error, CopycatError) or cell.function_runs > 1:
        yield Problem.FAILED_FUNCTION
    async for problem in check_read(cell, normal):
        yield problem


async def check_claim(cell, normal):
    # A program that is told to repeat the call would run the body twice. A later call in the body speaks for itself.
    has_later_call = len(cell.waits) > 1
    if isinstance(cell.ending.error, SAFE_TO_REPEAT) and cell.entered is not None and not has_later_call:
        yield Problem.FALSE_DENIAL


async def check_items(cell, normal):
    row, error = cell.row, cell.ending.error
    waiting, dead = cell.after
    items = {item for item, _ in waiting}
    missing_count = row.grants - len(items)
    if len(waiting) > len(items):
        yield Problem.DUPLICATE_ITEM
    if row.kind is Kind.ITEM_IN_TRANSACTION:
        write_count = await cell.theirs["count"].get()
        if write_count != missing_count:
            yield Problem.NOT_ONCE
        for ending in filter(None, (cell.inner, cell.operation)):
            for problem in check_report(ending, write_count > 0):
                yield problem
    elif dead or missing_count > cell.finished_count:
        yield Problem.LOST_ITEM
    elif missing_count and denies(error):
        yield Problem.FALSE_DENIAL
    elif missing_count < cell.finished_count and error is None:
        yield Problem.REPEATED_ITEM
    if row.grants == 1 and items and await cell.observed.put("a", id="a"):
        yield Problem.LOST_ID
    if cell.entered is None and any(attempts for _, attempts in waiting):
        yield Problem.USED_ATTEMPT


CHECK_BY_KIND = {
    Kind.READ: check_read,
    Kind.WRITE: check_write,
    Kind.CACHED: check_cached_function,
    Kind.CLAIM: check_claim,
    Kind.ITEM: check_items,
    Kind.ITEM_IN_TRANSACTION: check_items,
}

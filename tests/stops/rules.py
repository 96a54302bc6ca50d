"""The ways in which a cell can break a rule, and how each thing has to end."""

from asyncio import CancelledError
from dataclasses import dataclass, field
from enum import StrEnum

from copycat.errors import ClosedError, LostError, UnknownResourceError
from tests.stops.cases import State, Stop
from tests.stops.resources import ProgramError
from tests.stops.rows import BACKGROUND_KINDS, Kind

RETURNS = "returns"


class Breach(StrEnum):
    """Each value begins with the number of its rule in the manual."""

    LATE = "1: a callback, step or job begins after the stop has returned"
    STOP_RAISES = "2: the stop raises"
    CLEANUP_CUT = "2: the cleanup of a cancelled job is cancelled again"
    SWALLOWED = "3: a cancellation is swallowed"
    SILENT = "4: it ends without an error or a log record"
    STAYS_HELD = "5: an item, a lock, a leadership or a membership stays held"
    ATTEMPT_USED = "5: an attempt is used up"
    ITEM_LOST = "5: an item is gone, although its job did not finish"
    ITEM_REPEATED = "5: a finished item is back in the queue"
    OVERLAP = "6: it is passed on while its job still runs"
    STOP_HANGS = "7: the stop does not return"
    STOP_WAITS = "7: the stop waits for as long as the job takes"
    OUTLIVES = "7: it does not end"
    OUTLIVES_OUTAGE = "7: it does not end after the outage either"
    LEFT = "8: something is left, or an error is logged"
    WRONG_ENDING = "9: it ends in another way than the manual says"
    BROKEN_CELL = "the cell itself fails"


@dataclass
class Result:
    """The breaches of one cell, each with its details, and the warnings that were logged."""

    breaches: dict[str, str] = field(default_factory=dict)
    logs: list[str] = field(default_factory=list)


def name_of(error):
    families = CancelledError, LostError, ClosedError, UnknownResourceError
    return next((each for each in families if isinstance(error, each)), type(error)).__name__


def stated_endings(case):
    """Return how the program may end. This does not depend on the API, which is the ninth rule."""
    kind, stop = case.row.kind, case.stop
    raised = {
        Stop.CANCEL: CancelledError,
        Stop.ERROR: ProgramError,
        Stop.INTERRUPT: KeyboardInterrupt,
        Stop.SYS_EXIT: SystemExit,
    }
    if stop in raised:
        return {raised[stop].__name__}
    if kind in BACKGROUND_KINDS:
        return {RETURNS, "ClosedError"} if case.state is State.CUT_STARTING else {RETURNS}
    if kind is Kind.BLOCK and case.state.is_running:
        return {"LostError"}
    if stop is Stop.DELETE:
        ending = "UnknownResourceError"
    elif stop is Stop.CLOSE:
        ending = "ClosedError" if kind is Kind.VIEW else RETURNS
    else:
        ending = RETURNS if kind is Kind.WORKER else "ClosedError"
    return {ending, RETURNS} if kind is Kind.TEAM and case.is_inside else {ending}  # that body ends with its stop

"""The deviations from the rules that are deliberate, each with the words with which the manual states it."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.callbacks.inventory import ASYNCIO
from tests.stops.cases import By, State, Stop
from tests.stops.resources import BELL
from tests.stops.rows import Kind
from tests.stops.rules import RETURNS, Breach

NEVER_EXCUSED = Breach.ITEM_LOST, Breach.OVERLAP, Breach.SWALLOWED, Breach.STOP_HANGS, Breach.BROKEN_CELL


@dataclass(frozen=True, kw_only=True)
class Limit:
    """The cells for which `applies` is true may have these breaches.

    Attributes:
        endings: The only endings that it excuses, if it excuses a wrong ending.
    """

    name: str
    applies: Callable
    breaches: tuple[Breach, ...] = ()
    endings: tuple[str, ...] = ()
    sentence: str
    page: str = "topics/stopping.md"

    def excuses(self, case, breach, details):
        is_excused = details in self.endings if breach is Breach.WRONG_ENDING else breach in self.breaches
        return is_excused and self.applies(case)


ENDS_FROM_OUTSIDE = Stop.HANDLE, Stop.COPYCAT, Stop.DELETE

OUTAGE_SENTENCE = "Locks and items that the stop could not hand back stay taken until the session ends"
"""Because of this limit, a cell in an outage does not check what has been handed back."""

LIMITS = [
    Limit(
        name="messages() finishes its buffer",
        applies=lambda case: case.row.kind is Kind.MESSAGES and case.stop in ENDS_FROM_OUTSIDE,
        breaches=(Breach.LATE,),
        sentence="`messages()` and listings first yield what they have already received",
    ),
    Limit(
        name="a listing finishes its page",
        applies=lambda case: case.row.kind is Kind.LISTING and case.stop in ENDS_FROM_OUTSIDE,
        breaches=(Breach.LATE,),
        endings=(RETURNS,),
        sentence="`messages()` and listings first yield what they have already received",
    ),
    Limit(
        name="a body that outlasts the close lets the session expire",
        applies=lambda case: case.stop is Stop.COPYCAT and (case.state is State.SLOW or case.by is By.GIVEN_UP),
        breaches=(Breach.STAYS_HELD, Breach.ATTEMPT_USED),
        sentence="Copycat lets the session time out instead of ending it, and a job's item uses up an attempt",
    ),
    Limit(
        name="a blocking team's block is not interrupted",
        applies=lambda case: case.row.kind is Kind.TEAM and case.api != ASYNCIO and case.stop in ENDS_FROM_OUTSIDE,
        endings=(RETURNS,),
        sentence="a stop does not interrupt the `with` block of a group's `join`",
    ),
    Limit(
        name="a call in flight waits for its timeout",
        applies=lambda case: (
            case.row.kind in (Kind.LISTING, Kind.CANDIDATE)
            and case.state is State.CUT_STARTING
            and case.stop is Stop.HANDLE
        ),
        breaches=(Breach.OUTLIVES,),
        sentence="a call in flight, which still waits for its answer or its timeout",
    ),
    Limit(
        name="a watch of events notices a deletion late",
        applies=lambda case: case.row.resource is BELL and case.stop is Stop.DELETE,
        breaches=(Breach.OUTLIVES,),
        sentence="notices a deletion within ten seconds",
    ),
]


def limit_for(case, breach, details):
    return next((each for each in LIMITS if each.excuses(case, breach, details)), None)


def faults_of(case, result):
    """Return the breaches that no limit excuses, as text."""
    return [
        f"{breach} ({details})" if details else str(breach)
        for breach, details in result.breaches.items()
        if not limit_for(case, breach, details)
    ]

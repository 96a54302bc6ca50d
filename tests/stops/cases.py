"""The columns and states of the table, the combinations that exist, and the sample that CI runs."""

import random
from dataclasses import dataclass
from enum import Enum

from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.stops import rows
from tests.stops.rows import BACKGROUND_KINDS, ROWS, Kind, Row

GEVENT = "gevent"
"""The blocking API, after `monkey.patch_all()`."""


class Stop(Enum):
    CLOSE = "its own close"
    HANDLE = "the handle's close"
    COPYCAT = "the Copycat's close"
    DELETE = "deletion"
    CANCEL = "cancellation"
    ERROR = "an exception"
    INTERRUPT = "KeyboardInterrupt"
    SYS_EXIT = "sys.exit"
    EXIT = "the interpreter's exit"


class By(Enum):
    OTHER = "by another task or thread"
    ITSELF = "by itself"
    TWICE = "twice"
    TWO = "two at once"
    BOTH = "by another, then by itself"
    THEN_CANCEL = "then a cancellation"
    HANDLER = "in a signal handler"
    GIVEN_UP = "under a timeout"


class State(Enum):
    IDLE = "idle"
    BURST = "in a burst"
    RUNNING = "running"
    SLOW = "running, and slow to stop"
    CUT_IDLE = "idle in an outage"
    CUT_LONG = "idle in an outage that outlasts the session"
    CUT_STARTING = "starting in an outage"
    CUT_RUNNING = "running in an outage"
    TAKEOVER = "running in a takeover"

    @property
    def is_running(self):
        return self in (State.RUNNING, State.SLOW, State.CUT_RUNNING, State.TAKEOVER)

    @property
    def has_job(self):
        return self.is_running or self is State.BURST

    @property
    def is_outage(self):
        return self in (State.CUT_IDLE, State.CUT_LONG, State.CUT_STARTING, State.CUT_RUNNING)


CLOSES = Stop.CLOSE, Stop.HANDLE, Stop.COPYCAT
SIGNALS = Stop.INTERRUPT, Stop.SYS_EXIT
COLUMNS = [
    *((stop, by) for stop in CLOSES for by in By),
    *((stop, by) for stop in (Stop.CANCEL, Stop.DELETE) for by in (By.OTHER, By.ITSELF)),
    *((stop, By.OTHER) for stop in (Stop.ERROR, *SIGNALS, Stop.EXIT)),
]
KINDS_WITH_CLOSE = {*Kind} - {Kind.WAIT, Kind.BLOCK, Kind.LEADER, Kind.WORKER, Kind.BACKGROUND_JOB}
LOOP_KINDS = Kind.WATCH, Kind.MESSAGES, Kind.LISTING


@dataclass(frozen=True)
class Case:
    api: str
    row: Row
    stop: Stop
    by: By
    state: State

    def __str__(self):
        return f"{self.api} {self.row} | {self.stop.value}, {self.by.value} | {self.state.value}"

    @property
    def is_real(self):
        """Whether the cell needs a process of its own, and real time."""
        return self.api != ASYNCIO or self.row.needs_threads or self.state is State.TAKEOVER

    @property
    def is_inside(self):
        """Whether the first callback, step or job makes the stop."""
        return self.by in (By.ITSELF, By.BOTH)


def states_of(row):
    if row is rows.WATCH_AFTER_TIMEOUT:
        return [State.RUNNING]
    if row is rows.ON_STATE_CHANGE:
        return [State.IDLE]
    if row.jobs > 1 or (row.is_plain and row.needs_threads):
        return [State.RUNNING, State.SLOW]
    if row.kind is Kind.LISTING:
        return [State.BURST, State.CUT_STARTING]
    if row.kind in (Kind.WAIT, Kind.VIEW):
        return [each for each in State if not each.has_job]
    if row.kind is Kind.TEAM:
        return [State.RUNNING, State.CUT_RUNNING, State.TAKEOVER]
    has_bursts = row.resource.feed and row.kind is not Kind.BLOCK
    return [each for each in State if has_bursts or each is not State.BURST]


def has_stop(case):
    """Return whether the thing can be stopped in this way at all."""
    row, state, is_asyncio = case.row, case.state, case.api == ASYNCIO
    match case.stop:
        case Stop.CLOSE:
            is_generator = is_asyncio and row.kind in (Kind.MESSAGES, Kind.LISTING)  # only its own task may close it
            is_missing = state is State.CUT_STARTING and row.kind in (Kind.LISTENER, Kind.CANDIDATE, Kind.MESSAGES)
            has_close = row.kind in KINDS_WITH_CLOSE and not (is_asyncio and row.kind is Kind.SUPERVISOR)
            return has_close and not is_missing and (case.by is By.ITSELF or not is_generator)
        case Stop.HANDLE:
            return row.has_handle
        case Stop.COPYCAT:
            return row.kind is not Kind.SUPERVISOR
        case Stop.DELETE:
            return row.has_handle and not state.is_outage and state is not State.SLOW
        case Stop.CANCEL:
            return is_asyncio and row.kind is not Kind.BACKGROUND_JOB
        case Stop.ERROR if row.kind in BACKGROUND_KINDS:
            return row.kind is not Kind.BACKGROUND_JOB and state not in (State.CUT_STARTING, State.SLOW)
        case Stop.ERROR:  # an error of a worker's job does not stop the worker, and that of an item is an attempt
            is_job = row.kind is Kind.WORKER or row.resource is rows.QUEUE
            return state.has_job and state is not State.SLOW and not is_job and not row.is_plain
        case Stop.EXIT:
            return case.api == BLOCKING and state in (State.IDLE, State.RUNNING) and row.is_main
        case _:
            return not is_asyncio


def has_stopper(case):
    """Return whether the program has somebody who could make the stop in this way."""
    row, state, is_asyncio = case.row, case.state, case.api == ASYNCIO
    cannot_wait = is_asyncio and row.is_plain and not row.needs_threads
    if cannot_wait and state.is_running and (row.kind is not Kind.CANDIDATE or case.is_inside or state is State.SLOW):
        return False
    match case.by:
        case By.ITSELF if is_asyncio and row.is_plain:
            return cannot_wait and state.has_job and case.stop in (Stop.CLOSE, Stop.CANCEL)
        case By.ITSELF:
            return state.has_job
        case By.BOTH:
            return state.is_running and not (is_asyncio and row.is_plain)
        case By.THEN_CANCEL:
            return is_asyncio
        case By.GIVEN_UP:
            return is_asyncio and state is State.RUNNING and case.stop is not Stop.CLOSE
        case By.HANDLER:
            return not is_asyncio
        case _:
            return True


def is_worth_its_cost(case):
    """Return False for a combination that other cells nearly repeat. A process costs far more than a simulation."""
    row, state, by = case.row, case.state, case.by
    if row is rows.WATCH_AFTER_TIMEOUT:
        return case.stop is Stop.CLOSE and by is By.OTHER and case.api != GEVENT
    if state is State.TAKEOVER:
        is_holder = row.is_main and row.resource.is_held and row.kind is not Kind.CANDIDATE
        is_usual = case.stop in (Stop.COPYCAT, Stop.CANCEL, Stop.SYS_EXIT) and by is By.OTHER
        return is_holder and is_usual and case.api != GEVENT
    if state in (State.SLOW, State.CUT_LONG) and (by is not By.OTHER or not row.is_main):
        return False
    if state is State.SLOW and row.kind in LOOP_KINDS:
        return False
    if not case.is_real:
        return row.is_main or by in (By.OTHER, By.ITSELF)
    is_busiest = state is next(each for each in (State.RUNNING, State.BURST, State.IDLE) if each in states_of(row))
    if not row.is_main:
        return case.api != GEVENT and by is By.OTHER and is_busiest and case.stop not in (Stop.ERROR, Stop.SYS_EXIT)
    if case.api == GEVENT:
        return is_busiest and by is not By.TWICE and case.stop not in (Stop.ERROR, Stop.SYS_EXIT)
    if state.is_outage:
        return state is not State.CUT_LONG and by is By.OTHER and case.stop not in (Stop.ERROR, Stop.SYS_EXIT)
    return is_busiest or (by in (By.OTHER, By.ITSELF) and case.stop is not Stop.SYS_EXIT)


CASES = [
    case
    for row in ROWS
    for api in (*row.apis, *[GEVENT] * (BLOCKING in row.apis))
    for stop, by in COLUMNS
    for state in states_of(row)
    if has_stop(case := Case(api, row, stop, by, state)) and has_stopper(case) and is_worth_its_cost(case)
]


def features_of(case):
    """Return what the sample has to cover. Simulated cells are cheap, so they also pair each column with each kind."""
    if case.api == GEVENT:
        return {(GEVENT, case.stop), (GEVENT, case.by)}
    features = {(case.api, case.row), (case.api, case.stop, case.by), (case.api, case.state)}
    return features if case.is_real else features | {(case.row.kind, case.stop, case.by)}


def sample(seed=0):
    """Return few cells that together have all features: first those that add three, then two, then one."""
    chosen, covered = [], set()
    shuffled = random.Random(seed).sample(CASES, len(CASES))
    for gain_min in (3, 2, 1):
        for case in shuffled:
            if len((features := features_of(case)) - covered) >= gain_min:
                chosen.append(case)
                covered |= features
    return chosen

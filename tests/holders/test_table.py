"""Each cell refuses the write of a holder that has been replaced, or is an exception that the manual states."""

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import pytest

from copycat.errors import ClosedError, LostError
from copycat.testing import LocalClient
from tests.callbacks.programs import assert_stated
from tests.holders.cell import Case
from tests.holders.holders import HOLDERS, Kind
from tests.holders.losses import EXPIRY, LOSSES, NAMESAKE
from tests.holders.places import PLACES, THREADS_INHERIT_CONTEXT

pytestmark = pytest.mark.slow

PAGE = "reference/locks.md"
CLOSED_COPYCAT = "closed Copycat"


@dataclass(frozen=True)
class Unfenced:
    """An exception: the cells whose late write is applied, and the words with which `page` says so."""

    name: str
    matches: Callable
    sentence: str
    page: str = PAGE


def at(*places):
    return lambda case: case.place.name in places


EXCEPTIONS = [
    Unfenced(
        "plain threads",
        at("thread pool", "run_in_executor", *([] if THREADS_INHERIT_CONTEXT else ["thread"])),
        "Writes from `threading.Thread`, `ThreadPoolExecutor` or `run_in_executor`",
    ),
    Unfenced(
        "an empty context", at("empty context"), "Start it outside the block, or through `contextvars.Context().run(…)`"
    ),
    Unfenced("another Copycat", at("another Copycat"), "Writes through another Copycat than the lock's"),
    Unfenced("on_lost", at("on_lost"), "Writes by `on_lost`"),
    Unfenced("jobs", lambda case: case.holder.kind is Kind.JOB, "by the jobs of a queue"),
    Unfenced(
        "listeners under a lock",
        lambda case: case.place.name == "listener" and case.holder.kind not in (Kind.LEADER, Kind.CANDIDATE, Kind.RUN),
        "by listeners that no leader has registered",
    ),
    Unfenced(
        "explicit locks that other code unlocks", lambda case: case.loss.name == "unlock", "until anybody unlocks"
    ),
    Unfenced(
        "members that nobody has replaced",
        lambda case: case.holder.kind is Kind.MEMBER and case.loss is not NAMESAKE,
        "Once another process has joined under its name",
    ),
]

CASES = [
    Case(api, holder, place, loss)
    for holder in HOLDERS
    for api in holder.apis
    for place in PLACES
    for loss in LOSSES
    if api in place.apis and api in loss.apis and (loss.needs_server or not holder.is_of_location)
    if place.applies_to(holder) and loss.applies_to(holder) and place.name not in loss.silences
]


def exception_for(case):
    if case.place.name == "thread with a guard":
        return None
    return next((each for each in EXCEPTIONS if each.matches(case)), None)


def check(case):
    was_applied, error = case.run()
    if case.loss.name == CLOSED_COPYCAT and isinstance(error, ClosedError):  # otherwise the close still waits
        assert not was_applied, f"{case}: the late write was applied"
    elif exception := exception_for(case):
        assert (was_applied, error) == (True, None), f"{case}: {exception.page} says that this write is not fenced"
    else:
        assert not was_applied, f"{case}: the late write was applied"
        assert isinstance(error, LostError), str(case)


def sample():
    """Return cells that cover each holder, and pair each kind of holder with each loss and each place, in each API."""
    chosen, covered = [], set()
    for case in random.Random(0).sample(CASES, len(CASES)):
        pairs = {
            (case.api, case.holder),
            (case.api, case.holder.kind, case.loss),
            (case.api, case.holder.kind, case.place),
        }
        if pairs - covered:
            chosen.append(case)
            covered |= pairs
    return chosen


SAMPLE = sample()


@pytest.mark.parametrize("case", SAMPLE, ids=str)
def test_late_write_is_refused_unless_the_manual_says_otherwise(case):
    check(case)


@pytest.mark.nightly
@pytest.mark.parametrize(("api", "holder"), [(api, each) for each in HOLDERS for api in each.apis], ids=str)
def test_each_cell_of_a_holder(api, holder):
    for case in CASES:
        if case.api == api and case.holder is holder:
            check(case)


@pytest.mark.parametrize("exception", EXCEPTIONS, ids=lambda each: each.name)
def test_each_exception_is_stated_and_has_a_cell(exception):
    assert any(exception_for(case) is exception for case in SAMPLE)
    assert_stated(exception.page, exception.sentence)


def fenced_cells():
    """Return a cell for each kind of holder and each place, whose write only a fence refuses."""
    cells = {
        (case.api, case.holder.kind, case.place.name): case
        for case in CASES
        if case.loss in (EXPIRY, NAMESAKE) and not exception_for(case) and case.place.name != "thread with a guard"
    }
    return list(cells.values())


@pytest.mark.parametrize(
    "case",
    [pytest.param(each, marks=[pytest.mark.nightly] * (each.place.name != "finally")) for each in fenced_cells()],
    ids=str,
)
def test_table_fails_without_fences(case, monkeypatch):
    monkeypatch.setattr("tests.callbacks.programs.LocalClient", partial(LocalClient, strict_locks=False))

    with pytest.raises(AssertionError, match="the late write was applied"):
        check(case)

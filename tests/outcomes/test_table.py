"""An interrupted call tells the truth, ends in time and loses nothing, unless the page on errors says otherwise."""

import pytest

from copycat.errors import CommandTimeoutError, Outcome
from tests.callbacks.programs import assert_stated
from tests.outcomes.batch import FAULT_DELAY_SECONDS
from tests.outcomes.checks import TIMEOUT_SLACK_SECONDS, Problem
from tests.outcomes.interruptions import INTERRUPTIONS
from tests.outcomes.limits import LIMITS, PAGE
from tests.outcomes.row import Kind
from tests.outcomes.table import ROWS, cases_of, named_cases, normal_reports, run, sample

pytestmark = pytest.mark.long


def assert_good(reports):
    bad = [str(each) for each in reports if each.problems]
    assert not bad, "\n".join(bad)


def test_each_call_succeeds_without_an_interruption():
    reports = normal_reports().values()

    assert_good(reports)
    assert [each.case for each in reports if not each.has_returned or each.limits] == []
    assert [each.case for each in reports if each.case.row.kind is Kind.WRITE and each.after == each.before] == []
    assert max(each.steps[-1].seconds for each in reports) < FAULT_DELAY_SECONDS


def test_sample_has_each_row_and_each_interruption():
    assert len({row.name for row in ROWS}) == len(ROWS)
    assert {case.row for case in sample()} == set(ROWS)
    assert {case.interruption for case in sample()} == set(INTERRUPTIONS)


@pytest.mark.nightly_after(8)
@pytest.mark.parametrize("interruption", INTERRUPTIONS, ids=str)
def test_sample_of_the_steps(interruption):
    assert_good(run([case for case in sample() if case.interruption is interruption]))


@pytest.mark.nightly
@pytest.mark.parametrize("interruption", INTERRUPTIONS, ids=str)
def test_all_steps(interruption):
    assert_good(run([case for row in ROWS for case in cases_of(row, interruption)]))


@pytest.mark.parametrize("limit", LIMITS, ids=lambda each: " / ".join(each.example))
def test_each_limit_is_stated_and_has_a_cell(limit):
    reports = run(named_cases(*limit.example))

    assert_good(reports)
    assert any(limit in each.limits for each in reports), f"delete this limit, and its sentence in {PAGE}"
    assert_stated(PAGE, limit.sentence)


def test_page_states_the_slack_of_a_timeout():
    assert_stated(PAGE, f"a call ends at most {TIMEOUT_SLACK_SECONDS:.2f} s after its timeout")


def problems_of(row_name, interruption_name):
    return {problem for report in run(named_cases(row_name, interruption_name)) for problem in report.problems}


def test_table_fails_if_a_timeout_denies_its_command(monkeypatch):
    normal_reports()
    monkeypatch.setattr(CommandTimeoutError, "default_outcome", Outcome.NOT_APPLIED)

    assert problems_of("DistributedCounter.add", "cut off, timeout") == {Problem.FALSE_DENIAL}


def test_table_fails_if_a_cancelled_request_is_not_withdrawn(monkeypatch):
    normal_reports()
    monkeypatch.setattr("copycat.coordination.claims.LockRequester._withdraw", lambda *_, **__: None)

    assert Problem.LEFT in problems_of("DistributedLock.hold, with a rival", "cancel")

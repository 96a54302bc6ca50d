"""Each cell keeps the rules of stopping, or meets a limit that the manual states."""

import subprocess
import sys
from importlib.util import find_spec

import pytest

from copycat.coordination import DistributedLock, DistributedQueue
from copycat.util.listeners import Listener
from tests.callbacks.inventory import ASYNCIO, BLOCKING
from tests.callbacks.programs import assert_stated
from tests.stops.cases import CASES, COLUMNS, GEVENT, State, sample
from tests.stops.limits import LIMITS, NEVER_EXCUSED, OUTAGE_SENTENCE, faults_of
from tests.stops.rows import ROWS, Kind
from tests.stops.rules import Breach
from tests.stops.simulation import run_simulated
from tests.support.repository import ROOT

SAMPLE = sample()
NEEDS_GEVENT = pytest.mark.skipif(find_spec("gevent") is None, reason="gevent is not installed")
PROCESS_CELLS_PER_TEST = 200


def check_simulated(cases):
    faults = {str(case): faults_of(case, result) for case, result in run_simulated(cases).items()}
    assert {name: found for name, found in faults.items() if found} == {}


def check_in_processes(cases):
    """Run the cells from a new process, because this one has threads, and so must not fork."""
    names = "\n".join(map(str, cases))
    command = [sys.executable, "-m", "tests.stops", "-"]
    done = subprocess.run(command, input=names, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert f"\n{len(cases)} cells:" in f"\n{done.stdout}"


def test_sample_has_each_row_column_and_state_of_each_api():
    for api in (ASYNCIO, BLOCKING):
        everything, chosen = ([each for each in cases if each.api == api] for cases in (CASES, SAMPLE))
        assert {each.row for each in chosen} == {each for each in ROWS if api in each.apis}
        assert {(each.stop, each.by) for each in chosen} == {(each.stop, each.by) for each in everything}
        assert {each.state for each in chosen} == {each.state for each in everything}
    assert {(each.stop, each.by) for each in SAMPLE} == {(each.stop, each.by) for each in CASES} <= set(COLUMNS)
    assert {each.state for each in SAMPLE} == set(State)


@pytest.mark.long
def test_simulated_sample_keeps_the_rules():
    check_simulated([each for each in SAMPLE if not each.is_real])


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.process
@pytest.mark.timeout(600)
@pytest.mark.parametrize("has_gevent", [False, pytest.param(True, marks=NEEDS_GEVENT)])
def test_sample_with_threads_keeps_the_rules(has_gevent):
    check_in_processes([each for each in SAMPLE if each.is_real and (each.api == GEVENT) == has_gevent])


@pytest.mark.nightly
@pytest.mark.parametrize("kind", [each for each in Kind if each is not Kind.SUPERVISOR], ids=lambda each: each.name)
def test_each_simulated_cell_keeps_the_rules(kind):
    check_simulated([each for each in CASES if not each.is_real and each.row.kind is kind])


def batches_with_threads():
    for api, marks in ((ASYNCIO, ()), (BLOCKING, ()), (GEVENT, NEEDS_GEVENT)):
        cases = [each for each in CASES if each.is_real and each.api == api]
        for first in range(0, len(cases), PROCESS_CELLS_PER_TEST):
            yield pytest.param(cases[first : first + PROCESS_CELLS_PER_TEST], id=f"{api}-{first}", marks=marks)


@pytest.mark.nightly
@pytest.mark.posix
@pytest.mark.process
@pytest.mark.parametrize("cases", list(batches_with_threads()))
def test_each_cell_with_threads_keeps_the_rules(cases):
    check_in_processes(cases)


@pytest.mark.parametrize("limit", LIMITS, ids=lambda each: each.name)
def test_each_limit_is_stated_and_excuses_no_harm(limit):
    assert_stated(limit.page, limit.sentence)
    assert any(map(limit.applies, CASES))
    assert set(limit.breaches).isdisjoint(NEVER_EXCUSED)


def test_limit_of_an_outage_is_stated():
    assert_stated("topics/stopping.md", OUTAGE_SENTENCE)


async def do_nothing(_self):
    pass


async def fail(_self):
    raise RuntimeError


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cls", "close", "name", "breach"),
    [
        (Listener, lambda _: None, "DistributedTopic.on_message | its own close", Breach.LATE),
        (DistributedLock, do_nothing, "DistributedLock.hold | the handle's close", Breach.WRONG_ENDING),
        (DistributedQueue, do_nothing, "DistributedQueue.run | the handle's close", Breach.OUTLIVES),
        (DistributedQueue, fail, "DistributedQueue.run | the handle's close", Breach.STOP_RAISES),
    ],
)
def test_table_notices_a_broken_close(monkeypatch, cls, close, name, breach):
    [case] = [each for each in CASES if str(each) == f"asyncio {name}, by another task or thread | running"]
    monkeypatch.setattr(cls, "close", close)

    assert breach in run_simulated([case])[case].breaches

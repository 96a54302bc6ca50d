"""The application's log handlers get the records of Copycat's threads, but run on none of these threads."""

import asyncio
import logging
import re
import subprocess
import sys
import threading
from contextvars import ContextVar
from importlib.util import find_spec

import pytest

from copycat import blocking
from copycat.testing.processes import clean_environment
from copycat.util import log_queue as module
from copycat.util.fences import enclosing_fences
from copycat.util.logger_names import LOGGER_NAMES
from copycat.util.threads import ManagedThread, ServingThread, log_queue
from tests.support.repository import ROOT
from tests.support.waiting import block_until

pytestmark = pytest.mark.slow

log = logging.getLogger("copycat.raft.client.engine")


class Handler(logging.Handler):
    """Calls `action` with each record, and then keeps the record."""

    def __init__(self):
        super().__init__()
        self.action = lambda _record: None
        self.records = []

    def emit(self, record):
        self.action(record)
        self.records.append(record)

    @property
    def messages(self):
        return [each.getMessage() for each in self.records]


@pytest.fixture
def handler():
    handler = Handler()
    loggers = [log, logging.getLogger("asyncio"), logging.getLogger(module.__name__)]
    for each in loggers:
        each.addHandler(handler)
    yield handler
    log_queue.flush()
    for each in loggers:
        each.removeHandler(handler)


@pytest.fixture
def release(handler):
    """Make the handler hang until this event is set."""
    event = threading.Event()
    handler.action = lambda _record: event.wait(60)
    yield event
    event.set()


@pytest.fixture
def cc():
    with blocking.open() as cc:
        yield cc


def on_serving_thread(work):
    thread = ServingThread(work, "copycat-test")
    thread.start()
    thread.join(20)
    assert not thread.is_alive()


def test_every_logger_of_the_source_is_listed():
    found = set()
    for path in (ROOT / "src/copycat").rglob("*.py"):
        name = ".".join(path.relative_to(ROOT / "src").with_suffix("").parts).removesuffix(".__init__")
        for given in re.findall(r"(?m)^\w[\w: ]* = logging\.getLogger\((.*?)\)", path.read_text(encoding="utf-8")):
            found.add(name if given == "__name__" else given.strip('"'))
    assert list(LOGGER_NAMES) == sorted(found)


def test_copycat_works_while_a_handler_hangs_and_close_waits_for_the_handler(handler, release):
    with blocking.open() as cc:
        for number in range(8):
            cc._bridge.start(log.error, "mail %d", number).get(20)
        assert cc.create("count", blocking.DistributedCounter).add() == 1
        assert not handler.records
        threading.Thread(target=lambda: (block_until(cc._bridge.has_closed), release.set())).start()
    assert handler.messages == [f"mail {number}" for number in range(8)]


def test_record_is_handled_before_its_call_returns(caplog, monkeypatch):
    monkeypatch.setattr(module, "WAIT_SECONDS_MAX", 20.0)  # the host may be busy
    for number in range(20):
        on_serving_thread(lambda number=number: log.warning("step %d", number))
        assert caplog.messages[-1] == f"step {number}"


def test_critical_record_and_its_backlog_are_handled_before_the_process_can_end(handler, release, monkeypatch):
    monkeypatch.setattr(module, "WAIT_SECONDS_MAX", 0.0)
    monkeypatch.setattr(module, "CRITICAL_WAIT_SECONDS", 20.0)  # the host may be busy
    written = []

    def halt():
        log.error("cause")
        threading.Timer(0.05, release.set).start()
        log.critical("halted")
        written.extend(handler.messages)

    on_serving_thread(halt)
    assert written == ["cause", "halted"]


def test_late_record_describes_the_moment_of_the_call(handler, release, monkeypatch):
    request = ContextVar("request")
    seen = []
    monkeypatch.setattr(
        log, "filters", [*log.filters, lambda _: not seen.append((request.get(), enclosing_fences.get()))]
    )
    members = ["a"]

    def work():
        request.set(7)
        enclosing_fences.set(("a lost lock",))
        log.error("first of %d", 2)
        try:
            raise KeyError("b")
        except KeyError:
            log.exception("members: %s", members, extra={"member": "a"})
        members.append("b")
        request.set(8)

    on_serving_thread(work)
    release.set()
    log_queue.flush()
    first, second = handler.records
    assert (first.msg, first.args) == ("first of %d", (2,))
    assert (second.getMessage(), second.member, second.exc_info[0]) == ("members: ['a']", "a", KeyError)
    assert (second.threadName, second.funcName) == ("copycat-test", "work")
    assert seen == [(7, ()), (7, ())]


def test_levels_and_propagate_apply(handler, caplog, monkeypatch):
    monkeypatch.setattr(log, "propagate", False)
    handler.setLevel(logging.ERROR)
    on_serving_thread(lambda: (log.warning("low"), log.error("high")))
    log_queue.flush()
    assert (handler.messages, caplog.messages) == (["high"], [])


def test_full_queue_drops_the_oldest_records_and_says_so(handler, release, monkeypatch):
    monkeypatch.setattr(module, "RECORDS_MAX", 3)
    on_serving_thread(lambda: log.error("stuck"))
    block_until(lambda: log_queue._current is not None)
    on_serving_thread(lambda: [log.error("%d", number) for number in range(10)])
    release.set()
    log_queue.flush()
    assert [each.partition(",")[0] for each in handler.messages] == ["stuck", "dropped 7 log records", "7", "8", "9"]


def test_close_gives_up_on_a_handler_that_hangs(handler, release, cc, monkeypatch):
    monkeypatch.setattr(module, "FLUSH_SECONDS", 0.01)
    cc._bridge.wait(log.error, "stuck")
    cc.close()
    assert not handler.records
    release.set()
    block_until(lambda: handler.records)


def test_handler_may_call_copycat_even_if_each_call_logs(handler, cc):
    stored = cc.create("log", blocking.DistributedCounter)
    handler.action = lambda _record: (stored.add(), cc._bridge.wait(log.error, "echo"))
    cc._bridge.wait(log.error, "first")
    log_queue.flush()
    assert (handler.messages, stored.get()) == (["first", "echo"], 2)


def test_handler_may_close_its_copycat(handler, cc):
    handler.action = lambda _record: cc.close()
    cc._bridge.tell(lambda: log.error("fatal"))
    block_until(lambda: handler.records)
    assert cc._bridge.has_closed()


def test_exception_of_a_handler_is_printed_and_later_records_are_handled(handler, capsys):
    handler.action = lambda record: record.args[0] or sys.exit("a mistake")
    on_serving_thread(lambda: [log.error("%d", number) for number in range(2)])
    log_queue.flush()
    assert handler.messages == ["1"]
    assert "a mistake" in capsys.readouterr().err


def test_record_is_handled_even_if_no_thread_can_start(handler, monkeypatch):
    def refuse(_thread):
        raise RuntimeError("can't start new thread")

    on_serving_thread(lambda: (monkeypatch.setattr(ManagedThread, "start", refuse), log.error("no memory")))
    assert handler.messages == ["no memory"]


def test_unhandled_exception_of_the_loop_is_handled_on_another_thread(handler, release, cc):
    cc._bridge.wait(lambda: asyncio.get_running_loop().call_soon(divmod, 1, 0))
    assert cc._bridge.start(int).get(20) == 0
    release.set()
    block_until(lambda: handler.records)
    (record,) = handler.records
    assert (record.name, record.threadName, record.exc_info[0]) == ("asyncio", "copycat-blocking", ZeroDivisionError)
    assert "handle: <" in record.getMessage()
    assert not logging.getLogger("asyncio").filters


async def test_handler_runs_on_the_applications_own_loop(handler):
    log_queue.install()
    loops = []
    handler.action = lambda _record: loops.append(asyncio.get_running_loop())
    log.error("failed")
    assert loops == [asyncio.get_running_loop()]


PROGRAM = """
import logging, os, threading, time
from copycat import blocking

class Mail(logging.Handler):
    def emit(self, record):
        if os.getpid() == parent:
            may_send.wait()
            time.sleep(0.2)
        os.write(1, f"{record.getMessage()}\\n".encode())

parent, may_send = os.getpid(), threading.Event()
log = logging.getLogger("copycat.raft.client.engine")
cc = blocking.open()
cc._bridge.wait(log.error, "without a handler")
cc.close()
log.addHandler(Mail())
cc = blocking.open()
for number in range(4):
    cc._bridge.wait(log.error, "mail %d", number)
if not (child := os.fork()):
    with blocking.open() as own:
        own._bridge.wait(log.error, "child")
    os._exit(0)
os.waitpid(child, 0)
may_send.set()
"""


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.process
@pytest.mark.parametrize("first_line", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"])
def test_exit_waits_for_the_handlers_and_a_forked_child_repeats_no_record(first_line):
    if first_line and find_spec("gevent") is None:
        pytest.skip("gevent is not installed")
    command = [sys.executable, "-c", first_line + PROGRAM]
    done = subprocess.run(command, capture_output=True, text=True, env=clean_environment(), timeout=60, check=False)
    assert done.stdout.splitlines() == ["child", *(f"mail {number}" for number in range(4))], done.stderr
    assert (done.returncode, "without a handler" in done.stderr, "Traceback" in done.stderr) == (0, True, False)

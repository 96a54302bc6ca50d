"""Tests that the waits of the main thread run signal handlers, and keep their timeouts."""

import sys
import threading
from queue import Empty

import pytest

from copycat.util.gate import Gate, Mailbox
from tests.support.forked import run

PROGRAM = """
import signal, sys, threading, time
from copycat.util import system
from copycat.util.gate import Gate, Mailbox

def signal_own_thread():
    while not sys._current_frames()[threading.main_thread().ident].f_code.co_filename.endswith("gate.py"):
        time.sleep(0.001)
    signal.raise_signal(signal.SIGTERM)

system.SIGNAL_POLL_SECONDS = 0.01
signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
threading.Thread(target=signal_own_thread, daemon=True).start()
eval(sys.argv[1])
"""


@pytest.mark.slow
@pytest.mark.parametrize("wait", ["Gate().wait()", "Gate().wait(600)", "Mailbox().get()", "Mailbox().get(600)"])
def test_signal_that_does_not_wake_the_main_thread_still_ends_its_wait(wait):
    assert run([sys.executable, "-c", PROGRAM, wait], timeout=30, check=False).returncode == 7


@pytest.mark.slow
def test_wait_of_several_intervals_ends_only_with_its_event_or_its_timeout(monkeypatch):
    monkeypatch.setattr("copycat.util.system.SIGNAL_POLL_SECONDS", 0.001)
    gate = Gate()
    mailbox = Mailbox()
    assert not gate.wait(0.005)
    with pytest.raises(Empty):
        mailbox.get(0.005)

    threading.Timer(0.01, gate.open).start()
    assert gate.wait(30)
    threading.Timer(0.01, mailbox.put, [7]).start()
    assert mailbox.get(30) == 7

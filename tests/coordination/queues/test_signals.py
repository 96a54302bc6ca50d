"""A signal that ends a blocking `get`, `take` or `take_many` loses no item and no id."""

import signal
import subprocess
import sys
import threading
from contextlib import suppress
from itertools import count

import pytest

from copycat import blocking
from copycat.errors import ClosedError
from tests.coordination.queues import signalled_worker
from tests.support.waiting import block_until

pytestmark = pytest.mark.posix


@pytest.mark.parametrize("signals", [50, pytest.param(1000, marks=pytest.mark.nightly)])
@pytest.mark.parametrize("call", ["get", "take", "take_many"])
def test_real_signals_at_random_moments(call, signals):
    command = [sys.executable, signalled_worker.__file__, call, str(signals), "1"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    assert result.stdout.startswith(f"{signals} interruptions")
    assert "Traceback" not in result.stderr


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_exception_at_each_point_of_get_where_python_runs_a_handler():
    def interrupt(_frame, event, _argument):
        if event in ("call", "c_return") and next(points) == point:
            raise KeyboardInterrupt

    with blocking.open() as cc:
        queue = cc.create("jobs", blocking.DistributedQueue[int])
        for point in count():
            signalled_worker.fill(queue)
            points, received = count(), []
            with suppress(KeyboardInterrupt):
                try:
                    sys.setprofile(interrupt)
                    item = queue.get()
                    received.append(item)
                finally:
                    sys.setprofile(None)
            signalled_worker.check_and_clear(queue, signalled_worker.get, received)
            if next(points) <= point:
                break
    assert point > 20


@pytest.mark.parametrize("ending", ["exit", "close and exit", "close"])
def test_item_that_arrives_while_a_handler_runs_is_kept(tmp_path, ending):
    def handle(*_):
        queue.put("letter", id=1)
        queue.join(timeout=30)
        if "close" in ending:
            cc.close()
        if "exit" in ending:
            sys.exit()

    def signal_during_get():
        block_until(lambda: queue._awaited._pending_requests)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, handle)
    try:
        with blocking.open(tmp_path) as cc:
            queue = cc.create("mail", blocking.DistributedQueue[str])
            sender = threading.Thread(target=signal_during_get)
            sender.start()
            with pytest.raises(SystemExit if "exit" in ending else ClosedError):
                queue.get()
            sender.join()
    finally:
        signal.signal(signal.SIGUSR1, previous)
    with blocking.open(tmp_path) as cc:
        queue = cc.create("mail", blocking.DistributedQueue[str])
        assert not queue.put("again", id=1)
        assert queue.get(timeout=0) == "letter"

"""SIGHUP restarts a real Celery worker, after Copycat's event loops have stopped."""

import signal
import subprocess
import sys

import pytest

from copycat.testing.processes import clean_environment

pytest.importorskip("celery")
pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.posix, pytest.mark.timeout(300)]

WORKER = """
import atexit, sys, threading
from celery import Celery, platforms, signals
import copycat.celery
from copycat import blocking

directory, broker, pool = sys.argv[1:]
app = Celery("shop", broker=broker.format(directory))
app.conf.worker_redirect_stdouts = False

@signals.worker_ready.connect
def count_start(**options):
    starts = blocking.open(directory + "/own").create("starts", blocking.DistributedMap[str, int])
    atexit.register(lambda: print("> exit after", starts.get("count"), flush=True))
    print("> start", starts.add("count", 1), flush=True)

def close_descriptors(keep, close=platforms.close_open_fds):
    print("> loops", [each for each in threading.enumerate() if type(each).__name__ == "_EventLoopThread"], flush=True)
    close(keep)

platforms.close_open_fds = close_descriptors
app.worker_main(["worker", "--pool", pool, "--concurrency=1", "--without-mingle"])
"""


@pytest.mark.skipif(sys.platform == "darwin", reason="Celery does not restart on macOS")
@pytest.mark.parametrize(
    ("broker", "pool"),
    [
        ("copycat://{}/broker", "prefork"),
        pytest.param("copycat://{}/broker", "threads", marks=pytest.mark.nightly),
        pytest.param("memory://", "solo", marks=pytest.mark.nightly),
    ],
)
def test_restart_closes_every_copycat_but_an_exit_keeps_them_for_atexit_handlers(tmp_path, broker, pool):
    (tmp_path / "shop.py").write_text(WORKER)
    command = [sys.executable, str(tmp_path / "shop.py"), str(tmp_path), broker, pool]
    with subprocess.Popen(command, env=clean_environment(), stdout=subprocess.PIPE, text=True) as worker:
        try:
            events = (line[2:].strip() for line in worker.stdout if line.startswith("> "))
            assert next(events) == "start 1"
            worker.send_signal(signal.SIGHUP)
            assert [next(events), next(events)] == ["loops []", "start 2"]
            worker.terminate()
            assert next(events) == "exit after 2"
            assert worker.wait(60) == 0
        finally:
            worker.kill()

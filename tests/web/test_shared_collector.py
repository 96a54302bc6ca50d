"""`Collector` returns the metrics of the serving process in every process of a shared directory."""

import signal
import subprocess
import sys
from contextlib import contextmanager

import pytest
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import released

import copycat
from copycat import blocking
from copycat.coordination import DistributedQueue
from copycat.testing.processes import clean_environment
from copycat.web import Collector
from tests.support.forked import Popen, run

pytest.importorskip("prometheus_client")
pytestmark = pytest.mark.long

SERVE = """
import sys
from copycat import blocking
with blocking.open(sys.argv[1], shared=True):
    print(flush=True)
    sys.stdin.read()
"""


@pytest.fixture(autouse=True)
def _without_keeper_or_hurry(monkeypatch):
    monkeypatch.setenv("COPYCAT_KEEPER", "0")
    monkeypatch.setattr("copycat.web.metrics.FETCH_TIMEOUT_SECONDS", 30)
    monkeypatch.setattr("copycat.web.metrics.READ_TIMEOUT_SECONDS", 30)


@contextmanager
def serving_process(directory, environment=None):
    command = [sys.executable, "-c", SERVE, str(directory)]
    environment = (environment or clean_environment()) | {"COPYCAT_KEEPER": "0"}
    with Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as process:
        try:
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


def scrape(collector):
    return {(each.name, *each.labels.values()): each.value for family in collector.collect() for each in family.samples}


async def test_scrape_on_the_loop_of_the_copycat_has_current_values(tmp_path):
    with serving_process(tmp_path):
        cc = copycat.open(tmp_path, shared=True)
        collector = Collector(cc)
        assert scrape(collector) == {}
        async with cc:
            queue = await cc.create('a "queue", {é}', DistributedQueue[int])
            for length in (1, 2):
                await queue.put(length)
                assert scrape(collector)["copycat_queue_items", queue.path] == length
            await cc.access.set_mode("on")
            assert scrape(collector)["copycat_queue_items", queue.path] == 2
            assert not cc.holds
        assert scrape(collector) == {}


def test_scrape_has_the_same_series_before_during_and_after_a_takeover(tmp_path):
    with serving_process(tmp_path) as process, blocking.open(tmp_path, shared=True) as cc:
        collector = Collector(cc)
        before = scrape(collector)
        process.kill()
        process.wait()
        during = scrape(collector)
        cc.exists("anything")

        assert before["copycat_has_leader",] == 1
        assert before.keys() == during.keys() == scrape(collector).keys()


@pytest.mark.posix
def test_paused_serving_process_gives_empty_scrapes_and_one_warning(tmp_path, monkeypatch, caplog):
    with serving_process(tmp_path) as process, blocking.open(tmp_path, shared=True) as cc:
        collector = Collector(cc)
        process.send_signal(signal.SIGSTOP)
        with monkeypatch.context() as patch:
            patch.setattr("copycat.web.metrics.FETCH_TIMEOUT_SECONDS", 0.1)
            while scrape(collector):  # until the signal has taken effect
                pass
            assert scrape(collector) == {}
        process.send_signal(signal.SIGCONT)

        assert scrape(collector)
    assert caplog.text.count("no metrics until the serving process answers") == 1


def test_serving_process_of_the_previous_release_reports_its_metrics(tmp_path):
    environment = released(PREVIOUS_COMMIT).environment()
    with serving_process(tmp_path, environment), blocking.open(tmp_path, shared=True) as cc:
        assert scrape(Collector(cc))


@pytest.mark.nightly_after(1)
@pytest.mark.posix
@pytest.mark.parametrize("start", ["", "from gevent import monkey; monkey.patch_all()"], ids=["threads", "gevent"])
def test_forked_child_of_the_serving_process_has_metrics(tmp_path, start):
    if start:
        pytest.importorskip("gevent")
    program = f"""{start}
import os
from copycat import blocking
from copycat.web import Collector, metrics
metrics.FETCH_TIMEOUT_SECONDS = 30
with blocking.open("data", shared=True) as cc:
    collector = Collector(cc)
    os.chdir("/")
    if not (child := os.fork()):
        print(*(family.name for family in collector.collect()), flush=True)
        os._exit(0)
    os.waitpid(child, 0)
"""
    # The flag makes this a new interpreter, which gevent can patch before any import.
    done = run([sys.executable, "-B", "-c", program], cwd=tmp_path, capture_output=True, text=True, check=True)

    assert "copycat_has_leader" in done.stdout, done.stderr

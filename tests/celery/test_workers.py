"""Tests with real Celery worker processes, which are killed or connect to several servers."""

import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from copycat.testing.processes import LocalCluster, clean_environment
from tests.support.repository import ROOT

pytest.importorskip("celery")
pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(600)]

EXAMPLES = ROOT / "examples"
GUIDE = (EXAMPLES.parent / "docs/how-to/use-celery.md").read_text(encoding="utf-8")
(WORKER,) = re.findall(r"^celery --app with_celery .*", GUIDE, re.MULTILINE)
(SESSION,) = re.findall(r"^>>> from with_celery .*?(?=^```)", GUIDE, re.MULTILINE | re.DOTALL)
SEND = """
from with_celery import add
results = [add.delay(number, 1) for number in range(100)]
print("sent", flush=True)
print(sum(result.get(timeout=60) for result in results))
"""

MARKS = """
import os, sys
from pathlib import Path
from celery import Celery
import copycat.celery
DATA = Path(__file__).resolve().parent / "data"
app = Celery("marks", broker=f"copycat://{DATA}")
runs = os.open("runs", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
@app.task(acks_late=True, ignore_result=True)
def mark(number):
    os.write(runs, b"%d\\n" % number)
if __name__ == "__main__":
    for number in range(int(sys.argv[1])):
        mark.delay(number)
"""
TASKS, KILLS = 1000, 5

SERVERS = """
from celery import Celery
import copycat.celery
URL = "copycat://{addresses}"
app = Celery("servers", broker=URL, backend=URL)
@app.task
def add(one, other):
    return one + other
if __name__ == "__main__":
    print(add.delay(1, 2).get(timeout=60))
"""


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """With the program of the page."""
    shutil.copy(EXAMPLES / "with_celery.py", tmp_path)
    return tmp_path


@pytest.fixture
def workers(folder: Path) -> Iterator[list[subprocess.Popen[str]]]:
    environment = {**clean_environment(), "PYTHONPATH": str(folder)}
    output = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    command = [sys.executable, "-m", *WORKER.split(), "--pool", "solo", "--loglevel", "warning"]
    started = [
        subprocess.Popen([*command, "--hostname", name], cwd=folder, env=environment, **output)  # type: ignore[call-overload]  # mypy does not look into the keywords
        for name in ("one", "other")
    ]
    yield started
    for each in started:
        each.terminate()
    for each in started:
        each.communicate()


def reported(worker: subprocess.Popen[str]) -> bool:
    """Wait until this worker was sent a task by schedule."""
    assert worker.stdout is not None
    return any(re.search(rf"worker {worker.pid} reports", line) for line in iter(worker.stdout.readline, ""))


def test_all_tasks_complete_when_a_worker_is_killed(folder: Path, workers: list[subprocess.Popen[str]]) -> None:
    one, other = workers
    assert reported(one)
    assert reported(other)
    sender = subprocess.Popen([sys.executable, "-c", SEND], cwd=folder, stdout=subprocess.PIPE, text=True)
    assert sender.stdout is not None
    assert sender.stdout.readline() == "sent\n"

    os.kill(one.pid, signal.SIGKILL)

    assert sender.communicate()[0] == f"{sum(range(1, 101))}\n"
    assert reported(other)
    (folder / "session.txt").write_text(SESSION, encoding="utf-8")
    subprocess.run([sys.executable, "-m", "doctest", "session.txt"], cwd=folder, check=True)


@pytest.mark.nightly
def test_killing_worker_repeats_at_most_one_task(folder: Path) -> None:
    (folder / "marks.py").write_text(MARKS, encoding="utf-8")
    environment = {**clean_environment(), "PYTHONPATH": str(folder)}
    command = ["-m", "celery", "--app", "marks", "worker", "--pool", "solo", "--loglevel", "error", "--hostname"]

    def start(number: int) -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, *command, f"w{number}"], cwd=folder, env=environment)

    def done() -> Counter[str]:
        return Counter((folder / "runs").read_text(encoding="utf-8").split() if (folder / "runs").exists() else ())

    sender = subprocess.Popen([sys.executable, "marks.py", str(TASKS)], cwd=folder, env=environment)
    workers = [start(number) for number in range(4)]
    try:
        for kill in range(1, KILLS + 1):
            while len(done()) < kill * TASKS // (KILLS + 1):
                time.sleep(0.01)
            workers[0].kill()
            workers.pop(0).wait()
            workers.append(start(3 + kill))
        while len(runs := done()) < TASKS:
            time.sleep(0.01)
    finally:
        sender.wait()
        for worker in workers:
            worker.terminate()
        for worker in workers:
            worker.wait()

    assert sum(runs.values()) - TASKS <= KILLS  # each worker had one that was being done, or was not known to be done


@pytest.mark.nightly
def test_worker_runs_tasks_against_three_server_cluster(tmp_path: Path) -> None:
    cluster = LocalCluster(tmp_path)
    addresses = ",".join(str(member.address) for member in cluster.members.values())
    (tmp_path / "servers.py").write_text(SERVERS.format(addresses=addresses), encoding="utf-8")
    started = {"cwd": tmp_path, "env": {**clean_environment(), "PYTHONPATH": str(tmp_path)}}
    cluster.start()
    worker = subprocess.Popen(
        [sys.executable, "-m", "celery", "--app", "servers", "worker", "--pool", "solo"], **started
    )
    try:
        assert subprocess.check_output([sys.executable, "servers.py"], text=True, **started) == "3\n"
    finally:
        worker.terminate()
        worker.wait()
        cluster.kill()

"""Tests of real processes that use the blocking API.

A program exits promptly, normally or on Ctrl-C, and releases everything that it held. Each increment of a counter is
applied once, despite kills and signals.
"""

import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from copycat import blocking
from copycat.blocking import DistributedCounter, DistributedLock
from copycat.io.storage.locks import LOCK_FILE, find_lock_holder
from tests.support.command_line import without_load_warnings

pytestmark = pytest.mark.process

PROGRAM = """
import signal
from copycat import blocking
from copycat.blocking import DistributedLock

signal.signal(signal.SIGINT, signal.default_int_handler)  # which a job in the background would ignore
cc = blocking.open("data")
first, second = (cc.create("lock", DistributedLock) for _ in range(2))
first.lock()
print("held", flush=True)
"""
ENDS = {
    "the end": ("", 0),
    "ctrl-c in a wait for a lock": ("second.lock()", -signal.SIGINT),
    "ctrl-c in a computation": ("while True: pass", -signal.SIGINT),
}


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("end", ENDS)
def test_lock_is_released_immediately_when_program_exits(end: str, tmp_path: Path) -> None:
    line, status = ENDS[end]
    with subprocess.Popen(
        [sys.executable, "-c", PROGRAM + line], cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as program:
        assert program.stdout is not None
        assert program.stdout.readline() == "held\n"
        if end.startswith("ctrl-c"):
            program.send_signal(signal.SIGINT)
        _, errors = program.communicate()

    assert program.returncode == status, errors
    assert "failed" not in errors
    with blocking.open(tmp_path / "data") as cc:
        assert cc.get("lock", DistributedLock).try_lock()  # its session would have kept it for seconds


WORKER = """
import sys, time
from threading import Thread
from copycat import blocking
from copycat.blocking import DistributedLeaderElection, DistributedLock

name, way = sys.argv[1:]

def say(word):
    with open("diary", "a") as diary:
        diary.write(f"{name} {word}\\n")
    print(word, flush=True)

def job(held):
    say("begins")
    held.wait()
    time.sleep(0.05)  # the last thing it does
    say("ends")

def hold(lock):
    with lock.hold() as held:
        job(held)

def work():
    with blocking.open("data", shared=True) as cc:
        if way == "run":
            cc.create("job", DistributedLeaderElection).run(job)
        else:
            hold(cc.create("job", DistributedLock))

for _ in range(2):
    Thread(target=work, daemon=True).start()
sys.stdin.readline()
"""


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("way", ["run", "hold"])
def test_exiting_worker_finishes_its_work_before_next_worker_starts(way: str, tmp_path: Path) -> None:
    pipe = subprocess.PIPE
    workers = [
        subprocess.Popen(
            [sys.executable, "-c", WORKER, name, way], cwd=tmp_path, stdin=pipe, stdout=pipe, stderr=pipe, text=True
        )
        for name in "ab"
    ]
    diary = tmp_path / "diary"
    while not (diary.exists() and diary.read_text()):
        time.sleep(0.01)
    errors = []
    for worker in workers if diary.read_text().startswith("a") else reversed(workers):
        assert worker.stdout is not None
        assert worker.stdout.readline() == "begins\n"
        errors.append(without_load_warnings(worker.communicate("end\n")[1]))

    words = [line.split()[1] for line in diary.read_text().splitlines()]
    assert words == ["begins", "ends"] * (len(words) // 2)
    assert errors == ["", ""]


COUNTING = """
import os, signal, sys
from copycat import blocking

class Alarm(Exception): ...

def ring(*_):
    if is_adding:
        raise Alarm

is_adding, counted = False, os.open("counted", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
signal.signal(signal.SIGALRM, ring)
with blocking.open("data", shared=True, session_timeout=600, timeout=600) as cc:
    counter, number = cc.create("counter", blocking.DistributedCounter), 0
    signal.setitimer(signal.ITIMER_REAL, 0.5, 0.5)
    while number < int(sys.argv[1]):
        try:
            is_adding = True
            number = counter.add()
            is_adding = False
            os.write(counted, b"%d\\n" % number)
        except Alarm:
            is_adding = False
            os.write(counted, b"0\\n")
    signal.setitimer(signal.ITIMER_REAL, 0)
"""
PROCESSES, INCREMENTS, KILLS = 8, 2000, 3


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere a holder that has ended may seem to hold still")
def test_increments_are_counted_once_despite_process_kills_and_interrupts(tmp_path: Path) -> None:
    def start() -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, "-c", COUNTING, str(INCREMENTS)], cwd=tmp_path)

    def counted() -> list[int]:
        return [*map(int, (tmp_path / "counted").read_bytes().split())]

    (tmp_path / "counted").touch()
    started, killed = [start() for _ in range(PROCESSES)], set[int]()
    try:
        for kill in range(1, KILLS + 1):
            while max(counted(), default=0) < INCREMENTS * kill // (KILLS + 1):
                assert any(each.poll() is None for each in started)
                time.sleep(0.02)
            if holder := re.match(r"pid (\d+)", find_lock_holder(str(tmp_path / "data" / LOCK_FILE)) or ""):
                with suppress(ProcessLookupError):  # it has ended by itself
                    os.kill(int(holder[1]), signal.SIGKILL)
                killed.add(int(holder[1]))
                if any(each.pid == int(holder[1]) for each in started):
                    started.append(start())
        assert {each.wait() for each in started if each.pid not in killed} == {0}
    finally:
        for each in started:
            each.kill()
            each.wait()
    numbers = [each for each in counted() if each]
    unknown = counted().count(0) + len(killed)  # each may have been applied, or not
    with blocking.open(tmp_path / "data", shared=True) as cc:
        total = cc.create("counter", DistributedCounter).get()

    assert len(set(numbers)) == len(numbers)
    assert INCREMENTS <= max(numbers) <= total <= len(numbers) + unknown

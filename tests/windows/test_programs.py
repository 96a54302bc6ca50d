"""Tests of whole programs on Windows: the README's first, Ctrl-C, and `multiprocessing`."""

import re
from pathlib import Path

import pytest

from tests.support.repository import ROOT
from tests.windows.programs import Program

pytestmark = pytest.mark.windows

README = ROOT / "README.md"

INTERRUPTED = """
import signal, sys, threading, time
from copycat import blocking

def press_ctrl_c():
    seen = None
    while (frame := sys._current_frames()[threading.main_thread().ident].f_back) is not seen:  # until it waits
        seen = frame
        time.sleep(0.3)
    signal.raise_signal(signal.SIGINT)  # like the console, which also runs the C handler on another thread

def wait_behind_a_thread():
    shared = cc.create("other", blocking.DistributedMap).watch()
    threading.Thread(target=next, args=[shared, None], daemon=True).start()
    while not shared._has_started:
        time.sleep(0.001)
    next(shared)

signal.signal(signal.SIGINT, signal.default_int_handler)
with blocking.open("data", shared=True, timeout=None) as cc, blocking.open("data", shared=True) as other:
    other.create("lock", blocking.DistributedLock).lock()
    lock = cc.create("lock", blocking.DistributedLock)
    queue = cc.create("queue", blocking.DistributedQueue)
    election = cc.create("job", blocking.DistributedLeaderElection)
    watch = cc.create("map", blocking.DistributedMap).watch()
    waits = {"lock": lock.lock, "queue": queue.get, "watch": lambda: next(watch), "shared": wait_behind_a_thread}
    for name, wait in [*waits.items(), ("job", lambda: election.run(lambda term: term.wait()))]:
        try:
            threading.Thread(target=press_ctrl_c).start()
            wait()
        except KeyboardInterrupt:
            print(name, flush=True)
"""

POOL = """
import multiprocessing
from copycat import blocking

def count(_):
    with blocking.open("data", shared=True, timeout=None) as cc:
        counter = cc.create("counter", blocking.DistributedCounter)
        return [counter.add() for _ in range(10)]

if __name__ == "__main__":
    with multiprocessing.get_context("spawn").Pool(2) as pool:
        print(sorted(sum(pool.map(count, range(6), 1), [])) == list(range(1, 61)))
"""


def test_first_program_of_the_readme_hands_its_job_over_after_a_kill(tmp_path: Path) -> None:
    (tmp_path / "job.py").write_text(re.findall(r"```python\n(.*?)```", README.read_text("utf-8"), re.DOTALL)[0])
    with Program("job.py", directory=tmp_path) as first:
        working = first.wait_for_line(lambda line: line.endswith(" works"))
        with Program("job.py", directory=tmp_path) as second:
            while len(list((tmp_path / "data" / "clients").iterdir())) < 2:
                first.wait_for_line(working.__eq__, len(first.lines))
            assert not any(line.endswith(" works") for line in second.lines)
            first.kill(int(working.split()[1]))
            assert second.wait_for_line(lambda line: line.endswith(" works")) != working


def test_ctrl_c_interrupts_the_main_thread_while_it_waits(tmp_path: Path) -> None:
    with Program("-c", INTERRUPTED, directory=tmp_path) as program:
        assert program.wait() == 0, "\n".join(program.lines)
    assert [line for line in program.lines if line.isalpha()] == ["lock", "queue", "watch", "shared", "job"]


@pytest.mark.long
def test_spawned_processes_share_a_directory(tmp_path: Path) -> None:
    (tmp_path / "pool.py").write_text(POOL)
    with Program("pool.py", directory=tmp_path) as program:
        assert program.wait() == 0, "\n".join(program.lines)
    assert "True" in program.lines

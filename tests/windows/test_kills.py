"""Kills the process that serves a shared directory, again and again, under writes and locks.

The environment variable WINDOWS_KILLS chooses the number of kills. Run pytest with `-s` to see the totals.
"""

import os
import time
from collections import Counter
from contextlib import ExitStack
from itertools import islice
from math import inf
from pathlib import Path

import pytest

from copycat import blocking
from tests.windows import worker
from tests.windows.programs import Program

pytestmark = pytest.mark.windows

KILLS = int(os.environ.get("WINDOWS_KILLS", "3"))
KINDS = ("blocking", "proactor", "selector")
STARTING_WORKERS = 2  # started ahead, because starting takes much longer than a takeover


class Worker(Program):
    def __init__(self, directory: Path, kind: str, name: str, locking: str = "locked") -> None:
        super().__init__(worker.__file__, directory, kind, name, locking)
        self.kind = kind
        self.killed_at = inf

    def printed(self, word: str) -> list[str]:
        return [line.split()[1] for line in self.lines if line.startswith(f"{word} ")]

    def holds(self) -> list[tuple[float, float]]:
        """Return the periods in which the worker had the lock. A kill ends the last one."""
        return list(
            zip(map(int, self.printed("enter")), [*map(int, self.printed("leave")), self.killed_at], strict=False)
        )

    def __exit__(self, *_: object) -> None:
        self.killed_at = min(self.killed_at, time.perf_counter_ns())
        super().__exit__()


def wait_for_progress(workers: list[Worker]) -> None:
    """Wait until each worker has written, and has held the lock, after this call began."""
    for each, start in [(each, len(each.lines)) for each in workers]:
        each.wait_for_line(lambda line: line.startswith("wrote "), start)
        each.wait_for_line(lambda line: line.startswith("leave "), start)


def count_overlaps(workers: list[Worker]) -> int:
    """Return how many times a worker got the lock while another worker had it."""
    count = 0
    held_until = -inf
    for start, end in sorted(hold for each in workers for hold in each.holds()):
        count += start < held_until
        held_until = max(held_until, end)
    return count


@pytest.mark.timeout(300 + 30 * KILLS)
def test_no_write_is_lost_and_no_lock_is_held_twice_when_the_serving_process_is_killed(tmp_path: Path) -> None:
    killed: list[Worker] = []
    with ExitStack() as stack:
        running: list[Worker] = []
        names = iter(range(KILLS + len(KINDS)))
        while True:
            for number in islice(names, len(KINDS) + STARTING_WORKERS - len(running)):
                started = Worker(tmp_path, KINDS[number % len(KINDS)], f"worker{number}")
                running.append(stack.enter_context(started))
            wait_for_progress(running[: len(KINDS)])
            if len(killed) == KILLS:
                break
            process_id = (tmp_path / "lock").read_text().split()[1]
            (serving,) = (each for each in running if each.printed("process") == [process_id])
            serving.killed_at = time.perf_counter_ns()
            serving.kill(int(process_id))
            running.remove(serving)
            killed.append(serving)
    workers = killed + running

    keys = [key for each in workers for key in each.printed("wrote")]
    with blocking.open(tmp_path, shared=True, timeout=None) as cc:
        stored = dict(cc.create("written", blocking.DistributedMap).items())
    lost = [key for key in keys if stored.get(key) != worker.value_of(key)]
    print(  # noqa: T201
        f"\nkilled {dict(Counter(each.kind for each in killed))}; {len(keys)} writes acknowledged, {len(lost)} lost; "
        f"lock held {sum(len(each.holds()) for each in workers)} times, {count_overlaps(workers)} of them twice"
    )
    assert lost == []
    assert count_overlaps(workers) == 0
    assert [line for each in workers for line in each.lines if line.startswith("Traceback")] == []


@pytest.mark.long
def test_witness_detects_workers_that_ignore_the_lock(tmp_path: Path) -> None:
    with Worker(tmp_path, "blocking", "a", "unlocked") as one, Worker(tmp_path, "proactor", "b", "unlocked") as two:
        for _ in range(5):
            wait_for_progress([one, two])
    assert count_overlaps([one, two]) > 0

"""Writes and takes a lock in a shared directory until it is killed, and prints what it has done.

Usage: worker.py DIRECTORY blocking|proactor|selector NAME locked|unlocked
"""

import asyncio
import itertools
import os
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import copycat
from copycat import blocking
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock

HOLD_SECONDS = 0.02
PAUSE_SECONDS = 0.02  # between writes, so that a starting worker gets the processor
OPTIONS = {"shared": True, "session_timeout": 600, "timeout": None}
"""No session times out, so only the last will of a killed process can release its lock."""


def value_of(key: str) -> bytes:
    """Return a value with the bytes that a file in text mode would change."""
    return b"\r\n\x1a\0\n" * 200 + key.encode()


def say(line: str) -> None:
    os.write(1, f"{line}\n".encode())


@contextmanager
def witness() -> Iterator[None]:
    """Print when this process is sure to have the lock, on a clock that all processes share."""
    say(f"enter {time.perf_counter_ns()}")
    yield
    say(f"leave {time.perf_counter_ns()}")


def work(directory: str, name: str, is_locked: bool) -> None:
    def hold(lock: blocking.DistributedLock) -> None:
        while True:
            with lock.hold() if is_locked else nullcontext(), witness():
                time.sleep(HOLD_SECONDS)

    with blocking.open(directory, **OPTIONS) as cc:
        threading.Thread(target=hold, args=[cc.create("lock", blocking.DistributedLock)], daemon=True).start()
        written = cc.create("written", blocking.DistributedMap)
        for key in map(f"{name}-{{}}".format, itertools.count()):
            written.put(key, value_of(key))
            say(f"wrote {key}")
            time.sleep(PAUSE_SECONDS)


async def work_on_loop(directory: str, name: str, is_locked: bool) -> None:
    async def hold(lock: DistributedLock) -> None:
        while True:
            async with lock.hold() if is_locked else nullcontext():
                with witness():
                    await asyncio.sleep(HOLD_SECONDS)

    async with copycat.open(directory, **OPTIONS) as cc, asyncio.TaskGroup() as tasks:
        tasks.create_task(hold(await cc.create("lock", DistributedLock)))
        written = await cc.create("written", DistributedMap)
        for key in map(f"{name}-{{}}".format, itertools.count()):
            await written.put(key, value_of(key))
            say(f"wrote {key}")
            await asyncio.sleep(PAUSE_SECONDS)


def main(directory: str, kind: str, name: str, locking: str) -> None:
    say(f"process {os.getpid()}")
    if kind == "blocking":
        work(directory, name, locking == "locked")
        return
    make_loop = asyncio.ProactorEventLoop if kind == "proactor" else asyncio.SelectorEventLoop
    with asyncio.Runner(loop_factory=make_loop) as runner:
        runner.run(work_on_loop(directory, name, locking == "locked"))


if __name__ == "__main__":
    main(*sys.argv[1:])

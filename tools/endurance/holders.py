"""Five processes increment values under locks, leaderships and periodic jobs, while they are paused and killed.

    python -m tools.endurance.holders servers --faults 200
    python -m tools.endurance.holders directory --faults 200

Each style of holding has its own value. A holder reads it, works, and writes the next number. A pause outlasts the
session, so the holder resumes with a stale number. The exit status is 1 if an acknowledged increment was lost, or if
the run proves nothing because no late write was refused. With --no-fences, increments must be lost.
"""

import argparse
import asyncio
import faulthandler
import logging
import os
import random
import signal
import sys
import threading
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import copycat
from copycat import blocking, coordination
from copycat.collections import DistributedMap
from copycat.errors import IndeterminateError, LostError, RetryableError, SessionError
from copycat.testing.processes import LocalCluster

PROCESSES = 5
SESSION_TIMEOUT_SECONDS = 0.6
PAUSE_SECONDS = (1.2, 3.2)  # the longer pauses also outlast the backoff of a periodic job's next worker
FAULT_INTERVAL_SECONDS = (0.5, 1.4)  # so that pauses overlap, and 200 faults take little more than three minutes
WORK_SECONDS = 0.25  # between the read and the write, which is where most faults should strike
KILL_SHARE = 0.15
AIMED_SHARE = 0.85
START_SECONDS_MAX = 60
FAULTS_TO_REACH_EACH_STYLE = 100
RETRIED_ERRORS = (LostError, IndeterminateError, RetryableError, SessionError)


# -- a worker ----------------------------------------------------------------------------------------------------------


def report(event: str, style: str, number: int = 0) -> None:
    os.write(sys.stdout.fileno(), f"{event}|{style}|{number}\n".encode())  # one call, so that threads do not mix lines


@contextmanager
def reported_write(style: str, number: int) -> Generator[None]:
    try:
        yield
    except LostError:
        report("refused", style)
        raise
    report("acknowledged", style, number)


@dataclass
class AsyncValue:
    """The value of one style, whose name is also the path of what that style holds."""

    cc: copycat.Copycat
    values: DistributedMap[str, int]
    style: str

    async def increment(self, **guard: Any) -> None:
        number = await self.values.get(self.style, 0) + 1
        report("holding", self.style)
        try:
            await asyncio.sleep(WORK_SECONDS)
        finally:  # otherwise the cancellation would prevent most late writes
            with reported_write(self.style, number):
                await self.values.put(self.style, number, **guard)

    async def keep_incrementing(self, _term: object) -> None:
        while True:
            await self.increment()


@dataclass
class BlockingValue:
    """The same as `AsyncValue`, for the blocking API."""

    cc: blocking.Copycat
    values: blocking.DistributedMap[str, int]
    style: str

    def increment(self, **guard: Any) -> None:
        number = self.values.get(self.style, 0) + 1
        report("holding", self.style)
        time.sleep(WORK_SECONDS)
        with reported_write(self.style, number):
            self.values.put(self.style, number, **guard)

    def keep_incrementing(self, term: coordination.Term) -> None:
        while not term.lost:
            self.increment()


async def async_block(value: AsyncValue, lock: coordination.DistributedLock) -> None:
    async with lock:
        await value.increment()


async def async_guard(value: AsyncValue, locks: coordination.DistributedLocks[int]) -> None:
    async with locks.hold(1) as held:
        await value.increment(guard=held)


async def async_calls(value: AsyncValue, lock: coordination.DistributedLock) -> None:
    token = await lock.lock()
    try:
        await value.increment()
    finally:
        await lock.unlock(token)


async def async_permit(value: AsyncValue, semaphore: coordination.DistributedSemaphore) -> None:
    async with coordination.hold_all(semaphore.hold(limit=1)):
        await asyncio.create_task(value.increment())


async def async_lead(value: AsyncValue, election: coordination.DistributedLeaderElection) -> None:
    async with election.lead() as term:
        await value.keep_incrementing(term)


async def async_callback(value: AsyncValue, election: coordination.DistributedLeaderElection) -> None:
    tasks: dict[int, asyncio.Task[None]] = {}

    async def work(epoch: int) -> None:
        while epoch in tasks:
            with suppress(*RETRIED_ERRORS):
                await value.increment()
            await asyncio.sleep(0.01)

    def start(epoch: int) -> None:
        tasks[epoch] = asyncio.create_task(work(epoch))

    await election.on_election(start, on_lost=lambda epoch: tasks.pop(epoch).cancel())
    await asyncio.Event().wait()


async def async_periodic(value: AsyncValue, _election: object) -> None:
    await value.cc.run_periodic(value.style, lambda: value.increment(), every=WORK_SECONDS, coalesce=True)


def blocking_block(value: BlockingValue, lock: blocking.DistributedLock) -> None:
    with lock:
        value.increment()


def blocking_guard(value: BlockingValue, lock: blocking.DistributedReadWriteLock) -> None:
    with lock.write() as held, ThreadPoolExecutor(1) as pool:
        pool.submit(value.increment, guard=held).result()


def blocking_calls(value: BlockingValue, lock: blocking.DistributedLock) -> None:
    lock.acquire()
    try:
        value.increment()
    finally:
        lock.release()


def blocking_lead(value: BlockingValue, election: blocking.DistributedLeaderElection) -> None:
    with election.lead() as term:
        value.keep_incrementing(term)


def blocking_callback(value: BlockingValue, election: blocking.DistributedLeaderElection) -> None:
    lost_epochs: set[int] = set()

    def work(epoch: int) -> None:
        while epoch not in lost_epochs:
            with suppress(*RETRIED_ERRORS):
                value.increment()
            time.sleep(0.01)

    election.on_election(work, on_lost=lost_epochs.add)
    threading.Event().wait()


def blocking_periodic(value: BlockingValue, _election: object) -> None:
    value.cc.run_periodic(value.style, lambda: value.increment(), every=WORK_SECONDS, coalesce=True)


ASYNC_STYLES: dict[str, tuple[Any, Callable[[AsyncValue, Any], Awaitable[None]]]] = {
    "async with lock": (coordination.DistributedLock, async_block),
    "async guard": (coordination.DistributedLocks, async_guard),
    "async lock and unlock": (coordination.DistributedLock, async_calls),
    "async task under hold_all": (coordination.DistributedSemaphore, async_permit),
    "async lead": (coordination.DistributedLeaderElection, async_lead),
    "async run": (coordination.DistributedLeaderElection, lambda value, it: it.run(value.keep_incrementing)),
    "async keep": (coordination.DistributedLeaderElection, lambda value, it: it.keep(value.keep_incrementing)),
    "async on_election": (coordination.DistributedLeaderElection, async_callback),
    "async run_periodic": (coordination.DistributedLeaderElection, async_periodic),
}
BLOCKING_STYLES: dict[str, tuple[Any, Callable[[BlockingValue, Any], None]]] = {
    "blocking with lock": (blocking.DistributedLock, blocking_block),
    "blocking guard in a pool": (blocking.DistributedReadWriteLock, blocking_guard),
    "blocking acquire and release": (blocking.DistributedLock, blocking_calls),
    "blocking lead": (blocking.DistributedLeaderElection, blocking_lead),
    "blocking run": (blocking.DistributedLeaderElection, lambda value, it: it.run(value.keep_incrementing)),
    "blocking keep": (blocking.DistributedLeaderElection, lambda value, it: it.keep(value.keep_incrementing)),
    "blocking on_election": (blocking.DistributedLeaderElection, blocking_callback),
    "blocking run_periodic": (blocking.DistributedLeaderElection, blocking_periodic),
}
STYLES = [*ASYNC_STYLES, *BLOCKING_STYLES]


async def repeat_async(cc: copycat.Copycat, style: str) -> None:
    resource, hold = ASYNC_STYLES[style]
    handle = values = None
    while True:
        with suppress(*RETRIED_ERRORS):
            handle = handle or await cc.create(style, resource)
            values = await cc.create("values", DistributedMap[str, int]) if values is None else values
            await hold(AsyncValue(cc, values, style), handle)
        await asyncio.sleep(0.01)


def repeat_blocking(cc: blocking.Copycat, style: str) -> None:
    resource, hold = BLOCKING_STYLES[style]
    handle = values = None
    while True:
        with suppress(*RETRIED_ERRORS):
            handle = handle or cc.create(style, resource)
            values = cc.create("values", blocking.DistributedMap[str, int]) if values is None else values
            hold(BlockingValue(cc, values, style), handle)
        time.sleep(0.01)


def work(location: str, *, has_fences: bool) -> None:
    """Run all styles until stdin closes. An unexpected error ends the process, which fails the run."""
    logging.basicConfig(level=logging.CRITICAL)
    faulthandler.enable()  # a crash in C code would otherwise leave no message
    # With an explicit session_timeout, a paused holder loses its session in a shared directory too.
    options: dict[str, Any] = {"session_timeout": SESSION_TIMEOUT_SECONDS, "shared": "://" not in location}
    if not has_fences:
        options["strict_locks"] = False

    def start(function: Callable[..., object], *arguments: object) -> None:
        def run() -> None:
            try:
                print(f"{function.__name__}{arguments} has returned {function(*arguments)!r}", file=sys.stderr)
            except BaseException:
                traceback.print_exc()
            os._exit(1)

        threading.Thread(target=run, daemon=True).start()

    async def run_async_styles() -> None:
        async with copycat.open(location, **options) as cc:
            await asyncio.gather(*(repeat_async(cc, style) for style in ASYNC_STYLES))

    start(sys.stdin.read)
    with blocking.open(location, **options) as cc:
        for style in BLOCKING_STYLES:
            start(repeat_blocking, cc, style)
        start(asyncio.run, run_async_styles())
        threading.Event().wait()


# -- the faults, and the verdict ---------------------------------------------------------------------------------------


@dataclass(kw_only=True)
class Tally:
    """What the workers have reported, and the values at the end, by style."""

    acknowledged: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))
    refused: Counter[str] = field(default_factory=Counter)
    final: dict[str, int] = field(default_factory=dict)
    faults: Counter[str] = field(default_factory=Counter)
    crashes: int = 0

    def count_lost(self, style: str) -> int:
        """Return how many acknowledged numbers were acknowledged again, or exceed the final value."""
        numbers = self.acknowledged[style]
        return len(numbers) - len({number for number in numbers if number <= self.final.get(style, 0)})

    def problems(self) -> list[str]:
        found = [f"{style}: {lost} increments were lost" for style in STYLES if (lost := self.count_lost(style))]
        if self.faults.total() >= FAULTS_TO_REACH_EACH_STYLE:
            found += [f"{style}: no late write was refused" for style in STYLES if not self.refused[style]]
        elif not self.refused:
            found.append("no late write was refused")
        return found + [f"{self.crashes} workers have failed"] * bool(self.crashes)


class Campaign:
    """The workers at one location, and their faults."""

    def __init__(self, location: str, *, has_fences: bool, seed: int) -> None:
        self._location = location
        self._options = [] if has_fences else ["--no-fences"]
        self._random = random.Random(seed)
        self._tally = Tally()
        self._workers: list[asyncio.subprocess.Process] = []  # including the paused
        self._paused: set[asyncio.subprocess.Process] = set()
        self._holders: dict[str, asyncio.subprocess.Process] = {}
        self._tasks = asyncio.TaskGroup()

    async def run(self, faults: int) -> Tally:
        async with self._tasks:
            try:
                for _ in range(PROCESSES):
                    await self._start_worker()
                await self._wait_for_each_style()
                for _ in range(faults):
                    await asyncio.sleep(self._random.uniform(*FAULT_INTERVAL_SECONDS))
                    await self._cause_fault()
                await asyncio.sleep(PAUSE_SECONDS[1] + 2 * WORK_SECONDS)
                await self._wait_for_each_style()
            finally:
                for worker in list(self._workers):
                    self._kill(worker)
        async with copycat.open(self._location, shared="://" not in self._location) as cc:
            values = await cc.get("values", DistributedMap[str, int])
            self._tally.final = {style: number async for style, number in values.items()}
        return self._tally

    async def _wait_for_each_style(self) -> None:
        """Wait for another increment in each style, so that a style that hangs fails the run."""
        counts = {style: len(self._tally.acknowledged[style]) for style in STYLES}
        deadline = time.monotonic() + START_SECONDS_MAX
        while idle := [style for style in STYLES if len(self._tally.acknowledged[style]) == counts[style]]:
            if time.monotonic() > deadline:
                raise TimeoutError(f"these styles make no progress: {idle}")
            await asyncio.sleep(0.1)

    async def _start_worker(self) -> None:
        command = sys.executable, "-m", "tools.endurance.holders", "--work", self._location, *self._options
        pipe = asyncio.subprocess.PIPE
        self._workers.append(await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe))
        self._tasks.create_task(self._follow(self._workers[-1]))

    async def _follow(self, worker: Any) -> None:
        async for line in worker.stdout:
            event, style, number = line.decode().split("|")
            if event == "holding":
                self._holders[style] = worker
            elif event == "refused":
                self._tally.refused[style] += 1
            else:
                self._tally.acknowledged[style].append(int(number))
        await worker.wait()
        if worker in self._workers:
            self._workers.remove(worker)
            self._tally.crashes += 1
            print(f"a worker has ended with status {worker.returncode}", file=sys.stderr)

    async def _cause_fault(self) -> None:
        while len(self._paused) > PROCESSES - 2:  # one worker must remain to succeed the victim
            await asyncio.sleep(0.05)
        running = [each for each in self._workers if each not in self._paused]
        holders = [each for each in self._holders.values() if each in running]
        victim = self._random.choice(holders if holders and self._random.random() < AIMED_SHARE else running)
        if self._random.random() < KILL_SHARE:
            self._tally.faults["kills"] += 1
            self._kill(victim)
            await self._start_worker()
        else:
            self._tally.faults["pauses"] += 1
            self._paused.add(victim)
            victim.send_signal(signal.SIGSTOP)
            asyncio.get_running_loop().call_later(self._random.uniform(*PAUSE_SECONDS), self._resume, victim)

    def _resume(self, worker: asyncio.subprocess.Process) -> None:
        self._paused.remove(worker)
        with suppress(ProcessLookupError):
            worker.send_signal(signal.SIGCONT)

    def _kill(self, worker: asyncio.subprocess.Process) -> None:
        self._workers.remove(worker)
        with suppress(ProcessLookupError):
            worker.kill()


async def run(place: str, faults: int, *, has_fences: bool = True, seed: int = 0) -> Tally:
    """Run a campaign on three "servers", or in a shared "directory"."""
    with TemporaryDirectory() as location, ExitStack() as ends:
        if place == "directory":
            return await Campaign(location, has_fences=has_fences, seed=seed).run(faults)
        servers = LocalCluster(Path(location))
        ends.callback(servers.kill)
        servers.start()
        await servers.wait_for_leader()
        url = "copycat://" + ",".join(f"{member.host}:{member.port}" for member in servers.members.values())
        return await Campaign(url, has_fences=has_fences, seed=seed).run(faults)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("place", nargs="?", choices=["servers", "directory"], default="servers")
    parser.add_argument("--faults", type=int, default=200, help="the number of pauses and kills")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="the seed of the faults")
    parser.add_argument("--no-fences", action="store_true", help="pass strict_locks=False, so that the run fails")
    parser.add_argument("--work", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        work(options.work, has_fences=not options.no_fences)
    tally = asyncio.run(run(options.place, options.faults, has_fences=not options.no_fences, seed=options.seed))
    print(f"seed {options.seed}: {tally.faults['pauses']} pauses and {tally.faults['kills']} kills")
    print(f"{'':30}{'acknowledged':>14}{'refused':>9}{'lost':>6}")
    for style in STYLES:
        print(f"{style:30}{len(tally.acknowledged[style]):14}{tally.refused[style]:9}{tally.count_lost(style):6}")
    print("\n".join(tally.problems()) or "all is well")
    return bool(tally.problems())


if __name__ == "__main__":
    sys.exit(main())

"""Workers with a queue, an election and a periodic job get SIGTERM at random moments, in each style of stopping.

    python -m tools.endurance.stops servers --signals 200
    python -m tools.endurance.stops directory --signals 200
    python -m tools.endurance.stops takeovers --signals 200

With "takeovers", the shared directory has no keeper, so the workers serve it in turn. Each job holds a file lock, which
shows an overlap without comparing clocks. The exit status is 1 if two jobs overlap, an attempt is used up, an item is
lost, or a worker fails or exits late. With --kill, the workers get SIGKILL instead, and attempts must be used up.
"""

import argparse
import asyncio
import fcntl
import itertools
import logging
import os
import random
import signal
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine, Generator, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import copycat
from copycat import blocking
from copycat.coordination import DistributedLeaderElection, DistributedQueue, HeldItem, PeriodicRun, Term
from copycat.errors import ClosedError, IndeterminateError
from copycat.raft.client.engine import TAKEOVER_WAIT_SECONDS
from copycat.resource import StateMachine
from copycat.testing.processes import LocalCluster

PLACES = "servers", "directory", "takeovers"
PROCESSES = 4
LIFE_SECONDS = (0.0, 3.0)  # from the handler's installation, so that some signals strike during `open`
JOB_SECONDS = (0.0, 0.8)  # some jobs finish within the shutdown timeout, and others are interrupted
CLEANUP_SECONDS = 0.15  # for which an interrupted job continues
SHUTDOWN_TIMEOUT_SECONDS = 0.3
EXIT_SECONDS_MAX = SHUTDOWN_TIMEOUT_SECONDS + CLEANUP_SECONDS + 5
"""The manual allows a second for the bodies, a second for the calls in flight, and three for the exit itself."""
LISTED_ITEMS_MAX = 1000
HANG_SECONDS = 90
SESSION_TIMEOUT_SECONDS = 20  # so that a busy host costs no session
ITEMS_PER_SIGNAL = 8
SECONDS_PER_SIGNAL = 0.7  # an estimate, which spreads the items over the run
SIGNALS_TO_REACH_EACH_STYLE = 100
LEADER, RUN, ITEM = JOBS = "leader", "run", "item"


class OwnClass(StateMachine, name="endurance.own-class", version=1):
    """A directory that is opened with a class of the program's own has no keeper."""


def options_for(place: str) -> dict[str, Any]:
    options: dict[str, Any] = {"session_timeout": SESSION_TIMEOUT_SECONDS, "shared": place != "servers"}
    return options | {"resources": [OwnClass]} if place == "takeovers" else options


# -- a worker ----------------------------------------------------------------------------------------------------------


def report(event: str, subject: object = "") -> None:
    os.write(sys.stdout.fileno(), f"{event}|{subject}\n".encode())  # one call, so that threads do not mix lines


@dataclass
class Worker:
    """The three jobs of a process, in both APIs."""

    location: str
    options: dict[str, Any]
    lock_folder: Path

    @contextmanager
    def exclusive(self, job: str, item: object = "", attempt: int = 1) -> Generator[None]:
        if attempt > 1:
            report("attempt", f"{job} {item}")
        with (self.lock_folder / f"{job}{item}").open("w") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                report("overlap", f"{job} {item}")
            report("began", job)
            try:
                yield
            finally:
                report("ended", job)

    async def sleep(self, seconds: float) -> None:
        try:
            await asyncio.sleep(seconds)
        except asyncio.CancelledError:
            await asyncio.sleep(CLEANUP_SECONDS)
            raise

    async def lead(self, _term: Term) -> None:
        with self.exclusive(LEADER):
            await self.sleep(HANG_SECONDS)

    async def run(self, _run: PeriodicRun) -> None:
        with self.exclusive(RUN):
            await self.sleep(random.uniform(*JOB_SECONDS))

    async def handle(self, job: HeldItem[int]) -> None:
        with self.exclusive(ITEM, job.item, job.attempt):
            await self.sleep(random.uniform(*JOB_SECONDS))
            report("done", job.item)

    def is_interrupted(self, held: Term | HeldItem[int], seconds: float) -> bool:
        if is_lost := held.wait(seconds):
            time.sleep(CLEANUP_SECONDS)
        return is_lost

    def lead_on_thread(self, term: Term) -> None:
        with self.exclusive(LEADER):
            self.is_interrupted(term, HANG_SECONDS)

    def run_on_thread(self, run: PeriodicRun) -> None:
        with self.exclusive(RUN):
            self.is_interrupted(run.term, random.uniform(*JOB_SECONDS))

    def handle_on_thread(self, job: HeldItem[int]) -> None:
        with self.exclusive(ITEM, job.item, job.attempt):
            if not self.is_interrupted(job, random.uniform(*JOB_SECONDS)):
                report("done", job.item)

    def calls(self, cc: Any, election: Any, queue: Any, *, on_threads: bool, **options: Any) -> list[Callable[[], Any]]:
        """Return the three calls that run until the worker stops."""
        lead, run, handle = (
            (self.lead_on_thread, self.run_on_thread, self.handle_on_thread)
            if on_threads
            else (self.lead, self.run, self.handle)
        )
        draining = {"shutdown_timeout": SHUTDOWN_TIMEOUT_SECONDS, **options}
        return [
            partial(election.keep, lead, **options),
            partial(cc.run_periodic, RUN, run, every=0.5, coalesce=True, **draining),
            partial(queue.run, handle, at_once=2, **draining),
        ]

    async def work(self, cc: copycat.Copycat, *, thread: bool = False) -> None:
        election = await cc.create(LEADER, DistributedLeaderElection)
        queue = await cc.create(ITEM, DistributedQueue[int])
        async with asyncio.TaskGroup() as tasks:
            for call in self.calls(cc, election, queue, on_threads=thread, thread=thread):
                tasks.create_task(call())

    def work_blocking(self, cc: blocking.Copycat) -> None:
        """Make one of the calls on this thread, and the others on daemon threads."""

        def make_unless_closed(call: Callable[[], object]) -> None:
            with suppress(ClosedError):  # the signal may precede the call
                call()

        election = cc.create(LEADER, blocking.DistributedLeaderElection)
        queue = cc.create(ITEM, blocking.DistributedQueue[int])
        own, *others = random.sample(self.calls(cc, election, queue, on_threads=True), len(JOBS))
        for call in others:
            threading.Thread(target=make_unless_closed, args=[call], daemon=True).start()
        own()


def on_sigterm(function: Callable[[], object]) -> None:
    try:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, function)
    except RuntimeError:
        signal.signal(signal.SIGTERM, lambda *_: function())
    report("ready")


async def cancel_task(worker: Worker, *, thread: bool = False) -> None:
    task: Any = asyncio.current_task()
    on_sigterm(task.cancel)
    with suppress(asyncio.CancelledError):
        async with copycat.open(worker.location, **worker.options) as cc:
            await worker.work(cc, thread=thread)


async def close_from_task(worker: Worker) -> None:
    async with copycat.open(worker.location, **worker.options) as cc:
        working = asyncio.create_task(worker.work(cc))
        await wait_for_sigterm()
    with suppress(ClosedError, IndeterminateError):  # the signal may precede the three calls
        await working


async def leave_supervisor(worker: Worker) -> None:
    async with copycat.Supervisor(worker.location, work=worker.work, **worker.options):
        await wait_for_sigterm()


async def wait_for_sigterm() -> None:
    stop = asyncio.Event()
    on_sigterm(stop.set)
    await stop.wait()


def exit_from_block(worker: Worker) -> None:
    on_sigterm(sys.exit)
    with blocking.open(worker.location, **worker.options) as cc:
        worker.work_blocking(cc)


def exit_without_closing(worker: Worker) -> None:
    on_sigterm(sys.exit)
    worker.work_blocking(blocking.open(worker.location, **worker.options))


def close_in_handler(worker: Worker) -> None:
    with blocking.open(worker.location, **worker.options) as cc, suppress(ClosedError):
        on_sigterm(cc.close)
        worker.work_blocking(cc)


def exit_from_supervisor(worker: Worker) -> None:
    on_sigterm(sys.exit)
    with blocking.Supervisor(worker.location, work=worker.work_blocking, **worker.options):
        while True:  # Python handles a signal that arrives just before a sleep only after that sleep
            time.sleep(0.1)


STYLES: dict[str, Callable[[Worker], Coroutine[Any, Any, None] | None]] = {
    "asyncio, task.cancel": cancel_task,
    "asyncio, task.cancel, thread=True": partial(cancel_task, thread=True),
    "asyncio, close": close_from_task,
    "asyncio, supervisor": leave_supervisor,
    "blocking, sys.exit": exit_from_block,
    "blocking, sys.exit without close": exit_without_closing,
    "blocking, close in the handler": close_in_handler,
    "blocking, supervisor": exit_from_supervisor,
}


class WorkerLog(logging.Handler):
    """Writes errors to stderr. Only the log shows that a periodic run has used up an attempt."""

    def emit(self, record: logging.LogRecord) -> None:
        if "has lost its worker" in record.getMessage():
            report("attempt", RUN)
        elif record.levelno >= logging.ERROR or "left to time out" in record.getMessage():
            print(self.format(record), file=sys.stderr)


def work(style: str, place: str, location: str, lock_folder: str) -> None:
    """Run until SIGTERM. Whatever the worker writes to stderr fails the run."""
    logging.basicConfig(handlers=[WorkerLog()])
    if coroutine := STYLES[style](Worker(location, options_for(place), Path(lock_folder))):
        asyncio.run(coroutine)


# -- the signals, and the verdict --------------------------------------------------------------------------------------


@dataclass(kw_only=True)
class Tally:
    """What the workers have reported, and the items that the queue still has at the end."""

    exit_seconds: defaultdict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    struck: Counter[tuple[str, str]] = field(default_factory=Counter)  # signals during a job, by style and job
    exit_seconds_max: float = EXIT_SECONDS_MAX
    item_count: int = 0
    done: set[int] = field(default_factory=set)
    remaining: set[int] = field(default_factory=set)
    failures: list[str] = field(default_factory=list)

    def problems(self) -> list[str]:
        found = list(self.failures)
        if lost := sorted(set(range(self.item_count)) - self.done - self.remaining):
            found.append(f"these items are lost: {lost}")
        for style, seconds in self.exit_seconds.items():
            if max(seconds) > self.exit_seconds_max:
                found.append(f"{style}: an exit took {max(seconds):.1f} s")
        if sum(map(len, self.exit_seconds.values())) >= SIGNALS_TO_REACH_EACH_STYLE:
            missed = [pair for pair in itertools.product(STYLES, JOBS) if not self.struck[pair]]
            found += [f"{style}: no signal has struck during the job '{job}'" for style, job in missed]
        elif not self.struck:
            found.append("no signal has struck during a job")
        return found


class Campaign:
    """The workers at one location, and their signals."""

    def __init__(self, place: str, location: str, lock_folder: Path, *, stop: signal.Signals, seed: int) -> None:
        self._place = place
        self._location = location
        self._lock_folder = lock_folder
        self._stop = stop
        self._random = random.Random(seed)
        self._tally = Tally(exit_seconds_max=EXIT_SECONDS_MAX + TAKEOVER_WAIT_SECONDS * (place == "takeovers"))

    async def run(self, signals: int) -> Tally:
        self._tally.item_count = signals * ITEMS_PER_SIGNAL
        # This process stays away meanwhile, because it would otherwise serve a directory without a keeper.
        async with copycat.open(self._location, **options_for(self._place)) as cc:
            queue = await cc.create(ITEM, DistributedQueue[int])
            for number in range(signals):
                items = range(number * ITEMS_PER_SIGNAL, (number + 1) * ITEMS_PER_SIGNAL)
                await queue.put_all(items, delay=number * SECONDS_PER_SIGNAL)
        styles = itertools.islice(itertools.cycle(STYLES), signals)
        shuffled = iter(self._random.sample(list(styles), signals))
        async with asyncio.TaskGroup() as tasks:
            for _ in range(PROCESSES):
                tasks.create_task(self._run_workers(shuffled))
        async with copycat.open(self._location, **options_for(self._place)) as cc:
            await self._inspect(await cc.get(ITEM, DistributedQueue[int]))
        return self._tally

    async def _inspect(self, queue: DistributedQueue[int]) -> None:
        taken = await queue.taken(limit=LISTED_ITEMS_MAX)
        waiting = page = await queue.waiting(limit=LISTED_ITEMS_MAX)
        while len(page) == LISTED_ITEMS_MAX:  # only removing these items reveals the next ones
            await asyncio.gather(*(queue.get() for _ in page))
            page = await queue.waiting(limit=LISTED_ITEMS_MAX)
            waiting = waiting + page
        dead = [each async for each in queue.dead()]
        self._tally.remaining = {each.item for each in waiting} | {each.item for each in taken}
        used_up = [each.item for each in waiting if each.attempts] + [each.item for each in dead]
        self._tally.failures += [f"item {each.item} stays taken" for each in taken]
        self._tally.failures += [f"an attempt is used up: {ITEM} {item}" for item in used_up]

    async def _run_workers(self, styles: Iterator[str]) -> None:
        for style in styles:
            arguments = "--work", style, self._place, self._location, str(self._lock_folder)
            pipe = asyncio.subprocess.PIPE
            worker = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "tools.endurance.stops", *arguments, stdout=pipe, stderr=pipe
            )
            try:
                async with asyncio.timeout(HANG_SECONDS):
                    await self._run_worker(style, worker)
            except TimeoutError:
                self._tally.failures.append(f"{style}: a worker hangs")
            finally:
                with suppress(ProcessLookupError):
                    worker.kill()
                await worker.wait()

    async def _run_worker(self, style: str, worker: Any) -> None:
        is_ready = asyncio.Event()
        running = Counter[str]()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._follow(worker, is_ready, running))
            errors = tasks.create_task(worker.stderr.read())
            await is_ready.wait()
            await asyncio.sleep(self._random.uniform(*LIFE_SECONDS))
            self._tally.struck.update((style, job) for job in +running)
            began = time.monotonic()
            if worker.returncode is None:
                worker.send_signal(self._stop)
            else:
                self._tally.failures.append(f"{style}: a worker has ended before its signal")
            await worker.wait()
            self._tally.exit_seconds[style].append(time.monotonic() - began)
        if errors.result() or worker.returncode not in (0, -signal.SIGKILL):
            self._tally.failures.append(f"{style}: exit status {worker.returncode}\n{errors.result().decode()}")

    async def _follow(self, worker: Any, is_ready: asyncio.Event, running: Counter[str]) -> None:
        async for line in worker.stdout:
            match line.decode().strip().split("|"):
                case ["ready", _]:
                    is_ready.set()
                case ["began", job]:
                    running[job] += 1
                case ["ended", job]:
                    running[job] -= 1
                case ["done", item]:
                    self._tally.done.add(int(item))
                case ["overlap", job]:
                    self._tally.failures.append(f"two jobs overlap: {job}")
                case ["attempt", job]:
                    self._tally.failures.append(f"an attempt is used up: {job}")
        is_ready.set()


async def run(place: str, signals: int, *, stop: signal.Signals = signal.SIGTERM, seed: int = 0) -> Tally:
    """Run a campaign in one of the `PLACES`."""
    with TemporaryDirectory() as location, TemporaryDirectory() as lock_folder, ExitStack() as ends:
        target = location
        if place == "servers":
            servers = LocalCluster(Path(location))
            ends.callback(servers.kill)
            servers.start()
            await servers.wait_for_leader()
            target = "copycat://" + ",".join(f"{member.host}:{member.port}" for member in servers.members.values())
        return await Campaign(place, target, Path(lock_folder), stop=stop, seed=seed).run(signals)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("place", nargs="?", choices=PLACES, default="servers")
    parser.add_argument("--signals", type=int, default=200, help="the number of workers that are stopped")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="the seed of the signals")
    parser.add_argument("--kill", action="store_true", help="send SIGKILL, so that the run fails")
    parser.add_argument("--work", nargs=4, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.work:
        work(*options.work)
        return 0
    stop = signal.SIGKILL if options.kill else signal.SIGTERM
    tally = asyncio.run(run(options.place, options.signals, stop=stop, seed=options.seed))
    print(f"seed {options.seed}: {len(tally.done)} of {tally.item_count} items done, {len(tally.remaining)} remain")
    print(f"{'':36}{'signals':>8}{''.join(f'{job:>8}' for job in JOBS)}{'longest exit':>14}")
    for style in STYLES:
        seconds = tally.exit_seconds.get(style, [])
        struck = "".join(f"{tally.struck[style, job]:8}" for job in JOBS)
        print(f"{style:36}{len(seconds):8}{struck}{max(seconds, default=0):12.2f} s")
    print("\n".join(tally.problems()) or "all is well")
    return bool(tally.problems())


if __name__ == "__main__":
    sys.exit(main())

"""Run Celery's chords while workers and pool processes are killed: `python -m tools.endurance.chords servers`.

Three prefork workers run tasks with `acks_late` and `reject_on_worker_lost`. While the chords are sent, a pool process
and a whole worker get SIGKILL in turn. The exit status is 1 if a body does not run, or gets other results than those of
its header. A body that is killed runs again, so repetitions are only counted. `redis` makes the same run on a
redis-server of its own.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from argparse import ArgumentParser
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from pathlib import Path
from random import Random
from typing import Any, Final

from copycat.testing.processes import LocalCluster, clean_environment, free_ports
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import released

PLACES: Final = ("directory", "servers", "redis")
WORKERS: Final = 3
HEADER_SIZE: Final = 4
CHORDS_PER_KILL: Final = 5
STALL_SECONDS_MAX: Final = 330.0
"""How long a run waits without progress. It exceeds the longest interval between a chord's polls."""

SHOP: Final = """
import json, os, sys, time
from celery import Celery, chord, signals
import copycat.celery

app = Celery("shop", broker=os.environ["URL"], backend=os.environ["URL"])
app.conf.worker_lost_wait = 1
# Redis returns the tasks of a killed worker only after this timeout, which is an hour by default.
app.conf.broker_transport_options = {"visibility_timeout": 10, "socket_timeout": 60}

def note(name, *values):
    with open(name, "a") as file:
        file.write(json.dumps(values) + "\\n")

@signals.worker_process_init.connect
def note_process(**_):
    note("processes", os.getpgrp(), os.getpid())

@app.task(acks_late=True, reject_on_worker_lost=True)
def part(number, index):
    time.sleep(0.1)
    note("parts", number)
    return [number, index]

@app.task(acks_late=True, reject_on_worker_lost=True)
def body(results, number):
    note("bodies", number, results)

def send(size):
    for number in map(int, sys.stdin):
        chord([part.s(number, index) for index in range(size)])(body.s(number))
"""


@dataclass(slots=True, kw_only=True)
class Tally:
    """What a run has seen. Each of `bodies` is a chord's number and the results that its body got."""

    chord_count: int
    bodies: list[list[Any]] = field(default_factory=list)
    kills: Counter[str] = field(default_factory=Counter)

    def missing(self) -> list[int]:
        """Return the numbers of the chords whose body has not run."""
        return sorted(set(range(self.chord_count)) - {number for number, _ in self.bodies})

    def problems(self) -> list[str]:
        """Return a sentence for each way in which the run has failed."""
        found = [
            f"the body of chord {number} got {results}"
            for number, results in self.bodies
            if results != [[number, index] for index in range(HEADER_SIZE)]
        ]
        if missing := self.missing():
            found.append(f"the bodies of these chords have not run: {missing}")
        return found + [f"no {victim} was killed" for victim in ("process", "worker") if not self.kills[victim]]


class Site:
    """A folder with the application. Its processes end with `stack`."""

    def __init__(self, folder: Path, place: str, stack: ExitStack) -> None:
        self._folder = folder
        self._stack = stack
        self._log = stack.enter_context((folder / "log").open("a"))
        (folder / "shop.py").write_text(SHOP, encoding="utf-8")
        self._url = f"copycat://{folder}/data"
        if place == "servers":
            cluster = LocalCluster(folder)
            stack.callback(cluster.kill)
            cluster.start()
            asyncio.run(cluster.wait_for_leader())
            self._url = f"copycat://{','.join(member.address for member in cluster.members.values())}"
        elif place == "redis":
            (port,) = free_ports(1)
            self._start(["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""])
            self._url = f"redis://127.0.0.1:{port}"

    def _start(self, command: list[str], *, is_old: bool = False) -> "subprocess.Popen[str]":
        environment = released(PREVIOUS_COMMIT).environment() if is_old else clean_environment()
        process = subprocess.Popen(
            command,
            cwd=self._folder,
            env=environment | {"URL": self._url, "C_FORCE_ROOT": "1"},
            stdin=subprocess.PIPE,
            stdout=self._log,
            stderr=self._log,
            text=True,
            start_new_session=True,
        )
        self._stack.enter_context(process)
        self._stack.callback(kill_group, process)
        return process

    def start_worker(self, number: int, *, is_old: bool) -> "subprocess.Popen[str]":
        """Start a worker with two pool processes, of the latest release if `is_old`."""
        options = f"--quiet --app=shop worker --concurrency=2 --without-mingle --without-gossip --hostname={number}"
        return self._start([sys.executable, "-m", "celery", *options.split()], is_old=is_old)

    def start_sender(self) -> "subprocess.Popen[str]":
        """Start a process that sends a chord for each number in its input."""
        return self._start([sys.executable, "-c", f"import shop; shop.send({HEADER_SIZE})"])

    def read(self, name: str) -> list[list[Any]]:
        """Return the complete notes of a kind."""
        path = self._folder / name
        return [json.loads(line) for line in path.read_text("utf-8").split("\n")[:-1]] if path.exists() else []

    def find_pool(self, worker: "subprocess.Popen[str]") -> list[int]:
        """Return the ids of a worker's live pool processes."""
        found = []
        for group, process in self.read("processes"):
            with suppress(ProcessLookupError):
                if group == worker.pid == os.getpgid(process):
                    found.append(process)
        return found


def kill_group(process: "subprocess.Popen[str]") -> None:
    """Kill a process with its children, unless it has been waited for."""
    if process.returncode is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def run(site: Site, chord_count: int, random: Random, *, old_workers: int = 0) -> Tally:
    """Send the chords in batches, kill a victim while the header tasks of each batch run, and wait for the bodies."""
    tally = Tally(chord_count=chord_count)
    workers = [site.start_worker(number, is_old=number < old_workers) for number in range(WORKERS)]
    sender = site.start_sender()
    for batch, first in enumerate(range(0, chord_count, CHORDS_PER_KILL)):
        victim = random.randrange(WORKERS)
        numbers = range(first, min(first + CHORDS_PER_KILL, chord_count))
        moment = random.randint(1, len(numbers) * HEADER_SIZE // 2)
        deadline = time.monotonic() + STALL_SECONDS_MAX
        while not (pool := site.find_pool(workers[victim])) and time.monotonic() < deadline:
            if workers[victim].poll() is not None:  # Celery exits if a pool process dies during the worker's start
                workers[victim] = site.start_worker(victim, is_old=victim < old_workers)
            time.sleep(0.1)
        print(*numbers, sep="\n", file=sender.stdin, flush=True)
        while sum(number >= first for (number,) in site.read("parts")) < moment and time.monotonic() < deadline:
            time.sleep(0.02)
        if time.monotonic() >= deadline:
            break
        time.sleep(random.uniform(0, 0.3))
        if batch % 2:
            kill_group(workers[victim])
            workers[victim] = site.start_worker(victim, is_old=victim < old_workers)
            tally.kills["worker"] += 1
        else:
            with suppress(ProcessLookupError):
                os.kill(random.choice(pool), signal.SIGKILL)
                tally.kills["process"] += 1
    deadline = time.monotonic() + STALL_SECONDS_MAX
    while tally.missing() and time.monotonic() < deadline:
        time.sleep(0.5)
        if (bodies := site.read("bodies")) != tally.bodies:
            tally.bodies = bodies
            deadline = time.monotonic() + STALL_SECONDS_MAX
    return tally


def main() -> int:
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("place", choices=PLACES)
    parser.add_argument("--chords", type=int, default=500)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--old-workers", type=int, default=0, help=f"how many of the {WORKERS} run the latest release")
    options = parser.parse_args()
    began = time.monotonic()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name, ExitStack() as stack:
        site = Site(Path(name), options.place, stack)
        tally = run(site, options.chords, Random(options.seed), old_workers=options.old_workers)
        if problems := tally.problems():
            print((Path(name) / "log").read_text("utf-8")[-5000:], *problems, sep="\n")
    finished = options.chords - len(tally.missing())
    print(
        f"{finished} of {options.chords} bodies ran, with {len(tally.bodies) - finished} repetitions, through kills of "
        f"{tally.kills['worker']} workers and {tally.kills['process']} pool processes, "
        f"in {time.monotonic() - began:.0f} s"
    )
    return int(bool(problems))


if __name__ == "__main__":
    sys.exit(main())

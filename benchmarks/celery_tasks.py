"""Compare real Celery workers on this checkout, on other checkouts and on Redis, in alternating rounds.

    python -m benchmarks.celery_tasks steady [--against ../other] [--rate 50]
    python -m benchmarks.celery_tasks gevent

`steady` sends empty tasks at a fixed rate to three prefork workers, and prints the CPU time that the sender, the server
and the workers together spend on a task. `gevent` prints how long 20 greenlets take for 100 queued tasks of 0.2 s.
Figures are medians of the rounds. Redis keeps its data only in memory. It needs Celery, gevent, psutil and Redis.
"""

import argparse
import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

import psutil

from copycat.testing.processes import LocalCluster, clean_environment

ROOT: Final = Path(__file__).parent.parent
APP: Final = "benchmarks.workers.celery_app"
WAIT_SECONDS: Final = 120
STEADY_CASES: Final = {"1": (1, 1), "8, one in use": (8, 1), "8, all in use": (8, 8)}
"""The number of queues that the workers consume, and the number that receive tasks."""


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"waited {WAIT_SECONDS} s for {what}")
        time.sleep(0.05)


class System:
    """A broker with a sender and workers, which end with `stack`. A `checkout` of None means Redis."""

    def __init__(self, stack: ExitStack, checkout: Path | None) -> None:
        self._stack = stack
        self._is_redis = checkout is None
        self._folder = Path(stack.enter_context(TemporaryDirectory()))
        self._cluster = LocalCluster(self._folder, 1)
        self._member = self._cluster.members["a"]
        self._processes: list[subprocess.Popen[str]] = []
        self._sent_count = 0
        paths = [(checkout or ROOT).resolve() / "src", ROOT, os.environ.get("PYTHONPATH", ROOT)]
        self._environment = clean_environment() | {
            "PYTHONPATH": os.pathsep.join(map(str, paths)),
            "BENCHMARK_BROKER": f"{'redis' if self._is_redis else 'copycat'}://{self._member.address}",
        }

    def start(self) -> None:
        """Start the broker, and then the sender."""
        (self._folder / "finished").touch()
        redis = ["redis-server", "--bind", self._member.host, "--port", str(self._member.port), "--save", ""]
        self._spawn(redis if self._is_redis else self._cluster.command("a"))
        wait_until(self._is_listening, "the broker")
        if not self._is_redis:
            asyncio.run(self._cluster.wait_for_leader())
        self._spawn([sys.executable, "-m", APP], stdout=subprocess.PIPE)

    def start_workers(self, count: int, *options: str) -> None:
        command = [sys.executable, "-m", "celery", "--app", APP, "worker", "--without-mingle", "--without-gossip"]
        for number in range(count):
            self._spawn([*command, "--without-heartbeat", f"--hostname={number}", *options])
        wait_until(lambda: len([*self._folder.glob("ready-*")]) == count, "the workers")

    def _spawn(self, command: list[str], stdout: int = subprocess.DEVNULL) -> None:
        streams: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": stdout, "stderr": subprocess.DEVNULL}
        process = subprocess.Popen(
            command, cwd=self._folder, env=self._environment, text=True, start_new_session=True, **streams
        )
        self._processes.append(self._stack.enter_context(process))
        self._stack.callback(os.killpg, process.pid, signal.SIGKILL)

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((self._member.host, self._member.port)) == 0

    def send(self, count: int, queues: list[str], *, interval: float = 0, task_seconds: float = 0) -> None:
        sender = self._processes[1]
        print(json.dumps([count, interval, task_seconds, queues]), file=sender.stdin, flush=True)
        if not sender.stdout.readline():
            sys.exit("the sender has failed")
        self._sent_count += count

    def wait_for_tasks(self) -> float:
        """Wait until all tasks have finished, and return the seconds from the first start to the last end."""
        finished = self._folder / "finished"
        wait_until(lambda: finished.read_text().count("\n") >= self._sent_count, "the tasks")
        times = [float(each) for each in finished.read_text().split()]
        return max(times) - min(times)

    def measure_traffic(self, count: int, queues: list[str], interval: float) -> tuple[float, float]:
        """Return the CPU milliseconds and the log entries for each task."""
        first_index = self._read_commit_index()
        began = self._read_cpu_seconds()
        self.send(count, queues, interval=interval)
        self.wait_for_tasks()
        return (self._read_cpu_seconds() - began) * 1000 / count, (self._read_commit_index() - first_index) / count

    def _read_cpu_seconds(self) -> float:
        parents = [psutil.Process(each.pid) for each in self._processes]
        return sum(sum(each.cpu_times()[:4]) for parent in parents for each in (parent, *parent.children()))

    def _read_commit_index(self) -> int:
        return 0 if self._is_redis else asyncio.run(self._cluster.wait_for_leader())["members"]["a"]["commit_index"]


def compare_steady(checkouts: dict[str, Path | None], options: argparse.Namespace) -> None:
    print("| Queues | Broker | CPU per task | Log entries per task | This checkout's CPU, relative |")
    print("|---|---|---:|---:|---:|")
    for case, (queue_count, used_count) in STEADY_CASES.items():
        queues = [f"queue{number}" for number in range(queue_count)]
        used = queues[-used_count:]
        with ExitStack() as stack:
            systems = [System(stack, checkout) for checkout in checkouts.values()]
            for system in systems:
                system.start()
                system.start_workers(3, f"--concurrency={options.concurrency}", f"--queues={','.join(queues)}")
                system.measure_traffic(100, used, 0.01)  # creates the handles, and warms up every process
            count = round(options.rate * options.seconds)
            rounds = [
                [system.measure_traffic(count, used, 1 / options.rate) for system in systems]
                for _ in range(options.rounds)
            ]
        for position, name in enumerate(checkouts):
            cpu_ms, entries = (median(each[position][figure] for each in rounds) for figure in (0, 1))
            ratio = median(each[0][0] / each[position][0] for each in rounds)
            shown_entries = f"{entries:.2f}" if entries else ""
            print(f"| {case} | {name} | {cpu_ms:.2f} ms | {shown_entries} | {ratio:.2f} |", flush=True)


def measure_gevent(checkout: Path | None) -> float:
    with ExitStack() as stack:
        system = System(stack, checkout)
        system.start()
        system.send(100, ["celery"], task_seconds=0.2)
        system.start_workers(1, "--pool=gevent", "--concurrency=20")
        return system.wait_for_tasks()


def compare_gevent(checkouts: dict[str, Path | None], options: argparse.Namespace) -> None:
    rounds = [[measure_gevent(checkout) for checkout in checkouts.values()] for _ in range(options.rounds)]
    print("| Broker | Time | This checkout's time, relative |\n|---|---:|---:|")
    for position, name in enumerate(checkouts):
        ratio = median(each[0] / each[position] for each in rounds)
        print(f"| {name} | {median(each[position] for each in rounds):.2f} s | {ratio:.2f} |")


def main() -> None:
    comparisons = {"steady": compare_steady, "gevent": compare_gevent}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("comparison", choices=comparisons)
    parser.add_argument("--against", type=Path, action="append", default=[], help="another checkout")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3, help="the length of a round of steady traffic")
    parser.add_argument("--rate", type=float, default=50, help="its tasks per second")
    parser.add_argument("--concurrency", type=int, default=2, help="the processes of each of its workers")
    options = parser.parse_args()
    for checkout in options.against:
        if not (checkout / "src" / "copycat").is_dir():
            parser.error(f"{checkout} is not a checkout of Copycat")
    checkouts = {"this checkout": ROOT, **{each.resolve().name: each for each in options.against}, "Redis": None}
    comparisons[options.comparison](checkouts, options)


if __name__ == "__main__":
    main()

"""Compare real Celery workers on this checkout, on other checkouts and on Redis, in alternating rounds.

    python -m benchmarks.celery_tasks steady [--against ../other] [--rate 50]
    python -m benchmarks.celery_tasks gevent
    python -m benchmarks.celery_tasks chords

`steady` sends empty tasks at a fixed rate to three prefork workers, and prints the CPU time that the sender, the server
and the workers together spend on a task. `gevent` prints how long 20 greenlets take for 100 queued tasks of 0.2 s.
Their figures are medians of the rounds.

`chords` takes six minutes. It prints the delay between the end of a header and the start of its body, alone and beside
300 waiting chords, and the CPU time of those chords once they are five minutes old. The waiting chords are sent at
once, so a body can wait behind a burst of their polls. The delay is measured both during and between the bursts.

Redis keeps its data only in memory. The program needs Celery, gevent, psutil and Redis.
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
from statistics import median, quantiles
from tempfile import TemporaryDirectory
from typing import Any, Final

import psutil

from copycat.testing.processes import LocalCluster, clean_environment

ROOT: Final = Path(__file__).parent.parent
APP: Final = "benchmarks.workers.celery_app"
WAIT_SECONDS: Final = 120
STEADY_CASES: Final = {"1": (1, 1), "8, one in use": (8, 1), "8, all in use": (8, 8)}
"""The number of queues that the workers consume, and the number that receive tasks."""
WAITING_CHORDS: Final = 300
POLL_PERIOD_SECONDS: Final = 300
"""The time between the polls of an old chord. Earlier polls come at the ages of 10, 20, 40, 80, 160 and 320 seconds."""
BETWEEN_POLLS_SECONDS: Final = 110
"""An age at which the waiting chords have had their fourth poll, and the fifth is far."""
WINDOW_SECONDS: Final = 50


def wait_until(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"waited {WAIT_SECONDS} s for {what}")
        time.sleep(0.05)


class System:
    """A broker with a sender and workers, which end with `stack`. A `checkout` of None means Redis."""

    def __init__(self, stack: ExitStack, checkout: Path | None, *, has_backend: bool = False) -> None:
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
        if has_backend:
            self._environment["BENCHMARK_BACKEND"] = self._environment["BENCHMARK_BROKER"]

    def start(self) -> None:
        """Start the broker, and then the sender."""
        (self._folder / "finished").touch()
        (self._folder / "polls").touch()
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
        self._ask_sender(count, interval, task_seconds, queues, False)
        self._sent_count += count

    def send_chords(self, count: int, header_queue: str) -> None:
        self._ask_sender(count, 0, 0, [header_queue], True)

    def _ask_sender(self, *arguments: object) -> None:
        sender = self._processes[1]
        print(json.dumps(arguments), file=sender.stdin, flush=True)
        if not sender.stdout.readline():
            sys.exit("the sender has failed")

    def measure_body_delay(self) -> float:
        """Run a chord, and return the milliseconds from the end of its header to the start of its body."""
        (self._folder / "finished").write_text("")
        self.send_chords(1, "celery")
        self._sent_count = 1
        return self.wait_for_tasks() * 1000

    def count_polls(self) -> int:
        return (self._folder / "polls").stat().st_size

    def wait_for_tasks(self) -> float:
        """Wait until all tasks have finished, and return the seconds from the first start to the last end."""
        finished = self._folder / "finished"
        wait_until(lambda: finished.read_text().count("\n") >= self._sent_count, "the tasks")
        times = [float(each) for each in finished.read_text().split()]
        return max(times) - min(times)

    def measure_traffic(self, count: int, queues: list[str], interval: float) -> tuple[float, float]:
        """Return the CPU milliseconds and the log entries for each task."""
        first_index = self._read_commit_index()
        began = self.read_cpu_seconds()
        self.send(count, queues, interval=interval)
        self.wait_for_tasks()
        return (self.read_cpu_seconds() - began) * 1000 / count, (self._read_commit_index() - first_index) / count

    def read_cpu_seconds(self) -> float:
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


def measure_body_delays(systems: list[System], seconds: float) -> list[str]:
    """Run one chord after another on the systems in turn. Return each system's median, 90th percentile and maximum."""
    deadline = time.monotonic() + seconds
    rounds: list[list[float]] = []
    while time.monotonic() < deadline or len(rounds) < 2:
        rounds.append([system.measure_body_delay() for system in systems])
        time.sleep(0.2)
    return [
        f"{median(delays):.1f} ms ({quantiles(delays, n=10, method='inclusive')[-1]:.1f}, {max(delays):.1f})"
        for delays in zip(*rounds, strict=True)
    ]


def measure_window(systems: list[System], start: float) -> list[tuple[float, int]]:
    """Return the CPU seconds and the number of polls of each system in the window that begins at `start`."""
    readings = []
    for moment in (start, start + WINDOW_SECONDS):
        time.sleep(max(0, moment - time.monotonic()))
        readings.append([(system.read_cpu_seconds(), system.count_polls()) for system in systems])
    return [(last[0] - first[0], last[1] - first[1]) for first, last in zip(*readings, strict=True)]


def compare_chords(checkouts: dict[str, Path | None], options: argparse.Namespace) -> None:
    def show(label: str, cells: list[str]) -> None:
        print(f"| {label} | {' | '.join(cells)} |", flush=True)

    show("", list(checkouts))
    print("|---|" + "---:|" * len(checkouts))
    with ExitStack() as stack:
        systems = [System(stack, checkout, has_backend=True) for checkout in checkouts.values()]
        for system in systems:
            system.start()
            system.start_workers(1, f"--concurrency={options.concurrency}")
        measure_body_delays(systems, 2)  # creates the handles, and warms up every process
        show("Delay of a body: median (90th percentile, maximum)", measure_body_delays(systems, 10))
        began = time.monotonic()
        for system in systems:
            system.send_chords(WAITING_CHORDS, "unserved")
        show(f"The same, in the first 40 s beside {WAITING_CHORDS} waiting chords", measure_body_delays(systems, 40))
        time.sleep(max(0, began + BETWEEN_POLLS_SECONDS - time.monotonic()))
        show("The same, between two bursts of their polls", measure_body_delays(systems, 20))
        # The polls come in bursts. The second window has one burst, whose cost is spread over the period.
        before = measure_window(systems, began + POLL_PERIOD_SECONDS - WINDOW_SECONDS)
        after = measure_window(systems, began + POLL_PERIOD_SECONDS)
    windows = list(zip(before, after, strict=True))
    show(
        "Polls in the 50 s before and after the fifth minute, which should be 0 and 300",
        [f"{one[1]}, {other[1]}" for one, other in windows],
    )
    show("CPU time in those windows", [f"{one[0]:.2f} s, {other[0]:.2f} s" for one, other in windows])
    shares = [one[0] / WINDOW_SECONDS + (other[0] - one[0]) / POLL_PERIOD_SECONDS for one, other in windows]
    show("Share of a core after five minutes, of all processes", [f"{100 * share:.1f} %" for share in shares])


def main() -> None:
    comparisons = {"steady": compare_steady, "gevent": compare_gevent, "chords": compare_chords}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("comparison", choices=comparisons)
    parser.add_argument("--against", type=Path, action="append", default=[], help="another checkout")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3, help="the length of a round of steady traffic")
    parser.add_argument("--rate", type=float, default=50, help="its tasks per second")
    parser.add_argument("--concurrency", type=int, default=2, help="the processes of each prefork worker")
    options = parser.parse_args()
    for checkout in options.against:
        if not (checkout / "src" / "copycat").is_dir():
            parser.error(f"{checkout} is not a checkout of Copycat")
    checkouts = {"this checkout": ROOT, **{each.resolve().name: each for each in options.against}, "Redis": None}
    comparisons[options.comparison](checkouts, options)


if __name__ == "__main__":
    main()

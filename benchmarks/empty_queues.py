"""Measure the CPU time that a Celery task costs with and without empty queues before the busy queue.

    python -m benchmarks.empty_queues [--rounds 3] [--tasks 500] [--empty 99]

A real worker with the solo pool consumes from one server. The program prints the median CPU time of worker and server
together for each order strategy, for a backlog and for tasks that arrive one at a time. It needs Celery and psutil.
"""

import argparse
import asyncio
import subprocess
import sys
import time
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, Final

import psutil
from celery import Celery

import copycat.celery  # noqa: F401  # makes copycat:// known to Celery
from copycat.testing.processes import LocalCluster

CASES: Final = {
    "priority": ("priority", None),
    "round_robin": ("round_robin", None),
    "sorted": ("sorted", None),
    "four_priorities": ("priority", 3),
}
"""The order strategy and the highest task priority of each case."""


def create_app(url: str, case: str) -> Any:
    strategy, priority_max = CASES[case]
    app = Celery("empty_queues", broker=url)
    app.conf.update(
        broker_transport_options={"queue_order_strategy": strategy},
        task_queue_max_priority=priority_max,
        worker_redirect_stdouts=False,
    )

    @app.task(name="report")
    def report(waits: bool = False) -> None:
        if waits:
            sys.stdin.readline()
        print(time.process_time(), flush=True)

    return app


class Worker:
    """A worker process whose last queue receives all tasks."""

    def __init__(self, url: str, case: str, empty: int, server: psutil.Process) -> None:
        self._queues = [f"{case}-{empty}-{number:04}" for number in range(empty + 1)]
        self._app = create_app(url, case)
        self._server = server
        self._command = [sys.executable, "-m", __spec__.name, "--worker", url, case, ",".join(self._queues)]

    def measure(self, tasks: int) -> tuple[float, float]:
        """Return the CPU seconds for each task of a backlog, and for each task that arrives alone."""
        with subprocess.Popen(self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
            try:
                self._send(20)
                self._cpu_seconds_after(process, 20)
                self._send(1, waits=True)
                self._send(tasks)
                process.stdin.write(b"\n")
                start = self._cpu_seconds_after(process, 1)
                middle = end = self._cpu_seconds_after(process, tasks)
                for _ in range(tasks):
                    self._send(1)
                    end = self._cpu_seconds_after(process, 1)
            finally:
                process.terminate()
        return (middle - start) / tasks, (end - middle) / tasks

    def _send(self, count: int, *, waits: bool = False) -> None:
        for _ in range(count):
            self._app.send_task("report", (waits,), queue=self._queues[-1])

    def _cpu_seconds_after(self, process: Any, tasks: int) -> float:
        reports = [float(process.stdout.readline()) for _ in range(tasks)]
        return reports[-1] + sum(self._server.cpu_times()[:2])


def compare(cluster: LocalCluster, case: str, options: argparse.Namespace) -> None:
    member = cluster.members["a"]
    server = psutil.Process(cluster.process_id("a"))
    workers = [Worker(f"copycat://{member.host}:{member.port}", case, empty, server) for empty in (0, options.empty)]
    rounds = [[worker.measure(options.tasks) for worker in workers] for _ in range(options.rounds)]
    for column, load in enumerate(("backlog", "one at a time")):
        alone, behind = (median(each[worker][column] for each in rounds) * 1000 for worker in (0, 1))
        print(f"| {case}, {load} | {alone:.2f} ms | {behind:.2f} ms | {behind / alone:.2f} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tasks", type=int, default=500)
    parser.add_argument("--empty", type=int, default=99)
    parser.add_argument("--only", choices=CASES, action="append")
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        url, case, queues = options.worker
        flags = ["--pool=solo", "--without-mingle", "--without-gossip", f"--queues={queues}"]
        create_app(url, case).worker_main(["--quiet", "worker", *flags])
        return
    print(f"| Case | One queue | Behind {options.empty} empty queues | Ratio |\n|---|---:|---:|---:|")
    with TemporaryDirectory() as directory:
        cluster = LocalCluster(Path(directory), 1)
        try:
            cluster.start()
            asyncio.run(cluster.wait_for_leader())
            for case in options.only or CASES:
                compare(cluster, case, options)
        finally:
            cluster.kill()


if __name__ == "__main__":
    main()

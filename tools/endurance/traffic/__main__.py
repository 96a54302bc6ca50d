"""Run a FastAPI site on three servers at half of its capacity, through a burst, a leader's kill and a restart of all.

Requests arrive on a schedule, whether or not earlier ones have been answered. Each uvicorn worker mirrors the map and
holds a lock, and so does a quiet client of each server, without the mirror. The exit status is 1 if latency does not
recover by itself, if the burst causes an election or costs a lock, or if a mirror ends different from the map.
"""

import asyncio
import json
import math
import os
import random
import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from argparse import ArgumentParser
from bisect import bisect_left
from collections import deque
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks import ROOT
from benchmarks.workers.open_loop import offer_load, percentile_ms, poisson_arrivals

import copycat
from copycat.testing.processes import LOOPBACK, LocalCluster, clean_environment, free_ports
from copycat.util.loop_thread import new_event_loop
from tools.endurance.traffic.site import LAST_KEY, MAP_PATH, URL_VARIABLE, Stock, hold_lock
from tools.endurance.web_jobs.journal import Journal

WORKERS: Final = 2
ITEMS: Final = 1_000
WRITE_EVERY: Final = 10  # of the requests
CAPACITY_CALLERS: Final = 64
CONNECTIONS_MAX: Final = 4_000
"""Further requests wait in this process, as in a proxy, and that time counts."""

TIMEOUT_SECONDS: Final = 10.0
"""A request that has waited this long for a connection fails, and so does one that is this late at the end."""

BURST_FACTOR: Final = 3
FAULT_SHARE: Final = 1 / 7
"""The share of a phase for which the burst lasts. Killed servers stay down for half as long."""

NORMAL_P99_MS_MIN: Final = 100.0
NORMAL_P99_FACTOR: Final = 3
"""Latency is normal if its 99th percentile is at most this multiple of the steady one, or `NORMAL_P99_MS_MIN`."""

STEADY_P99_MS_MAX: Final = 250.0
STEADY: Final = "steady load"
BURST: Final = "burst"
LEADER_KILL: Final = "leader's kill"
RESTART: Final = "restart of all"
PHASES: Final = (STEADY, BURST, LEADER_KILL, RESTART)

Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@dataclass(frozen=True, slots=True, kw_only=True)
class PhaseFigures:
    """The outcome of a phase, which begins with its fault. A failed request has an infinite latency.

    Attributes:
        p99_ms_by_second: The 99th percentile of the requests that arrived in each second.
        final_p99_ms: The 99th percentile of the requests in the last quarter.
        new_terms: How far the servers' term has risen.
    """

    name: str
    requests: int
    failed: int
    p99_ms_by_second: Sequence[float]
    final_p99_ms: float
    new_terms: int
    locks_lost: int

    def seconds_to_recover(self, normal_p99_ms: float) -> int | None:
        """Return the first normal second from the worst one on, or None if there is none."""
        seconds = self.p99_ms_by_second
        if max(seconds) <= normal_p99_ms:
            return 0
        return next(
            (at for at in range(seconds.index(max(seconds)), len(seconds)) if seconds[at] <= normal_p99_ms), None
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class CampaignFigures:
    """The outcome of a campaign. `capacity` and `load` are in requests per second."""

    capacity: float
    load: float
    phases: Sequence[PhaseFigures]
    equal_mirrors: int

    @property
    def normal_p99_ms(self) -> float:
        """The highest 99th percentile that counts as recovered."""
        return max(NORMAL_P99_MS_MIN, NORMAL_P99_FACTOR * min(self.phases[0].final_p99_ms, STEADY_P99_MS_MAX))

    def find_problems(self) -> list[str]:
        """Return a line for each check that has failed."""
        problems = []
        for phase in self.phases:
            is_cluster_intact = phase.name in (STEADY, BURST)
            limit_ms = STEADY_P99_MS_MAX if phase.name == STEADY else self.normal_p99_ms
            checks = {
                f"the 99th percentile ends above {limit_ms:.0f} ms": phase.final_p99_ms > limit_ms,
                "requests failed": phase.name == STEADY and phase.failed,
                "there was an election": is_cluster_intact and phase.new_terms,
                "locks were lost": is_cluster_intact and phase.locks_lost,
            }
            problems += [f"{phase.name}: {what}" for what, has_happened in checks.items() if has_happened]
        return problems + ["a mirror differs from the map"] * (self.equal_mirrors < WORKERS)


class Visitors:
    """The HTTP clients of the site, which share keep-alive connections."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._idle: deque[Connection] = deque()
        self._slots = asyncio.Semaphore(CONNECTIONS_MAX)
        self._rng = random.Random(0)

    async def request(self, number: int) -> None:
        """Read or write a random item.

        Raises:
            OSError: If the site refuses the request, or it waits too long for a connection.
            EOFError: If the site closes the connection.
        """
        item = self._rng.randrange(ITEMS)
        target = f"GET /stock/{item}" if number % WRITE_EVERY else f"PUT /stock/{item}/{number}"
        began = time.monotonic()
        async with self._slots:
            if time.monotonic() - began > TIMEOUT_SECONDS:
                raise TimeoutError
            reader, writer = self._idle.popleft() if self._idle else await asyncio.open_connection(LOOPBACK, self._port)
            try:
                writer.write(f"{target} HTTP/1.1\r\nHost: shop\r\n\r\n".encode())
                head = await reader.readuntil(b"\r\n\r\n")
                await reader.readexactly(int(re.findall(rb"content-length: (\d+)", head)[0]))
            except BaseException:
                writer.close()
                raise
            self._idle.append((reader, writer))
        if not head.startswith(b"HTTP/1.1 200"):
            raise ConnectionRefusedError(head)

    async def measure_capacity(self, seconds: float) -> float:
        """Return the requests per second that the site answers to callers who wait for each answer."""
        began = time.monotonic()
        count = 0

        async def call_repeatedly() -> None:
            nonlocal count
            while time.monotonic() < began + seconds:
                count += 1
                await self.request(count)

        await asyncio.gather(*(call_repeatedly() for _ in range(CAPACITY_CALLERS)))
        return count / (time.monotonic() - began)

    def close(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop()[1].close()


@asynccontextmanager
async def running_site(directory: Path, url: str) -> AsyncIterator[Visitors]:
    """Start uvicorn without waiting for its workers, and kill them all on exit."""
    (port,) = free_ports(1)
    command = [sys.executable, "-m", "uvicorn", "tools.endurance.traffic.site:app", "--app-dir", str(ROOT)]
    command += ["--host", LOOPBACK, "--port", str(port), "--workers", str(WORKERS), "--no-access-log"]
    command += ["--backlog", str(CONNECTIONS_MAX), "--timeout-keep-alive", "600", "--timeout-worker-healthcheck", "60"]
    environment = {**clean_environment(), URL_VARIABLE: url}
    with (directory / "site.log").open("ab") as log:
        server = await asyncio.create_subprocess_exec(
            *command, cwd=directory, env=environment, stdout=log, stderr=subprocess.STDOUT, start_new_session=True
        )
    visitors = Visitors(port)
    try:
        yield visitors
    finally:
        visitors.close()
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        await server.wait()


class TrafficCampaign:
    """Three servers and the site in `directory`, with phases of `phase_seconds` each."""

    def __init__(self, directory: Path, phase_seconds: float) -> None:
        self._directory = directory
        self._phase_seconds = phase_seconds
        self._servers = LocalCluster(directory)
        self._journal = Journal(directory)

    async def run(self, load_max: float = math.inf) -> CampaignFigures:
        """Measure the capacity, and go through all phases at half of it, or at `load_max` requests per second."""
        addresses = [member.address for member in self._servers.members.values()]
        url = f"copycat://{','.join(addresses)}"
        async with AsyncExitStack() as stack:
            stack.callback(self._servers.kill)
            self._servers.start()
            await self._servers.wait_for_leader()
            visitors = await stack.enter_async_context(running_site(self._directory, url))
            clients = [await stack.enter_async_context(copycat.open(f"copycat://{each}")) for each in addresses]
            tasks = await stack.enter_async_context(asyncio.TaskGroup())
            for number, cc in enumerate(clients):
                stack.callback(tasks.create_task(hold_lock(cc, self._journal, number)).cancel)

            async def are_locks_held() -> bool | None:
                return len(self._journal.read("start")) >= WORKERS + len(clients) or None

            await self._servers.wait_until(are_locks_held, "the workers to start, and all locks to be held")
            await visitors.measure_capacity(self._phase_seconds / 20)  # warms up
            capacity = await visitors.measure_capacity(self._phase_seconds / 5)
            load = min(capacity / 2, load_max)
            phases = await self._run_phases(visitors, load)
            return CampaignFigures(
                capacity=capacity, load=load, phases=phases, equal_mirrors=await self._count_equal_mirrors(clients[0])
            )

    async def _run_phases(self, visitors: Visitors, load: float) -> list[PhaseFigures]:
        """Offer one schedule that never pauses, so that no backlog gets a quiet moment in which to drain."""
        seconds = self._phase_seconds
        rng = random.Random(0)
        starts = [time.monotonic() + 1 + number * seconds for number in range(len(PHASES))]
        burst = poisson_arrivals((BURST_FACTOR - 1) * load, starts[PHASES.index(BURST)], seconds * FAULT_SHARE, rng)
        arrivals = sorted(poisson_arrivals(load, starts[0], len(PHASES) * seconds, rng) + burst)
        async with asyncio.TaskGroup() as tasks:
            offering = tasks.create_task(
                offer_load(visitors.request, arrivals, timeout=TIMEOUT_SECONDS, failures=(OSError, EOFError))
            )
            counts = [await self._count_terms_and_grants()]
            for name, start in zip(PHASES, starts, strict=True):
                await asyncio.sleep(start - time.monotonic())
                await self._inject_fault(name)
                await asyncio.sleep(start + seconds - time.monotonic())
                counts.append(await self._count_terms_and_grants())

        def between(begin: float, end: float) -> list[float]:
            return offering.result()[bisect_left(arrivals, begin) : bisect_left(arrivals, end)] or [0.0]

        return [
            PhaseFigures(
                name=name,
                requests=len(between(start, start + seconds)),
                failed=between(start, start + seconds).count(math.inf),
                p99_ms_by_second=[
                    percentile_ms(between(start + at, start + at + 1), 990) for at in range(int(seconds))
                ],
                final_p99_ms=percentile_ms(between(start + 0.75 * seconds, start + seconds), 990),
                new_terms=after[0] - before[0],
                locks_lost=after[1] - before[1],
            )
            for name, start, before, after in zip(PHASES, starts, counts[:-1], counts[1:], strict=True)
        ]

    async def _inject_fault(self, phase: str) -> None:
        if phase in (LEADER_KILL, RESTART):
            leader = str((await self._servers.wait_for_leader())["leader"])
            names = [leader] if phase == LEADER_KILL else list(self._servers.members)
            self._servers.kill(names)
            await asyncio.sleep(self._phase_seconds * FAULT_SHARE / 2)
            self._servers.start(names)

    async def _count_terms_and_grants(self) -> tuple[int, int]:
        return int((await self._servers.wait_for_leader())["term"]), len(self._journal.read("start"))

    async def _count_equal_mirrors(self, cc: copycat.Copycat) -> int:
        stock = await cc.get(MAP_PATH, Stock)
        await stock.put(LAST_KEY, 0)
        expected = sorted([[key, value] async for key, value in stock.items()])
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while len(saved := list(self._directory.glob("*.mirror"))) < WORKERS and time.monotonic() < deadline:
            await asyncio.sleep(0.05)
        return sum(json.loads(path.read_bytes()) == expected for path in saved)


def print_figures(figures: CampaignFigures) -> None:
    """Print the figures of each phase. A 99th percentile is "inf" if over 1 % of the requests failed."""
    print(f"capacity: {figures.capacity:,.0f} requests a second; offered: {figures.load:,.0f}")
    for phase in figures.phases:
        recovered = phase.seconds_to_recover(figures.normal_p99_ms)
        print(f"{phase.name}: {phase.failed:,} of {phase.requests:,} requests failed")
        print(f"  new terms: {phase.new_terms}; locks lost: {phase.locks_lost}")
        print(f"  99th percentile of each second, in ms: {' '.join(f'{each:.0f}' for each in phase.p99_ms_by_second)}")
        print(
            f"  at most {figures.normal_p99_ms:.0f} ms {'never' if recovered is None else f'after {recovered} s'}; "
            f"{phase.final_p99_ms:.1f} ms in the last quarter"
        )
    print(f"mirrors that equal the map: {figures.equal_mirrors} of {WORKERS}")


def main() -> int:
    """Run one campaign, and print its figures. Keep the logs and the data if it fails."""
    parser = ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=35, help="the length of each of the four phases (default: 35)")
    parser.add_argument("--load-max", type=float, default=math.inf, help="the most steady requests a second")
    arguments = parser.parse_args()
    # The workers inherit the limit, and one of them may accept all connections.
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, CONNECTIONS_MAX + 96), hard))
    directory = Path(tempfile.mkdtemp(prefix="copycat-traffic-"))
    problems = ["the campaign did not finish"]
    try:
        with asyncio.Runner(loop_factory=new_event_loop) as runner:
            figures = runner.run(TrafficCampaign(directory, arguments.seconds).run(arguments.load_max))
        print_figures(figures)
        problems = figures.find_problems()
    finally:
        if problems:
            print(*problems, f"the logs and the data are in {directory}", "failed", sep="\n")
        else:
            shutil.rmtree(directory, ignore_errors=True)
            print("passed")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())

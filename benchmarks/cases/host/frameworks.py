"""Compare the throughput of Celery, Django's cache and rate limits on Copycat and on Redis, in one run.

Copycat uses a shared directory, and syncs each write to disk before it responds. Redis runs with its defaults, and
writes to disk later. A second Copycat directory on an in-memory file system shows how much of the difference is due to
syncing.
"""

import os
import subprocess
import sys
import time
from asyncio import to_thread
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

from benchmarks.harness.benchmark import Benchmark, Case, ChartSpec, Options, Plan
from benchmarks.harness.peer_servers import can_measure_redis
from benchmarks.reporting.figures import PER_SECOND, Ratio
from copycat.cli.measuring import Measurements
from copycat.testing.processes import free_ports

COPYCAT = "Copycat"
COPYCAT_IN_MEMORY = "Copycat in memory"
REDIS = "Redis"
TMPFS_DIRECTORY = Path("/dev/shm")  # Linux only
TASK_COUNT = 2000
WORKERS = 2  # with two processes each
CELERY_TASK_CASE = "tasks of Celery"
CACHE_READ_CASE = "reads of Django's cache"
LIVE_COPY_READ_CASE = "reads of Django's cache from a live copy"
CACHE_WRITE_CASE = "writes of Django's cache"
RATE_LIMIT_CASE = "hits of a rate limit"
CELERY_APP_SOURCE = """
import os
import copycat.celery
from celery import Celery
app = Celery("bench", broker=os.environ["PLACE"], backend=os.environ["PLACE"])
@app.task
def add(one, other):
    return one + other
"""
CACHED_VALUE = "x" * 200
COMPARISON_NOTE = (
    "What stands between Copycat and Redis: a write waits for its flush, but for those in memory. And the process that "
    "keeps the directory runs Python."
)


@contextmanager
def system_urls(directory: Path, notes: list[str], stack: ExitStack) -> Iterator[dict[str, str]]:
    """Yield the URL of each available system by name, and run a Redis server meanwhile if Redis is installed."""
    found = {COPYCAT: f"copycat://{directory}/data"}
    if TMPFS_DIRECTORY.is_dir():
        in_memory = stack.enter_context(TemporaryDirectory(prefix="frameworks-", dir=TMPFS_DIRECTORY))
        found[COPYCAT_IN_MEMORY] = f"copycat://{in_memory}/data"
    if not can_measure_redis(notes):
        yield found
        return
    (port,) = free_ports(1)
    process = subprocess.Popen(
        ["redis-server", "--port", str(port), "--bind", "127.0.0.1"], cwd=directory, stdout=subprocess.DEVNULL
    )
    try:
        yield {**found, REDIS: f"redis://127.0.0.1:{port}/0"}
    finally:
        process.kill()
        process.wait()


@contextmanager
def celery_workers(url: str, directory: Path) -> Iterator[Callable[[], float]]:
    """Start Celery workers, and yield a function that runs tasks on them and returns the elapsed seconds."""
    folder = Path(mkdtemp(dir=directory))
    (folder / "bench.py").write_text(CELERY_APP_SOURCE, encoding="utf-8")
    environment = {**os.environ, "PLACE": url, "PYTHONPATH": str(folder)}
    command = [sys.executable, "-m", "celery", "--app", "bench", "worker", "--concurrency", "2", "--loglevel", "error"]
    workers = [
        subprocess.Popen([*command, "--hostname", f"w{number}"], cwd=folder, env=environment, stdout=subprocess.DEVNULL)
        for number in range(WORKERS)
    ]
    from celery import Celery

    import copycat.celery  # noqa: F401  # the import registers the copycat:// scheme

    app = Celery("bench", broker=url, backend=url, set_as_current=False)
    add = app.signature("bench.add", args=(1, 2))

    def run_tasks(count: int = TASK_COUNT) -> float:
        began = time.perf_counter()
        for result in [add.apply_async() for _ in range(count)]:
            result.get(timeout=600)
        return time.perf_counter() - began

    try:
        run_tasks(20)
        yield run_tasks
    finally:
        for worker in workers:
            worker.terminate()
        for worker in workers:
            worker.wait()


def measure_rate(call: Callable[[], object], seconds: float) -> Measurements:
    """Call `call` in a loop for `seconds`, and return the number of calls per second."""
    until = (began := time.perf_counter()) + seconds
    count = 0
    while time.perf_counter() < until:
        call()
        count += 1
    return {"per_second": count / (time.perf_counter() - began)}


def framework_calls(url: str) -> dict[str, Callable[[], object]]:
    """Return the Django cache and rate-limit calls to measure against the server at `url`, by name."""
    from django.conf import settings
    from limits import parse
    from limits.storage import storage_from_string
    from limits.strategies import FixedWindowRateLimiter

    with suppress(RuntimeError):  # raised if the settings are already configured
        settings.configure()
    from django.core.cache.backends.redis import RedisCache

    import copycat.limits  # noqa: F401  # the import registers the copycat:// scheme
    from copycat.django import Cache

    cache: Any = Cache(url, {}) if url.startswith("copycat") else RedisCache(url, {})
    limiter, limit = FixedWindowRateLimiter(storage_from_string(url)), parse("1000000000/hour")
    reads = {CACHE_READ_CASE: cache}
    if url.startswith("copycat"):
        reads[LIVE_COPY_READ_CASE] = Cache(url, {"OPTIONS": {"LIVE_COPY": True, "PATH": "copied"}})
    for each in reads.values():
        each.set("page", CACHED_VALUE)
    return {
        **{what: partial(each.get, "page") for what, each in reads.items()},
        CACHE_WRITE_CASE: lambda: cache.set("page", CACHED_VALUE),
        RATE_LIMIT_CASE: lambda: limiter.hit(limit, "ann"),
    }


@asynccontextmanager
async def prepare(options: Options) -> AsyncIterator[Plan]:
    notes = [COMPARISON_NOTE]
    missing = [name for name in ("celery", "django", "limits") if find_spec(name) is None]
    if missing:
        yield Plan([], notes=[f"{', '.join(missing)} is not installed: pip install -e '.[examples]'."])
        return
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="frameworks-", dir=options.directory)))
        cases: list[Case] = []
        for name, place in stack.enter_context(system_urls(directory, notes, stack)).items():
            for what, call in (await to_thread(framework_calls, place)).items():
                # Mypy cannot infer the type of a lambda with a default argument.
                cases.append(Case(f"{name}: {what}", lambda call=call: to_thread(measure_rate, call, options.seconds)))  # type: ignore[misc]
            if not options.tiny:
                do = await to_thread(stack.enter_context, celery_workers(place, directory))

                async def measure(do: Callable[[], float] = do) -> Measurements:
                    return {"per_second": TASK_COUNT / await to_thread(do)}

                cases.append(Case(f"{name}: {CELERY_TASK_CASE}", measure))
        yield Plan(cases, notes=notes)


BENCHMARK = Benchmark(
    name="frameworks",
    description="The throughput of Celery, Django's cache and rate limits on Copycat and on Redis, in one run.",
    columns=(PER_SECOND,),
    chart=ChartSpec(PER_SECOND),
    prepare=prepare,
    ratios=tuple(
        Ratio(
            name=f"{what}: {system} / {REDIS}",
            key="per_second",
            case=f"{system}: {what}",
            baseline_case=f"{REDIS}: {other}",
        )
        for system, what, other in (
            *(
                (COPYCAT, what, CACHE_READ_CASE if what == LIVE_COPY_READ_CASE else what)
                for what in (CELERY_TASK_CASE, CACHE_READ_CASE, LIVE_COPY_READ_CASE, CACHE_WRITE_CASE, RATE_LIMIT_CASE)
            ),
            *((COPYCAT_IN_MEMORY, what, what) for what in (CELERY_TASK_CASE, CACHE_WRITE_CASE, RATE_LIMIT_CASE)),
        )
    ),
)

"""A Django site and a FastAPI site with the same blocking jobs, which write to PostgreSQL through Django."""

import asyncio
import logging
import os
import signal
import sys
import time
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Any, Final

from django.conf import settings
from django.db import connection

import copycat
from copycat import blocking
from copycat.coordination import DistributedLeaderElection, DistributedQueue, HeldItem, PeriodicRun, Retry, Term
from tools.endurance.web_jobs.journal import Journal

PERIOD_SECONDS: Final = 5
LONG_JOB_SECONDS: Final = 9
"""Longer than the shutdown timeout, the grace period of `close` and the session timeout together."""

STOP_MARKER: Final = "stop-{}"
"""The file that marks a worker, by its process id, for an abrupt stop in the middle of a long run."""

OPTIONS: Final[dict[str, Any]] = {"retry": Retry(attempts=8, pause=0.5), "shutdown_timeout": 1}

urlpatterns: list[object] = []


def django_site() -> object:
    """Return the WSGI application, and start the jobs in the background, as the manual does."""
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse
    from django.urls import path

    def place(_: object, number: int) -> object:
        orders.put(number)
        return HttpResponse()

    _configure()
    urlpatterns.append(path("<int:number>", place))
    application = get_wsgi_application()
    cc = blocking.open("data", shared=True)
    orders = cc.create("orders", blocking.DistributedQueue[int])
    cc.start_periodic("report", _report, every=PERIOD_SECONDS, first_run_now=True, **OPTIONS)
    for work in (
        partial(orders.run, _ship, **OPTIONS),
        # An exit gives this daemon thread only a second. If Python froze it, it would keep the journal's file lock.
        partial(cc.create("poll", blocking.DistributedLeaderElection).keep, lambda term: _poll(term, term.wait)),
    ):
        Thread(target=work, daemon=True).start()
    _handle_sigterm()
    return application


def fastapi_site() -> object:
    """Return the ASGI application, whose lifespan runs the jobs with `thread=True`."""
    from fastapi import FastAPI

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
        async with asyncio.TaskGroup() as tasks, copycat.open("data", shared=True) as cc:
            app.state.orders = await cc.create("orders", DistributedQueue[int])
            election = await cc.create("poll", DistributedLeaderElection)
            await cc.start_periodic("report", _report, every=PERIOD_SECONDS, first_run_now=True, thread=True, **OPTIONS)
            tasks.create_task(app.state.orders.run(_ship, thread=True, **OPTIONS))
            tasks.create_task(election.keep(_poll, thread=True))
            _handle_sigterm()
            yield

    _configure()
    app = FastAPI(lifespan=lifespan)

    @app.post("/{number}")
    async def place(number: int) -> None:
        await app.state.orders.put(number)

    return app


def _configure() -> None:
    logging.basicConfig(format="%(asctime)s %(process)d %(levelname)s %(message)s")
    # The PG variables of the environment name the server. Persistent connections suffer most from its restarts.
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": os.environ["PGDATABASE"], "CONN_MAX_AGE": None}
    settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["127.0.0.1"], DATABASES={"default": database})


def _handle_sigterm() -> None:
    """Let SIGTERM call `sys.exit` if the campaign has marked this worker. Reloads still reach the server's handler."""

    def stop(*arguments: object) -> None:
        if _is_marked():
            sys.exit()
        previous(*arguments)

    previous: Any = signal.signal(signal.SIGTERM, stop)


def _is_marked() -> bool:
    return Path(STOP_MARKER.format(os.getpid())).exists()


def _report(run: PeriodicRun) -> None:
    key = round(run.scheduled_at.timestamp() * 1000)
    with Journal(Path()).execute("report", key):
        try:
            _work(LONG_JOB_SECONDS if key % (8000 * PERIOD_SECONDS) == 0 else 0.5)
        finally:  # the exit may have disabled the thread pool
            if _is_marked():
                time.sleep(LONG_JOB_SECONDS)
        _store("report", key)


def _ship(job: HeldItem[int]) -> None:
    with Journal(Path()).execute("orders", job.item, is_exclusive=False):
        _work(LONG_JOB_SECONDS if job.item % 40 == 0 else 0.3)
        _store("orders", job.item)


def _poll(term: Term, pause: Callable[[float], object] = time.sleep) -> None:
    with Journal(Path()).execute("poll", term.epoch):
        while not term.lost:
            _store("poll", round(time.time() * 1000))
            pause(2)


def _work(seconds: float) -> None:
    """Ignore any shutdown for `seconds`, and use a thread pool, which Python disables at exit."""
    with ThreadPoolExecutor(1) as pool:
        for _ in range(2):
            pool.submit(time.sleep, seconds / 2).result()


def _store(job: str, key: int) -> None:
    with connection.cursor() as cursor:
        cursor.execute("insert into done values (%s, %s)", [job, key])

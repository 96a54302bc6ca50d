"""A worker of one periodic job, which also runs on 0.18. Its argument is "blocking", "async" or "thread"."""

import asyncio
import signal
import sys
import time
from pathlib import Path
from typing import Final

import copycat
from copycat import blocking
from copycat.coordination import PeriodicRun
from tools.endurance.web_jobs.journal import Journal

PERIOD_SECONDS: Final = 3
RUN_SECONDS: Final = 0.6
SHUTDOWN_SECONDS: Final = 0.2
"""Shorter than a run, so that a stop can interrupt the run."""


def _report(run: PeriodicRun) -> None:
    with Journal(Path()).execute("report", round(run.scheduled_at.timestamp() * 1000)):
        time.sleep(RUN_SECONDS)


async def _report_async(run: PeriodicRun) -> None:
    with Journal(Path()).execute("report", round(run.scheduled_at.timestamp() * 1000)):
        await asyncio.sleep(RUN_SECONDS)


async def _work(api: str) -> None:
    stopped = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopped.set)
    async with asyncio.TaskGroup() as tasks, copycat.open("data", shared=True) as cc:
        tasks.create_task(
            cc.run_periodic("report", _report, every=PERIOD_SECONDS, shutdown_timeout=SHUTDOWN_SECONDS, thread=True)
            if api == "thread"
            else cc.run_periodic("report", _report_async, every=PERIOD_SECONDS, shutdown_timeout=SHUTDOWN_SECONDS)
        )
        await stopped.wait()


if __name__ == "__main__":
    print(copycat.__version__, sys.argv[1], flush=True)
    if sys.argv[1] == "blocking":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
        with blocking.open("data", shared=True) as shared:
            shared.run_periodic("report", _report, every=PERIOD_SECONDS, shutdown_timeout=SHUTDOWN_SECONDS)
    else:
        asyncio.run(_work(sys.argv[1]))

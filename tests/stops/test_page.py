"""Runs the asyncio worker of the page about stopping. `tests/fragments` runs the blocking one."""

import sys
from textwrap import indent

import pytest

from copycat import blocking
from tests.fragments.inventory import FRAGMENTS
from tests.support.forked import run

pytestmark = [pytest.mark.posix, pytest.mark.long]

PROGRAM = """
import asyncio, contextlib, os, signal, sys
import copycat
from copycat.coordination import DistributedQueue

async def convert(job):
    os.kill(os.getpid(), signal.SIGTERM)
    await asyncio.sleep(0.2 if job.item == "short" else 1000)

async def main():
    async with copycat.open(sys.argv[1]) as cc:
        await (await cc.create("videos", DistributedQueue[str])).put_all([sys.argv[2], "later"])
{fragment}

asyncio.run(main())
"""


@pytest.mark.parametrize(("video", "timeout", "left"), [("short", 20, ["later"]), ("long", 0.01, ["long", "later"])])
def test_asyncio_worker_of_the_manual_stops_on_sigterm(tmp_path, video, timeout, left):
    fragment = FRAGMENTS["stopping#on-sigterm/1"].text.replace("shutdown_timeout=20", f"shutdown_timeout={timeout}")
    program = PROGRAM.format(fragment=indent(fragment, " " * 8))

    run([sys.executable, "-c", program, str(tmp_path), video], timeout=100, check=True)

    with blocking.open(tmp_path) as cc:
        waiting = cc.get("videos", blocking.DistributedQueue[str]).waiting()
    assert [(each.item, each.attempts) for each in waiting] == [(item, 0) for item in left]

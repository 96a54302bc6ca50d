"""Runs the blocking worker of the page about stopping as two processes beside three real servers."""

import asyncio
import signal
import sys

import pytest

import copycat
from copycat.coordination import DistributedQueue
from copycat.testing.processes import LocalCluster
from tests.fragments.inventory import FRAGMENTS
from tests.fragments.queues import is_drained
from tests.support.forked import Popen
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.nightly]

READERS_CODE = """
import os, signal, sys, time
from copycat import blocking
from copycat.coordination import HeldItem

def scenes(video):
    return [f"{os.getpid()} {video} {number}" for number in range(5)]

def render(scene):
    time.sleep(0.1)
    with open(sys.argv[2], "a") as file:
        print(scene, file=file)

cc = blocking.open(sys.argv[1], session_timeout=2)
"""
PROGRAM = READERS_CODE + FRAGMENTS["stopping#on-sigterm/2"].text


async def test_each_video_is_rendered_whole(tmp_path):
    cluster, rendered = LocalCluster(tmp_path), tmp_path / "rendered"
    url = "copycat://" + ",".join(str(member.address) for member in cluster.members.values())
    workers, videos = [], []

    def start_worker():
        workers.append(Popen([sys.executable, "-c", PROGRAM, url, str(rendered)]))

    async def busy_worker():
        """Give both workers a video, and return the older worker."""

        async def are_both_busy():
            if not await queue.size():
                videos.append(f"video-{len(videos)}")
                await queue.put(videos[-1])
            return len(await queue.taken()) == 2

        await wait_until(lambda: is_drained(queue), interval=0.02)
        await wait_until(are_both_busy, interval=0.02)
        return workers[-2]

    try:
        cluster.start()
        async with copycat.open(url, session_timeout=60, timeout=60) as cc:
            queue = await cc.create("videos", DistributedQueue[str])
            start_worker()
            start_worker()
            for stop, status in ((signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)):
                (worker := await busy_worker()).send_signal(stop)
                assert await asyncio.to_thread(worker.wait, 60) == status
                start_worker()

            (worker := await busy_worker()).send_signal(signal.SIGSTOP)
            await wait_until(lambda: is_drained(queue), interval=0.02)  # the paused worker loses its item
            worker.send_signal(signal.SIGCONT)

            for members in ([(await cluster.wait_for_leader())["leader"]], [*cluster.members]):
                await busy_worker()
                cluster.kill(members)
                cluster.start(members)

            await wait_until(lambda: is_drained(queue), interval=0.02)
            assert [each async for each in queue.dead()] == []
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()
        cluster.kill()

    scenes = map(str.split, rendered.read_text().splitlines())
    assert {video for _, video, number in scenes if number == "4"} == set(videos)

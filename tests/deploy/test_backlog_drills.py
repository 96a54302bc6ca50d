"""Tests that the runbooks for a full cluster end an incident whose cause is a backlog of jobs that write."""

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from copycat import Copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedQueue, HeldItem
from copycat.errors import OverloadedError
from tests.deploy.drill import Runbook
from tests.deploy.drill_cluster import DrillCluster
from tests.support.process_cluster import client_of, started

pytest.importorskip("celery")
pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long, pytest.mark.nightly]

MIB = 1 << 20
TASKS = 20

SMALL_DISK = """\
import contextlib, pathlib
from copycat.io.storage.disk import OsDisk
from copycat.raft.server.storage import snapshots

def free_space(self, path):
    free = int(pathlib.Path({size_file!r}).read_text())
    for file in pathlib.Path({directory!r}).iterdir():
        with contextlib.suppress(FileNotFoundError):
            free -= file.stat().st_size
    return max(0, free)

OsDisk.free_space = free_space

# The disks are sized for snapshots at known points. A random threshold could add a snapshot of all data just before
# the refusals begin, and the incident would then need other steps of the runbook.
snapshots.SIZE_THRESHOLD_JITTER = 0
"""

APPLICATION = """\
import pathlib, sys, time
import celery, copycat.celery

app = celery.Celery("shop", broker={url!r}, backend={url!r})
app.conf.broker_transport_options = {options!r}
app.conf.result_backend_transport_options = {options!r}

@app.task(name="double")
def double(number):
    pathlib.Path("started").touch()
    while not pathlib.Path("go").exists():
        time.sleep(0.05)
    return 2 * number

if sys.argv[1] == "send":
    for number in range({tasks}):
        (double.s(number) | double.s().set(task_id=f"chain-{{number}}")).delay()
elif sys.argv[1] == "check":
    for number in range({tasks}):
        assert app.AsyncResult(f"chain-{{number}}").get(timeout=90) == 4 * number
else:
    app.worker_main(["worker", "--pool", "solo", "--without-mingle"])
"""


class SmallDisks(DrillCluster):
    """Three servers whose free space is a chosen size minus the size of their files."""

    def __init__(self, home: Path, reserve: int = 32, **mebibytes: int) -> None:
        super().__init__(home, ["--free-space-min", str(reserve)])
        for name, size in mebibytes.items():
            self.resize(name, size)

    def resize(self, name: str, mebibytes: int) -> None:
        (self.home / "size").write_text(str(mebibytes * MIB))
        (self.home / "size").replace(self.home / f"{name}.size")

    async def leave_free(self, mebibytes: int) -> None:
        """Shrink each disk to this free space, as if another program had written to it, and wait until that is seen."""
        for name in self.members:
            used = 0
            for file in (self.home / "data" / name).iterdir():
                with suppress(FileNotFoundError):
                    used += file.stat().st_size
            self.resize(name, mebibytes + used // MIB)
        await self.until(
            lambda found: all(each["free_bytes"] <= mebibytes * MIB for each in found.values()), "the disks to shrink"
        )

    def command(self, name: str) -> list[str]:
        python, flag, program, *arguments = super().command(name)
        disk = SMALL_DISK.format(size_file=str(self.home / f"{name}.size"), directory=str(self.home / "data" / name))
        return [python, flag, disk + program, *arguments]


@asynccontextmanager
async def backlog(
    scene: DrillCluster, problem: str, block_jobs: Callable[[], Awaitable[None]] | None = None
) -> AsyncIterator[Copycat]:
    """Cause `problem` beside a Celery worker and a `queue.run`. After the block, all accepted work must finish.

    Args:
        block_jobs: Worsens the problem before `queue.run` begins, so that no job can start.
    """

    async def run_application(action: str) -> None:
        await asyncio.to_thread(subprocess.run, [sys.executable, "shop.py", action], cwd=scene.home, check=True)

    async def send(job: HeldItem[tuple[int, bytes]]) -> None:
        try:
            await sent.put(job.item[0], bytes(1000), timeout=2)
        except OverloadedError:
            was_refused.set()
            raise

    url = "copycat://" + ",".join(str(member.address) for member in scene.members.values())
    options = {"open": {"namespace": "orders"}, "socket_timeout": 60}
    (scene.home / "shop.py").write_text(APPLICATION.format(url=url, options=options, tasks=TASKS))
    await run_application("send")
    worker = await asyncio.create_subprocess_exec(sys.executable, "shop.py", "work", cwd=scene.home)
    was_refused = asyncio.Event()
    try:
        await scene.until(lambda _: (scene.home / "started").exists(), "the first task")
        async with asyncio.TaskGroup() as tasks, client_of(scene) as client, client_of(scene) as consumer:
            mail = await consumer.create("orders/mail", DistributedQueue[tuple[int, bytes]])
            sent = await consumer.create("orders/sent", DistributedMap[int, bytes])
            count = await fill(mail)
            await scene.problem(problem)
            if block_jobs is not None:
                await block_jobs()
            (scene.home / "go").touch()
            tasks.create_task(mail.run(send))
            if block_jobs is None:
                await was_refused.wait()

            yield client

            await mail.join()
            assert await sent.size() == count
            await run_application("check")
            await scene.until(lambda found: is_over(found, problem), f"{problem} to end")
    finally:
        worker.kill()
        await worker.wait()


async def fill(mail: DistributedQueue[tuple[int, bytes]]) -> int:
    """Add items until the refusals have outlasted the peak of a snapshot, and return the number of items."""
    count = 0
    while True:
        before = count
        with suppress(OverloadedError):
            while True:
                await mail.put((count, os.urandom(100_000)), timeout=3)
                count += 1
        if count == before:
            return count
        await asyncio.sleep(11)


def is_over(statuses: dict[str, Any], problem: str) -> bool:
    problems = [each for status in statuses.values() for each in status["problems"]]
    return all(each["name"] != problem or each.get("seems_over") for each in problems)


async def type_all(scene: DrillCluster, step: str) -> str:
    """Run each command of a step, and return their output."""
    return "".join([await scene.type(command.split()) for command in re.findall(r"(?:`|&& )copycat ([^`&]+)", step)])


async def restart_each(scene: DrillCluster, *options: str) -> None:
    leader = await scene.leader()
    for name in sorted(scene.members, key=lambda name: name == leader):
        scene.own[name] = [*options]
        await scene.stop(name)
        scene.start([name])
        await scene.type(["status", "--wait", "60"])


async def add_spare_data(scene: DrillCluster, mebibytes: int) -> None:
    async with client_of(scene) as client:
        adverts = await client.create("adverts", DistributedQueue[bytes])
        for _ in range(2 * mebibytes):
            await adverts.put(os.urandom(MIB // 2))


async def test_low_memory_lets_a_backlog_drain(tmp_path: Path) -> None:
    runbook = Runbook("low_memory")
    async with started(DrillCluster(tmp_path, ["--memory-limit", "80"])) as scene, backlog(scene, "low_memory"):
        runbook.follow("with a larger `--memory-limit`, in MiB, one after another")
        await restart_each(scene, "--memory-limit", "300")
        assert "'orders/mail'" in await type_all(scene, runbook.follow("see what has grown"))
        runbook.follow("Remove data that its owners no longer need")  # they need everything
    assert runbook.steps == []


async def test_over_quota_lets_a_backlog_drain_and_keeps_both_limits(tmp_path: Path) -> None:
    runbook = Runbook("over_quota")
    async with started(DrillCluster(tmp_path)) as scene:
        await scene.type(["quota", "set", "--path", "orders", "--entries", "60", "--bytes", "64000000"])
        async with backlog(scene, "over_quota"):
            before = await type_all(scene, runbook.follow("who uses how much"))
            runbook.follow("to remove what it does not need")  # it needs everything
            await scene.type(runbook.command("quota set"))
            assert (await scene.type(["quota"])).count(" of ") == before.count(" of ") >= 2
    assert runbook.steps == []


async def test_low_space_of_a_majority_lets_a_backlog_drain_after_the_first_step(tmp_path: Path) -> None:
    runbook = Runbook("low_space")
    async with started(SmallDisks(tmp_path, a=60, b=1000, c=58)) as scene:
        await scene.type(["member", "transfer", "a"])
        async with backlog(scene, "low_space") as client:
            await type_all(scene, runbook.follow("1. If the member with the full disk"))
            await (await client.get("orders/mail", DistributedQueue)).join()
            runbook.follow("Free 128 MiB or more")
            for name in "ac":
                scene.resize(name, 60 + 128)
            runbook.follow("Restart each member or program that has failed")
            runbook.pass_over("--free-space-min", "If the disk cannot grow")
    assert runbook.steps == []


async def test_low_space_of_all_members_ends_with_a_smaller_reserve(tmp_path: Path) -> None:
    # The reserve must have room for snapshots of the backlog, which a restart can make due.
    async with started(SmallDisks(tmp_path, 128, a=156, b=156, c=156)) as scene, backlog(scene, "low_space"):
        Runbook("low_space").follow("with a smaller `--free-space-min`")
        await restart_each(scene, "--free-space-min", "4")


async def test_low_space_of_all_members_ends_after_a_removal(tmp_path: Path) -> None:
    # The reserve must have room for two snapshots of the backlog, because the first may free no segment of the log.
    async with started(SmallDisks(tmp_path, 64, a=172, b=172, c=172)) as scene:
        await add_spare_data(scene, 30)
        async with backlog(scene, "low_space") as client:
            Runbook("low_space").follow("frees the space by itself")
            await (await client.get("adverts", DistributedQueue)).clear()


@asynccontextmanager
async def disks_with_spare_data(home: Path) -> AsyncIterator[SmallDisks]:
    """Start members with a reserve of 128 MiB, a snapshot of 32 MiB, and room for a backlog of about 11 MiB.

    If only 38 MiB are later free, a member can still lead, but neither admits a removal nor fits a snapshot of the
    backlog. With a reserve of 16 MiB it does both, but refuses other commands until it has replaced the snapshot.
    That needs room for two snapshots of the backlog, which can be 3 MiB larger on a busy host.
    """
    async with started(SmallDisks(home, 128, a=1000, b=1000, c=1000)) as scene:
        await add_spare_data(scene, 33)
        await scene.until(lambda found: all(each["snapshot_index"] for each in found.values()), "the snapshots")
        await scene.leave_free(128 + 32 + 11)
        yield scene


async def test_low_space_ends_although_no_snapshot_fits_at_first(tmp_path: Path) -> None:
    runbook = Runbook("low_space")
    async with disks_with_spare_data(tmp_path) as scene, backlog(scene, "low_space") as client:
        runbook.follow("or the problem remains, do step 4")
        await (await client.get("adverts", DistributedQueue)).clear()
        await scene.leave_free(38)
        assert "no room" in await scene.type(["backup", "scratch.backup", "--force"], status=1)

        runbook.follow("4. If the disk is not really full")
        await restart_each(scene, "--free-space-min", "16")


async def test_low_space_ends_although_the_leader_has_less_than_half_of_its_reserve(tmp_path: Path) -> None:
    runbook = Runbook("low_space")
    async with (
        disks_with_spare_data(tmp_path) as scene,
        backlog(scene, "low_space", block_jobs=lambda: scene.leave_free(38)) as client,
    ):
        runbook.follow("If the removal is refused")
        adverts = await client.get("adverts", DistributedQueue)
        with pytest.raises(OverloadedError):
            await adverts.clear(timeout=3)
        assert await (await client.get("orders/mail", DistributedQueue)).taken() == []

        runbook.follow("4. If the disk is not really full")
        await restart_each(scene, "--free-space-min", "16")
        await scene.problem("low_space")
        await adverts.clear()

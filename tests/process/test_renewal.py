"""Tests that a member with a lost disk rejoins at its address under the next ID, after an operator removes it."""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from copycat.collections import DistributedMap
from copycat.raft.server.storage.disk import HALTED_EXIT_STATUS
from tests.support.command_line import copycat
from tests.support.process_cluster import ProcessCluster, client_of, running

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]


async def test_member_with_lost_disk_rejoins_under_next_id_only_after_removal(
    tmp_path: Path,
) -> None:
    async with running(tmp_path, 3, options=("--renew",)) as cluster, client_of(cluster) as client:
        users = await client.create("users", DistributedMap[str, int])
        await users.put("ann", 41)
        for lost, found in (("b", "b.2"), ("b.2", "b.3")):
            cluster.kill(["b"])
            shutil.rmtree(tmp_path / "b")
            for _ in range(2):  # again and again, as a pod does
                cluster.start(["b"])
                assert await cluster.ended("b") == HALTED_EXIT_STATUS
            assert f"knows another {lost}: remove {lost}, then join" in cluster.log_file("b").read_text()
            others = ",".join(str(cluster.members[name]) for name in "ac")
            done = await asyncio.to_thread(copycat, "member", "remove", lost, "--members", others)
            assert done.returncode == 0, done.stderr
            cluster.start(["b"])
            await _wait_for_vote(cluster, found)
        cluster.kill(["b"])
        cluster.start(["b"])  # the directory is that of b.3 now, and stays so
        await _wait_for_vote(cluster, "b.3")
        cluster.kill(["a"])  # so the new member is needed
        await users.put("ann", 42)


async def _wait_for_vote(cluster: ProcessCluster, name: str) -> None:
    async def votes() -> dict[str, Any] | None:
        answer = (await cluster.query_statuses()).get(name, {})
        return answer if answer.get("role") in ("follower", "leader") else None

    await cluster.wait_until(votes, f"{name} to have a vote")

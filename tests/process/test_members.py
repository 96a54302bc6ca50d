"""Tests of replacing servers with the operator's commands while clients write."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from copycat.raft.inquiry import fetch_member_status
from copycat.raft.server.storage.disk import HALTED_EXIT_STATUS
from copycat.testing.processes import clean_environment, free_ports
from tests.support import forked
from tests.support.load import writing
from tests.support.process_cluster import ChangingCluster, ProcessCluster, running

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]


async def member(cluster: ProcessCluster, *arguments: str) -> dict[str, Any]:
    """`copycat member`, which must succeed; what it prints."""
    command = [sys.executable, "-m", "copycat", "member", *arguments, "--members", cluster.addresses, "--json"]
    done = await asyncio.to_thread(forked.run, command, stdout=subprocess.PIPE, env=clean_environment(), check=True)
    told: dict[str, Any] = json.loads(done.stdout)
    return told


async def test_replacing_all_members_under_load_loses_and_duplicates_no_writes(tmp_path: Path) -> None:
    async with running(tmp_path, kind=ChangingCluster) as cluster, writing(cluster) as load:
        assert isinstance(cluster, ChangingCluster)
        for old, new, port in zip("abc", "def", free_ports(3), strict=True):
            await load.wait_for_writes()
            cluster.join(new, port)

            async def has_a_vote(name: str = new) -> dict[str, Any] | None:
                status = await fetch_member_status(cluster.members[name], 150.0)
                return status if status.get("role") in ("follower", "leader") else None

            await cluster.wait_until(has_a_vote, f"{new} to have a vote")
            await load.wait_for_writes()
            told = await member(cluster, "remove", old)
            assert [text.split("=")[0] for text in told["members"]] == sorted({*cluster.members} - {old})
            assert told["passive"] == []
            assert await cluster.ended(old) == HALTED_EXIT_STATUS  # it says that it was removed
            cluster.start([old])
            assert await cluster.ended(old) == HALTED_EXIT_STATUS  # and again, when the host starts it
            del cluster.members[old]
            assert f"{old} was removed from cluster" in cluster.log_file(old).read_text()
        await load.wait_for_writes()
        leader = (await cluster.wait_for_leader())["leader"]
        successor = next(name for name in cluster.members if name != leader)
        await member(cluster, "transfer", successor)

        async def leads() -> dict[str, Any] | None:
            status = await fetch_member_status(cluster.members[successor], 150.0)
            return status if status.get("role") == "leader" else None

        await cluster.wait_until(leads, f"{successor} to lead")
        await load.wait_for_writes()

"""Tests that `copycat member transfer` reports whether the leadership transfer succeeded."""

import asyncio
import json
from pathlib import Path

import pytest

from copycat.cli.command import EXIT_UNAVAILABLE
from copycat.raft.inquiry import summary
from tests.support.command_line import copycat
from tests.support.process_cluster import running

pytestmark = [pytest.mark.process, pytest.mark.slow]


@pytest.mark.long
async def test_transfer_command_moves_leadership_or_explains_the_failure(tmp_path: Path) -> None:
    async with running(tmp_path) as cluster:
        leader = (await cluster.wait_for_leader())["leader"]
        successor, other = (name for name in cluster.members if name != leader)

        async def transfer(*arguments: str) -> tuple[int, str]:
            done = await asyncio.to_thread(copycat, "member", "transfer", *arguments, "--members", cluster.addresses)
            return done.returncode, (done.stdout or done.stderr).strip()

        status, told = await transfer(successor, "--json")
        assert (status, json.loads(told)["leader"]) == (0, successor)
        assert summary(await cluster.query_statuses())["leader"] == successor
        assert await transfer(successor) == (0, f"{successor} leads")

        cluster.kill([other])
        status, told = await transfer(other, "--timeout", "2")
        assert status == EXIT_UNAVAILABLE
        assert f"transfer {other}: not done within 2 s: {successor} still leads: {other} does not answer" in told

        status, told = await transfer()
        assert (status, told) == (0, f"{leader} leads")

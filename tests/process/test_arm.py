"""Tests with both ARM and x86-64 processes. They run with `make arm`, which provides ARM Python under qemu."""

import asyncio
import os
import subprocess
from pathlib import Path
from typing import Any

import pytest

from copycat import blocking
from tests.support.command_line import copycat
from tests.support.process_cluster import Numbers, ProcessCluster, client_of, started

ARM_PYTHON = os.environ.get("ARM_PYTHON", "")

pytestmark = [
    pytest.mark.posix,
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not ARM_PYTHON, reason="runs with `make arm`"),
]

SHARER = """
import platform, sys
from copycat import blocking

with blocking.open(sys.argv[1], shared=True, timeout=300, session_timeout=300) as cc:
    numbers = cc.create("numbers", blocking.DistributedMap[str, int])
    numbers.put("runs", (numbers.get("runs") or 0) + 1)
    print(platform.machine(), numbers.get("runs"), sum(cc.local_read_counts.values()))
"""


class MixedCluster(ProcessCluster):
    """A cluster in which the member `on_arm` runs on ARM from its next start."""

    on_arm = "a"

    def command(self, name: str) -> list[str]:
        python, *arguments = super().command(name)
        return [ARM_PYTHON if name == self.on_arm else python, *arguments]

    async def wait_for_state_check(self, numbers: Numbers) -> None:
        """Wait until all members have found their states equal, at a later index than any has applied so far."""
        index = max(each["applied_index"] for each in (await self.query_statuses()).values())
        await numbers.remove("absent")  # an idle cluster starts no check

        async def probe() -> dict[str, Any] | None:
            statuses = await self.query_statuses()
            return statuses if all(each["checked_index"] > index for each in statuses.values()) else None

        await self.wait_until(probe, "a state check")


async def test_members_have_equal_states_and_open_directories_of_the_other_processor(tmp_path: Path) -> None:
    cluster = MixedCluster(tmp_path, options=("--election-timeout", "2000", "--check-interval", "1"))
    expected: dict[str, int] = {}
    async with started(cluster), client_of(cluster, session_timeout=300) as cc:
        numbers = await cc.create("numbers", Numbers)
        for leader in "ac":
            done = await asyncio.to_thread(copycat, "member", "transfer", leader, "--members", cluster.addresses)
            assert done.returncode == 0, done.stderr
            written = {f"{leader}{power}": (-3) ** power for power in range(200)}
            await asyncio.gather(*(numbers.put(*each) for each in written.items()))
            expected |= written
        await cluster.wait_for_state_check(numbers)

        cluster.kill()
        cluster.on_arm = "b"
        cluster.start()
        await cluster.wait_for_leader()

        assert {key: value async for key, value in numbers.items()} == expected
        await cluster.wait_for_state_check(numbers)


def test_arm_process_shares_a_directory_without_local_reads(tmp_path: Path) -> None:
    command = [ARM_PYTHON, "-c", SHARER, str(tmp_path)]
    assert subprocess.check_output(command, text=True) == "aarch64 1 0\n"
    with blocking.open(tmp_path, shared=True) as cc:
        assert subprocess.check_output(command, text=True) == "aarch64 2 0\n"
        assert cc.get("numbers", blocking.DistributedMap[str, int]).get("runs") == 2

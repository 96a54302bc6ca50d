"""Health and metrics of real servers, as a probe and a monitoring system see them."""

import asyncio
import json
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any
from urllib.error import HTTPError, URLError
from urllib.request import urlopen

import pytest

from copycat.testing.processes import free_ports
from tests.support.process_cluster import Numbers, ProcessCluster, client_of, started

pytestmark = [pytest.mark.process, pytest.mark.long]

LOST = 'copycat_problem{problem="no_leader"} 1\n'


class WatchedCluster(ProcessCluster):
    """Answers HTTP at ports of its own, and logs JSON."""

    def __init__(self, directory: Path, size: int = 3) -> None:
        super().__init__(directory, size)
        self.ports = dict(zip(self.members, free_ports(size), strict=True))

    def command(self, name: str) -> list[str]:
        return [*super().command(name), "--http", f"127.0.0.1:{self.ports[name]}", "--log-format", "json"]

    def _ask(self, name: str, path: str) -> tuple[int, str]:
        try:
            with urlopen(f"http://127.0.0.1:{self.ports[name]}/{path}", timeout=150) as response:
                return response.status, response.read().decode()
        except HTTPError as error:
            with error:
                return error.code, error.read().decode()
        except URLError:
            return 0, ""  # nobody listens

    async def ask(self, name: str, path: str) -> tuple[int, str]:
        """The status and the text; status 0 while nobody listens."""
        return await asyncio.to_thread(self._ask, name, path)

    async def until(self, name: str, path: str, condition: Callable[[int, str], bool]) -> str:
        """Ask until the answer is right; returns it."""
        status, text = await self.ask(name, path)
        while not condition(status, text):
            await asyncio.sleep(0.05)
            status, text = await self.ask(name, path)
        return text

    def problems(self, name: str) -> list[str]:
        """The events that this server has warned of."""
        log = self.log_file(name).read_text().splitlines()
        lines: list[dict[str, Any]] = [json.loads(line) for line in log if line.startswith('{"time"')]
        return [line["event"] for line in lines if line["event"] and line["level"] != "INFO"]


async def test_quorum_loss_fails_readiness_but_not_liveness_and_is_logged_once(tmp_path: Path) -> None:
    async with started(WatchedCluster(tmp_path)) as cluster:
        leader = await cluster.leader()
        await cluster.until(leader, "readyz", lambda status, _: status == 200)
        others = [name for name in cluster.members if name != leader]
        cluster.kill(others)

        await cluster.until(leader, "metrics", lambda _, text: LOST in text)
        assert (await cluster.ask(leader, "livez"))[0] == 200
        status, text = await cluster.ask(leader, "readyz")
        assert (status, "2 of 3 members are needed" in text) == (503, True)

        cluster.start(others)
        for name in cluster.members:
            await cluster.until(name, "readyz", lambda status, _: status == 200)
        await cluster.until(leader, "metrics", lambda _, text: LOST not in text)
        told = [each for each in cluster.problems(leader) if each.startswith("no_leader")]  # a busy host is another
        assert told == ["no_leader", "no_leader_over"]


async def test_liveness_probe_passes_while_member_replays_its_log(tmp_path: Path) -> None:
    async with started(WatchedCluster(tmp_path, 1)) as cluster:
        (name,) = cluster.members
        async with client_of(cluster) as client:
            numbers = await client.create("numbers", Numbers)
            for start in range(0, 60_000, 2_000):
                await asyncio.gather(*(numbers.put(f"number {at}", at) for at in range(start, start + 2_000)))
        cluster.kill([name])

        cluster.start([name])
        await cluster.until(name, "livez", lambda status, _: status != 0)
        seen = [await cluster.ask(name, "livez")]
        while (await cluster.ask(name, "readyz"))[0] != 200:
            seen.append(await cluster.ask(name, "livez"))
        assert {status for status, _ in seen} == {200}
        assert {text for _, text in seen} <= {"live: not open\n", "live\n"}  # as long as reading takes, and then


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed; Debian has it in prometheus")
async def test_promtool_accepts_server_metrics(tmp_path: Path) -> None:
    async with started(WatchedCluster(tmp_path)) as cluster:
        _, text = await cluster.ask(await cluster.leader(), "metrics")
    done = subprocess.run(["promtool", "check", "metrics"], input=text, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")

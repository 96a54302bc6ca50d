"""The printed handlers of embedded members keep reading while all disks are full."""

import asyncio
import runpy
from types import SimpleNamespace

import pytest

from copycat.errors import OverloadedError
from copycat.testing import simulate
from tests.support.manual import EXAMPLES

FREE_SPACE_MIN = 64 << 20


@pytest.mark.slow
def test_handler_finds_its_map_while_writes_are_refused(monkeypatch):
    pytest.importorskip("fastapi")
    supervisor = SimpleNamespace()
    monkeypatch.setenv("MEMBER", "a")
    monkeypatch.setenv("MEMBERS", "")
    monkeypatch.setattr("copycat.Supervisor", lambda *_, **__: supervisor)
    program = runpy.run_path(str(EXAMPLES / "with_members.py"))

    async def scenario(cluster):
        cc = await cluster.client()
        supervisor.opened = lambda: asyncio.sleep(0, cc)
        await program["set_flag"]("dark", True)

        for name in cluster.nodes:
            cluster.fill_disk(name, FREE_SPACE_MIN * 0.4)
        await asyncio.sleep(3)  # until the members have measured their disks

        assert await (await program["find_flags"]()).get("dark") is True
        with pytest.raises(OverloadedError):
            await program["set_flag"]("dark", False)

    simulate(scenario, storage={"free_space_min": FREE_SPACE_MIN})

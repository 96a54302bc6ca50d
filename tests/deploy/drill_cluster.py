"""Real servers for the drills of runbooks."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from copycat.raft.inquiry import StatusByMember, fetch_cluster_status
from tests.deploy.drill import PAGE
from tests.support import forked
from tests.support.process_cluster import ProcessCluster

SERVER = """\
import sys
from copycat.cli.main import main
from copycat.io.transport import tls

tls.RELOAD_INTERVAL_SECONDS = 0.5  # for new certificates, instead of once a minute
sys.exit(main())
"""


class DrillCluster(ProcessCluster):
    """Three servers with their data in data/a, data/b and data/c, and somebody who types commands beside them."""

    def __init__(self, home: Path, options: Sequence[str] = ()) -> None:
        (home / "data").mkdir()
        super().__init__(home / "data", 3, options=options)
        self.home = home
        self.own: dict[str, list[str]] = {}  # more arguments of single servers
        self.seeds: dict[str, str] = {}  # of their hashes

    def command(self, name: str) -> list[str]:
        python, *_, module = (command := super().command(name))[:3]
        assert module == "copycat"
        return [python, "-c", SERVER, *command[3:], *self.own.get(name, [])]

    def environment(self, name: str) -> dict[str, str]:
        return super().environment(name) | {"PYTHONHASHSEED": self.seeds.get(name, "1")}

    @property
    def tls(self) -> str | None:
        file = self.home / "admin.pem"
        return str(file) if file.exists() else None

    async def query_statuses(self) -> StatusByMember:
        return await fetch_cluster_status(list(self.members.values()), self._status_timeout_s, self.tls)

    async def type(self, words: list[str], status: int = 0) -> str:
        """What `copycat` says, which must end with this status. The page has people export where the members are."""
        exported = {"PYTHONPATH": str(PAGE.parents[2])}  # for classes of these tests
        exported |= {"COPYCAT_MEMBERS": self.addresses, **({"COPYCAT_TLS": self.tls} if self.tls else {})}
        done = await asyncio.to_thread(
            forked.run,
            [sys.executable, "-m", "copycat", *words],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env={**os.environ, **exported},
            cwd=self.home,
        )
        assert done.returncode == status, done.stdout
        return str(done.stdout)

    async def until(self, holds: Callable[[dict[str, Any]], object], what: str) -> None:
        """Wait until this holds of what each member says."""

        async def probe() -> dict[str, Any] | None:
            answers: Any = await self.query_statuses()
            return answers if holds(answers) else None

        await self.wait_until(probe, what)

    async def problem(self, name: str) -> None:
        await self.until(lambda found: f"'name': '{name}'" in str(found), f"{name} to begin")

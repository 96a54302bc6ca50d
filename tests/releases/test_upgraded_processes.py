"""Real servers of release 0.1 are upgraded until a level rises, after which a downgraded server refuses to start."""

from pathlib import Path
from typing import Any

import pytest
from tools.release.released import HERE, released

from copycat.resource import Resource, StateMachine
from tests.releases.support import MixedCluster
from tests.support.process_cluster import client_at, started

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]

OLD_BANK = """
from copycat.resource import StateMachine

class Bank(StateMachine, name="acme.bank", version=1):
    balance: int = 0

    def configure(self, executor):
        executor.register_command(1, self.deposit)

    def deposit(self, commit, amount):
        self.balance += amount
        return self.balance
"""

NEW_BANK = (
    OLD_BANK.replace("version=1", "version=2, upgrades=1")
    + """
    def upgrade(self, version):
        self.balance += 1000
"""
)


IMPATIENT = """
import sys
from copycat.cli.main import main
from copycat.raft.server.server import RaftServer

RaftServer.quiet_ms = 1000
sys.exit(main(sys.argv[1:]))
"""


class Bank(StateMachine, name="acme.bank"):
    """The clients' definition of the state machine."""


class Account(Resource, machine=Bank):
    """A handle for a `Bank`."""


class BankCluster(MixedCluster):
    """A cluster in which each member runs the version of the bank that belongs to its release."""

    def command(self, name: str) -> list[str]:
        command = [*super().command(name), "--resources", "bank:Bank"]
        if self.releases[name] is HERE:
            command[1:3] = ["-c", IMPATIENT]
        return command

    def environment(self, name: str) -> dict[str, str]:
        folder = self.directory / ("new" if self.releases[name] is HERE else "old")
        folder.mkdir(exist_ok=True)
        if not (folder / "bank.py").exists():  # another server may be importing it
            (folder / "bank.py").write_text(NEW_BANK if folder.name == "new" else OLD_BANK)
        environment = super().environment(name)
        return {**environment, "PYTHONPATH": f"{environment['PYTHONPATH']}:{folder}"}


async def test_state_machine_is_upgraded_with_members_and_old_member_cannot_restart(tmp_path: Path) -> None:
    old = released("d370359")
    async with started(BankCluster(tmp_path, [old] * 3)) as cluster, client_at(cluster, "a", discover=True) as client:
        account = await client.create("account", Account)
        for name in "abc":
            assert await account.command(1, 1) < 1000
            assert await cluster.stop(name) == 0
            cluster.releases[name] = HERE
            cluster.start([name])
            await cluster.wait_for_leader()

        async def raised() -> dict[str, Any] | None:
            answers = await cluster.query_statuses()
            return answers if all(each.get("levels", {}).get("acme.bank") == 2 for each in answers.values()) else None

        await cluster.wait_until(raised, "the level")
        assert await account.command(1, 1) == 1004
        await cluster.wait_for_equal_states()

        assert await cluster.stop("c") == 0
        cluster.releases["c"] = old
        cluster.start(["c"])
        assert await cluster.ended("c") == 1
        assert "format version 2; this release knows 1: start the release" in cluster.log_file("c").read_text()
        cluster.releases["c"] = HERE
        cluster.start(["c"])
        await cluster.wait_for_leader()
        await cluster.wait_for_equal_states()

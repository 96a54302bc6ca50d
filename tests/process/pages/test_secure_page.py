"""Tests of the commands on the manual's TLS page, and of access to the resulting cluster."""

import asyncio
import re
import shlex
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.cli.command import EXIT_UNAVAILABLE
from copycat.cli.main import main
from copycat.collections import DistributedMap
from copycat.errors import AuthenticationError
from copycat.io.transport.tls import Credentials
from copycat.raft.inquiry import StatusByMember, fetch_cluster_status
from tests.support.certificates import Certificates
from tests.support.process_cluster import ProcessCluster, started
from tests.support.repository import ROOT

pytestmark = [pytest.mark.process, pytest.mark.slow]

PAGE = ROOT / "docs" / "how-to" / "secure-a-cluster.md"
NAMES = "abc"


def commands() -> dict[str, list[str]]:
    """What the page has people type first, by the name of the command."""
    text = PAGE.read_text(encoding="utf-8").partition("## For other programs")[0]
    typed = [shlex.split(line, comments=True) for line in re.findall(r"^\$ copycat (.*)$", text, re.MULTILINE)]
    return {words[0]: words for words in typed}


class SecuredCluster(ProcessCluster):
    """Servers that are started with the page's command, each with its own file. `optional`: those that take others."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.optional: set[str] = set()

    @property
    def admin(self) -> str:
        return str(self.directory / "certificates" / "admin.pem")

    def command(self, name: str) -> list[str]:
        options = ["--tls", f"{self.directory}/certificates/{name}.pem"]
        return [*super().command(name), *options, *(["--tls-optional"] if name in self.optional else [])]

    async def query_statuses(self) -> StatusByMember:
        return await fetch_cluster_status(list(self.members.values()), self._status_timeout_s, self.admin)


@pytest.mark.long
async def test_documented_tls_commands_produce_working_and_revocable_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    page, typed = PAGE.read_text(encoding="utf-8"), commands()
    with monkeypatch.context() as here:
        here.chdir(tmp_path)
        assert main(typed["certificates"]) == 0
    assert capsys.readouterr().out in page

    async with started(SecuredCluster(tmp_path)) as cluster:
        address = cluster.members["a"].address
        url, orders = f"copycat://{cluster.addresses}", tmp_path / "certificates" / "orders.pem"

        assert await command("status", address, "--tls", cluster.admin) == 0
        told = capsys.readouterr().out  # on a busy host also that it is slow
        assert re.search(r"^certificates are good until 20\d\d-\d\d-\d\d$", told, re.MULTILINE)
        assert await command("status", address) == EXIT_UNAVAILABLE
        assert "not allowed: this server takes nobody without a certificate" in capsys.readouterr().out

        async with copycat.open(url, tls=orders) as cc:
            await (await cc.create("users", DistributedMap[str, int])).put("ann", 41)
        async with copycat.open(f"{url}?tls={orders}") as cc:
            assert await (await cc.get("users", DistributedMap[str, int])).get("ann") == 41
        with pytest.raises(AuthenticationError, match="nobody without a certificate"):
            await copycat.open(url)
        stranger = Certificates(tmp_path)
        with pytest.raises(AuthenticationError, match="the server's certificate was rejected"):
            await copycat.open(url, tls=stranger.user("orders"))

        wrong = [
            "server",
            "--id",
            "b",
            "--members",
            cluster.addresses,
            "--memory",
            "--tls",
            f"{tmp_path}/certificates/c.pem",
        ]
        assert await command(*wrong) == 1
        assert "is that of member 'c', and this is member 'b'" in capsys.readouterr().err

        certificate = Credentials(orders).contexts.principal
        assert certificate is not None
        as_admin = ["--members", cluster.addresses, "--tls", cluster.admin]

        async def granted() -> dict[str, Any] | None:  # once every member has said that it knows permissions
            return {} if await command("grant", "orders", "read,write", "--prepare", *as_admin) == 0 else None

        await cluster.wait_until(granted, "a user to get rights")
        assert await command("user", "revoke", "orders", certificate.serial, *as_admin) == 0
        with pytest.raises(AuthenticationError, match=r"^not allowed: certificate \w+ of user/orders is revoked$"):
            await copycat.open(url, tls=orders)

        keys = [line for file in tmp_path.glob("certificates/*.pem") for line in file.read_text().splitlines()[1:4]]
        logs = "".join(cluster.log_file(name).read_text() for name in NAMES)
        assert logs
        assert not [key for key in keys if key in logs]


async def command(*arguments: str) -> int:
    """The exit status of a command, which has a loop of its own."""
    return await asyncio.to_thread(main, arguments)

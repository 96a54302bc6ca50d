"""A certificate that 0.11 refused stays refused when this release restores its backup. With real servers and TLS."""

import asyncio
import shutil
from pathlib import Path

import pytest
from tools.release.released import HERE, released

from copycat.errors import AuthenticationError
from tests.releases.support import MovingCluster
from tests.support.certificates import Certificates
from tests.support.command_line import copycat
from tests.support.process_cluster import Numbers, client_of, started

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]


async def run(*arguments: str) -> str:
    done = await asyncio.to_thread(copycat, *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


async def test_certificate_of_a_removed_member_stays_refused_when_its_id_is_reused(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    admin = str(certificates.user("admin"))
    backup = str(tmp_path / "backup")
    old = MovingCluster(tmp_path, released("b7900290"))
    new = MovingCluster(tmp_path / "new", HERE)
    old.tls = new.tls = admin
    old.own = new.own = {name: ["--tls", str(certificates.member(name))] for name in "abc"}
    lost = str(shutil.copy(tmp_path / "b.pem", tmp_path / "lost.pem"))
    async with started(old), client_of(old, tls=admin) as cc:
        await (await cc.create("users", Numbers)).put("ann", 41)
        await run("member", "remove", "b", "--members", old.addresses, "--tls", admin)
        await cc.backup(backup)
    certificates.member("b")

    said = await run("restore", backup, "--all", "--members", new.addresses, "--data", str(new.directory))

    assert said.count("was removed from the old cluster") == said.count("certificates --members b --renew") == 1
    assert "add --tls" in said
    async with started(new), client_of(new, tls=admin) as cc:
        assert await (await cc.get("users", Numbers)).get("ann") == 41
        with pytest.raises(AuthenticationError, match="member/b has left the cluster"):
            await client_of(new, tls=lost)

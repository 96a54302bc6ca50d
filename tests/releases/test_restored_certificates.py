"""A certificate that 0.11 refused stays refused when this release restores its backup. With real servers and TLS."""

import asyncio
import shutil
import sys
from pathlib import Path

import pytest
from tools.release.released import HERE, Release, released

from copycat.errors import AuthenticationError
from tests.releases.support import MovingCluster
from tests.support import forked
from tests.support.certificates import Certificates
from tests.support.process_cluster import Numbers, client_of, started

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]


async def run(*arguments: str, release: Release = HERE) -> str:
    command = [sys.executable, "-m", "copycat", *arguments]
    done = await asyncio.to_thread(forked.run, command, env=release.environment(), capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


async def test_certificate_of_a_removed_member_stays_refused_when_its_id_is_reused(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    admin = str(certificates.user("admin"))
    backup = str(tmp_path / "backup")
    release = released("b7900290")
    old = MovingCluster(tmp_path, release)
    new = MovingCluster(tmp_path / "new", HERE)
    old.tls = new.tls = admin
    old.own = new.own = {name: ["--tls", str(certificates.member(name))] for name in "abc"}
    lost = str(shutil.copy(tmp_path / "b.pem", tmp_path / "lost.pem"))
    old.start()  # only clients of 0.11 can ask whether it is ready
    try:
        async with release.module("client").CopycatClient(old.addresses, tls=admin, timeout=150) as cc:
            await (await cc.create("users", release.module("collections").DistributedMap[str, int])).put("ann", 41)
            await run("member", "remove", "b", "--members", old.addresses, "--tls", admin, release=release)
            await cc.backup(backup)
    finally:
        old.kill()
    certificates.member("b")

    said = await run("restore", backup, "--all", "--members", new.addresses, "--data", str(new.directory))

    assert said.count("was removed from the old cluster") == said.count("certificates --members b --renew") == 1
    assert "add --tls" in said
    async with started(new), client_of(new, tls=admin) as cc:
        assert await (await cc.get("users", Numbers)).get("ann") == 41
        with pytest.raises(AuthenticationError, match="member/b has left the cluster"):
            await client_of(new, tls=lost)

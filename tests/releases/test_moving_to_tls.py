"""A cluster of the previous release migrates to TLS while clients write, without an outage or a lost write."""

from pathlib import Path
from typing import Any

import pytest
from tools.release.released import HERE, Release

from copycat.errors import AuthenticationError
from tests.releases.support import MovingCluster, writing
from tests.support.certificates import Certificates
from tests.support.process_cluster import client_of, started

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long]


async def test_rolling_migration_to_tls_loses_no_writes(old: Release, tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    files = {name: str(certificates.member(name)) for name in "abc"}
    async with started(MovingCluster(tmp_path, old)) as cluster:
        async with writing(cluster, (old, HERE)) as load:
            for name, file in files.items():
                await load.wait_for_writes()
                await cluster.restart(name, "--tls", file, "--tls-optional")
            await load.wait_for_writes()

        cluster.tls = str(certificates.user("admin"))

        async def all_have_moved() -> dict[str, Any] | None:
            answers = await cluster.query_statuses()
            return answers if not any(each["connections_unnamed"] for each in answers.values()) else None

        await cluster.wait_until(all_have_moved, "the last connection without TLS to end")
        async with writing(cluster, (HERE,), tls=cluster.tls) as load:
            for name, file in files.items():
                await load.wait_for_writes()
                await cluster.restart(name, "--tls", file)
            await load.wait_for_writes()
        await cluster.wait_for_equal_states()
        with pytest.raises(AuthenticationError):
            await client_of(cluster)

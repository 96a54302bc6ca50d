"""A client whose cluster was replaced says so, and keeps waiting for its own cluster."""

import asyncio
import logging

import pytest

import copycat
from copycat.atomic import DistributedCounter
from copycat.errors import NoLeaderError
from copycat.testing.processes import free_ports

pytestmark = pytest.mark.long


@pytest.fixture
def address():
    return f"127.0.0.1:{free_ports(1)[0]}"


@pytest.fixture
def member(tmp_path, address):
    return lambda name: copycat.open(tmp_path / name, id="a", members=f"a={address}")


async def wait_for_health(cc, condition):
    async with asyncio.timeout(60):
        while not condition(health := await cc.health()):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return health


async def test_client_reports_each_replacement_once_until_its_cluster_returns(member, address, caplog):
    async with member("old") as old, copycat.open(f"copycat://{address}", session_timeout=1) as cc:
        counter = await cc.create("counter", DistributedCounter)
        await counter.set(7)
        await old.close()
        for replacements in (1, 2):
            async with member("new"):
                health = await wait_for_health(cc, lambda health: "was replaced" in str(health.why_not))
                with pytest.raises(NoLeaderError, match="restart this program"):
                    await counter.add(timeout=0.3)
            errors = [each for each in caplog.records if "was replaced" in each.message]

            assert (health.live, health.ready) == (True, False)
            assert [(each.levelno, each.address) for each in errors] == [(logging.ERROR, address)] * replacements
            async with member("old"):
                await wait_for_health(cc, lambda health: health.ready)
                assert await counter.get() == 7


async def test_health_of_another_cluster_is_not_reported_before_the_session_timeout(member, address, caplog):
    async with member("old") as old, copycat.open(f"copycat://{address}", session_timeout=60) as cc:
        await old.close()
        async with member("new"):
            health = await wait_for_health(cc, lambda health: health.ready or "another cluster" in health.why_not)

    assert (health.live, health.ready) == (True, False)
    assert "was replaced" not in caplog.text

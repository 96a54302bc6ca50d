"""The runbook for low memory in a shared directory, whose keeper has the arguments of earlier workers."""

import asyncio
import os
import re
import signal
from pathlib import Path

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.errors import OverloadedError
from copycat.shared.keeping import KeeperSpawner
from tests.deploy.drill import Runbook
from tests.process.shared.support import end_of, keeper_of

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.long]


def keeper_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each for each in caplog.messages if each.startswith("the keeper of")]


async def write_until_refused(orders: DistributedMap[str, int]) -> str:
    try:
        while True:
            await orders.put("ann", 1)
            await asyncio.sleep(0.05)
    except OverloadedError as error:
        return str(error)


async def test_low_memory_ends_after_a_reload_and_sigterm(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    step = Runbook("low_memory").follow("In a shared directory")
    assert re.search("larger `memory_limit`.*SIGTERM to the keeper", step)

    # The limit is less than any process needs, so only the keeper gets it, once the first worker has written.
    async with copycat.open(tmp_path, shared=True) as old:
        await (await old.create("orders", DistributedMap[str, int])).put("bob", 2)
        await KeeperSpawner(str(tmp_path), memory_limit=8 << 20).start()
        keeper = await keeper_of(old)

        async with copycat.open(tmp_path, shared=True, memory_limit="64GiB") as new:
            await old.close()
            orders = await new.get("orders", DistributedMap[str, int])
            for message in (await write_until_refused(orders), keeper_warnings(caplog)[0]):
                assert re.search(rf"keeper.*pid {keeper}\b.*SIGTERM", message)

            os.kill(keeper, signal.SIGTERM)
            await end_of(keeper)

            await orders.put("ann", 3)
            assert await orders.get("bob") == 2


async def test_only_another_explicit_argument_causes_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    kept = {"memory_limit": 64 << 30, "level_after": 0.1, "check_interval": 0}
    others = {"memory_limit": 65 << 30, "level_max": 99, "level_after": 5, "check_interval": 7, "count_downtime": False}

    async def warnings_of(**options: float) -> list[str]:
        caplog.clear()
        async with copycat.open(tmp_path, shared=True, **options) as cc:
            await cc.status()  # this connects again
        return keeper_warnings(caplog)

    async with copycat.open(tmp_path, shared=True, **kept) as worker:
        await KeeperSpawner(str(tmp_path), **kept).start()
        keeper = await keeper_of(worker)

        assert await warnings_of() == await warnings_of(**kept) == []
        for name, value in others.items():
            (warning,) = await warnings_of(**kept | {name: value})
            assert f"runs without {name}={value:d}. " in warning
        assert await keeper_of(worker) == keeper

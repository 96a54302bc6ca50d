"""A supervised member catches up, even if its snapshot takes longer to arrive than one attempt to open may take."""

import asyncio
from contextlib import AsyncExitStack
from random import Random

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.testing.processes import free_ports
from copycat.util.address import Address
from copycat_trials.chaos.proxy import Link
from tests.support.certificates import Certificates

pytestmark = [pytest.mark.long, pytest.mark.nightly]

VALUE_BYTES = 50_000
VALUES = 60
TRANSFER_SECONDS_MIN = 6
TIMEOUT_SECONDS = 4


@pytest.mark.parametrize("shared", [False, True], ids=["alone", "shared"])
@pytest.mark.parametrize("join", [True, False], ids=["joins", "returns"])
async def test_snapshot_transfer_that_outlasts_the_timeout_finishes(tmp_path, join, shared, monkeypatch):
    monkeypatch.setattr("copycat_trials.chaos.proxy.THROTTLED_CHUNK_BYTES", 16 << 10)  # fewer pauses on a busy host
    a, b, c, behind_link = free_ports(4)
    two = f"a=127.0.0.1:{a},b=127.0.0.1:{b}"
    three = f"{two},c=127.0.0.1:{c}"
    certificates, random, has_worked = Certificates(tmp_path), Random(1), asyncio.Event()
    link = Link("c", c, Address("127.0.0.1", behind_link), random=random)
    options = {"id": "c", "members": three, "listen": f"127.0.0.1:{behind_link}", "tls": certificates.member("c")}

    def member(name):
        storage = copycat.Storage(tmp_path / name, max_segment_size=1 << 20, max_entry_size=1 << 17)
        return copycat.CopycatReplica(name, two if join else three, storage=storage, tls=certificates.member(name))

    async def work(cc):
        assert await (await cc.get("blobs", DistributedMap)).size() == VALUES
        has_worked.set()

    async with AsyncExitStack() as stack:
        stack.push_async_callback(link.close)
        await link.start()
        peers = [stack.push_async_exit(member(name)) for name in "ab"]
        absent = [] if join else [copycat.open(tmp_path / "c", **options)]
        await copycat.open_all(*peers, *absent)
        for each in absent:
            await each.close()
        blobs = await peers[0].create("blobs", DistributedMap)
        for _ in range(3):  # the log before the previous snapshot is deleted
            await asyncio.gather(*(blobs.put(key, random.randbytes(VALUE_BYTES)) for key in range(VALUES)))
            await asyncio.gather(*(each.take_snapshot() for each in peers))
        link.bytes_per_second = VALUES * VALUE_BYTES / TRANSFER_SECONDS_MIN

        options |= {"join": join, "shared": shared, "timeout": TIMEOUT_SECONDS}
        async with copycat.Supervisor(tmp_path / "c", work=work, **options) as supervisor, asyncio.timeout(90):
            await has_worked.wait()
            while not (await supervisor.health()).ready:  # noqa: ASYNC110
                await asyncio.sleep(0.1)
            server = (await supervisor.opened()).server
            assert server.driver.snapshots.newest_snapshot_bytes > VALUES * VALUE_BYTES

"""A class is edited when the data of 0.11.0 is upgraded, and again afterwards."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest
from tools.release.released import HERE, released

from copycat.errors import CopycatError
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, Level
from copycat.testing.processes import free_ports
from tests.machines.edits.edit_grid import EDITS, KINDS, load, source


@pytest.mark.long
@pytest.mark.nightly
async def test_declared_renames_work_on_data_of_0_11_and_a_harmful_edit_stops_one_member(tmp_path):
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))
    old = released("b7900290")
    renames = {"paid": "income", "deliver": "ship", "#machine": '__renamed__ = {"paid": "income", "deliver": "ship"}'}
    renames |= EDITS["field renamed, declared"].changes
    replicas, programs = {}, {}

    async def start(name, release, *changes):
        if name in replicas:
            with suppress(CopycatError):  # the member has refused to start
                await replicas[name].close()
        imports = {"copycat.resource": release.module("resource").__name__}
        programs[name] = load(source(*changes, KINDS["dataclass"], imports))
        storage = release.module("io.storage.storage").Storage(tmp_path / name)
        options = {"check_interval": 0.3, "level_after": 1, "thread": False, "session_timeout": 30}
        replica = release.module("replica").CopycatReplica
        replicas[name] = replica(name, members, storage=storage, resources=[programs[name].Shop], **options)
        stack.push_async_callback(replicas[name].close)
        await replicas[name].open()

    async def buy(names):
        for name in names:
            shop = await replicas[name].create("shop", programs[name].Shop)
            await shop.buy(programs[name].example(), 9, 2)
            await shop.later()

    async def pass_a_check(level=1):
        index = None
        while True:
            await buy("abc")
            statuses = [each.server.status() for each in replicas.values()]
            assert [each.failure for each in statuses] == [None] * 3
            if index is None and statuses[0].levels.get(CORE_LEVEL_NAME, 1) >= level:
                index = max(each.applied_index for each in statuses)
            if index is not None and min(each.checked_index for each in statuses) > index:
                return
            await asyncio.sleep(0.1)

    async with AsyncExitStack() as stack:
        await asyncio.gather(*(start(name, old) for name in "abc"))
        await pass_a_check()
        await asyncio.gather(*(replicas.pop(name).close() for name in "abc"))
        await asyncio.gather(*(start(name, HERE, renames) for name in "abc"))
        for _ in range(2):
            await pass_a_check(Level.PLAIN_MACHINES)

        with pytest.raises(CopycatError, match="PAID = 2"):
            await start("a", HERE, renames, EDITS["member inserted"].changes)
        await buy("bc")
        for name in "abc":
            await start(name, HERE, renames, EDITS["member inserted"].changes, EDITS["member inserted"].remedy)
            await pass_a_check()

        for name, replica in replicas.items():
            (host,) = replica.server.driver.executor.context.user_defined_hosts.values()
            assert all(each == programs[name].example() for each in host.machine.orders)
            assert "LOST" in host.recorded_schema

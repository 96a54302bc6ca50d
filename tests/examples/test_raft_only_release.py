"""The printed next release of a `RaftServer`'s class, through a rolling deployment that calls its new command."""

import asyncio
import runpy
from contextlib import AsyncExitStack, suppress

import pytest

from copycat import Storage, open_all
from copycat.errors import NoLeaderError, NotYetSupportedError
from copycat.raft import RaftClient, RaftServer
from tests.support.manual import EXAMPLES, blocks, three_members
from tests.support.repository import ROOT


@pytest.mark.long
async def test_new_command_has_no_effect_under_any_leader_until_all_members_have_it(tmp_path):
    program = runpy.run_path(str(EXAMPLES / "raft_only.py")) | {"__name__": __name__}
    (release,) = (each for each in blocks(ROOT / "docs/reference/state-machines.md") if "NextJournal" in each)
    exec(release, program)
    members = three_members()
    servers = {}

    def new_server(name, machine):
        servers[name] = RaftServer(name, members, program[machine], storage=Storage(tmp_path / name), level_after=0)
        stack.push_async_callback(servers[name].close)
        return servers[name]

    async def deploy(name):
        await servers[name].close()
        await new_server(name, "NextJournal").open()

    async def read_at(name):
        while (leader := servers[name].status().leader) != name:
            if leader is not None:
                with suppress(NoLeaderError):  # an election has come between
                    await servers[leader].transfer_leadership(name)
            await asyncio.sleep(0.05)
        return [line for line in await client.submit(program["Lines"]()) if "ann" in line]

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(open_all(*(new_server(name, "Journal") for name in "abc")))
        client = await stack.enter_async_context(RaftClient(members))
        for updated in "ab":
            await deploy(updated)
            for leader in "ac":
                assert await read_at(leader) == []
                with pytest.raises(NotYetSupportedError):
                    await client.submit(program["AppendSigned"]("early", "ann"))

        await deploy("c")
        while True:
            with suppress(NotYetSupportedError):
                await client.submit(program["AppendSigned"]("late", "ann"))
                break
            await asyncio.sleep(0.05)

        for leader in "abc":
            assert [line.partition(": ")[2] for line in await read_at(leader)] == ["late (ann)"]

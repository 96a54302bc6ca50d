"""Tests of a shared directory that some processes open with `members=`, and others without."""

import asyncio
import socket
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from subprocess import PIPE

import pytest
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import released

import copycat
from copycat.atomic import DistributedCounter
from copycat.cli.main import main
from copycat.errors import CopycatError, ForeignDirectoryError, NoLeaderError
from copycat.io.storage.disk import OsDisk
from copycat.raft.protocol.members import parse_members
from copycat.shared.takeover import ServingPriority, TakeoverPolicy, why_address_is_needed
from copycat.testing.processes import free_ports
from tests.shared.support import Ledger, Old
from tests.support.command_line import finish, first_line, start
from tests.support.forked import Popen
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.posix]

REASON = "this one has no address at which node-2 could reach it"


class Host:
    """The first host's directory. Each `open` stands for a process."""

    def __init__(self, folder, stack):
        self.data = folder / "data"
        self.ports = free_ports(2)
        self.members = f"node-1=127.0.0.1:{self.ports[0]},node-2=127.0.0.1:{self.ports[1]}"
        self._stack = stack

    async def worker(self, **options):
        return await self._stack.enter_async_context(copycat.open(self.data, shared=True, **options))

    async def member(self, **options):
        return await self.worker(**{"id": "node-1", "members": self.members} | options)

    async def add_voter(self):
        second = copycat.open(self.data.with_name("second"), id="node-2", members=self.members, join=True)
        await self._stack.enter_async_context(second)
        await wait_until(lambda: why_address_is_needed(OsDisk(), str(self.data)), interval=0.02)

    async def command(self, *words):
        return await asyncio.to_thread(main, [*map(str, words), "--members", str(self.data)])

    def start_earlier_release(self, options=""):
        program = (
            "import sys\nfrom copycat import blocking\nfrom copycat.resource import StateMachine\n"
            "class Extra(StateMachine, name='tests.extra'): pass\n"
            f"with blocking.open({str(self.data)!r}, shared=True, {options}): print(flush=True); sys.stdin.read()"
        )
        process = Popen(
            [sys.executable, "-c", program], stdin=PIPE, stdout=PIPE, env=released(PREVIOUS_COMMIT).environment()
        )
        self._stack.callback(process.communicate)
        self._stack.callback(process.kill)
        return process


@asynccontextmanager
async def first_host(folder):
    async with AsyncExitStack() as stack:
        host = Host(folder, stack)
        await (await host.worker()).close()
        yield host


async def count(cc):
    return await (await cc.create("visits", DistributedCounter)).add()


@pytest.mark.parametrize("priority", ServingPriority)
@pytest.mark.parametrize("members", ["node-1=h:1", "node-1=h:1,node-2=h:2"])
def test_address_outranks_role_but_not_classes(members, priority):
    member = TakeoverPolicy(OsDisk(), "data", ["a"], float, members=parse_members(members))
    for names in ([], ["a"], ["b"], ["a", "b"]):
        other = TakeoverPolicy(OsDisk(), "data", names, float, priority=priority)
        assert member.should_take_over(other.lock_file_lines) == ("b" not in names)
        assert not other.should_take_over(member.lock_file_lines)
    assert not member.should_take_over(member.lock_file_lines)


async def test_member_takes_over_again_after_losing_the_race_for_the_lock(tmp_path):
    async with first_host(tmp_path) as host:
        worker = await host.worker()
        first = await host.member()
        second = await host.member()
        assert first.holds
        policy = second._replica_host._takeover_policy
        policy.should_wait_for_successor = lambda: policy._lock is None  # it loses every race
        await first.close()
        await wait_until(lambda: second.holds)
        assert await count(worker) == 1


async def test_member_without_the_classes_warns_and_one_with_another_id_fails(tmp_path, caplog):
    async with first_host(tmp_path) as host:
        worker = await host.worker(resources=[Old])
        server = worker.server
        await host.member()
        assert "without an address, so other members cannot reach this host" in caplog.text
        with pytest.raises(ForeignDirectoryError):
            await host.member(id="a", members=f"a=127.0.0.1:{host.ports[0]}", resources=[Old])
        assert worker.server is server


async def test_member_whose_port_is_in_use_does_not_keep_interrupting(tmp_path, caplog):
    async with first_host(tmp_path) as host:
        worker = await host.worker()
        first = await host.member()
        with socket.create_server(("127.0.0.1", host.ports[1])):
            second = await host.member(members=f"node-1=127.0.0.1:{host.ports[1]}")
            await first.close()
            await wait_until(lambda: "to others for a while" in caplog.text and worker.holds)
            server = worker.server
            assert await count(second) == 1
            await asyncio.sleep(0.5)
            assert worker.server is server


async def test_grown_directory_returns_to_one_host(tmp_path):
    async with first_host(tmp_path) as host:
        member = await host.member()
        await host.add_voter()
        assert await count(member) == 1
        assert await asyncio.to_thread(main, ["member", "remove", "node-2", "--members", host.members]) == 0
        await member.close()
        assert await count(await host.worker()) == 2


async def test_processes_without_an_address_only_connect_once_there_is_another_voter(tmp_path, capfd):
    async with first_host(tmp_path) as host:
        worker = await host.worker()
        visits = await worker.create("visits", DistributedCounter)
        member = await host.member()
        await host.add_voter()
        await (await host.worker(resources=[Ledger])).close()
        assert member.holds
        await member.close()
        lock = (host.data / "lock").read_bytes()

        with pytest.raises(NoLeaderError, match=REASON):
            await host.worker(timeout=0.3)
        with pytest.raises(CopycatError, match=REASON):
            await visits.get(timeout=0.3)
        with pytest.raises(NoLeaderError, match="copycat status") as raised:
            await visits.add(timeout=0.3)
        assert "takes over" not in str(raised.value)
        for words in (["get", "visits"], ["backup", tmp_path / "file"]):
            assert await host.command(*words, "--timeout", "0.3") == 3
            said = capfd.readouterr().err
            assert REASON in said
            assert f"copycat status {host.data}" in said
        assert (host.data / "lock").read_bytes() == lock

        member = await host.member()
        assert member.holds
        assert await count(member) == 1
        assert await visits.get() == 1
        assert await host.command("backup", tmp_path / "file") == 0
        await worker.close()


async def test_directory_of_a_stopped_sole_voter_can_be_backed_up_and_grow(tmp_path):
    async with first_host(tmp_path) as host:
        await (await host.member()).close()
        assert await host.command("backup", tmp_path / "file") == 0
        member = await host.member()
        await host.add_voter()
        assert await count(member) == 1
        await member.close()


async def test_backup_of_a_stopped_sole_voter_with_another_id_names_a_command_that_works(tmp_path, capfd):
    async with AsyncExitStack() as stack:
        host = Host(tmp_path, stack)
        await (await host.member(id="a", members=f"a=127.0.0.1:{host.ports[0]}")).close()
        assert await host.command("backup", tmp_path / "file") == 3
    advised = capfd.readouterr().err.partition("with: copycat ")[2]
    assert main(advised.replace("FILE", str(tmp_path / "file")).split()) == 0


@pytest.mark.nightly
async def test_server_without_members_says_why_it_waits_and_then_stands_by(tmp_path):
    async with first_host(tmp_path) as host:
        member = await host.member()
        await host.add_voter()
        await member.close()
        server = await asyncio.to_thread(start, "server", "--shared", "--data", str(host.data))
        try:
            assert "give --id and --members" in await asyncio.to_thread(server.stderr.readline)
            member = await host.member()
            assert "This server stands by" in await asyncio.to_thread(first_line, server)
            assert member.holds
        finally:
            finish(server)


@pytest.mark.nightly
async def test_member_takes_over_from_a_worker_of_the_earlier_release_and_not_the_reverse(tmp_path):
    async with AsyncExitStack() as stack:
        host = Host(tmp_path, stack)
        old = host.start_earlier_release()
        assert await asyncio.to_thread(old.stdout.readline)
        member = await host.member()
        other = host.start_earlier_release("resources=[Extra]")
        assert await asyncio.to_thread(other.stdout.readline)
        assert member.holds
        other.kill()
        await host.add_voter()
        await member.close()
        # The worker keeps running, but leaves a directory with other voters to a process that has an address.
        assert old.poll() is None
        member = await host.member()
        assert await count(member) == 1
        await wait_until(lambda: member.holds)


async def test_nobody_takes_over_from_a_member_of_the_earlier_release(tmp_path):
    async with AsyncExitStack() as stack:
        host = Host(tmp_path, stack)
        old = host.start_earlier_release(f"id='node-1', members='node-1=127.0.0.1:{host.ports[0]}'")
        assert await asyncio.to_thread(old.stdout.readline)
        assert not (await host.member()).holds
        assert not (await host.worker(resources=[Ledger])).holds

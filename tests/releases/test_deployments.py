"""Real members go from 0.18 to this release, back, and forth again. A deployment then adds a command and a field.

Clients of both releases write all the time. Each prints what it was told about every call.
"""

import asyncio
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import pytest
from tools.release.released import HERE, Release

from copycat.raft.inquiry import summary
from copycat.raft.protocol.levels import NEWEST_LEVEL, SERVING_LEVEL_MIN
from copycat.testing.processes import free_ports
from tests.releases.support import MixedCluster
from tests.support import forked
from tests.support.process_cluster import started

pytestmark = [pytest.mark.process, pytest.mark.slow, pytest.mark.long, pytest.mark.nightly]

FIRST = """
from dataclasses import dataclass
from copycat import Command, Query, StateMachine
from copycat.resource import Resource

@dataclass
class Write(Command[None], id=1):
    line: str

@dataclass
class Read(Query[list[str]], id=2):
    pass

def calls(line):
    return [("plain", Write(line), line)]

class Diary(StateMachine, name="acme.diary"):
    lines: list[str]

    def __init__(self):
        self.lines = []

    def configure(self, executor):
        executor.register(Write, lambda commit, call: self.lines.append(call.line + getattr(call, "author", "")))
        executor.register(Read, lambda commit, call: self.lines)

class Handle(Resource, machine=Diary):
    pass
"""

SECOND = (
    FIRST.replace("    line: str\n", "    line: str\n    author: str = ''\n").replace(
        "        executor.register(Read",
        "        executor.register(Shout, lambda commit, call: self.lines.append(call.line + '!'))\n"
        "        executor.register(Read",
    )
    + """
@dataclass
class Shout(Command[None], id=3):
    line: str

def calls(line):
    return [("plain", Write(line), line), ("field", Write(line, "+"), line + "+"), ("new", Shout(line), line + "!")]
"""
)

BARE_SERVER = """
import asyncio, logging, signal, sys
from copycat import Storage
from copycat.raft import RaftServer
from diary import Diary

async def main(name, members, data, level_after, join):
    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    options = dict(storage=Storage(data), level_after=int(level_after), check_interval=1, join=join == "True")
    server = RaftServer(name, members, Diary, on_fatal=lambda error: stop.set(), **options)
    await server.open(None)
    await stop.wait()
    await server.close()
    sys.exit(server.failure is not None)

logging.basicConfig(level=logging.INFO)
asyncio.run(main(*sys.argv[1:]))
"""

CLIENT = """
import asyncio, itertools, os, sys
from copycat import CopycatClient
from copycat.errors import NotYetSupportedError
from copycat.raft import RaftClient
import diary

async def main(name, members, kind, stop_file):
    async with (RaftClient if kind == "bare" else CopycatClient)(members, session_timeout=120, timeout=None) as client:
        target = client if kind == "bare" else await client.create("diary", diary.Handle)
        if name == "reader":
            print(*await target.submit(diary.Read()), sep="\\n")
        for number in itertools.takewhile(lambda _: not os.path.exists(stop_file), itertools.count()):
            for what, call, line in diary.calls(f"{name}-{number}"):
                try:
                    await target.submit(call)
                    print("done", what, line, flush=True)
                except NotYetSupportedError:
                    print("refused", what, line, flush=True)
            await asyncio.sleep(0.1)

asyncio.run(main(*sys.argv[1:]))
"""


class DiaryCluster(MixedCluster):
    """Members and clients, each with a release of Copycat and a release of the diary."""

    def __init__(self, directory, release, kind):
        super().__init__(directory, [release] * 3)
        self.kind = kind
        self.level_after = 3600
        self.diaries = dict.fromkeys(self.members, "first")
        self.clients = {}
        for name, source in (("first", FIRST), ("second", SECOND)):
            (directory / name).mkdir()
            (directory / name / "diary.py").write_text(source)

    def command(self, name):
        if self.kind == "resource":
            return [*super().command(name), "--resources", "diary:Diary", "--level-after", str(self.level_after)]
        arguments = name, self.addresses, self.directory / name, self.level_after, name in self.joiners
        return [sys.executable, "-c", BARE_SERVER, *map(str, arguments)]

    def environment(self, name):
        return self._environment(self.releases[name], self.diaries[name])

    def _environment(self, release, diary):
        environment = release.environment()
        return {**environment, "PYTHONPATH": f"{environment['PYTHONPATH']}:{self.directory / diary}"}

    def start_client(self, ends, name, release, diary):
        command = [sys.executable, "-c", CLIENT, name, self.addresses, self.kind, str(self.directory / "stop")]
        with (self.directory / f"{name}.out").open("w") as output:
            self.clients[name] = forked.Popen(command, stdout=output, env=self._environment(release, diary))
        ends.callback(self.clients[name].wait)
        ends.callback(self.clients[name].kill)

    def told(self, name):
        lines = (self.directory / f"{name}.out").read_text().splitlines(keepends=True)
        return [each.split() for each in lines if each.endswith("\n")]

    async def wait_for_calls(self, outcome="done", what="plain", names=None):
        """Wait until each client has been told `outcome` for two further calls of one kind."""

        def count(name):
            return sum(each[:2] == [outcome, what] for each in self.told(name))

        before = {name: count(name) for name in names or self.clients}

        async def probe():
            assert all(each.poll() is None for each in self.clients.values())
            return all(count(name) > number + 1 for name, number in before.items()) or None

        await self.wait_until(probe, f"{what} calls to be {outcome}")

    async def find_updated_leader(self):
        leader = summary(await self.query_statuses())["leader"]
        return leader if self.diaries.get(leader) == "second" else None

    async def restart(self, name, release, diary="first"):
        self.diaries[name] = diary
        await self.switch(name, release)
        await self.wait_for_calls()

    async def run_command(self, *arguments):
        command = [sys.executable, "-m", "copycat", *arguments, "--members", self.addresses]
        done = await asyncio.to_thread(forked.run, command, stdout=subprocess.PIPE, env=HERE.environment(), check=True)
        return done.stdout.decode()


async def upgrade_roll_back_and_upgrade(cluster, old):
    for release in (HERE, old):
        for name in "abc":
            await cluster.restart(name, release)
        assert await cluster.levels() == {SERVING_LEVEL_MIN}
    cluster.level_after = 1
    for name in "abc":
        await cluster.restart(name, HERE)
    await cluster.wait_for_level(NEWEST_LEVEL)
    await cluster.wait_for_equal_states()


@pytest.mark.parametrize("kind", ["bare", "resource"])
async def test_upgrade_rollback_and_deployment_with_a_kill_lose_no_call(
    old: Release, tmp_path: Path, kind: str
) -> None:
    new_clients = ["cat", "dan"]
    async with started(DiaryCluster(tmp_path, old, kind)) as cluster:
        with ExitStack() as ends:
            cluster.start_client(ends, "ann", old, "first")
            cluster.start_client(ends, "bob", HERE, "first")
            await cluster.wait_for_calls()
            await upgrade_roll_back_and_upgrade(cluster, old)

            await cluster.restart("a", HERE, "second")
            cluster.start_client(ends, "cat", old, "second")
            cluster.start_client(ends, "dan", HERE, "second")
            await cluster.make_leader("b")  # a has other code than the leader, and so cannot lead
            await cluster.wait_for_calls("refused", "new", new_clients)
            cluster.kill(["b"])
            cluster.diaries["b"] = "second"
            cluster.start(["b"])
            await cluster.wait_for_leader()
            await cluster.wait_until(cluster.find_updated_leader, "c to pass on its state")
            cluster.kill(["c"])
            await cluster.wait_for_leader("ab")
            await cluster.wait_for_calls("refused", "field", new_clients)
            assert "`copycat member remove c`" in await cluster.run_command("status")
            assert not [each for name in new_clients for each in cluster.told(name) if each[:2] == ["done", "new"]]

            await cluster.run_command("member", "remove", "c")
            del cluster.members["c"]
            cluster.diaries["d"] = "second"
            cluster.join("d", free_ports(1)[0])
            await cluster.wait_for_leader()
            await cluster.wait_for_calls("done", "new", new_clients)
            await cluster.wait_for_calls("done", "field", new_clients)
            await cluster.wait_for_equal_states(allows_repairs=True)  # no check can confirm a class with a new field

            (tmp_path / "stop").touch()
            assert [await asyncio.to_thread(each.wait) for each in cluster.clients.values()] == [0] * 4
            told = [each for name in cluster.clients for each in cluster.told(name)]
            cluster.start_client(ends, "reader", old, "first")
            assert await asyncio.to_thread(cluster.clients["reader"].wait) == 0

        stored = Counter(line for (line,) in cluster.told("reader"))
        assert stored == Counter(line for outcome, _, line in told if outcome == "done")
        assert not [each for each in told if each[:2] == ["refused", "plain"]]
        assert all(map(cluster.is_running, "abd"))
        logs = "".join(cluster.log_file(name).read_text() for name in "abcd")
        assert "cannot go on" not in logs
        assert "No edit" not in logs

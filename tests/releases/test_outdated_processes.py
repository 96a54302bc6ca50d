"""Processes of a release before 0.18 are refused with advice, and their data stays as it was."""

import asyncio
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import HERE, Release, released

import copycat
from copycat import blocking
from copycat.collections import DistributedMap
from copycat.errors import ConnectError, DirectoryInUseError
from copycat.io.storage.disk import OsDisk
from copycat.io.storage.metadata import peek_metadata
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, SERVING_LEVEL_MIN, TYPE_VERSIONS_BY_LEVEL
from copycat.shared.files import read_notes
from copycat.shared.takeover import find_keeper_release
from copycat.testing.processes import free_ports
from tests.releases.support import MixedCluster
from tests.support import forked
from tests.support.process_cluster import client_of, started
from tests.support.waiting import block_until

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.posix]

ADVICE = "before 0.18, which cannot work together with release"
OUTDATED_LEVEL = 33

PROGRAM = """
import sys
from copycat import blocking

place, *level_max = sys.argv[1:]
if "://" in place:
    opening = blocking.open(place, timeout=150, session_timeout=600)
else:
    opening = blocking.open(place, shared=True, timeout=150, **{"level_max": int(each) for each in level_max})
with opening as cc:
    counts = cc.create("counts", blocking.DistributedMap[str, int])
    print(counts.add("n"), flush=True)
    for line in sys.stdin:
        print(counts.add("n"), flush=True)
"""


@pytest.fixture(scope="module")
def outdated() -> Release:
    return released("3821c3ec")  # 0.15


def run(release: Release, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, *map(str, arguments)]
    return forked.run(command, env=release.environment(), input="", capture_output=True, text=True, timeout=150)


class Counting:
    """A running `PROGRAM`. `first` is the count that it has reached at its start."""

    def __init__(self, stack: ExitStack, release: Release, *arguments: object) -> None:
        command = [sys.executable, "-c", PROGRAM, *map(str, arguments)]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.process = stack.enter_context(forked.Popen(command, env=release.environment(), **pipes))
        stack.callback(self.process.kill)
        self.first = int(self.process.stdout.readline())

    def add(self) -> int:
        print(file=self.process.stdin, flush=True)
        return int(self.process.stdout.readline())

    def close(self) -> None:
        self.process.stdin.close()
        assert self.process.wait(150) == 0


def stored_level(directory: Path) -> int:
    return peek_metadata(OsDisk(), str(directory)).levels.in_force[CORE_LEVEL_NAME]


def files_of(directory: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in directory.iterdir() if each.is_file()}


def url_of(cluster: MixedCluster) -> str:
    return "copycat://" + ",".join(member.address for member in cluster.members.values())


async def count(release: Release, cluster: MixedCluster) -> subprocess.CompletedProcess[str]:
    return await asyncio.to_thread(run, release, "-c", PROGRAM, url_of(cluster))


async def wait_for_advice(release: Release, cluster: MixedCluster, name: str) -> None:
    """Wait until the command of a member's own release shows why the member's peers are refused."""

    async def has_advice():
        address = cluster.members[name].address
        done = await asyncio.to_thread(run, release, "-m", "copycat", "status", address, "--json")
        return {} if ADVICE in done.stdout else None

    await cluster.wait_until(has_advice, f"{name} to explain the refusal")


async def start_outdated_cluster(outdated: Release, cluster: MixedCluster) -> None:
    cluster.start()
    assert (await count(outdated, cluster)).stdout == "1\n"


@pytest.fixture
def old_cluster(outdated: Release, tmp_path: Path):
    cluster = MixedCluster(tmp_path, [outdated] * 3)
    yield cluster
    cluster.kill()


async def test_member_that_is_upgraded_alone_is_refused_and_can_go_back(outdated, old_cluster):
    cluster = old_cluster
    await start_outdated_cluster(outdated, cluster)
    assert await cluster.stop("c") == 0
    cluster.releases["c"] = HERE
    cluster.start(["c"])

    await wait_for_advice(HERE, cluster, "c")
    assert (await count(outdated, cluster)).stdout == "2\n"

    assert await cluster.stop("c") == 0
    assert await cluster.stop("a") == 0  # so that the next write needs c
    cluster.releases["c"] = outdated
    cluster.start(["c"])
    assert (await count(outdated, cluster)).stdout == "3\n"
    assert stored_level(cluster.directory / "c") == OUTDATED_LEVEL


async def test_upgraded_majority_serves_at_once_and_refuses_remaining_member(outdated, old_cluster):
    cluster = old_cluster
    await start_outdated_cluster(outdated, cluster)
    with ExitStack() as stack:
        old_client = await asyncio.to_thread(Counting, stack, outdated, url_of(cluster))
        cluster.kill(["a", "b", "c"])
        cluster.releases |= {"a": HERE, "b": HERE}
        cluster.start(["a", "b"])

        # A client keeps the session that it has, but gets no other.
        assert await asyncio.to_thread(old_client.add) == 3
    refused = await count(outdated, cluster)
    assert refused.returncode == 1
    assert "ConfigurationError: the servers refuse the session: this client runs a release" in refused.stderr
    assert ADVICE in refused.stderr

    leader = await cluster.leader()
    levels = (await cluster.query_statuses())[leader]["levels"]
    assert levels == {CORE_LEVEL_NAME: SERVING_LEVEL_MIN, **TYPE_VERSIONS_BY_LEVEL[SERVING_LEVEL_MIN]}

    cluster.start(["c"])
    await wait_for_advice(outdated, cluster, "c")
    assert await cluster.stop("c") == 0
    assert stored_level(cluster.directory / "c") == OUTDATED_LEVEL

    cluster.releases["c"] = HERE
    cluster.start(["c"])
    await cluster.make_leader("c")
    assert (await count(HERE, cluster)).stdout == "4\n"
    await cluster.wait_for_equal_states()


async def test_outdated_member_cannot_join(outdated, tmp_path):
    async with started(MixedCluster(tmp_path, [HERE])) as cluster:
        cluster.join("b", *free_ports(1), release=outdated)

        assert await cluster.ended("b") != 0
        assert ADVICE in cluster.log_file("b").read_text()
        assert (await cluster.query_statuses())["a"]["leader"] == "a"


async def test_clients_and_commands_refuse_outdated_servers(outdated, old_cluster):
    await start_outdated_cluster(outdated, old_cluster)

    with pytest.raises(ConnectError, match=f"no server is usable.*{ADVICE}"):
        await client_of(old_cluster, timeout=3).open()
    status = await asyncio.to_thread(run, HERE, "-m", "copycat", "status", old_cluster.addresses)

    assert status.returncode != 0
    assert ADVICE in status.stdout
    assert (await count(outdated, old_cluster)).stdout == "2\n"


async def test_leader_raises_level_that_member_of_previous_release_has_capped(tmp_path):
    previous = released(PREVIOUS_COMMIT)

    class CappedCluster(MixedCluster):
        def command(self, name):
            return [*super().command(name), *(["--level-max", "33"] if self.releases[name] is previous else [])]

    async with started(CappedCluster(tmp_path, [previous, previous, HERE])) as cluster:
        await cluster.make_leader("c")
        async with client_of(cluster) as client:
            counts = await client.create("counts", DistributedMap[str, int])
            await counts.put("n", 1, ttl=3600)
            await counts.put("n", 2, keep_ttl=True)  # since version 5 of the map

        await cluster.wait_for_equal_states()
        statuses = await cluster.query_statuses()
        assert {each["levels"][CORE_LEVEL_NAME] for each in statuses.values()} == {SERVING_LEVEL_MIN}


def test_outdated_process_cannot_use_shared_directory(outdated, tmp_path):
    with ExitStack() as stack:
        current = Counting(stack, HERE, tmp_path)

        refused = run(outdated, "-c", PROGRAM, tmp_path)

        assert refused.returncode == 1
        assert ADVICE in refused.stderr
        assert current.add() == 2


@pytest.mark.parametrize("has_keeper", [False, True])
def test_process_refuses_directory_that_outdated_process_serves(has_keeper, outdated, tmp_path, monkeypatch):
    """A newer release would otherwise replace the keeper, and raise the level beyond that of the old workers."""
    monkeypatch.setenv("COPYCAT_KEEPER", str(int(has_keeper)))
    with ExitStack() as stack:
        workers = [Counting(stack, outdated, tmp_path) for _ in range(2)]
        if has_keeper:
            block_until(lambda: find_keeper_release(read_notes(OsDisk(), str(tmp_path / "lock"))))

        with pytest.raises(DirectoryInUseError, match=f"which serves {tmp_path}, .*{ADVICE}"):
            blocking.open(tmp_path, shared=True).close()

        assert [each.add() for each in workers] == [3, 4]
        assert stored_level(tmp_path) == OUTDATED_LEVEL
        for each in workers:
            each.close()
    block_until(lambda: OsDisk().describe_lock_holder(str(tmp_path / "lock")) is None)
    assert run(HERE, "-c", PROGRAM, tmp_path).stdout == "5\n"


@pytest.mark.parametrize("command", ["backup {data} {out}", "export {data}", "get counts n --members {data}"])
def test_command_leaves_outdated_directory_unchanged(command, outdated, tmp_path):
    data, out = tmp_path / "data", tmp_path / "out"
    assert run(outdated, "-c", PROGRAM, data).stdout == "1\n"
    before = files_of(data)

    refused = run(HERE, "-m", "copycat", *(word.format(data=data, out=out) for word in command.split()))

    assert refused.returncode != 0
    assert "Nothing was changed" in refused.stderr
    assert f"copycat server --shared --data {data}" in refused.stderr
    assert files_of(data) == before
    assert not out.exists()


def test_advice_of_refused_command_works(outdated, tmp_path):
    data, backup, restored = tmp_path / "data", tmp_path / "backup", tmp_path / "restored"
    with ExitStack() as stack:
        killed = Counting(stack, outdated, data)
        killed.process.send_signal(signal.SIGKILL)

    assert run(HERE, "-m", "copycat", "repair", data, "--to", backup).returncode == 0
    assert stored_level(data) == OUTDATED_LEVEL
    assert run(HERE, "-m", "copycat", "restore", backup, "--data", restored).returncode == 0
    assert run(HERE, "-m", "copycat", "get", "counts", "n", "--members", restored).stdout == "1\n"

    assert run(HERE, "-c", PROGRAM, data).stdout == "2\n"
    assert run(HERE, "-m", "copycat", "get", "counts", "n", "--members", data).stdout == "2\n"


def test_command_only_connects_to_previous_release_below_serving_level(tmp_path):
    with ExitStack() as stack:
        capped = Counting(stack, released(PREVIOUS_COMMIT), tmp_path, OUTDATED_LEVEL)

        assert run(HERE, "-m", "copycat", "get", "counts", "n", "--members", tmp_path).stdout == "1\n"
        capped.close()

    assert run(HERE, "-m", "copycat", "get", "counts", "n", "--members", tmp_path).returncode != 0
    assert stored_level(tmp_path) == OUTDATED_LEVEL


def test_command_keeps_level_of_directory_whose_stored_cap_is_too_low(tmp_path):
    previous = released(PREVIOUS_COMMIT)
    assert run(previous, "-c", PROGRAM, tmp_path).stdout == "1\n"
    assert run(previous, "-c", PROGRAM, tmp_path, OUTDATED_LEVEL).stdout == "2\n"  # an active level never falls

    assert run(HERE, "-m", "copycat", "get", "counts", "n", "--members", tmp_path).stdout == "2\n"

    assert peek_metadata(OsDisk(), str(tmp_path)).level_max == SERVING_LEVEL_MIN
    assert run(previous, "-c", PROGRAM, tmp_path).stdout == "3\n"


async def test_level_max_below_serving_level_is_refused_before_anything_is_written(tmp_path):
    with pytest.raises(copycat.errors.ConfigurationError, match="level_max is 33; it must be 34 or more"):
        await copycat.open(tmp_path / "data", level_max=OUTDATED_LEVEL)

    assert not (tmp_path / "data").exists()

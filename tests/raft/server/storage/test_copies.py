"""Tests of a member whose data directory was rolled back to an older copy, or that runs in two processes.

Source: protocol §2.8.
"""

import logging
import shutil
from pathlib import Path

import pytest

from copycat.errors import NoLeaderError
from copycat.raft.protocol.members import Member
from copycat.raft.protocol.message_wire import decode_message
from copycat.raft.protocol.messages import PreVoteResponse, VoteResponse
from copycat.raft.protocol.wire import Tag
from tests.support.loop_cluster import LoopCluster, get, put
from tests.support.network import Link
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("no_early_snapshots")  # a snapshot's temporary file may disappear during a copy

MOMENT = 0.3  # how long to wait for a leader that cannot come


class Grants:
    """Sees every poll and vote that a member grants, on the wire."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.seen: list[str] = []
        inner = Link.send

        def send(link: Link, frame: bytes) -> None:
            if frame[0] in (Tag.VOTE_RESPONSE, Tag.PRE_VOTE_RESPONSE):
                message = decode_message(frame)
                if isinstance(message, VoteResponse | PreVoteResponse) and message.granted:
                    self.seen.append(link.source)
            inner(link, frame)

        monkeypatch.setattr(Link, "send", send)


def copy(tmp_path: Path, name: str) -> None:
    shutil.copytree(tmp_path / name, tmp_path / f"copy-of-{name}")


def put_back(tmp_path: Path, name: str) -> None:
    shutil.rmtree(tmp_path / name)
    shutil.copytree(tmp_path / f"copy-of-{name}", tmp_path / name)


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if "older copy" in record.getMessage()]


@pytest.mark.long
@pytest.mark.parametrize("while_running", [False, True])
async def test_rolled_back_member_grants_no_vote_until_it_has_caught_up(
    while_running: bool, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    grants = Grants(monkeypatch)
    async with LoopCluster(3, tmp_path) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        await cluster.level()
        old = cluster.others(await cluster.elected())[0]
        if while_running:
            copy(tmp_path, old)
        else:
            await cluster.stop(old)
            copy(tmp_path, old)
            await cluster.start(old)
        for number in range(20):
            await put(client, "k", number)
        await cluster.level()
        await cluster.stop(old)
        put_back(tmp_path, old)

        grants.seen.clear()
        with caplog.at_level(logging.WARNING):
            await cluster.start(old)
            await wait_until(lambda: cluster.status(old).role == "follower")
        assert old not in grants.seen
        (warned, *_) = warnings(caplog)
        assert warned.startswith(f"{old}: the data in {tmp_path / old} is an older copy, or lacks what was there: ")
        assert ("has acknowledged index" if while_running else "knows of a later start of") in warned
        await cluster.level()
        assert cluster.machines[old].values == {"k": 19}

        await cluster.stop(await cluster.elected())
        await cluster.elected()  # two are left, and both are needed
        assert old in grants.seen or cluster.leader() == old
        assert await put(client, "k", 20) == 19


@pytest.mark.long
async def test_rolled_back_member_does_not_help_elect_a_leader(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    grants = Grants(monkeypatch)
    async with LoopCluster(3, tmp_path) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        await cluster.stop("c")
        copy(tmp_path, "c")
        await cluster.start("c")
        await put(client, "k", 1)
        await client.close()
        await cluster.stop()
        put_back(tmp_path, "c")
        grants.seen.clear()

        for name in ("b", "c", "c"):  # it knows after another start, too
            await cluster.stop(name)
            with pytest.raises(NoLeaderError):
                await cluster.new_server(name).open(MOMENT)
        await wait_until(lambda: cluster.status("c").role == "passive")
        with pytest.raises(NoLeaderError):
            await cluster.servers["b"].wait_for_leader(4 * cluster.config.election_timeout_ms / 1000)
        assert grants.seen == []
        assert len(warnings(caplog)) == 1

        await cluster.start("a")  # and two that forgot nothing elect
        await wait_until(lambda: cluster.status("c").role == "follower")
        await cluster.level()
        assert cluster.machines["c"].values == {"k": 1}


@pytest.mark.long
async def test_rolled_back_leader_rejoins_as_follower_and_catches_up(tmp_path: Path) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        old = await cluster.elected()
        copy(tmp_path, old)
        for number in range(20):
            await put(client, "k", number)
        await cluster.stop(old)
        put_back(tmp_path, old)
        await cluster.elected()
        await cluster.start(old)
        await wait_until(lambda: cluster.status(old).role == "follower")
        await cluster.level()
        assert cluster.machines[old].values == {"k": 19}
        assert await get(client, "k") == 19


@pytest.mark.long
async def test_second_process_with_same_member_id_is_refused_while_first_keeps_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("copycat.raft.server.connections.RECENT_CONNECTION_MS", 500)
    async with LoopCluster(3, tmp_path) as cluster:
        client = await cluster.client()
        await put(client, "k", 0)
        await cluster.level()
        copy(tmp_path, "c")
        machine, first, transport = cluster.machines["c"], cluster.servers["c"], cluster.transports["c"]
        elsewhere = [cluster.members["a"], cluster.members["b"], Member("c", "127.0.0.1", 6003)]
        twin = cluster.new_server("c", members=elsewhere, storage=cluster.storage("copy-of-c"))
        cluster.servers |= {"c": first, "twin": twin}
        cluster.transports |= {"c": transport, "twin": cluster.transports["c"]}
        with pytest.raises(NoLeaderError, match="another process is connected as c, with the same data or a copy of"):
            await twin.open(1.5)  # it knocks again and again, and the first is asked whether it lives
        assert twin.status().unreachable.keys() == {"a", "b"}
        assert first.status().leader
        for number in range(5):
            await put(client, "k", number)
        await cluster.stop("twin")
        await cluster.level()
        assert machine.values == {"k": 4}


@pytest.mark.long
async def test_start_without_peer_contact_is_counted_and_causes_no_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with LoopCluster(3, tmp_path) as cluster:
        await cluster.stop()
        for _ in range(3):
            with pytest.raises(NoLeaderError):
                await cluster.new_server("a").open(0.05)
            await cluster.stop("a")
        await cluster.start()
        assert cluster.servers["b"].identity.starts["a"].number == 5
        assert cluster.servers["a"].identity.starts["b"].number == 2
        await cluster.stop("b")
        await cluster.start("b")
        await wait_until(lambda: cluster.servers["a"].identity.starts["b"].number == 3)
        assert warnings(caplog) == []

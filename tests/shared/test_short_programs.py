"""Tests of the snapshots of a directory that only short programs use."""

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.io.storage.storage import Storage
from copycat.raft.server import server
from copycat.raft.server.snapshots import SnapshotTaker
from copycat.resource import StateMachine, command


class Tickets(StateMachine):
    sold: int = 0

    @command
    def sell(self) -> None:
        self.sold += 1


def snapshots(directory):
    return set(directory.glob("*.snapshot"))


async def fill(cc):
    await (await cc.create("pages", DistributedMap)).put("page", bytes(200_000))


@pytest.fixture
def _small_log(monkeypatch):
    monkeypatch.setattr(Storage, "log_until_snapshot", lambda *_: 100_000)
    monkeypatch.setattr(server, "FINAL_SNAPSHOT_SECONDS", 0)


@pytest.mark.usefixtures("_small_log")
async def test_close_finishes_a_due_snapshot_without_a_time_limit(tmp_path):
    async with copycat.open(tmp_path) as cc:
        await fill(cc)
    assert snapshots(tmp_path)


@pytest.mark.usefixtures("_small_log")
@pytest.mark.parametrize("shared", [False, True])
async def test_open_finishes_the_snapshot_that_the_previous_program_left_undone(tmp_path, monkeypatch, shared):
    with monkeypatch.context() as patch:
        patch.setattr(SnapshotTaker, "is_due", lambda *_: False)
        async with copycat.open(tmp_path) as cc:
            await fill(cc)
    assert not snapshots(tmp_path)
    async with copycat.open(tmp_path, shared=shared):
        assert snapshots(tmp_path)


@pytest.mark.parametrize("sells", [False, True])
async def test_close_rewrites_a_large_state_exactly_if_a_users_command_would_be_replayed(tmp_path, sells):
    async with copycat.open(tmp_path, resources=[Tickets]) as cc:
        tickets = await cc.create("tickets", Tickets)
        pages = await cc.create("pages", DistributedMap)
        for number in range(6):
            await pages.put(number, bytes(1_000_000))
        await cc.take_snapshot()
        before = snapshots(tmp_path)
        await (tickets.sell() if sells else pages.put("small", 1))
    assert (snapshots(tmp_path) != before) == sells

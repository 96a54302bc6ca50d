"""Tests that the wait for a level adds up across orderly restarts, and that a crash or a rollback resets it."""

import asyncio
import sys
from contextlib import asynccontextmanager, suppress

import pytest

import copycat
from copycat import StateMachine, blocking
from copycat.cli.status import format_feature_level_lines
from copycat.resource import command
from tests.support.loop_cluster import LoopCluster
from tests.support.virtual_time import virtual

LEVEL_AFTER = 20


class Till(StateMachine, name="test.till"):
    @command
    def ring(self) -> None: ...


class NextTill(Till, name="test.till", version=2, upgrades=1):
    pass


async def restart(cluster, name, machine=NextTill):
    await cluster.stop(name)
    await cluster.start(name, machine=machine)


@asynccontextmanager
async def waiting(seconds):
    """Three members that have all had version 2 for `seconds`."""
    async with LoopCluster(faulty=True, machine=Till, level_after=LEVEL_AFTER) as cluster:
        await asyncio.sleep(1)
        for name in "abc":
            await restart(cluster, name)
        await asyncio.sleep(seconds)
        yield cluster


def version(cluster):
    return max(cluster.status(name).levels.get("test.till", 1) for name in cluster.servers)


def waits(cluster):
    """Return the members' sums in whole seconds, and who has reset them."""
    return {
        (round(each.level_wait_ms / 1000), each.level_wait_reset_by) for each in map(cluster.status, cluster.servers)
    }


@virtual
async def test_version_begins_although_members_restart_more_often_than_it_waits():
    async with waiting(0) as cluster:
        for name in "abc":
            await asyncio.sleep(6)
            await restart(cluster, name)
        assert version(cluster) == 1
        await asyncio.sleep(6)
        assert version(cluster) == 2


@virtual
async def test_outage_pauses_the_wait():
    async with waiting(10) as cluster:
        await cluster.stop("a")
        await asyncio.sleep(30)
        await cluster.stop()
        await asyncio.sleep(30)
        await cluster.start(machine=NextTill)

        ((seconds, reset_by),) = waits(cluster)
        assert (10 <= seconds <= 11, reset_by, version(cluster)) == (True, "c", 1)


async def crash(cluster):
    cluster.servers["b"].driver.fail(OSError("the disk has failed"))
    await cluster.stop("b")


async def close_during_exception(cluster):
    try:
        raise RuntimeError
    except RuntimeError:
        await cluster.stop("b")


async def roll_back(cluster):
    await restart(cluster, "b", Till)
    await cluster.stop("b")


@pytest.mark.parametrize("end", [crash, close_during_exception, roll_back])
@virtual
async def test_crash_or_rollback_resets_the_wait_on_all_members_and_status_says_who(end):
    async with waiting(15) as cluster:
        await end(cluster)
        await cluster.start("b", machine=NextTill)
        await asyncio.sleep(10.2)

        assert (waits(cluster), version(cluster)) == ({(10, "b")}, 1)
        assert format_feature_level_lines({name: cluster.status(name).as_dict() for name in "abc"}) == [
            "level 1 of test.till, and 2 is possible: it has waited 10 of 20 s (level-after), since b joined, or "
            "started with other code or after a crash"
        ]


@pytest.mark.parametrize("name", "ab")
@virtual
async def test_status_names_the_member_whose_orderly_restart_has_changed_the_common_levels(name):
    async with waiting(15) as cluster:
        await cluster.stop(name)
        await cluster.start(name, machine=NextTill, level_max=34)
        await asyncio.sleep(5)

        assert waits(cluster) == {(5, name)}


@virtual
async def test_member_that_was_stopped_during_a_crash_learns_of_it():
    async with waiting(15) as cluster:
        await cluster.stop("a")
        await crash(cluster)
        await cluster.start("b", machine=NextTill)
        await restart(cluster, "b")
        await cluster.start("a", machine=NextTill)
        await asyncio.sleep(1)

        assert waits(cluster) == {(1, "b")}


@virtual
async def test_removal_of_the_last_old_member_starts_the_wait():
    async with LoopCluster(faulty=True, machine=Till, level_after=LEVEL_AFTER) as cluster:
        await asyncio.sleep(1)
        for name in "ab":
            await restart(cluster, name)
        await asyncio.sleep(2 * LEVEL_AFTER)
        await cluster.servers["c"].leave()
        await cluster.stop("c")
        await asyncio.sleep(LEVEL_AFTER - 2)
        assert (version(cluster), {reset_by for _, reset_by in waits(cluster)}) == (1, {""})
        await asyncio.sleep(4)
        assert version(cluster) == 2


@virtual
async def test_member_that_has_left_does_not_halt_for_a_level_that_its_removal_allows():
    async with LoopCluster(faulty=True, machine=Till, level_after=0) as cluster:
        await asyncio.sleep(1)
        for name in "ab":
            await restart(cluster, name)
        await asyncio.sleep(2)
        await cluster.servers["c"].links.own_membership.leave(30)
        await asyncio.sleep(5)
        assert version(cluster) == 2
        assert not any(cluster.fatal.values())


ENDS = [(None, False), (SystemExit(0), False), (KeyboardInterrupt(), False), (SystemExit(1), True), (OSError(), True)]


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize(("error", "is_crash"), ENDS, ids=repr)
def test_member_learns_how_a_with_block_has_ended(tmp_path, shared, error, is_crash):
    with suppress(BaseException), blocking.open(tmp_path, shared=shared) as cc:
        server = cc._awaited.server
        if error is not None:
            raise error
    assert server._has_program_failed is is_crash


def test_close_after_an_unhandled_exception_counts_as_a_crash(tmp_path, monkeypatch):
    with blocking.open(tmp_path) as cc:
        server = cc._awaited.server
        monkeypatch.setattr(sys, "last_value", RuntimeError(), raising=False)
    assert server._has_program_failed


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("way", ["open_all", "supervisor"])
async def test_member_that_another_task_runs_learns_of_the_exception(tmp_path, way, fails):
    opener = copycat.open_all(cc := copycat.open(tmp_path)) if way == "open_all" else copycat.Supervisor(tmp_path)
    with suppress(RuntimeError):
        async with opener:
            server = (cc if way == "open_all" else await opener.opened(None)).server
            if fails:
                raise RuntimeError
    assert server._has_program_failed is fails

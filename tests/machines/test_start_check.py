"""When an edited class is refused, and when it only causes a warning, on real directories."""

import asyncio
import shutil

import pytest

import copycat
from copycat.errors import SnapshotError
from copycat.raft.machine.failures import EditedClassError
from tests.machines.edit_grid import EDITS
from tests.machines.members import Members
from tests.machines.test_edits import program, work

HARMFUL = EDITS["member inserted"].changes


async def buy(cc, release):
    await (await cc.create("shop", release.Shop)).buy(*release.arguments())


async def run(directory, release, **options):
    async with copycat.open(directory, resources=[release.Shop], **options) as cc:
        await buy(cc, release)


@pytest.mark.parametrize("name", ["stopped", "killed"])
async def test_override_is_needed_once(tmp_path, monkeypatch, caplog, name):
    old, new = program(), program(HARMFUL)
    async with copycat.open(tmp_path / "stopped", resources=[old.Shop]) as cc:
        await buy(cc, old)
        shutil.copytree(tmp_path / "stopped", tmp_path / "killed")
    for _ in range(2):
        with pytest.raises(EditedClassError, match=r"PAID = 2.*COPYCAT_ACCEPT_EDITS=1"):
            await run(tmp_path / name, program(HARMFUL))

    caplog.clear()
    monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")
    await run(tmp_path / name, new)
    assert "PAID = 2" in caplog.text
    monkeypatch.delenv("COPYCAT_ACCEPT_EDITS")
    await run(tmp_path / name, new)


async def test_deleted_resource_causes_no_refusal(tmp_path):
    await run(tmp_path, old := program())
    async with copycat.open(tmp_path, resources=[old.Shop]) as cc:
        await cc.delete("shop")

    await run(tmp_path, program(HARMFUL))


async def test_workers_that_start_together_are_all_refused(tmp_path):
    await run(tmp_path, program(), shared=True)
    new = program(HARMFUL)

    errors = await asyncio.gather(*(run(tmp_path, new, shared=True) for _ in range(3)), return_exceptions=True)

    assert [type(each) for each in errors] == [EditedClassError] * 3


async def test_client_is_refused_while_the_old_worker_goes_on(tmp_path, monkeypatch):
    async with copycat.open(tmp_path, resources=[(old := program()).Shop], shared=True) as cc:
        await buy(cc, old)
        with pytest.raises(EditedClassError, match="COPYCAT_ACCEPT_EDITS"):
            await run(tmp_path, program(HARMFUL), shared=True)
        await run(tmp_path, program(EDITS["field added"].changes), shared=True)
        monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")
        await run(tmp_path, program(HARMFUL), shared=True)


async def test_takeover_only_warns(tmp_path, caplog):
    old, new = program(), program(HARMFUL)
    async with (
        copycat.open(tmp_path, resources=[old.Shop], shared=True) as first,
        copycat.open(tmp_path, resources=[new.Shop], shared=True) as second,
    ):
        await buy(first, old)
        await first.close()
        await buy(second, new)

    assert "PAID = 2" in caplog.text


def test_going_back_after_a_declared_drop():
    edit = EDITS["field replaced"]
    cluster = Members((old := program()).Shop)
    work(cluster, old)

    cluster.restart(0, program(edit.changes, edit.remedy).Shop, snapshots=True)
    cluster.restart(0, old.Shop, snapshots=True)


def test_new_version_cannot_lose_a_stored_attribute():
    cluster = Members((old := program()).Shop)
    work(cluster, old)
    new = program({"paid": "income", "(StateMachine)": "(StateMachine, version=2, upgrades=1)"})

    with pytest.raises(SnapshotError, match="paid"):
        cluster.restart(0, new.Shop, snapshots=True)

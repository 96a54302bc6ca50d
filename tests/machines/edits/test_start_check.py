"""When an edited class is refused, and when it only causes a warning, on real directories."""

import asyncio
import re
import shutil
import sys
from contextlib import AsyncExitStack

import pytest

import copycat
from copycat.errors import CopycatError, SnapshotError
from copycat.io.exact.edit_finder import EditFinder
from copycat.io.transport.local import LocalTransport
from copycat.raft.machine.failures import EditedClassError
from copycat.resource.checks import edited_code
from tests.machines.edits import edit_grid, edit_histories
from tests.machines.edits.edit_grid import EDITS
from tests.machines.edits.hall import hall
from tests.machines.edits.support import HARMFUL, assert_intact, buy, program, run, work
from tests.machines.members import Members
from tests.support import forked


@pytest.mark.slow
@pytest.mark.parametrize("name", ["stopped", "killed"])
@pytest.mark.usefixtures("no_early_snapshots")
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


@pytest.mark.slow
async def test_deleted_resource_causes_no_refusal(tmp_path):
    await run(tmp_path, old := program())
    async with copycat.open(tmp_path, resources=[old.Shop]) as cc:
        await cc.delete("shop")

    await run(tmp_path, program(HARMFUL))


@pytest.mark.slow
async def test_workers_that_start_together_are_all_refused(tmp_path):
    await run(tmp_path, program(), shared=True)
    new = program(HARMFUL)

    errors = await asyncio.gather(*(run(tmp_path, new, shared=True) for _ in range(3)), return_exceptions=True)

    assert [type(each) for each in errors] == [EditedClassError] * 3


@pytest.mark.slow
async def test_client_is_refused_while_the_old_worker_goes_on(tmp_path, monkeypatch):
    async with copycat.open(tmp_path, resources=[(old := program()).Shop], shared=True) as cc:
        await buy(cc, old)
        with pytest.raises(EditedClassError, match="COPYCAT_ACCEPT_EDITS"):
            await run(tmp_path, program(HARMFUL), shared=True)
        await run(tmp_path, program(EDITS["field added"].changes), shared=True)
        monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")
        await run(tmp_path, program(HARMFUL), shared=True)


@pytest.mark.long
async def test_worker_of_a_larger_cluster_is_refused_while_another_worker_serves(tmp_path):
    registry = LocalTransport().registry
    old = program()

    def worker(name, release):
        options = {"id": name, "members": "a=127.0.0.1:1,b=127.0.0.1:2", "transport": LocalTransport(registry)}
        return copycat.open(tmp_path / name, resources=[release.Shop], shared=True, **options)

    async with AsyncExitStack() as stack:
        cc, _ = await asyncio.gather(*(stack.enter_async_context(worker(name, old)) for name in "ab"))
        await buy(cc, old)
        with pytest.raises(EditedClassError, match="PAID = 2"):
            await worker("a", program(HARMFUL))


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("name", ["attribute renamed", "attribute removed"])
async def test_override_drops_an_attribute_that_the_snapshot_holds(tmp_path, monkeypatch, caplog, name):
    await run(tmp_path, program())
    with pytest.raises(CopycatError, match="COPYCAT_ACCEPT_EDITS=1"):
        await run(tmp_path, new := program(EDITS[name].changes))

    monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")
    await run(tmp_path, new)
    assert "drops its stored attribute 'paid'" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "spelling"),
    [
        *((name, "typed") for name in ("timer renamed", "timer parameter required", "field required", "field to list")),
        *((name, "typed") for name in ("member removed, used", "attribute removed", "attribute to dict")),
        *((name, "typed") for name in ("parameters reordered", "parameter required", "parameter removed")),
        *((name, "typed") for name in ("command renamed", "machine renamed", "field to str", "parameter to str")),
        ("field renamed", "bare"),
    ],
)
async def test_open_is_refused_for_data_that_another_process_serves(tmp_path, name, spelling):
    old = program({"2000": "2_000_000"}, spelling=spelling)
    new = program(EDITS[name].changes, spelling=spelling)
    async with copycat.open(tmp_path, resources=[old.Shop], shared=True) as cc:
        await buy(cc, old)
        await (await cc.get("shop", old.Shop)).later()

        with pytest.raises(EditedClassError, match=EDITS[name].advice):
            await run(tmp_path, new, shared=True)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["timer renamed", "member removed, unused"])
async def test_open_accepts_an_edit_of_what_the_serving_process_lacks(tmp_path, name):
    async with copycat.open(tmp_path, resources=[(old := program()).Shop], shared=True) as cc:
        await buy(cc, old)
        await run(tmp_path, program(EDITS[name].changes), shared=True)


@pytest.mark.long
@pytest.mark.parametrize("name", ["command renamed", "parameter required"])
async def test_open_only_warns_of_a_command_that_the_log_does_not_call(tmp_path, name, caplog):
    await run(tmp_path, old := program(), shared=True)
    async with copycat.open(tmp_path, resources=[old.Shop], shared=True):
        await (await copycat.open(tmp_path, resources=[program(EDITS[name].changes).Shop], shared=True)).close()

    assert re.search(f"still makes such calls.*{EDITS[name].advice}", caplog.text)


@pytest.mark.long
async def test_open_only_warns_of_a_class_that_the_process_lacks(tmp_path, caplog):
    old, twin = program(), program(EDITS["machine renamed"].changes)
    async with copycat.open(tmp_path, resources=[old.Shop, twin.Shop], shared=True) as cc:
        await buy(cc, old)
        for other in (twin.Shop, hall(int)):
            await (await copycat.open(tmp_path, resources=[other], shared=True)).close()

    assert "there is a resource of type 'Shop'" in caplog.text


@pytest.mark.long
async def test_refused_start_does_not_claim_to_have_dropped_data(tmp_path, caplog):
    await run(tmp_path, program())
    with pytest.raises(EditedClassError):
        await run(tmp_path, program(EDITS["field renamed"].changes))

    assert "dropped" not in caplog.text


@pytest.mark.slow
async def test_process_with_more_classes_is_checked_before_it_takes_over(tmp_path):
    async with copycat.open(tmp_path, resources=[(old := program()).Shop], shared=True) as cc:
        await buy(cc, old)
        with pytest.raises(EditedClassError, match="PAID = 2"):
            await copycat.open(tmp_path, resources=[program(HARMFUL).Shop, hall(int)], shared=True)
        assert cc.holds

        async with copycat.open(tmp_path, resources=[old.Shop, hall(int)], shared=True) as successor:
            assert (successor.holds, successor.state.name) == (True, "CONNECTED")
            await buy(successor, old)


@pytest.mark.parametrize("snapshots", [False, True])
def test_class_that_is_merely_in_the_module_only_warns(snapshots, caplog):
    settings = {"#classes": "DECORATOR\nclass Settings:\n    host: str = ''"}
    cluster = Members((old := program(settings, spelling="bare")).Shop)
    work(cluster, old)

    cluster.restart(0, program(settings, {"host": "url"}, spelling="bare").Shop, snapshots=snapshots)

    assert "if there is such data: Settings has lost the field 'host'" in caplog.text


def test_class_that_only_a_replayed_call_holds_is_protected():
    copying = {"append(order)": "append(order.cents)"}
    cluster = Members((old := program(copying, spelling="bare")).Shop)
    cluster.call(old.Shop.buy(*old.arguments()))

    with pytest.raises(EditedClassError, match="lost the field 'cents'"):
        cluster.restart(0, program(copying, {"cents": "amount"}, spelling="bare").Shop)


@pytest.mark.slow
@pytest.mark.parametrize("in_transaction", [False, True])
@pytest.mark.usefixtures("no_early_snapshots")
async def test_moved_parameter_of_a_single_member_is_refused_only_for_a_replay(
    tmp_path, in_transaction, monkeypatch, caplog
):
    old, new = program(), program(EDITS["parameters reordered"].changes)

    async def sell(transaction):
        transaction.submit(shop, old.Shop.buy(*old.arguments()))

    async with copycat.open(tmp_path / "stopped", resources=[old.Shop]) as cc:
        shop = await cc.create("shop", old.Shop)
        await (cc.transaction(sell) if in_transaction else buy(cc, old))
        shutil.copytree(tmp_path / "stopped", tmp_path / "killed")

    await run(tmp_path / "stopped", new)
    assert "keep the order" not in caplog.text  # following that advice would be another reordering
    with pytest.raises(EditedClassError, match="keep the order"):
        await run(tmp_path / "killed", new)
    monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")
    monkeypatch.setenv("COPYCAT_REPEAT_EDITED", "1")
    await run(tmp_path / "killed", new)
    assert "keep the order" in caplog.text


@pytest.mark.slow
@pytest.mark.usefixtures("no_early_snapshots")
async def test_harmless_edit_replays_the_log_once(tmp_path):
    counting = {"#classes": "calls = []", "self.finish()": "calls.append(1)"}
    async with copycat.open(tmp_path / "stopped", resources=[(old := program(counting)).Shop]) as cc:
        await buy(cc, old)
        shutil.copytree(tmp_path / "stopped", tmp_path / "killed")

    await run(tmp_path / "killed", new := program(counting, EDITS["field added"].changes))

    assert len(new.calls) == 2


def test_going_back_drops_a_new_attribute_that_is_still_blank():
    cluster = Members((new := program(EDITS["attribute added in init"].changes)).Shop)
    work(cluster, new)

    cluster.restart(0, program().Shop, snapshots=True)

    assert_intact(cluster, 2)


def test_failure_of_the_comparison_neither_halts_nor_fails_a_command(monkeypatch, caplog):
    cluster = Members(*[(old := program()).Shop] * 2)
    monkeypatch.setattr(EditFinder, "compare_data", lambda *_: 1 / 0)

    cluster.restart(1, program(EDITS["field added"].changes).Shop)
    work(cluster, old)

    assert_intact(cluster, 2)
    assert "cannot be compared with its stored schema" in caplog.text


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_history_of_allowed_edits_keeps_the_data(seed):
    assert edit_histories.run(seed)["rollbacks"]


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.nightly
def test_sample_of_the_grid_has_no_silent_case(tmp_path):
    sample = "^(field renamed|member inserted|attribute default|body edited)/bare/dataclass"
    for action, pattern in ("write", "/bare/dataclass"), ("judge", sample):
        done = forked.run(
            [sys.executable, edit_grid.__file__, action, str(tmp_path), pattern], capture_output=True, text=True
        )
        assert done.returncode == 0, done.stdout + done.stderr

    assert done.stdout.splitlines()[-1].startswith("20 ")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["stopped", "killed"])
@pytest.mark.usefixtures("no_early_snapshots")
async def test_refused_start_claims_no_loss_and_says_how_long_the_override_is_needed(tmp_path, caplog, name):
    async with copycat.open(tmp_path / "stopped", resources=[(old := program()).Shop]) as cc:
        await buy(cc, old)
        shutil.copytree(tmp_path / "stopped", tmp_path / "killed")

    with pytest.raises(EditedClassError, match="=1 until the member has taken a snapshot"):
        await run(tmp_path / name, program(EDITS["field renamed"].changes))

    assert "A renamed field needs __renamed__" in caplog.text
    assert "drops" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("installs_snapshot", [False, True])
def test_old_member_suggests_no_rename_for_a_new_field(caplog, installs_snapshot):
    old, new = program(), program(EDITS["field added"].changes)
    cluster = Members(new.Shop, old.Shop)
    if installs_snapshot:
        cluster.members.pop()
    work(cluster, new)
    if installs_snapshot:
        cluster.members[0].snapshot()
        cluster.members[0].start(old.Shop)

    assert "If a newer release has added the field" in caplog.text
    assert "__renamed__" not in caplog.text


@pytest.mark.slow
def test_rollback_of_a_new_field_names_the_newer_release_before_the_removal(caplog):
    cluster = Members((new := program(EDITS["field added"].changes)).Shop)
    work(cluster, new)
    cluster.restart(0, program().Shop, snapshots=True)

    assert "if a newer release has added it, start that release" in caplog.text
    assert "for a rename" not in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{}, EDITS["field added"].changes], ids=["same", "edited"])
async def test_close_warns_if_the_serving_process_has_another_release(tmp_path, caplog, changes):
    async with copycat.open(tmp_path, resources=[program().Shop], shared=True):
        await run(tmp_path, program(changes), shared=True)

    assert ("with another release of" in caplog.text) == bool(changes)


@pytest.mark.slow
async def test_no_warning_of_an_earlier_release_that_stops_soon(tmp_path, caplog):
    async with (
        copycat.open(tmp_path, resources=[program().Shop], shared=True) as earlier,
        copycat.open(tmp_path, resources=[program(EDITS["field added"].changes).Shop], shared=True) as later,
    ):
        await earlier.close()
        await later.exists("shop")

    assert "with another release of" not in caplog.text


@pytest.mark.slow
async def test_waiting_worker_digests_its_code_before_a_deployment_can_replace_the_files(tmp_path, monkeypatch):
    digested = set()
    digests = edited_code._digests
    monkeypatch.setattr(edited_code, "_digests", lambda cls, *rest: digested.add(cls) or digests(cls, *rest))
    async with copycat.open(tmp_path, resources=[program().Shop], shared=True):
        digested.clear()
        cls = program().Shop
        async with copycat.open(tmp_path, resources=[cls], shared=True) as worker:
            assert not worker.holds
            assert digested == {cls}

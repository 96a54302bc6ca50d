"""Follows "Write a new version" in `change-a-state-machine.md`, with the classes of that page."""

import ast
import asyncio
import re

import pytest

import copycat
from copycat import blocking
from copycat.cli.main import main
from copycat.errors import (
    ApplicationError,
    NotYetSupportedError,
    ResourceTypeError,
    UnknownResourceTypeError,
    UsageError,
)
from copycat.testing.simulator.releases import Release
from copycat.util.class_edits import ROLLBACK_ADVICE
from copycat.util.clock import SystemClock
from tests.machines.edits.loading import load
from tests.machines.edits.releases import IMPORTS, deploy, edited, simulate_releases, wait_for_version
from tests.releases.clocks import set_clock
from tests.support.manual import EXAMPLES_TEXT, PAGES, blocks
from tests.support.repository import ROOT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

PAGE = ROOT / "docs" / "how-to" / "change-a-state-machine.md"
VERSION_1 = """
class Bank(StateMachine):
    balance: int = 0

    @command
    def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance
"""
(VERSION_2,) = (each for each in blocks(PAGE) if each.startswith("class Bank"))
FEE_OF_VERSION_3 = {
    "version=2": "version=3",
    "    limit: int  #": "    fee: int\n    limit: int  #",
    "self.limit = 100\n": "self.limit = 100\n        if version == 3:\n            self.fee = 1\n",
    "self.balance +=": "if self.executor.version >= 3:\n            amount -= self.fee\n        self.balance +=",
}
NEW_PARAMETER = {"amount: int)": 'amount: int, reason: str = "")'}


SOURCES = [IMPORTS + each for each in (VERSION_1, VERSION_2, edited(VERSION_2, FEE_OF_VERSION_3))]


def bank_class(version, changes=None):
    return load(edited(SOURCES[version - 1], changes or {})).Bank


@pytest.mark.long
def test_guides_bank_keeps_its_data_from_version_1_to_3_and_without_the_old_code():
    first, second, third = map(bank_class, (1, 2, 3))
    cleaned = bank_class(3, {"self.executor.version >= 2 and ": "", "if self.executor.version >= 3:\n            ": ""})

    async def scenario(cluster):
        client = await cluster.client()
        assert await (await client.create("bank", first)).deposit(500) == 500

        await deploy(cluster, second)
        bank = await client.create("bank", second)
        assert await bank.deposit(500) == 1000
        with pytest.raises(NotYetSupportedError, match="If the call is new: start every member"):
            await bank.set_limit(5000)
        await wait_for_version(cluster, 2)
        with pytest.raises(ApplicationError, match="at most 100 "):
            await bank.deposit(500)
        await bank.set_limit(5000)

        await deploy(cluster, third)
        assert await bank.deposit(1000) == 2000
        await wait_for_version(cluster, 3)
        assert await bank.deposit(5000) == 6999

        await deploy(cluster, cleaned, gracefully=True)
        assert await bank.deposit(2) == 7000
        assert await (await client.create("new", cleaned)).deposit(100) == 99

    simulate_releases(scenario, first)


@pytest.mark.parametrize("version", [2, 3])
def test_guides_unit_test_passes(version):
    (block,) = [each for each in blocks(PAGE) if "StateMachineHarness" in each]
    assert load(SOURCES[version - 1] + block).bank.machine.balance == 500


def test_every_upgrade_in_the_manual_and_the_examples_looks_at_its_version():
    sources = [*EXAMPLES_TEXT.values(), *(each for page in PAGES for each in blocks(page))]
    nodes = [node for each in sources if "def upgrade" in each for node in ast.walk(ast.parse(each))]
    hooks = [node for node in nodes if isinstance(node, ast.FunctionDef) and node.name == "upgrade"]

    assert hooks
    for hook in hooks:
        steps = hook.body[1:] if ast.get_docstring(hook) else hook.body
        assert all(ast.unparse(step).startswith("if version == ") for step in steps)


# -- a class that is new to a cluster ----------------------------------------------------------------------------------


@pytest.mark.parametrize("members", [1, 3])
def test_first_resource_of_a_new_class_has_its_latest_version(members):
    third = bank_class(3)

    async def scenario(cluster):
        client = await cluster.client()
        deployment = asyncio.create_task(deploy(cluster, third))
        while True:
            try:
                bank = await client.create("bank", third)
                break
            except UnknownResourceTypeError:
                await asyncio.sleep(0.03)
        assert await bank.deposit(10) == 9
        await deployment

    simulate_releases(scenario, members=members)


@pytest.mark.parametrize("version", [1, 2])
def test_new_class_starts_at_the_version_that_all_members_support(version):
    async def scenario(cluster):
        await deploy(cluster, bank_class(3), names="ab")
        assert cluster.releases.in_force("Bank") == [1] * 3
        await deploy(cluster, bank_class(version), names="c")
        assert cluster.releases.in_force("Bank") == [version] * 3
        await deploy(cluster, bank_class(3), names="c")
        assert cluster.releases.in_force("Bank") == [version] * 3

    simulate_releases(scenario)


def test_new_class_raises_no_other_level_and_can_be_taken_back():
    first = bank_class(1)

    async def scenario(cluster):
        await deploy(cluster, bank_class(2), bank_class(2, {"upgrades=1": "upgrades=1, name='Till'"}))
        assert [cluster.releases.in_force(name) for name in ("Till", "Bank", "copycat")] == [[2], [1], [34]]
        await deploy(cluster, first)
        assert await (await (await cluster.client()).create("bank", first)).deposit(500) == 500

    simulate_releases(scenario, first, members=1, releases={"a": Release.of(first, level_max=34)})


def test_unlisted_class_that_has_a_resource_is_not_new():
    async def scenario(cluster):
        await (await cluster.client()).create("bank", bank_class(1))
        await deploy(cluster, bank_class(2))
        machines = cluster.nodes["a"].server.driver.executor.machines
        machines.set_recorded_capabilities([])  # as after a member without the class has connected
        await cluster.until(lambda: ("Bank", 1) in machines.recorded_capabilities, 5, "the type")
        assert cluster.releases.in_force("Bank") == [1]

    simulate_releases(scenario, bank_class(1), members=1)


# -- going back --------------------------------------------------------------------------------------------------------


@pytest.mark.nightly_after(2)
@pytest.mark.usefixtures("no_early_snapshots")
@pytest.mark.parametrize(("members", "mistake"), [(3, "call"), (1, "kill"), (3, "kill"), (1, None), (3, None)])
def test_return_to_release_1_after_calls_with_a_new_parameter(members, mistake, caplog):
    first, second = bank_class(1), bank_class(2, NEW_PARAMETER)

    async def scenario(cluster):
        client = await cluster.client()
        old = await client.create("bank", first)
        await deploy(cluster, second)
        new = await client.create("bank", second)
        balance = await new.deposit(500)
        if mistake:
            caplog.clear()
            await deploy(cluster, first, names="a", gracefully=mistake == "call")
            if mistake == "call":
                balance = await new.deposit(500)
                await asyncio.sleep(1)
            assert cluster.problems
            assert all(ROLLBACK_ADVICE in each for each in cluster.problems)
            assert "SIGKILL" not in caplog.text
            cluster.problems.clear()
            await deploy(cluster, second, names="a")
        for name in cluster.nodes:
            await deploy(cluster, first, names=name, gracefully=True)
            balance += 500
            assert await old.deposit(500) == balance
        await cluster.level()
        assert cluster.releases.in_force("Bank") == [1] * members

    simulate_releases(scenario, first, members=members)


# -- messages ----------------------------------------------------------------------------------------------------------

WITHOUT_UPGRADES = {", upgrades=1": ""}


@pytest.mark.parametrize(
    ("stored", "started", "advice"),
    [
        ((1,), (2, WITHOUT_UPGRADES), "version=2 and no upgrades=.*: write upgrades=1"),
        ((2,), (2, WITHOUT_UPGRADES), "version=2 and no upgrades=.*: write upgrades=1"),
        ((2,), (3, {"upgrades=1": "upgrades=2"}), "version=3 and upgrades=2.*: write upgrades=1"),
        ((2, WITHOUT_UPGRADES), (3,), "write upgrades=2"),
        ((2, WITHOUT_UPGRADES), (2,), "remove upgrades="),
        ((2, WITHOUT_UPGRADES), (1,), "start a release that has version 2"),
    ],
)
async def test_wrong_upgrades_is_named_to_clients_workers_and_members(tmp_path, stored, started, advice):
    right, wrong = bank_class(*stored), bank_class(*started)
    async with copycat.open(tmp_path, shared=True, resources=[right]) as cc:
        await cc.create("bank", right)
        for opening in (cc.create, cc.get):
            with pytest.raises(ResourceTypeError, match=advice):
                await opening("bank", wrong)
        with pytest.raises(UnknownResourceTypeError, match="upgrades=1" if wrong.type_version > 1 else "version 1"):
            await cc.create("another", wrong)
        with pytest.raises(UsageError, match=advice):
            await copycat.open(tmp_path, shared=True, resources=[wrong])
    with pytest.raises(UnknownResourceTypeError, match=advice):
        await copycat.open(tmp_path, resources=[wrong])


async def test_caller_of_a_retired_command_is_told_to_change(tmp_path):
    second = bank_class(2, {"@command\n": "@command(until=2)\n"})
    async with copycat.open(tmp_path, resources=[second]) as cc:
        for cls in (bank_class(1), second):
            with pytest.raises(NotYetSupportedError, match=r"deposit.* retired this call .* update this program"):
                await (await cc.create("bank", cls)).deposit(5)


@pytest.mark.parametrize("end", ["level_after", "close", "reload"])
async def test_process_that_holds_back_a_version_is_named_unless_it_stops_in_time(tmp_path, caplog, monkeypatch, end):
    level_after = 0.01 if end == "level_after" else 600
    async with (
        copycat.open(tmp_path, shared=True, resources=[bank_class(1)]) as old,
        copycat.open(tmp_path, shared=True, resources=[bank_class(2)], level_after=level_after) as new,
    ):
        if end == "level_after":
            await wait_until(lambda: "holds that version back" in caplog.text)
        elif end == "reload":
            await old.close()
            await new.paths()
            # Both Copycats have the name of this process.
            monkeypatch.setattr("copycat.shared.holder.ReplicaHost.lock_owner_name", "pid 2 (the new worker)")

    assert len(re.findall(r"pid \d+ .* without version 2 of Bank", caplog.text)) == (end != "reload")


def test_backup_leaves_a_pending_version_to_the_program(tmp_path, monkeypatch):
    data = tmp_path / "data"
    with blocking.open(data, shared=True, resources=[bank_class(1)]) as cc:
        cc.create("bank", bank_class(1)).deposit(5)
    blocking.open(data, shared=True, resources=[bank_class(2)], level_after=86400).close()
    set_clock(monkeypatch, SystemClock().wall_ms() + 3_600_000)
    monkeypatch.setattr("copycat.cli.shared_directory.import_resource_classes", lambda _names: [bank_class(2)])

    assert main(["backup", str(data), str(tmp_path / "backup"), "--resources", "bank:Bank"]) == 0

    with blocking.open(data, shared=True, resources=[bank_class(1)]) as cc:
        assert cc.get("bank", bank_class(1)).deposit(1) == 6

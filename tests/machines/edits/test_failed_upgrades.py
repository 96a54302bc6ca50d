"""An `upgrade` that raises on real data: `copycat replay` finds it, or else the members report it."""

import asyncio
import json
import sys

import pytest

import copycat
from copycat.cli.main import main
from copycat.io.storage.storage import Storage
from copycat.io.transport.local import LocalTransport
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.raft.server.server import RaftServer
from tests.deploy.drill import Runbook
from tests.machines.edits.headings import UPGRADE_HEADING
from tests.machines.edits.loading import load
from tests.machines.edits.releases import IMPORTS, deploy, edited, simulate_releases, wait_for_version
from tests.machines.edits.support import problems
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

FIRST = f"""{IMPORTS}
class Bank(StateMachine):
    owners: list[str] = []

    @command
    def add(self, owner: str) -> None:
        self.owners.append(owner)
"""
BROKEN = f"""{edited(FIRST, {"(StateMachine)": "(StateMachine, version=2, upgrades=1)"})}
    surnames: dict[str, str]

    @query(since=2)
    def show(self) -> list[str]:
        return [*self.surnames.values()]

    def upgrade(self, version):
        if version == 2:
            self.surnames = {{}}
            for owner in self.owners:
                self.surnames[owner] = owner.split()[1]
"""
CORRECT = edited(BROKEN, {"[1]": "[-1]"})
FURTHER = f"""{edited(BROKEN, {"version=2": "version=3"})}
        if version == 3:
            for owner in self.owners:
                self.surnames.setdefault(owner, owner.split()[-1])
"""
FAILURE = "Bank.upgrade(2) of 'bank' raised IndexError: list index out of range"


async def fill(cc, path="bank"):
    bank = await cc.create(path, load(FIRST).Bank)
    for owner in ("Ann Lee", "Bob", "Eve Ray"):
        await bank.add(owner)


async def run_command(source, *arguments, option="--resources"):
    return await asyncio.to_thread(main, [*map(str, arguments), option, f"{load(source).__name__}:Bank"])


async def reported_failure(cc):
    async with asyncio.timeout(60):
        while True:
            health = await cc.health()
            if found := [each.text for each in health.problems if each.name == UPGRADE_HEADING]:
                assert health.ready
                return found[0]
            await asyncio.sleep(0.1)


@pytest.fixture
async def stored(tmp_path, no_early_snapshots):
    """A folder with a directory and a backup of version 1."""
    async with copycat.open(tmp_path / "data", resources=[load(FIRST).Bank]) as cc:
        await fill(cc)
        await cc.backup(tmp_path / "backup")
    return tmp_path


@pytest.mark.parametrize("place", ["data", "backup"])
@pytest.mark.parametrize(
    ("source", "status", "said"),
    [
        pytest.param(CORRECT, 0, "resources upgraded: 1", id="correct"),
        pytest.param(BROKEN, 1, FAILURE, id="raises"),
        pytest.param(FURTHER, 1, FAILURE, id="first of two raises"),
        pytest.param(edited(FURTHER, {"[-1]": "[2]"}), 1, FAILURE, id="both raise"),
        pytest.param(edited(FURTHER, {"[-1]": "[2]", "[1]": "[0]"}), 1, "upgrade(3) of 'bank'", id="second raises"),
        pytest.param(edited(BROKEN, {"owner.split()[1]": "__import__(owner)"}), 1, "Bank.upgrade of", id="halts"),
        pytest.param(edited(BROKEN, {"owner.split()[1]": "map(str, owner)"}), 1, "cannot be stored", id="unstorable"),
    ],
)
async def test_replay_runs_pending_upgrades_and_changes_no_file(stored, capsys, place, source, status, said):
    before = {each: each.read_bytes() for each in stored.rglob("*") if each.is_file()}

    assert await run_command(source, "replay", stored / place) == status

    assert said in "".join(capsys.readouterr())
    assert {each: each.read_bytes() for each in stored.rglob("*") if each.is_file()} == before


@pytest.mark.long
@pytest.mark.parametrize(("source", "status"), [(CORRECT, 0), (BROKEN, 1)], ids=["correct", "raises"])
def test_replay_compares_with_the_old_release_before_it_upgrades(stored, capsys, monkeypatch, source, status):
    (stored / "owners.py").write_text(FIRST)
    monkeypatch.setitem(sys.modules, "owners", load(source))

    assert main(["replay", f"{stored}/data", "--resources", "owners:Bank", "--old", str(stored), "--json"]) == status

    difference = json.loads(capsys.readouterr().out)["difference"]
    assert difference.endswith(FAILURE) if status else difference is None


@pytest.mark.parametrize(
    ("changes", "advice"),
    [
        ({"upgrades=1": "upgrades=2", "version == 3": "not self.surnames"}, "write upgrades=1"),
        ({"owners: list[str] = []": ""}, "the attributes that they use$"),
    ],
)
async def test_upgrade_that_fails_on_an_empty_resource_names_the_likely_cause(tmp_path, changes, advice):
    with pytest.raises(AttributeError, match=advice):
        await copycat.open(tmp_path, resources=[load(edited(FURTHER, changes)).Bank])


async def test_restore_succeeds_although_a_pending_upgrade_raises(stored):
    assert await run_command(BROKEN, "restore", stored / "backup", "--check") == 0
    assert await run_command(BROKEN, "restore", stored / "backup", "--data", stored / "restored") == 0


@pytest.mark.long
async def test_both_remedies_of_the_runbook_lead_to_correct_data(stored, capsys):
    runbook = Runbook(UPGRADE_HEADING)

    async def surnames(place, source):
        cls = load(source).Bank
        async with copycat.open(stored / place, resources=[cls], level_after=0) as cc:
            return await (await cc.create("bank", cls)).show()

    broken = load(BROKEN).Bank
    async with copycat.open(stored / "data", resources=[broken], level_after=0) as cc:
        assert FAILURE in await reported_failure(cc)
        assert await (await cc.create("bank", broken)).show() == ["Lee"]
        for source, verdict in ((BROKEN, "an earlier upgrade has failed"), (FURTHER, "all is well")):
            assert await run_command(source, "replay", stored / "data") == 0
            assert verdict in capsys.readouterr().out
        await cc.backup(stored / "new backup")
    runbook.follow("Stop the programs")

    runbook.follow("Write a further version")
    assert await run_command(FURTHER, "replay", stored / "new backup") == 0
    assert await surnames("data", FURTHER) == ["Lee", "Bob", "Ray"]

    runbook.follow("restore that earlier backup")
    assert await run_command(FIRST, "restore", stored / "backup", "--data", stored / "restored") == 0
    assert await surnames("restored", CORRECT) == ["Lee", "Bob", "Ray"]
    assert runbook.steps == []


@pytest.mark.long
@pytest.mark.usefixtures("no_early_snapshots")  # so that a restart repeats the failure
def test_members_report_the_failure_until_a_further_version_or_a_deletion():
    async def scenario(cluster):
        client = await cluster.client()
        for path in ("bank", "b", "c", "d", "e"):
            await fill(client, path)
        await deploy(cluster, load(BROKEN).Bank)
        await wait_for_version(cluster, 2)
        assert (await reported_failure(client)).endswith("and 2 more")

        await client.delete("e")
        await asyncio.sleep(2)
        for name in "abc":
            assert FAILURE in problems(cluster, name)[UPGRADE_HEADING]
            assert problems(cluster, name)[UPGRADE_HEADING].endswith("and 1 more")

        await deploy(cluster, load(FURTHER).Bank)
        assert FAILURE in await reported_failure(client)
        await wait_for_version(cluster, 3)
        await asyncio.sleep(2)
        assert [name for name in "abc" if UPGRADE_HEADING in problems(cluster, name)] == []

    simulate_releases(scenario, load(FIRST).Bank)


@pytest.mark.long
def test_member_still_reports_the_failure_after_it_installs_a_snapshot():
    async def scenario(cluster):
        await fill(await cluster.client())
        cluster.invariants.allows_repairs = True
        await deploy(cluster, load(BROKEN).Bank, check_interval=1.0)
        await wait_for_version(cluster, 2)
        follower = min({*"abc"} - {cluster.leader()})
        driver = cluster.nodes[follower].server.driver
        before = driver.executor
        (host,) = before.context.user_defined_hosts.values()
        host.machine.owners.clear()
        await fill(await cluster.client())
        await cluster.until(lambda: driver.executor is not before, 30, "the repair")
        await asyncio.sleep(2)
        assert FAILURE in problems(cluster, follower)[UPGRADE_HEADING]

    simulate_releases(scenario, load(FIRST).Bank)


async def test_single_machine_reports_the_failure_and_its_backup_asks_for_its_option(tmp_path, capsys):
    source = edited(BROKEN, {"in self.owners": "in ['Bob']"})
    options = {"machine": load(source).Bank, "storage": Storage(tmp_path), "transport": LocalTransport()}
    async with RaftServer(STANDALONE_MEMBER, [STANDALONE_MEMBER], **options) as server:
        await wait_until(lambda: server.status().levels.get("Bank") == 2)
        server.health.run_checks()
        assert any("Bank.upgrade(2) raised IndexError" in each.text for each in server.status().problems)
        await server.take_snapshot()
    check = ["restore", str(max(tmp_path.glob("*.snapshot"))), "--check"]

    assert await asyncio.to_thread(main, check) == 1
    assert "with --machine MODULE:CLASS" in capsys.readouterr().err
    assert await run_command(source, *check, option="--machine") == 0

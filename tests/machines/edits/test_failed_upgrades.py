"""An `upgrade` that raises on real data: `copycat replay` finds it, or else the leader's trial does."""

import asyncio
import gc
import json
import sys

import pytest

import copycat
from copycat.cli.main import main
from copycat.collections import DistributedMap
from copycat.errors import NotYetSupportedError
from copycat.io.storage.storage import Storage
from copycat.io.transport.local import LocalTransport
from copycat.raft.protocol.members import STANDALONE_MEMBER
from copycat.raft.server.server import RaftServer
from copycat.util.collector import paused_collector
from tests.deploy.drill import Runbook
from tests.machines.edits.headings import UPGRADE_HEADING
from tests.machines.edits.loading import load
from tests.machines.edits.releases import IMPORTS, WAIT_SECONDS, deploy, edited, simulate_releases, wait_for_version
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
async def test_failed_upgrade_changes_nothing_and_the_runbook_leads_to_correct_data(stored):
    runbook = Runbook(UPGRADE_HEADING)
    broken = load(
        edited(BROKEN, {"in self.owners:": "in self.owners[:]:\n                self.owners.remove(owner)"})
    ).Bank
    async with copycat.open(stored / "data", resources=[broken], level_after=0) as cc:
        assert f"version 2 of Bank has not begun, because {FAILURE}" in await reported_failure(cc)
        bank = await cc.get("bank", broken)
        await bank.add("Joe Day")
        with pytest.raises(NotYetSupportedError):
            await bank.show()
    async with copycat.open(stored / "data", resources=[load(FIRST).Bank]):
        pass

    runbook.follow("Correct the step")
    assert await run_command(CORRECT, "replay", stored / "data") == 0
    runbook.follow("Deploy")
    async with copycat.open(stored / "data", resources=[cls := load(CORRECT).Bank], level_after=0) as cc:
        assert await (await cc.get("bank", cls)).show() == ["Lee", "Bob", "Ray", "Day"]
    runbook.pass_over("partly converted")
    assert runbook.steps == []


@pytest.mark.long
def test_leader_reports_the_failure_and_tries_again_after_the_next_deployment():
    async def scenario(cluster):
        client = await cluster.client()
        for path in ("bank", "b", "c", "d", "e"):
            await fill(client, path)
        await deploy(cluster, load(BROKEN).Bank)
        await asyncio.sleep(WAIT_SECONDS)
        assert problems(cluster, cluster.leader())[UPGRADE_HEADING].endswith("and 2 more")
        await fill(client)
        assert {*cluster.releases.in_force("Bank")} == {1}

        await deploy(cluster, load(CORRECT).Bank)
        await wait_for_version(cluster, 2)
        await asyncio.sleep(2)
        assert [name for name in "abc" if UPGRADE_HEADING in problems(cluster, name)] == []

    simulate_releases(scenario, load(FIRST).Bank)


COUNTING = f"""{IMPORTS}
seen = []

class Bank(StateMachine):
    count: int = 0
    timer_id: int = 0
    rows: list[str] = []

    @command
    def start(self, size: int) -> None:
        self.rows = ["x" * size]
        self.timer_id = self.executor.schedule(1, self.add, interval_ms=1).id

    @command
    def add(self) -> None:
        self.count += 1

    def upgrade(self, version):
        if self.timer_id:
            self.executor.timer(self.timer_id).cancel()
            seen.append(self.count)  # copycat: ignore
"""


@pytest.mark.parametrize(("members", "size"), [(1, 1), (3, 1), (3, 2_000_000)])
def test_upgrade_gets_the_state_of_its_trial_under_commands_and_timers(members, size):
    second = load(edited(COUNTING, {"(StateMachine)": "(StateMachine, version=2, upgrades=1)"}))

    async def scenario(cluster):
        client = await cluster.client()
        bank = await client.create("bank", first)
        await (await client.create("files", DistributedMap[int, int])).put(1, 1, ttl=1000)
        await deploy(cluster, second.Bank)
        await asyncio.sleep(3)
        await bank.start(size)
        async with asyncio.timeout(WAIT_SECONDS):
            while {*cluster.releases.in_force("Bank")} != {2}:
                await asyncio.gather(bank.add(), bank.add(), asyncio.sleep(0.05))

    simulate_releases(scenario, first := load(COUNTING).Bank, members=members)
    assert second.seen == second.seen[:1] * (1 + members)


ROWS = f"""{IMPORTS}
from dataclasses import dataclass

@dataclass
class Row:
    cents: int

class Bank(StateMachine):
    rows: list[Row] = []

    @command
    def add(self) -> None:
        self.rows.append(Row(1))
"""


async def test_trial_frees_its_copy_without_a_garbage_collection(tmp_path):
    async with copycat.open(tmp_path, resources=[first := load(ROWS).Bank]) as cc:
        await (await cc.create("bank", first)).add()

    second = load(edited(ROWS, {"(StateMachine)": "(StateMachine, version=2, upgrades=1)"}))
    with paused_collector():
        async with copycat.open(tmp_path, resources=[second.Bank], level_after=0) as cc:
            await (await cc.create("bank", second.Bank)).add()
            assert sum(type(each) is second.Row for each in gc.get_objects()) == 2


async def test_single_machine_reports_the_failure_and_its_backup_asks_for_its_option(tmp_path, capsys):
    source = edited(BROKEN, {"in self.owners": "in ['Bob']"})
    options = {"machine": load(source).Bank, "storage": Storage(tmp_path), "transport": LocalTransport()}
    async with RaftServer(STANDALONE_MEMBER, [STANDALONE_MEMBER], **options) as server:
        await wait_until(lambda: any("upgrade(2) raised IndexError" in each.text for each in server.status().problems))
        assert server.status().levels.get("Bank", 1) == 1
        await server.take_snapshot()
    check = ["restore", str(max(tmp_path.glob("*.snapshot"))), "--check"]

    assert await asyncio.to_thread(main, check) == 1
    assert "with --machine MODULE:CLASS" in capsys.readouterr().err
    assert await run_command(source, *check, option="--machine") == 0

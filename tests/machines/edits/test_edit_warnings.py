"""Where an edited class only causes a warning: running members, clients, and the offline tools."""

import asyncio
import json
import re

import pytest
from msgspec.structs import replace
from tools.release.commits import PREVIOUS_COMMIT
from tools.release.released import released

import copycat
from copycat.cli.main import main
from copycat.portable import export_state, import_state
from copycat.raft.machine.failures import EditedClassError
from copycat.raft.server.status import KINDS as PROBLEMS
from copycat.testing import simulate
from copycat.testing.simulator.releases import Release
from tests.deploy.drill import Runbook
from tests.machines.edits.edit_grid import EDITS, EXPECTED
from tests.machines.edits.headings import DIFFERING, EDITED
from tests.machines.edits.support import HARMFUL, buy, problems, program, run
from tests.raft.server.checks.diverging import wait_until_halted
from tests.web.support import ask, console_of

IMPORTABLE = {
    "command, query": "Resource, command, query",
    "def example": """class Handle(Resource, machine=Shop):
    async def import_state(self, machine):
        imported.append(Shop.show.function(machine))

imported = []

def example""",
}
RENAMES = EDITS["field renamed, declared"].changes | {"paid": "income", "#machine": '__renamed__ = {"paid": "income"}'}


async def cli(*arguments):
    assert await asyncio.to_thread(main, [*map(str, arguments)]) == 0


@pytest.mark.slow
def test_status_names_a_joining_member_that_misreads_until_it_is_replaced():
    runbook = Runbook(EDITED)

    async def scenario(cluster):
        await buy(await cluster.client(), old)
        cluster.releases.upgrade("d", Release.of(program(HARMFUL).Shop))
        cluster.join("d", vote=False)
        await asyncio.sleep(4)
        assert "PAID = 2" in problems(cluster, "d")[EDITED]

        runbook.pass_over("If the edit is intended")
        runbook.follow("replace the member")
        cluster.crash("d")
        cluster.join("e", vote=False)
        await asyncio.sleep(4)
        assert [name for name in "abce" if EDITED in problems(cluster, name)] == []

    simulate(scenario, resources=[(old := program()).Shop], options={"observer": None})
    assert runbook.steps == []


def test_status_keeps_a_misreading_after_the_schema_is_replaced(monkeypatch):
    monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")

    async def scenario(cluster):
        await buy(await cluster.client(), old)
        for is_shown in (True, False):
            cluster.releases.upgrade("a", Release.of(program(HARMFUL).Shop))
            await asyncio.sleep(20)
            assert (EDITED in problems(cluster, "a")) == is_shown

    simulate(scenario, 1, resources=[(old := program()).Shop], options={"observer": None})


@pytest.mark.slow
def test_status_names_classes_that_keep_differing(monkeypatch):
    monkeypatch.setitem(PROBLEMS, DIFFERING, replace(PROBLEMS[DIFFERING], report_after_seconds=8.0))
    runbook = Runbook(DIFFERING)
    new = Release.of(program(EDITS["field added"].changes).Shop)

    async def scenario(cluster):
        leader = cluster.leader()
        follower = min({*"abc"} - {leader})
        cluster.releases.upgrade(follower, new)
        await asyncio.sleep(4)
        assert DIFFERING not in problems(cluster, leader)
        await asyncio.sleep(8)
        assert f"Shop on {follower} is not the class of {leader}" in problems(cluster, leader)[DIFFERING]

        runbook.follow("or undo it")
        cluster.releases.upgrade(follower)
        runbook.pass_over("If all members run the same code")
        await asyncio.sleep(4)
        assert DIFFERING not in problems(cluster, leader)

    simulate(scenario, resources=[program().Shop], options={"observer": None})
    assert runbook.steps == []


@pytest.mark.long
@pytest.mark.parametrize("members", [2, 3])  # without and with a majority
@pytest.mark.usefixtures("no_early_snapshots")
def test_divergence_names_the_resource_before_the_timers(members):
    uneven = {
        "import enum,": "from copycat.testing.simulator.loop import Host\nimport enum,",
        "self.finish()": "self.paid = Host.current().name == 'a'; self.executor.schedule(1e6 + self.paid, self.finish)",
    }

    async def scenario(cluster):
        await buy(await cluster.client(), release)
        errors = await wait_until_halted(cluster, *("ab" if members == 2 else "a"))
        assert re.search(r"(hashes of|majority's:) resource 'shop'.*(more|the timers)", str(errors[0]))

    simulate(scenario, members, resources=[(release := program(uneven)).Shop], options={"check_interval": 1.0})


@pytest.mark.slow
@pytest.mark.parametrize("opening", ["create", "get"])
@pytest.mark.parametrize(
    ("changes", "warning"),
    [
        (HARMFUL, "PAID = 2"),
        ({"low, high": "high, low"}, "parameters of Shop.report"),
        ({"turnover": "sales"}, "Report has lost the field 'turnover'"),
        (RENAMES, ""),
        ({"paid": "income", "self.orders = []": "raise OSError"}, ""),  # a client has no state
    ],
)
def test_remote_client_is_warned_once(opening, changes, warning, caplog):
    report = {
        "#classes": "DECORATOR\nclass Report:\n    turnover: int = 0",
        "    @query": "    @query\n    def report(self, low, high) -> Report: ...\n    @query",
    }
    old, new = program(report), program(report, changes)

    async def scenario(cluster):
        await buy(await cluster.client(), old)
        client = await cluster.client()
        for _ in range(2):
            assert await (await getattr(client, opening)("shop", new.Shop)).show() == EXPECTED

    simulate(scenario, 1, resources=[old.Shop])
    logged = [each.message for each in caplog.records if each.name == "copycat.resource.edits"]
    assert [warning in each for each in logged] == [True] * bool(warning)


@pytest.mark.long
@pytest.mark.parametrize("spelling", ["typed", "bare"])
async def test_tools_read_renamed_and_unannotated_state(tmp_path, spelling, caplog, capfd, monkeypatch):
    release = program(IMPORTABLE, RENAMES, spelling=spelling)
    async with copycat.open(tmp_path / "data", resources=[release.Shop]) as cc:
        await buy(cc, release)
        assert (await ask(console_of(cc), "/resource.json", query="path=shop")).json["type"] == "Shop"
        await export_state(cc, tmp_path / "export")
        for each in (release, program(IMPORTABLE, spelling=spelling)):
            await import_state(cc, tmp_path / "export", resources=[each.Handle], replace=True)
            assert each.imported == [EXPECTED]
        assert "misread" not in caplog.text
        await buy(cc, release)

    await cli(
        "inspect", tmp_path / "data", "--at", "end", "--resource", "shop", "--resources", f"{release.__name__}:Shop"
    )
    assert "500" in capfd.readouterr().out

    (tmp_path / "other").mkdir()
    harmful = program(IMPORTABLE, HARMFUL, spelling=spelling)
    arguments = [
        "import",
        str(tmp_path / "export"),
        str(tmp_path / "other"),
        "--resources",
        f"{harmful.__name__}:Handle",
    ]
    assert await asyncio.to_thread(main, arguments) != 0
    assert "Nothing was written. To import the file with this class all the same" in capfd.readouterr().err
    monkeypatch.setenv("COPYCAT_ACCEPT_EDITS", "1")
    await cli(*arguments)  # it would be refused if the resource existed
    assert "may misread data of another release" in caplog.text


@pytest.mark.long
async def test_previous_release_imports_an_export_with_a_schema(tmp_path):
    async with copycat.open(tmp_path / "new", resources=[(new := program()).Shop]) as cc:
        await buy(cc, new)
        await export_state(cc, tmp_path / "export")
    assert json.loads((tmp_path / "export").read_text().splitlines()[0])["schemas"]

    release = released(PREVIOUS_COMMIT)
    old = program(IMPORTABLE, {"copycat.resource": release.module("resource").__name__})
    async with release.module("opening").open(tmp_path / "old", resources=[old.Shop]) as cc:
        await release.module("portable").import_state(cc, tmp_path / "export", resources=[old.Handle])

    assert old.imported == [EXPECTED]


@pytest.mark.long
async def test_replay_only_warns_and_restore_is_refused_unless_the_edit_is_accepted(
    tmp_path, caplog, capfd, monkeypatch
):
    async with copycat.open(tmp_path / "data", resources=[(old := program()).Shop]) as cc:
        await buy(cc, old)
        await cc.backup(tmp_path / "backup")
    replaced, renumbered = program(EDITS["field replaced"].changes, {"cents=500, ": ""}), program(HARMFUL)

    for name, release in ("replaced", replaced), ("renumbered", renumbered):
        resources = "--resources", f"{release.__name__}:Shop"
        restore = ["restore", str(tmp_path / "backup"), "--data", str(tmp_path / name), *resources]
        assert await asyncio.to_thread(main, restore) != 0
        assert "set COPYCAT_ACCEPT_EDITS=1" in capfd.readouterr().err
        assert not (tmp_path / name).exists()
        with monkeypatch.context() as patch:
            patch.setenv("COPYCAT_ACCEPT_EDITS", "1")
            await cli(*restore)
        await cli("replay", tmp_path / "data", *resources)
        assert "a start would be refused" in capfd.readouterr().out

    assert "correct the class and restore again" in caplog.text
    await run(tmp_path / "replaced", replaced)
    with pytest.raises(EditedClassError, match="PAID = 2"):  # the restored numbers are intact
        await run(tmp_path / "renumbered", renumbered)

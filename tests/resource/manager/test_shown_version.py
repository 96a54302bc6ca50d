"""Tests of what messages say about the version of an upgraded resource."""

import json

import pytest

import copycat
from copycat.cli.main import main
from copycat.errors import ApplicationError, NotYetSupportedError
from copycat.resource import StateMachine, command


class FirstBank(StateMachine, name="bank"):
    is_audited: bool = False

    @command
    def audit(self) -> None:
        self.is_audited = True


class Bank(FirstBank, name="bank", version=3, upgrades=1):
    @command(since=3)
    def share(self, people: int) -> int:
        return 100 // people

    def upgrade(self, version: int) -> None:
        if version == 3 and self.is_audited:
            raise ValueError("no")


class CorrectedBank(Bank, name="bank", version=3, upgrades=1):
    def upgrade(self, version: int) -> None:
        pass


async def create_first_version(directory):
    async with copycat.open(directory, resources=[FirstBank]) as cc:
        await (await cc.create("main", FirstBank)).audit()


@pytest.mark.slow
async def test_operators_see_the_active_version_while_stored_results_keep_the_first(tmp_path, caplog, capsys):
    await create_first_version(tmp_path)
    async with copycat.open(tmp_path, resources=[Bank], level_after=0) as cc:
        with pytest.raises(NotYetSupportedError):
            await (await cc.get("main", Bank)).share(0)
    async with copycat.open(tmp_path, resources=[CorrectedBank], level_after=0) as cc:
        with pytest.raises(ApplicationError, match="by zero"):
            await (await cc.get("main", CorrectedBank)).share(0)
        (host,) = cc.server.driver.executor.context.user_defined_hosts.values()

    assert host.description == "resource 'main' of type 'bank' version 1"
    assert "'bank' version 2 failed to become version 3" in caplog.text
    assert "'bank' version 3: CorrectedBank.share raised ZeroDivisionError" in caplog.text
    assert main(["inspect", str(tmp_path), "--at", "end", "--json", "--resources", f"{__name__}:CorrectedBank"]) == 0
    assert [each["version"] for each in json.loads(capsys.readouterr().out)["resources"]] == [3]


@pytest.mark.slow
async def test_new_command_mentions_level_after_while_only_that_wait_remains(tmp_path):
    await create_first_version(tmp_path)
    async with copycat.open(tmp_path, resources=[Bank]) as cc:
        with pytest.raises(NotYetSupportedError, match="waits for level_after"):
            await (await cc.get("main", Bank)).share(1)

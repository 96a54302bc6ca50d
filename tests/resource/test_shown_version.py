"""Tests of the version that messages give for an upgraded resource."""

import copycat
from copycat.resource import StateMachine, command


class Bank(StateMachine, name="bank", version=2, upgrades=1):
    @command
    def audit(self) -> None:
        pass


async def test_operators_see_the_active_version_while_stored_results_keep_the_first(tmp_path):
    async with copycat.open(tmp_path, resources=[Bank]) as cc:
        await cc.create("main", Bank)
        (host,) = cc.server.driver.executor.context.user_defined_hosts.values()
    assert host.current_description == "resource 'main' of type 'bank' version 2"
    assert host.description == "resource 'main' of type 'bank' version 1"

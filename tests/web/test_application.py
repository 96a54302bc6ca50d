"""Health over HTTP: nobody restarts a member for what others lack, and nobody is sent to one that lacks something."""

import asyncio
import re
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat.errors import InvariantError
from copycat.io.http import Receive, Scope, Send, send_response
from copycat.raft.server.health import LOOP_HUNG_SECONDS
from copycat.raft.server.server import RaftServer
from copycat.raft.server.status import KINDS
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.web.application import MemberApplication
from tests.web.support import Response, ask


class Watcher:
    """Asks one simulated member."""

    def __init__(self, cluster: SimulatedCluster, name: str) -> None:
        node = cluster.nodes[name]
        assert node.server is not None
        self.server: RaftServer = node.server
        self.application = MemberApplication(self.server)

    async def ask(self, path: str, **more: Any) -> Response:
        return await ask(self.application, path, **more)

    async def health(self) -> tuple[int, int]:
        return (await self.ask("/livez")).status, (await self.ask("/readyz")).status


@pytest.mark.slow
def test_leader_and_followers_report_ready() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        await asyncio.sleep(1)
        for name in cluster.nodes:
            watcher = Watcher(cluster, name)
            assert await watcher.health() == (200, 200)
            assert (await watcher.ask("/readyz")).text == f"ready: {leader} leads\n"

    simulate(scenario)


def test_members_serve_a_runbook_for_every_problem() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        watcher = Watcher(cluster, "a")
        for name in KINDS:
            told = await watcher.ask(f"/runbooks/{name}")
            assert (told.status, told.text.partition("\n")[0]) == (200, f"## {name}")
        assert "**Do not** remove the member" in (await watcher.ask("/runbooks/a-member-does-not-answer")).text
        text = (await watcher.ask("/runbooks/no_leader")).text
        assert "see majority lost (/runbooks/majority-lost)" in text, "where plain text has no links"
        missing = await watcher.ask("/runbooks/nothing")
        assert (missing.status, "no_leader" in missing.text) == (404, True)

    simulate(scenario)


def test_runbook_is_served_to_browsers_as_html_with_links() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        watcher = Watcher(cluster, "a")
        accept = {"accept": "text/html,application/xhtml+xml,*/*;q=0.8"}
        for name in KINDS:
            told = await watcher.ask(f"/runbooks/{name}", headers=accept)
            assert told.headers["content-type"] == "text/html; charset=utf-8"
            for link in re.findall(r'href="([^"]*)"', told.text):
                assert (await watcher.ask(f"/runbooks/{link}")).status == 200
            assert "](" not in told.text
        text = (await watcher.ask("/runbooks/no_leader", headers=accept)).text
        assert '<a href="majority-lost">majority lost</a>' in text
        causes = (await watcher.ask("/runbooks/exit-status-71", headers=accept)).text
        assert "<b>The member was removed</b></p><ul><li><i>Message</i> – <code>was removed" in causes
        replaced = (await watcher.ask("/runbooks/member-replaced", headers=accept)).text
        assert f"export COPYCAT_MEMBERS={cluster.members[0].address}," in replaced

    simulate(scenario)


@pytest.mark.long
def test_member_without_quorum_is_live_but_not_ready() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        watcher = Watcher(cluster, leader)
        lost = [name for name in cluster.nodes if name != leader]
        cluster.crash(*lost)
        await asyncio.sleep(300)
        assert await watcher.health() == (200, 503)
        assert "not ready: 2 of 3 members are needed; reached" in (await watcher.ask("/readyz")).text
        cluster.start(*lost)
        await cluster.elected()
        await asyncio.sleep(1)
        assert await watcher.health() == (200, 200)

    simulate(scenario)


@pytest.mark.slow
def test_member_is_live_but_not_ready_before_the_cluster_forms() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.start("a")
        await asyncio.sleep(100)
        watcher = Watcher(cluster, "a")
        assert await watcher.health() == (200, 503)
        assert "has not formed: all 3 members must be heard once" in (await watcher.ask("/readyz")).text
        assert (await watcher.ask("/metrics")).status == 200
        cluster.start("b", "c")
        await cluster.elected()

    simulate(scenario, late="abc")


def test_halted_member_fails_the_liveness_check() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        watcher = Watcher(cluster, await cluster.elected())
        watcher.server.failure = InvariantError("a truth does not hold")
        assert await watcher.health() == (503, 503)
        assert (await watcher.ask("/livez")).text.endswith("has halted: a truth does not hold\n")
        watcher.server.failure = None

    simulate(scenario)


@pytest.mark.long
def test_stalled_event_loop_fails_the_liveness_check() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        watcher = Watcher(cluster, leader)
        await asyncio.sleep(1)
        cluster.pause(leader)
        await asyncio.sleep(LOOP_HUNG_SECONDS - 1)
        assert (await watcher.ask("/livez")).status == 200
        await asyncio.sleep(2)
        assert (await watcher.ask("/livez")).status == 503
        cluster.resume(leader)
        await asyncio.sleep(1)
        assert (await watcher.ask("/livez")).status == 200

    simulate(scenario)


@pytest.mark.long
def test_closed_member_is_not_reported_as_stalled() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        leader = await cluster.elected()
        watcher = Watcher(cluster, leader)
        cluster.stop(leader)
        await asyncio.sleep(2 * LOOP_HUNG_SECONDS)
        assert (await watcher.ask("/livez")).text == "live: not open\n"

    simulate(scenario)


async def test_unopened_member_is_live_but_not_ready() -> None:
    server = RaftServer("a", "a=127.0.0.1:5001", machines=lambda *_: pytest.fail("nothing is made"))  # type: ignore[arg-type]  # never called
    application = MemberApplication(server)
    assert (await ask(application, "/livez")).text == "live: not open\n"
    for path in ("/readyz", "/metrics"):
        response = await ask(application, path)
        assert (response.status, response.text) == (503, "not ready: a is starting, or has closed\n")


async def test_unknown_paths_are_passed_to_the_wrapped_application() -> None:
    async def greet(scope: Scope, receive: Receive, send: Send) -> None:
        await send_response(send, f"hello from {scope['path']}")

    server = RaftServer("a", "a=127.0.0.1:5001", machines=lambda *_: pytest.fail("nothing is made"))  # type: ignore[arg-type]  # never called
    assert (await ask(MemberApplication(server, greet), "/")).text == "hello from /"
    assert (await ask(MemberApplication(server), "/")).status == 404
    assert (await ask(MemberApplication(server), "/livez", method="POST")).status == 405


@pytest.mark.slow
async def test_health_endpoints_work_in_every_process_sharing_a_directory(tmp_path: Path) -> None:
    first, second = copycat.open(tmp_path, shared=True), copycat.open(tmp_path, shared=True)
    here, there = MemberApplication(first), MemberApplication(second)  # type: ignore[arg-type]  # both are SharedCopycats
    assert (await ask(there, "/readyz")).text == "not ready: it is starting, or has closed\n"
    async with first, second:
        assert [(await ask(here, path)).text for path in ("/livez", "/readyz")] == ["live\n", "ready\n"]
        assert 'copycat_role{role="leader"} 1\n' in (await ask(here, "/metrics")).text
        assert (await ask(there, "/livez")).text == "live: another process of this host runs the member\n"
        assert (await ask(there, "/readyz")).text == "ready\n"
        assert (await ask(there, "/metrics")).text == "# another process of this host runs the member\n"

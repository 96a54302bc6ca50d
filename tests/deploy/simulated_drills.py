"""The drills of runbooks that run on a simulated cluster, by heading."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import partial

from copycat.cli.main import load, make_parsers
from copycat.collections import DistributedMap
from copycat.raft.core.config import RaftConfig
from copycat.raft.protocol.health import Health, Problem
from copycat.raft.server.server import RaftServer
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat.testing.simulator.network import LinkRule
from copycat.testing.simulator.node import status_of
from copycat_trials.seeds.schedules.alone import StaleReadClient
from tests.deploy.drill import Runbook

MIB = 1 << 20
DRILLS: dict[str, Callable[[SimulatedCluster, Runbook], Awaitable[None]]] = {}


def drill(run: Callable[[SimulatedCluster, Runbook], Awaitable[None]]) -> None:
    """The drill for the problem of this name."""
    DRILLS[run.__name__] = run


def server_of(cluster: SimulatedCluster, name: str) -> RaftServer:
    server = cluster.nodes[name].server
    assert server is not None
    return server


def problems(cluster: SimulatedCluster, name: str) -> list[Problem]:
    """What the members that run say of a problem."""
    statuses = [status_of(node.server) for node in cluster.nodes.values()]
    found = [each for status in statuses if status for each in Health.of(status.as_dict()).problems]
    return [each for each in found if each.name == name and not each.seems_over]


async def begun(cluster: SimulatedCluster, name: str) -> Problem:
    await cluster.until(lambda: problems(cluster, name), 100, f"{name} to begin")
    return problems(cluster, name)[0]


async def over(cluster: SimulatedCluster, name: str) -> None:
    await cluster.until(lambda: not problems(cluster, name), 200, f"{name} to end")


async def write(cluster: SimulatedCluster, count: int, pause: float = 0.0) -> None:
    client = cluster.clients.get("writer") or await cluster.client("writer", timeout=None)
    users = await client.create("users", DistributedMap[str, int])
    for number in range(count):
        await users.put("ann", number)
        await asyncio.sleep(pause)


async def type_in(cluster: SimulatedCluster, words: list[str]) -> None:
    """Have `copycat member transfer` done, the only command here that changes something."""
    options = make_parsers([load("member")])[0].parse_args(words)
    assert options.action == "transfer"
    leader = cluster.nodes[cluster.leader()]
    if leader.name != options.member:
        await leader.host.start(server_of(cluster, leader.name).transfer_leadership(options.member))  # type: ignore[union-attr]  # it runs
    await cluster.until(lambda: cluster.leader() == options.member, 10, f"{options.member} to lead")


async def look_alone(cluster: SimulatedCluster, words: list[str]) -> int | None:
    """Have `copycat get users --stale` done, and look for ann."""
    options = make_parsers([load("get")])[0].parse_args(words)
    assert options.stale
    transport = cluster.network.transport(cluster.hosts["writer"])
    async with StaleReadClient(cluster.members, transport=transport) as alone:
        users = await alone.get(options.path, DistributedMap[str, int])
        return await users.get("ann")


@drill
async def no_leader(cluster: SimulatedCluster, runbook: Runbook) -> None:
    await write(cluster, 3)
    await cluster.level()  # else a may not know that the last write is committed
    cluster.crash("b", "c")
    problem = await begun(cluster, "no_leader")
    assert re.search(r"not b: .*; c: ", problem.text)
    assert await cluster.run_on("writer", look_alone(cluster, runbook.command("get"))) == 2
    runbook.follow("which `copycat status` names")
    cluster.start("b")
    runbook.pass_over("If the process of a missing member is running", "majority lost", "serves nothing")


@drill
async def no_spare(cluster: SimulatedCluster, runbook: Runbook) -> None:
    cluster.crash("b")
    problem = await begun(cluster, "no_spare")
    assert "not reached b" in problem.text
    runbook.follow("Start the missing member")
    cluster.start("b")


@drill
async def not_replaced(cluster: SimulatedCluster, runbook: Runbook) -> None:
    client = await cluster.client(timeout=None)
    await type_in(cluster, ["member", "transfer", "a"])
    await asyncio.sleep(1)
    cluster.membership.request_unchecked_change("remove", "c")  # type: ignore[arg-type]  # as it is called
    assert "c was removed" in (await begun(cluster, "not_replaced")).text
    runbook.follow("Start a new member in place of the removed one")
    cluster.join("d")
    await client.exists("anything")


@drill
async def left_behind(cluster: SimulatedCluster, runbook: Runbook) -> None:
    await type_in(cluster, ["member", "transfer", "a"])
    mend = cluster.isolate("b")
    await write(cluster, 60)
    assert "b lacks" in (await begun(cluster, "left_behind")).text
    before = server_of(cluster, "b").status().applied_index
    runbook.follow("processor and network. `applied` in `copycat status`")
    mend()
    await over(cluster, "left_behind")
    assert server_of(cluster, "b").status().applied_index >= before + 60


@drill
async def far_apart(cluster: SimulatedCluster, runbook: Runbook) -> None:
    cluster.network.set_rule(LinkRule(latency=(0.08, 0.081)))
    problem = await begun(cluster, "far_apart")
    runbook.follow("one after another, with the `--election-timeout` that the message names")
    found = re.search(r"it should be (\d+) ms on all members", problem.text)
    assert found
    leader = cluster.leader()
    for name in sorted(cluster.nodes, key=lambda name: name == leader):
        cluster.configs[name] = RaftConfig(election_timeout_ms=int(found[1]))
        cluster.crash(name)
        cluster.start(name)
        await cluster.elected()
        await asyncio.sleep(2)


@drill
async def wrong_clock(cluster: SimulatedCluster, runbook: Runbook) -> None:
    async def bill(run: object) -> None:
        runs.append(run)

    runs: list[object] = []
    worker = await cluster.client("worker")
    job = cluster.run_on("worker", worker.run_periodic("billing", bill, every=2, coalesce=True))
    cluster.skew("worker", jump=3 * 3600)
    cluster.skew("b", jump=3 * 3600)
    await cluster.until(lambda: runs, 10, "an early run")
    assert "b" in {each.member for each in [await begun(cluster, "wrong_clock")]}
    runbook.follow("timedatectl")
    cluster.skew("b", jump=-3 * 3600)
    cluster.skew("worker", jump=-3 * 3600)
    await asyncio.sleep(1)
    runs.clear()
    await asyncio.sleep(5)
    assert not runs
    runbook.follow('the call is `await cc.delete("billing/last-run")`')
    job.cancel()
    await asyncio.wait([job])
    await worker.delete("billing/last-run")
    cluster.run_on("worker", worker.run_periodic("billing", bill, every=2, coalesce=True))
    await cluster.until(lambda: runs, 10, "the job to continue")


@drill
async def slow_disk(cluster: SimulatedCluster, runbook: Runbook) -> None:
    await type_in(cluster, ["member", "transfer", "a"])
    usual = cluster.nodes["a"].disk_job_seconds_range
    cluster.nodes["a"].disk_job_seconds_range = (0.15, 0.2)
    await write(cluster, 30)
    assert (await begun(cluster, "slow_disk")).member == "a"
    await type_in(cluster, runbook.command("member transfer"))
    began = cluster.now
    await write(cluster, 10)
    assert cluster.now - began < 1  # the others' disks are a majority
    runbook.follow("iostat")
    cluster.nodes["a"].disk_job_seconds_range = usual
    runbook.pass_over("If the disk is failing")
    await write(cluster, 150, pause=0.1)


@drill
async def low_space(cluster: SimulatedCluster, runbook: Runbook) -> None:
    await type_in(cluster, ["member", "transfer", "a"])
    cluster.nodes["a"].disk.free_bytes = MIB // 2
    assert (await begun(cluster, "low_space")).member == "a"
    await write(cluster, 3)
    assert cluster.leader() != "a"

    cluster.nodes["c"].disk.free_bytes = MIB // 2  # no majority has room now
    await type_in(cluster, ["member", "transfer", "a"])
    await asyncio.sleep(15)
    assert cluster.leader() == "a"
    await type_in(cluster, runbook.command("member transfer", step="If the member with the full disk"))
    await write(cluster, 3)
    await type_in(cluster, ["member", "transfer", "a"])
    cluster.nodes["a"].disk.free_bytes = 100
    writing = asyncio.ensure_future(write(cluster, 3))
    await cluster.until(
        lambda: "finds no room on the disk" in problems(cluster, "low_space")[0].text, 30, "a full disk"
    )
    runbook.follow("Free 128 MiB or more on the disk that the message names")
    for name in "ac":
        cluster.nodes[name].disk.free_bytes = 128 * MIB
    runbook.follow("Restart each member or program that has failed")
    cluster.start("a")
    await writing
    runbook.pass_over("--free-space-min", "If the disk cannot grow")  # see test_backlog_drills.py


@drill
async def slow_loop(cluster: SimulatedCluster, runbook: Runbook) -> None:
    cluster.pause("b")
    await asyncio.sleep(2)
    cluster.resume("b")
    assert (await begun(cluster, "slow_loop")).member == "b"
    runbook.follow("Give the process more")


@drill
async def unsteady(cluster: SimulatedCluster, runbook: Runbook) -> None:
    def led_by_another(before: str) -> bool:
        driver = server_of(cluster, leader := cluster.leader()).driver  # the first member, if none is the leader
        return leader != before and driver is not None and driver.raft.is_leader

    for _ in range(3):
        mend = cluster.isolate(before := cluster.leader())
        await cluster.until(partial(led_by_another, before), 30, "another leader")
        mend()
        await asyncio.sleep(1)
    told = (await begun(cluster, "unsteady")).member
    step = runbook.follow("`b leads term 14, before it c: …`")
    assert "poor network" in step
    texts = [each.text for each in server_of(cluster, told).status().incidents if each.name == "leader_changed"]
    assert any(re.fullmatch(r"\w leads term \d+, before it \w: .+", text) for text in texts), texts


@drill
async def sessions_lost(cluster: SimulatedCluster, runbook: Runbook) -> None:
    running = await cluster.client("running", timeout=None)
    names = [f"reader-{number}" for number in range(12)]
    for name in names:
        await cluster.client(name)
    cluster.crash(*names)
    await begun(cluster, "sessions_lost")
    runbook.follow("Running clients reconnect")
    await running.create("users", DistributedMap[str, int])


@drill
async def no_snapshot(cluster: SimulatedCluster, runbook: Runbook) -> None:
    taker = server_of(cluster, "b").driver.snapshots.taker  # type: ignore[union-attr]  # it runs
    await write(cluster, 3)
    await cluster.level()
    cluster.nodes["b"].disk.free_bytes = 100
    asked = cluster.nodes["b"].host.start(server_of(cluster, "b").take_snapshot())  # type: ignore[union-attr]  # it runs
    await asyncio.gather(asked, return_exceptions=True)
    assert "no room" in (await begun(cluster, "no_snapshot")).text
    runbook.follow("what the message names: a full disk")
    cluster.nodes["b"].disk.free_bytes = 100 * MIB
    await write(cluster, 1)
    await cluster.nodes["b"].host.start(server_of(cluster, "b").take_snapshot())  # type: ignore[union-attr]  # it runs
    assert taker.problem is None

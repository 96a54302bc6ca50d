"""Tests that a rolled-back directory is detected after any number of starts, without false alarms.

Source: protocol §2.8.
"""

import asyncio
import random

import pytest

from copycat.raft.protocol.entries import MemberStart, append_to_start_history
from copycat.raft.server.identity import Identity
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from tests.raft.server.storage.restarts import fail_to_start, numbers, restart
from tests.support.seeds import seeds

pytestmark = pytest.mark.simulation

OWN_STARTS_MAX = 32


@pytest.fixture(autouse=True)
def short_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("copycat.raft.server.storage.directory.OWN_STARTS_MAX", OWN_STARTS_MAX)


def identity_of(cluster: SimulatedCluster, name: str) -> Identity:
    server = cluster.nodes[name].server
    assert server is not None
    return server.identity


def warned(caplog: pytest.LogCaptureFixture) -> list[str]:
    """Return the member of each warning about an older copy."""
    return [message.partition(":")[0] for message in caplog.messages if "is an older copy" in message]


@pytest.mark.long
@pytest.mark.parametrize(
    ("of_original", "of_copy"), [(0, 1), (0, 5), (3, 9), (3, 2 * OWN_STARTS_MAX), (OWN_STARTS_MAX, OWN_STARTS_MAX + 9)]
)
def test_rolled_back_member_is_detected_despite_many_failed_starts(
    of_original: int, of_copy: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: SimulatedCluster) -> int | None:
        values = await numbers(cluster, "writer")
        await values.put("x", 1)
        cluster.crash("b")
        files = cluster.nodes["b"].copy()
        fail_to_start(cluster, "b", of_original)
        await restart(cluster, "b")
        cluster.crash("c")
        await values.put("x", 2)
        cluster.crash("a")
        cluster.put_back("b", files)
        fail_to_start(cluster, "b", of_copy)
        cluster.start("b", "c")
        await asyncio.sleep(10)
        assert warned(caplog) == ["b"]
        assert all("start of b" in message for message in caplog.messages if "is an older copy" in message)
        cluster.start("a")
        await cluster.level()
        await restart(cluster, "b", 2)
        assert warned(caplog) == ["b"]
        return await (await numbers(cluster, "reader")).get("x")

    assert simulate(scenario) == 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4, quick=1))
def test_peer_detects_rollback_even_after_learning_later_starts_from_others(
    seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        cluster.crash("b", "d")
        files = cluster.nodes["b"].copy()
        await restart(cluster, "b")
        cluster.crash("a", "c", "e")
        cluster.put_back("b", files)
        cluster.start("d")
        await restart(cluster, "b", 4)  # d missed the start of the original
        cluster.crash("b")
        await restart(cluster, "c", 2)
        assert identity_of(cluster, "c").starts["b"] == identity_of(cluster, "d").starts["b"]
        assert warned(caplog) == []
        await restart(cluster, "b")
        await asyncio.sleep(2)
        assert warned(caplog) == ["b"]

    simulate(scenario, members=5, seed=seed)


@pytest.mark.nightly_after(2)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(8, quick=1))
def test_power_loss_never_makes_healthy_directory_appear_rolled_back(
    seed: int, caplog: pytest.LogCaptureFixture
) -> None:
    chance = random.Random(seed)

    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        for _ in range(100):
            name = chance.choice("abc")
            if cluster.nodes[name].is_up:
                cluster.crash(name, power=True)
            else:
                cluster.start(name)
            await asyncio.sleep(chance.choice((0.001, 0.01, 0.2)) * chance.random())
        cluster.revive(*"abc")
        await cluster.elected()
        identities = [identity_of(cluster, name) for name in "abc"]
        await cluster.until(lambda: not any(each.earlier_starts for each in identities), 30, "empty histories")

    simulate(scenario, seed=seed)

    assert warned(caplog) == []


@pytest.mark.long
def test_start_history_overflow_causes_no_false_rollback_warning(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        cluster.crash("a", "b")
        fail_to_start(cluster, "b", OWN_STARTS_MAX // 2 + 9)
        await restart(cluster, "b")  # c knows this start, which will drop out of the history
        cluster.crash("b")
        fail_to_start(cluster, "b", OWN_STARTS_MAX)
        await restart(cluster, "b")
        assert len(identity_of(cluster, "b").earlier_starts["b"]) == OWN_STARTS_MAX
        await restart(cluster, "a")
        await cluster.elected()

    simulate(scenario)

    assert warned(caplog) == []


def test_single_member_cluster_keeps_no_start_history() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        await restart(cluster, "a", 3)
        assert identity_of(cluster, "a").earlier_starts == {}

    simulate(scenario, members=1)


def test_full_start_history_keeps_oldest_and_newest_starts() -> None:
    history: tuple[MemberStart, ...] = ()
    for number in range(1, 10):
        history = append_to_start_history(history, MemberStart(number, b""), 4)

    assert [start.number for start in history] == [1, 2, 8, 9]


@pytest.mark.long
@pytest.mark.parametrize("starts", [0, 4])
def test_learner_detects_leader_rolled_back_to_single_member_state(starts: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        files = cluster.nodes["a"].copy()
        cluster.join("b", vote=False)
        await asyncio.sleep(3)
        await restart(cluster, "a")
        cluster.crash("b")
        cluster.put_back("a", files)
        await restart(cluster, "a", starts + 1)

        cluster.start("b")
        await asyncio.sleep(3)

        assert "an older copy, from before b joined" in str(cluster.nodes["a"].failure)
        cluster.problems.clear()

    simulate(scenario, members=1, options={"observer": None})


@pytest.mark.long
def test_rollback_is_detected_by_member_that_joined_after_the_copy_was_made(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        await cluster.elected()
        cluster.crash("b")
        files = cluster.nodes["b"].copy()
        await cluster.elected()
        cluster.join("d", vote=False)
        await asyncio.sleep(3)
        cluster.crash("a", "c")
        await restart(cluster, "b")
        await asyncio.sleep(2)  # only d knows of this start
        cluster.crash("d")
        cluster.put_back("b", files)
        fail_to_start(cluster, "b", 2)
        cluster.start("a", "b", "c")
        await asyncio.sleep(3)
        assert warned(caplog) == []

        cluster.start("d")
        await asyncio.sleep(3)

        assert warned(caplog) == ["b"]

    simulate(scenario, options={"observer": None})

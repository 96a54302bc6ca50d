"""Tests that a server's observer sees every step before the step takes effect."""

from collections.abc import Sequence

import pytest

from copycat.collections import DistributedMap
from copycat.io.storage.record import Block
from copycat.raft.core.effects import AppendToLog, Effect, InstallSnapshot
from copycat.raft.core.events import Event, Proposed
from copycat.raft.machine.executor import Outcome
from copycat.raft.server.driver import Driver, Observer
from copycat.resource import ConsistencyLevel
from copycat.testing import SimulatedCluster, SimulationError, simulate

pytestmark = pytest.mark.simulation


class Notes(Observer):
    """What was seen, in order, in words."""

    def __init__(self) -> None:
        self.seen: list[str] = []

    def began(self, driver: Driver) -> None:
        self.seen.append(f"began at {driver.executor.applied_index}")

    def stepping(self, driver: Driver, events: Sequence[Event]) -> None:
        self.seen += ["proposed" for event in events if isinstance(event, Proposed)]

    def stepped(self, driver: Driver, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if isinstance(effect, AppendToLog):
                assert driver.log.last_index < effect.first_index, "it is not in the log yet"
                self.seen.append(f"stored {effect.first_index}")
            elif isinstance(effect, InstallSnapshot):
                self.seen.append("installed")

    def applied(self, driver: Driver, block: Block, outcomes: Sequence[Outcome]) -> None:
        assert driver.executor.applied_index == block.last_index
        self.seen.append(f"applied {block.first_index}")

    def captured(self, driver: Driver) -> None:
        self.seen.append(f"captured at {driver.executor.applied_index}")

    def answering(self, driver: Driver, consistency: int) -> None:
        self.seen.append(f"answered by {ConsistencyLevel(consistency).name}")


def test_observer_sees_command_proposed_stored_and_applied_in_order() -> None:
    notes = Notes()

    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        await users.get("ann", consistency=ConsistencyLevel.LINEARIZABLE_LEASE)  # the first one asks for the lease
        notes.seen.clear()
        await users.put("ann", 41)
        assert await users.get("ann", consistency=ConsistencyLevel.LINEARIZABLE_LEASE) == 41

    simulate(scenario, members=1, options={"observer": notes})

    proposed, stored, applied, answered, *_ = notes.seen
    index = stored.removeprefix("stored ")
    assert [proposed, applied, answered] == ["proposed", f"applied {index}", "answered by LINEARIZABLE_LEASE"]


@pytest.mark.slow
def test_observer_sees_state_at_startup_and_at_each_snapshot() -> None:
    notes = Notes()

    async def scenario(cluster: SimulatedCluster) -> None:
        users = await (await cluster.client()).create("users", DistributedMap[str, int])
        for age in range(100):
            await users.put("ann", age)
        cluster.crash("a")
        cluster.start("a")
        assert await users.get("ann") == 99

    simulate(scenario, members=1, options={"observer": notes}, storage={"snapshot_log_size": 1 << 10})

    began = [each for each in notes.seen if each.startswith("began")]
    captured = {each.removeprefix("captured ") for each in notes.seen if each.startswith("captured")}
    assert began[0] == "began at 0"
    assert began[1].removeprefix("began ") in captured


def test_exception_in_observer_halts_the_member() -> None:
    class Refusing(Observer):
        def applied(self, driver: Driver, block: Block, outcomes: Sequence[Outcome]) -> None:
            raise ValueError("a rule is broken")

    async def scenario(cluster: SimulatedCluster) -> None:
        raise AssertionError("it has no leader that is ready")

    with pytest.raises(SimulationError, match="member a: ValueError: a rule is broken"):
        simulate(scenario, members=1, options={"observer": Refusing()})

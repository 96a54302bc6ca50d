"""Tests that a batch holds few commands of users' classes, and that other commands keep their large batches."""

import asyncio
import random
from dataclasses import dataclass

import pytest

from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.raft import RaftClient
from copycat.raft.client.batch_limit import TARGET_SLOTS, UserCommandLimit
from copycat.raft.client.in_flight import encode_operation
from copycat.raft.client.session import ClientSession
from copycat.raft.protocol.wire import HEADER_BATCH
from copycat.resource import Command, StateMachine, command
from copycat.testing import SimulatedCluster, simulate
from copycat.testing.simulator.loop import Host


class Work(StateMachine, name="tests.batch-limit.work"):
    count: int = 0

    @command
    def run(self, seconds: float) -> int:
        if seconds:
            Host.current().block(seconds)
        self.count += 1
        return self.count


@dataclass
class Nothing(Command[None], id=1):
    pass


@pytest.fixture
def batch_sizes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    sizes: list[int] = []
    take_command_frames = ClientSession.take_command_frames

    def recording(session: ClientSession, now: float) -> list[bytes]:
        frames = take_command_frames(session, now)
        sizes.extend(HEADER_BATCH.unpack_from(frame)[-1] for frame in frames)
        return frames

    monkeypatch.setattr(ClientSession, "take_command_frames", recording)
    return sizes


@pytest.mark.parametrize("seed", range(20))
def test_batch_ends_early_only_for_users_commands_and_has_at_most_64(seed: int) -> None:
    chance = random.Random(seed)
    users = chance.choice([5, 200, 70_000, 1 << 33])
    others = chance.sample([4, 6, 199, 201, 69_999, 70_001], chance.choice([1, 2]))
    share = chance.choice([0, 0.005, 0.5, 1])
    argument_counts = chance.choice([[1], [1, 2], [13, 14, 15]])
    targets = [users if chance.random() < share else chance.choice(others) for _ in range(1024)]
    operations = [encode_operation(each, 1, 1, (0,) * chance.choice(argument_counts), "") for each in targets]
    limit = UserCommandLimit()
    limit.add_target(users)

    while operations:
        count = limit.count_that_fit(operations, len(operations))
        assert targets[:count].count(users) <= 64
        assert count == len(operations) or users in targets[:count]
        del operations[:count], targets[:count]


def test_memory_for_targets_is_bounded() -> None:
    limit = UserCommandLimit()
    for target in range(3 * TARGET_SLOTS):
        limit.add_target(target)
    assert len(limit._slots) == TARGET_SLOTS


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "size_max"), [("put", 256), ("plain", 64), ("guarded", 64), ("after an outage", 64), ("operation", 64)]
)
def test_only_commands_of_users_classes_get_small_batches(kind: str, size_max: int, batch_sizes: list[int]) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        cc = await cluster.client(session_timeout=20)
        numbers = await cc.create("numbers", DistributedMap[int, int])
        for _ in range(8):  # batches grow with each response
            await numbers.put(0, 0)
        if kind == "operation":
            client = cc._client
            assert isinstance(client, RaftClient)
            await asyncio.gather(*(client.submit(Nothing()) for _ in range(300)), return_exceptions=True)
            return
        work = await cc.create("work", Work)
        if kind == "put":
            await asyncio.gather(*(numbers.put(number, 0) for number in range(300)))
            return
        async with (await cc.create("lock", DistributedLock)).hold() as held:
            if kind == "after an outage":
                cluster.crash(*cluster.nodes)
                await asyncio.sleep(0.1)
                cluster.start(*cluster.nodes)
            run = work.with_guard(held).run if kind == "guarded" else work.run
            assert await asyncio.gather(*(run(0) for _ in range(300))) == list(range(1, 301))

    simulate(scenario, 1, seed=1, resources=[Work])
    assert max(batch_sizes) == size_max


@pytest.mark.slow
@pytest.mark.stalls
def test_slow_commands_after_fast_calls_cost_no_other_client_its_lock() -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        lock = await (await cluster.client()).create("lock", DistributedLock)
        work = await (await cluster.client(session_timeout=60)).create("work", Work)
        for _ in range(4):  # both the client's batches and the leader's blocks grow
            await asyncio.gather(*(work.run(0) for _ in range(256)))
        async with lock.hold() as held:
            await asyncio.gather(*(work.run(0.025) for _ in range(256)))
            assert not held.lost

    simulate(scenario, seed=1, resources=[Work])

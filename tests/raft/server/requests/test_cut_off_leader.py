"""Tests of a leader that was paused and partitioned, and has not yet noticed that it was replaced.

Such a leader must send no response that a later leader could contradict.
"""

import asyncio

import pytest

from copycat.coordination import DistributedLock
from copycat.io.transport import Connection
from copycat.raft.protocol.members import Change, ChangeRequest, Hello, encode_hello
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.rights import AdminCommand, Right
from copycat.raft.protocol.status import AccessRequest
from copycat.raft.protocol.wire import (
    HEADER_ACCESS,
    HEADER_BATCH,
    HEADER_CHANGE_MEMBERS,
    HEADER_QUERY,
    HEADER_UNREGISTER,
    Tag,
    encode_msgpack,
    encode_operations,
)
from copycat.testing.simulator.cluster import SimulatedCluster, simulate
from copycat.testing.simulator.loop import Host
from tests.raft.server.caller import keep_alive
from tests.support.seeds import seeds

pytestmark = pytest.mark.simulation

SECRET = b"s" * 16
LATER = 1 << 20  # a session that a later leader may have let in
SELF = "@"  # in a question: the member that is asked


def leads(cluster: SimulatedCluster, name: str) -> bool:
    server = cluster.nodes[name].server
    return server is not None and server.driver is not None and server.driver.raft.is_ready_leader


async def replace_leader(cluster: SimulatedCluster) -> tuple[str, str]:
    """The leader stands still, and is cut off from the others, which elect one of them: return the two."""
    old = await cluster.elected()
    await cluster.level()
    others = [name for name in cluster.nodes if name != old]
    cluster.pause(old)
    cluster.partition([old], others)
    return old, await cluster.until(
        lambda: next((name for name in others if leads(cluster, name)), None), 20, "a successor"
    )


async def ask(cluster: SimulatedCluster, name: str, frame: bytes) -> list[Tag]:
    """Say this to a member as a client, and return what it answers within half a second."""
    heard: list[Tag] = []

    def hear(_connection: Connection, frames: list[bytes]) -> None:
        heard.extend(Tag(each[0]) for each in frames)

    host = Host(cluster.loop, f"caller of {name}")
    transport = cluster.network.transport(host)
    connection = await transport.connect(cluster.nodes[name].member.endpoint, encode_hello(Hello(role="client")), hear)
    connection.send(frame)
    connection.flush()
    await asyncio.sleep(0.5)
    connection.close()
    return [tag for tag in heard if tag is not Tag.LEADER]


def change(kind: Change, member: str) -> bytes:
    return HEADER_CHANGE_MEMBERS.pack(Tag.CHANGE_MEMBERS, 1) + encode_msgpack(ChangeRequest(kind, member))


def act(kind: AdminCommand, *arguments: str | int) -> bytes:
    return HEADER_ACCESS.pack(Tag.ACCESS, 1) + encode_msgpack(AccessRequest(kind, [*arguments]))


OPERATIONS = encode_operations([[0, 0, 1]])
QUESTIONS = {
    "a change that is done already": (change(Change.PROMOTE, SELF), Tag.MEMBERS_CHANGED),
    "a change that is impossible": (change(Change.REMOVE, "nobody"), Tag.MEMBERS_CHANGED),
    "a transfer to who leads": (change(Change.TRANSFER, SELF), Tag.MEMBERS_CHANGED),
    "a transfer to another": (change(Change.TRANSFER, ""), Tag.MEMBERS_CHANGED),
    "a transfer to who has no vote": (change(Change.TRANSFER, "nobody"), Tag.MEMBERS_CHANGED),
    "a right where nothing is": (act(AdminCommand.GRANT, "ann", "/orders", int(Right.READ)), Tag.ACCESS_ANSWER),
    "commands of a session": (HEADER_BATCH.pack(Tag.BATCH, LATER, 1, 0, 1) + OPERATIONS, Tag.ENDED),
    "a keep-alive": (keep_alive(LATER, SECRET), Tag.ENDED),
    "a farewell": (HEADER_UNREGISTER.pack(Tag.UNREGISTER, LATER, SECRET), Tag.ENDED),
} | {
    f"a query at {level.name}": (
        HEADER_QUERY.pack(Tag.QUERY, 1, LATER, 0, 0, level, 1) + OPERATIONS,
        Tag.QUERY_REFUSED,
    )
    for level in ConsistencyLevel
}


@pytest.mark.long
@pytest.mark.parametrize("question", QUESTIONS)
def test_deposed_partitioned_leader_sends_no_stale_responses(question: str) -> None:
    frame, answer = QUESTIONS[question]

    async def scenario(cluster: SimulatedCluster) -> None:
        old, successor = await replace_leader(cluster)
        cluster.resume(old)
        asked = frame.replace(SELF.encode(), old.encode())
        assert await ask(cluster, old, asked) == []
        assert leads(cluster, old)  # as far as it knows
        asked = frame.replace(SELF.encode(), successor.encode())
        assert await ask(cluster, successor, asked) == [answer]

    simulate(scenario)


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("seed", seeds(4, quick=1))
def test_client_keeps_session_and_lock_when_it_contacts_deposed_leader(seed: int) -> None:
    async def scenario(cluster: SimulatedCluster) -> None:
        old, _ = await replace_leader(cluster)
        others = [name for name in cluster.nodes if name != old]
        mend = cluster.partition(["client"], [old])
        client = await cluster.client("client", session_timeout=10)
        lock = await client.create("lock", DistributedLock)
        holding = cluster.run_on("client", hold(lock))
        await asyncio.sleep(3)
        mend()
        mend = cluster.partition(["client"], others)
        cluster.resume(old)
        await asyncio.sleep(2.5)
        cluster.heal()
        await asyncio.sleep(15)
        assert not holding.done()
        holding.cancel()
        await asyncio.wait([holding])

    simulate(scenario, seed=seed)


async def hold(lock: DistributedLock) -> None:
    async with lock.hold():
        await asyncio.sleep(1000)

"""Tests that events reach each session exactly once, in order and before later responses, despite faults."""

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from copycat.raft.client import in_flight as client_events
from copycat.raft.client.client import RaftClient
from copycat.raft.machine import sessions as event_queues
from copycat.raft.machine.sessions import EventQueue
from copycat.raft.protocol.entries import CLIENT_LEVEL
from copycat.raft.protocol.levels import OUTDATED_RELEASE_TEXT, SERVING_LEVEL_MIN, Level
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.rights import AdminCommand
from copycat.raft.protocol.state_machine import Commit, Executor, Session, StateMachine
from copycat.raft.protocol.wire import (
    HEADER_BATCH,
    HEADER_EVENTS_AFTER,
    HEADER_QUERY,
    HEADER_QUERY_REFUSED,
    HEADER_REGISTER,
    Reason,
    Tag,
    encode_operations,
)
from copycat.raft.server.requests import event_delivery
from copycat.raft.server.server import RaftServer
from tests.raft.server.caller import call, keep_alive
from tests.raft.server.held_levels import hold_levels
from tests.support.loop_cluster import LoopCluster
from tests.support.seeds import seeds
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until

CRY, INSTANCE, HEARD = 1, 7, 9
COUNT = 400
SEEDS = pytest.mark.parametrize("seed", seeds(3, quick=1))

Fault = Callable[[LoopCluster, str, random.Random], Awaitable[object]]


class Crier(StateMachine, name="test.crier"):
    """Tells every session what any of them cries, and remembers where in the log sessions ended."""

    def __init__(self) -> None:
        self.ended: list[tuple[int, int, bool]] = []  # session, index, whether it did not end itself
        self._expired: set[int] = set()

    def configure(self, executor: Executor) -> None:
        self._executor = executor
        executor.register_command(CRY, self._cry)

    def _cry(self, commit: Commit, word: Any, times: int) -> int:
        for session in self._executor.sessions:
            for _ in range(times):
                self._executor.publish(session, INSTANCE, HEARD, word)
        return commit.index

    def expire(self, session: Session) -> None:
        self._expired.add(session.id)

    def close(self, session: Session) -> None:
        self.ended.append((session.id, self._executor.index, session.id in self._expired))


def make(member: str, members: Any, **options: Any) -> RaftServer:
    return RaftServer(member, members, machine=Crier, **options)


def machine(cluster: LoopCluster, name: str) -> Crier:
    driver = cluster.servers[name].driver
    assert driver is not None
    found = driver.executor.machines._host.machine  # type: ignore[attr-defined]  # a SingleMachine
    assert isinstance(found, Crier)
    return found


def queue(cluster: LoopCluster, name: str, session: int) -> EventQueue:
    """A session's events as a member keeps them."""
    driver = cluster.servers[name].driver
    assert driver is not None
    found = driver.executor.sessions.get(session)
    assert found is not None
    return found.events or EventQueue()


class ListeningClient:
    """A client that hears, and cries itself."""

    def __init__(self, client: RaftClient) -> None:
        self.client = client
        self.heard: list[Any] = []
        client.listen(0, INSTANCE, lambda index, event_id, arguments: self.heard.append(arguments[0]))

    def cry(self, word: Any, times: int = 1) -> asyncio.Future[int]:
        return self.client.command(0, INSTANCE, CRY, (word, times), timeout=None, what="cry")

    async def cry_and_hear(self, word: Any) -> None:
        """Whoever has the answer has heard the event."""
        await self.cry(word)
        assert self.heard.count(word) == 1


async def ears(cluster: LoopCluster, *names: str, **options: Any) -> list[ListeningClient]:
    return [ListeningClient(await cluster.client(name, **{"session_timeout": 60.0, **options})) for name in names]


# -- when --------------------------------------------------------------------------------------------------------------


@pytest.mark.long
@pytest.mark.usefixtures("disk_is_never_slow")
@virtual
async def test_events_and_responses_are_sent_together_before_disk_flush() -> None:
    async with LoopCluster(3, make=make) as cluster:
        leader = await cluster.elected()
        mouth, one, two = await ears(cluster, "mouth", "one", "two", to=[leader])
        driver = cluster.servers[leader].driver
        assert driver is not None
        turns: list[str] = []
        flush, kick = driver.requests.flush, driver.flusher.start_flush

        def flushing() -> None:
            turns.append(f"{len(driver.requests.unflushed_connections)} told")
            flush()

        def kicking(*, in_background: bool, syncs: bool = True) -> None:
            if not in_background:
                turns.append("disk")
            kick(in_background=in_background, syncs=syncs)

        driver.requests.flush = flushing  # type: ignore[method-assign]  # as below: this one driver is watched
        driver.flusher.start_flush = kicking  # type: ignore[method-assign]  # watched
        for word in range(20):
            await mouth.cry(word)
        await wait_until(lambda: len(one.heard) == len(two.heard) == 20)

    told = [at for at, what in enumerate(turns) if what.endswith("told")]
    assert {turns[at] for at in told} == {"4 told"}  # three events and an answer
    assert len(told) == 20
    assert all(turns[at + 1] == "disk" for at in told[:-1])


# -- faults ------------------------------------------------------------------------------------------------------------


async def stop_the_leader(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
    await cluster.stop(leader)


async def lose_the_leader_s_power(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
    await cluster.crash(leader, chooser=chooser)
    await cluster.start(leader)


async def cut_off_the_leader(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
    others = cluster.others(leader)
    cluster.network.separate([leader], [*others, "one", "two", "mouth"])
    await cluster.elected(others)
    cluster.network.heal()


async def break_the_clients_connections(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
    """Again and again, so that they go from server to server."""
    for _ in range(6):
        for client in ("one", "two", "mouth"):
            for member in cluster.servers:
                cluster.network.break_links(client, member)
        for _ in range(chooser.randrange(40)):
            await asyncio.sleep(0)


async def break_the_members_links(cluster: LoopCluster, leader: str, chooser: random.Random) -> None:
    for _ in range(4):
        for member in cluster.others(leader):
            cluster.network.break_links(leader, member)
            cluster.network.break_links(member, leader)
        for _ in range(chooser.randrange(40)):
            await asyncio.sleep(0)


@pytest.mark.long
@pytest.mark.slow
@SEEDS
@pytest.mark.parametrize(
    "fault",
    [
        stop_the_leader,
        lose_the_leader_s_power,
        cut_off_the_leader,
        break_the_clients_connections,
        break_the_members_links,
    ],
    ids=lambda fault: fault.__name__,
)
@pytest.mark.nightly_after(6)
@virtual
async def test_events_are_delivered_once_and_in_order_despite_faults(fault: Fault, seed: int) -> None:
    chooser = random.Random(seed)
    async with LoopCluster(3, faulty=True, make=make) as cluster:
        leader = await cluster.elected()
        one, two, mouth = await ears(cluster, "one", "two", "mouth")
        cries = [mouth.cry(number) for number in range(COUNT // 2)]
        own = [
            asyncio.ensure_future(ear.cry_and_hear(ear.client.session_id * COUNT + number))
            for ear in (one, two)
            for number in range(20)
        ]
        for _ in range(chooser.randrange(30)):
            await asyncio.sleep(0)
        await fault(cluster, leader, chooser)
        cries += [mouth.cry(number) for number in range(COUNT // 2, COUNT)]
        await asyncio.gather(*cries, *own)
        total = COUNT + len(own)
        await wait_until(lambda: all(len(ear.heard) >= total for ear in (one, two, mouth)))

        assert one.heard == two.heard == mouth.heard
        assert len(set(one.heard)) == len(one.heard) == total
        assert [word for word in one.heard if word < COUNT] == list(range(COUNT))


# -- what the servers keep ---------------------------------------------------------------------------------------------


@pytest.mark.long
@virtual
async def test_members_retain_events_until_client_acknowledgement_is_logged() -> None:
    async with LoopCluster(3, make=make) as cluster:
        (ear,) = await ears(cluster, "ear", session_timeout=0.9)  # a keep-alive every 0.3 s
        await asyncio.gather(*(ear.cry(number) for number in range(50)))
        session = ear.client.session_id
        await cluster.level()
        newest = {queue(cluster, name, session).index for name in cluster.servers}
        assert len(newest) == 1

        await wait_until(lambda: all(queue(cluster, name, session).count == 0 for name in cluster.servers))
        assert {queue(cluster, name, session).ack for name in cluster.servers} == newest
        assert ear.heard == list(range(50))


@pytest.mark.long
@virtual
async def test_requested_events_are_resent_on_the_requesting_connection() -> None:
    async with LoopCluster(3, make=make) as cluster:
        leader = await cluster.elected()
        for name in (leader, cluster.others(leader)[0]):
            caller = await call(cluster, name)
            session, secret = await caller.register(nonce=name.encode() * 16)
            await ListeningClient(await cluster.client()).cry("hear")
            event = await caller.answer(Tag.EVENTS)

            caller.send(HEADER_EVENTS_AFTER.pack(Tag.EVENTS_AFTER, session, 0))

            assert await caller.answer(Tag.EVENTS) == event
            caller.send(keep_alive(session, secret))
            await caller.answer(Tag.KEPT)
            assert not caller.connection.is_closed


@virtual
async def test_client_acknowledges_early_when_many_events_are_unacknowledged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_events, "UNACKNOWLEDGED_EVENTS_MAX", 20)
    async with LoopCluster(3, make=make) as cluster:
        (ear,) = await ears(cluster, "ear")  # no keep-alive is due for twenty seconds
        session = ear.client.session_id
        await asyncio.gather(*(ear.cry(number) for number in range(30)))
        await cluster.level()  # each member knows the session

        await wait_until(lambda: all(queue(cluster, name, session).count <= 20 for name in cluster.servers))


@pytest.mark.long
@virtual
async def test_slow_reader_blocks_no_other_client_and_eventually_receives_all_events() -> None:
    async with LoopCluster(3, make=make) as cluster:
        await cluster.elected()
        slow, mouth = await ears(cluster, "slow", "mouth")
        server = slow.client.connected_to
        assert server is not None
        (link,) = cluster.network.links_of("slow")
        link.pause_reading()
        words = [f"{number:09}" * 10_000 for number in range(60)]
        for word in words:
            await mouth.cry(word)
        await cluster.level()
        assert slow.heard == []
        driver = cluster.servers[server].driver
        assert driver is not None
        cursor = driver.requests.event_delivery._cursors[slow.client.session_id]
        assert cursor.sent_index < queue(cluster, server, slow.client.session_id).index  # it waits for the reader
        link.resume_reading()

        await wait_until(lambda: len(slow.heard) == len(words))
        assert slow.heard == words


@pytest.mark.long
@virtual
async def test_event_queue_overflow_evicts_session_at_same_index_on_all_members(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", 100)
    monkeypatch.setattr(client_events, "UNACKNOWLEDGED_EVENTS_MAX", 20)
    async with LoopCluster(3, make=make) as cluster:
        (deaf,) = await ears(cluster, "deaf", session_timeout=8.0)  # the test waits for this timeout in real time
        (mouth,) = await ears(cluster, "mouth")
        first = deaf.client.session_id
        lost: list[str] = []
        deaf.client.on_loss(lambda loss: lost.append(loss.why))
        for name in cluster.servers:
            cluster.network.cut.add((name, "deaf"))
        await cluster.level()
        sessions = [server.driver.executor.sessions.get(first) for server in cluster.servers.values()]
        for number in range(24):
            await mouth.cry(number, times=10)
            await cluster.level()
            is_over_limit = 10 * (number + 1) > 2 * event_queues.EVENTS_COUNT_MAX
            assert [each.has_overflowed for each in sessions] == [is_over_limit] * 3
        await wait_until(lambda: all(machine(cluster, name).ended for name in cluster.servers))

        ended = [machine(cluster, name).ended for name in cluster.servers]
        assert ended[0] == ended[1] == ended[2]
        assert [(session, is_forced) for session, _, is_forced in ended[0]] == [(first, True)]
        assert mouth.client.session_id
        assert mouth.heard[-1] == 23

        cluster.network.heal()
        await asyncio.wait([deaf.cry("in the lost session")])
        await wait_until(lambda: deaf.client.session_id not in (0, first))
        assert len(lost) == 2  # by its own clock, and then by the leader's response
        await mouth.cry("again")
        await wait_until(lambda: "again" in deaf.heard)


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["overflow", "operator"])
@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("consistency", ConsistencyLevel)
@virtual
async def test_query_of_an_evicted_session_does_not_overtake_its_lost_events(cause, role, consistency, monkeypatch):
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", 100)
    monkeypatch.setattr(client_events, "UNACKNOWLEDGED_EVENTS_MAX", 20)
    async with LoopCluster(3, make=make) as cluster:
        leader = await cluster.elected()
        (mouth,) = await ears(cluster, "mouth")
        session, _ = await (await call(cluster, leader)).register(timeout_ms=60_000)

        async def query():
            """Ask on a new connection, like a client that has missed ENDED, and return the response."""
            caller = await call(cluster, leader if role == "leader" else cluster.others(leader)[0])
            operations = encode_operations([[0, INSTANCE, 99, None]])
            caller.send(HEADER_QUERY.pack(Tag.QUERY, 1, session, 0, 0, consistency, 1) + operations)
            await wait_until(lambda: caller.frames and caller.frames[-1][0] in (Tag.ANSWER, Tag.QUERY_REFUSED))
            return caller.frames[-1]

        await cluster.level()
        assert (await query())[0] == Tag.ANSWER
        if cause == "operator":
            await mouth.client.administer(AdminCommand.END_SESSION, session, timeout=None)
        for number in range(24):
            await mouth.cry(number, times=10 if cause == "overflow" else 1)
        await cluster.level()

        assert cluster.servers[leader].driver.executor.sessions.get(session) is not None  # it keeps its locks
        assert HEADER_QUERY_REFUSED.unpack_from(await query()) == (Tag.QUERY_REFUSED, 1, Reason.UNKNOWN_SESSION)


@virtual
async def test_stored_session_of_outdated_client_resumes_with_its_form_of_events(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_delivery, "FRAME_BYTES_MAX", 10)
    old_level, old_nonce = Level.EVENTS_IN_PARTS - 1, b"o" * 16
    held = hold_levels(monkeypatch, old_level)
    async with LoopCluster(1, make=make, faulty=True) as cluster:
        session, secret = await (await call(cluster, "a")).register(old_nonce)
        await cluster.stop("a")
        held.clear()
        await cluster.start("a")
        old, new = await call(cluster, "a"), await call(cluster, "a")
        old.send(keep_alive(session, secret))
        await old.answer(Tag.KEPT)
        await new.register()

        # Such a client repeats its registration while its commands are refused, and ignores the response.
        old.send(HEADER_REGISTER.pack(Tag.REGISTER, old_nonce, 5000) + CLIENT_LEVEL.pack(SERVING_LEVEL_MIN - 1))
        assert OUTDATED_RELEASE_TEXT.encode() in await old.answer(Tag.REGISTER_REFUSED)
        old.send(HEADER_BATCH.pack(Tag.BATCH, session, 1, 0, 1) + encode_operations([[0, INSTANCE, CRY, "word", 5]]))

        await old.answer(Tag.RESULTS)
        assert (await old.answer(Tag.EVENTS)).count(b"word") == 5
        assert (await new.answer(Tag.EVENTS_PART)).count(b"word") < 5
        assert machine(cluster, "a").ended == []


@pytest.mark.long
@virtual
async def test_oversized_event_batch_ends_session_without_halting_any_server(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(event_queues, "EVENTS_COUNT_MAX", 1 << 20)
    hold_levels(monkeypatch, Level.EVENTS_IN_PARTS - 1)
    async with LoopCluster(3, make=make) as cluster:
        one, mouth = await ears(cluster, "one", "mouth")
        first = one.client.session_id
        await asyncio.wait([mouth.cry("x" * 1_000_000, times=20)])

        await wait_until(lambda: one.client.session_id not in (0, first))
        await cluster.level()
        assert [cluster.fatal[name] for name in cluster.members] == [[]] * 3
        ended = [machine(cluster, name).ended for name in cluster.servers]
        assert ended[0] == ended[1] == ended[2]
        assert len({index for _, index, _ in ended[0]}) == 1


@pytest.mark.long
@pytest.mark.parametrize("is_closed", [True, False])
@virtual
async def test_large_event_batch_is_delivered_completely_despite_connection_faults(
    is_closed: bool,
) -> None:
    async with LoopCluster(3, make=make) as cluster:
        one, mouth = await ears(cluster, "one", "mouth")
        first = one.client.session_id
        server = one.client.connected_to
        assert server is not None
        (link,) = cluster.network.links_of("one")
        link.pause_reading()
        await mouth.cry("x" * 1_000_000, times=40)  # more than a session may have otherwise
        await mouth.cry("y")
        assert len(mouth.heard) == 41
        assert one.heard == []
        link.resume_reading()
        await wait_until(lambda: len(one.heard) > 3)
        if is_closed:
            cluster.network.break_links("one", server)
        else:
            cluster.network.cut.add((server, "one"))
            await mouth.cry("z")
            cluster.network.heal()
        await mouth.cry("end")

        await wait_until(lambda: one.heard[-1] == "end")
        assert one.heard == mouth.heard
        assert one.client.session_id == first
        await cluster.level()
        assert [machine(cluster, name).ended for name in cluster.servers] == [[]] * 3

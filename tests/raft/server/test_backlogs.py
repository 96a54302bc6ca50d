"""What a member with a backlog of queries, commands or responses does for its clients, in virtual time."""

import asyncio
from collections import Counter

import pytest

from copycat import ConsistencyLevel, ServerSelection
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.raft.core.config import RaftConfig
from copycat.raft.protocol.rights import UNKNOWN_CALLER
from copycat.raft.server import connections
from copycat.raft.server.requests.event_delivery import EventDelivery
from copycat.raft.server.requests.reads import ReadIndexQueue
from copycat.resource import StateMachine, command, query
from copycat.testing import simulate
from copycat.testing.simulator.cluster import engine_of
from copycat.testing.simulator.loop import Host
from copycat_trials.faults import start_long_scan

pytestmark = [pytest.mark.simulation, pytest.mark.slow, pytest.mark.stalls]

runs_by_label = Counter()


class Reports(StateMachine, name="tests.backlogs.reports"):
    revision: int = 0

    @query
    def render(self, ms: int, label: str = "") -> int:
        runs_by_label[label] += 1
        Host.current().block(ms / 1000)
        return self.revision

    @command
    def revise(self, ms: int) -> None:
        Host.current().block(ms / 1000)
        self.revision += 1


def run(scenario, members=3, **options):
    runs_by_label.clear()
    simulate(scenario, members=members, resources=[Reports], **options)


async def open_reports(cluster, count, **options):
    return [await (await cluster.client(**options)).create("reports", Reports) for _ in range(count)]


def newest_term(cluster):
    return max(map(cluster.term, cluster.nodes))


@pytest.mark.parametrize("selection", [ServerSelection.LEADER, ServerSelection.FOLLOWERS])
@pytest.mark.parametrize("level", list(ConsistencyLevel))
def test_queries_that_arrive_faster_than_they_run_cause_no_election_and_no_repeats(level, selection):
    async def scenario(cluster):
        readers = [each.with_consistency(level) for each in await open_reports(cluster, 8, selection=selection)]
        term = newest_term(cluster)
        calls = []
        for _ in range(10):
            calls += [asyncio.ensure_future(reader.render(60)) for reader in readers]
            await asyncio.sleep(0.02)
        await asyncio.gather(*calls)
        assert newest_term(cluster) == term
        assert runs_by_label[""] < 1.25 * len(calls)

    run(scenario)


def test_quick_query_does_not_wait_for_the_backlog_of_another_session():
    async def scenario(cluster):
        busy, quick = await open_reports(cluster, 2)
        backlog = asyncio.gather(*(busy.render(20, "busy") for _ in range(150)))
        await asyncio.sleep(0.3)
        await quick.render(0)
        assert runs_by_label["busy"] < 75
        await backlog

    run(scenario, members=1)


def test_waiting_queries_of_a_closed_connection_do_not_run():
    async def scenario(cluster):
        reports = await (await cluster.client("leaver")).create("reports", Reports)
        [stayer] = await open_reports(cluster, 1)
        backlog = asyncio.gather(*(reports.render(20, "left") for _ in range(150)))
        await asyncio.sleep(0.3)
        heal = cluster.partition(["leaver"], cluster.nodes, refusing=True)
        await asyncio.sleep(4)
        await stayer.render(0)
        assert runs_by_label["left"] < 75
        heal()
        await backlog

    run(scenario, members=1)


@pytest.mark.parametrize("selection", [ServerSelection.LEADER, ServerSelection.FOLLOWERS])
def test_client_whose_query_waits_long_stays_connected_but_is_not_renewed_by_that(selection):
    async def scenario(cluster):
        others = await open_reports(cluster, 30, session_timeout=60)
        client = await cluster.client("patient", session_timeout=60, selection=selection)
        reports = await client.create("reports", Reports)
        engine = engine_of(client)
        await asyncio.sleep(1)
        backlog = asyncio.gather(*(each.render(100) for each in others))
        await asyncio.sleep(0.05)
        keep_alive = engine.session.keep_alive
        before = (engine.connector.connection, keep_alive.session_lost_at, keep_alive.latency)
        call = asyncio.ensure_future(reports.render(0))
        await asyncio.sleep(2.5)
        assert not call.done()
        assert (engine.connector.connection, keep_alive.session_lost_at, keep_alive.latency) == before
        await asyncio.gather(backlog, call)

    run(scenario)


def test_queries_that_wait_on_followers_are_answered_after_an_election():
    async def scenario(cluster):
        handles = await open_reports(cluster, 6, selection=ServerSelection.FOLLOWERS)
        await handles[0].revise(0)
        await cluster.level()
        readers = [each.with_consistency(ConsistencyLevel.SERIALIZABLE) for each in handles]
        backlog = asyncio.gather(*(each.render(20) for each in readers for _ in range(40)))
        await asyncio.sleep(0.1)
        cluster.crash(cluster.leader())
        assert set(await backlog) == {1}

    run(scenario)


def test_short_election_timeout_shortens_the_frames_of_queries():
    async def scenario(cluster):
        [reports] = await open_reports(cluster, 1)
        term = newest_term(cluster)
        for _ in range(6):
            await asyncio.gather(*(reports.render(10) for _ in range(24)))
        assert newest_term(cluster) == term

    run(scenario, config=RaftConfig(election_timeout_ms=100))


@pytest.mark.parametrize("seed", range(3))
def test_short_election_timeout_shortens_the_blocks(seed):
    async def scenario(cluster):
        writers = await open_reports(cluster, 12)
        log = cluster.nodes[cluster.leader()].server.driver.log
        for _ in range(3):
            first = log.last_index + 1
            await asyncio.gather(*(each.revise(5) for each in writers))
        assert max(block.count for block in log.read(first, log.last_index, 1 << 20)) <= 4

    run(scenario, config=RaftConfig(election_timeout_ms=100), seed=seed)


@pytest.mark.parametrize("members", [1, 3])
def test_read_waits_only_once_for_a_backlog_of_commands(members):
    async def scenario(cluster):
        reader, *writers = await open_reports(cluster, 4)
        is_done = False

        async def write_in_turn(reports, delay):
            await asyncio.sleep(delay)
            while not is_done:
                await reports.revise(50)

        writing = asyncio.gather(*(write_in_turn(each, number / 100) for each in writers for number in range(20)))
        await asyncio.sleep(3)
        await asyncio.wait_for(reader.render(0), 4)  # 60 commands are in flight, which take 3 s
        is_done = True
        await writing

    run(scenario, members)


def test_reader_leaves_a_leader_that_is_cut_off_during_a_backlog_and_keeps_its_lock():
    async def scenario(cluster):
        client = await cluster.client(selection=ServerSelection.LEADER, timeout=60, session_timeout=8)
        reader = await client.create("reports", Reports)
        [writer] = await open_reports(cluster, 1, timeout=60, session_timeout=60)
        async with (await client.create("lock", DistributedLock)).hold():
            await writer.revise(120)
            calls = []
            for _ in range(100):
                calls.append(asyncio.ensure_future(writer.revise(120)))
                await asyncio.sleep(0.01)
            await asyncio.sleep(1)
            calls.append(asyncio.ensure_future(reader.render(0)))
            await asyncio.sleep(0.5)
            leader = cluster.leader()
            heal = cluster.partition([leader], "abc".replace(leader, ""))
            await asyncio.gather(*calls)
            heal()

    run(scenario)


def test_queries_do_not_make_the_leader_run_a_slow_command_later_than_its_followers():
    async def scenario(cluster):
        [writer] = await open_reports(cluster, 1, session_timeout=60)
        readers = await open_reports(cluster, 3, selection=ServerSelection.LEADER, timeout=60, session_timeout=60)
        await writer.revise(400)
        term = newest_term(cluster)
        calls = []
        for _ in range(100):
            calls += [asyncio.ensure_future(each.render(20)) for each in readers]
            await asyncio.sleep(0.001)
        for ms in (400, 400, 400, 400, 1500):
            calls.append(asyncio.ensure_future(writer.revise(ms)))
            await asyncio.sleep(0.01)
        await asyncio.gather(*calls)
        assert newest_term(cluster) == term

    run(scenario)


def test_queries_get_their_share_of_a_sole_member_beside_batches_that_outlast_a_heartbeat():
    async def scenario(cluster):
        writer, *readers = await open_reports(cluster, 6)
        is_done = False

        async def write():
            while not is_done:
                await writer.revise(400)

        writing = asyncio.ensure_future(write())
        term = newest_term(cluster)
        calls = []
        for _ in range(100):  # the queries need 40 % of the leader's time
            calls += [asyncio.ensure_future(each.render(8)) for each in readers]
            await asyncio.sleep(0.1)
        await asyncio.wait_for(asyncio.gather(*calls), 1.5)
        is_done = True
        await writing
        assert newest_term(cluster) == term

    run(scenario, members=1)


async def open_serializable_reader(cluster):
    [reports] = await open_reports(cluster, 1, selection=ServerSelection.LEADER)
    return reports.with_consistency(ConsistencyLevel.SERIALIZABLE)


@pytest.mark.parametrize(("members", "revision"), [(1, 0), (3, 1)])
def test_serializable_read_waits_for_a_scanning_leader_only_if_followers_may_be_ahead(members, revision):
    async def scenario(cluster):
        [writer] = await open_reports(cluster, 1)
        reader = await open_serializable_reader(cluster)
        start_long_scan(cluster, (cluster.leader(),), 3)
        await asyncio.sleep(0.1)
        write = asyncio.ensure_future(writer.revise(0))
        await asyncio.sleep(0.1)
        assert await reader.render(0) == 0
        await asyncio.sleep(0.2)
        assert await reader.render(0) == revision
        await write

    run(scenario, members)


def test_reads_that_wait_for_a_scanning_leader_are_not_checked_in_every_turn(monkeypatch):
    checks = []
    check = ReadIndexQueue._answer_or_requeue
    monkeypatch.setattr(ReadIndexQueue, "_answer_or_requeue", lambda *arguments: checks.append(check(*arguments)))

    async def scenario(cluster):
        [writer] = await open_reports(cluster, 1)
        reader = await open_serializable_reader(cluster)
        start_long_scan(cluster, (cluster.leader(),), 2)
        await asyncio.sleep(0.1)
        calls = [asyncio.ensure_future(writer.revise(0))]
        for _ in range(50):
            calls.append(asyncio.ensure_future(reader.render(0)))
            await asyncio.sleep(0.02)
        await asyncio.gather(*calls)
        assert len(checks) < 2 * len(calls)

    run(scenario)


def test_stale_read_states_its_age_on_a_scanning_leader():
    async def scenario(cluster):
        [writer] = await open_reports(cluster, 1)
        stale_reads = cluster.nodes[cluster.leader()].server.driver.requests.stale_reads
        start_long_scan(cluster, (cluster.leader(),), 4)
        await asyncio.sleep(0.1)
        write = asyncio.ensure_future(writer.revise(0))
        await asyncio.sleep(3)
        assert stale_reads.answer([], UNKNOWN_CALLER, 100).age_ms >= 2700
        await write
        assert stale_reads.answer([], UNKNOWN_CALLER, 100).age_ms == 0

    run(scenario)


async def count_blocks(cluster, writers):
    """Let each writer make one quick call, and return the number of blocks that these calls occupy."""
    log = cluster.nodes[cluster.leader()].server.driver.log
    first = log.last_index + 1
    await asyncio.gather(*(each.revise(0) for each in writers))
    return len(log.read(first, log.last_index, 1 << 20))


def test_blocks_grow_again_after_a_slow_command():
    async def scenario(cluster):
        writers = await open_reports(cluster, 24, session_timeout=60)
        cluster.slow_disk("a", 0.02)  # so that calls accumulate
        await writers[0].revise(300)
        assert await count_blocks(cluster, writers) > 12
        assert [await count_blocks(cluster, writers) for _ in range(4)][-1] <= 3

    run(scenario, members=1)


def test_slow_delivery_to_many_listeners_does_not_shrink_blocks(monkeypatch):
    send = EventDelivery.send_published_events

    def send_to_thousands(self, session_ids):
        Host.current().block(0.06)
        return send(self, session_ids)

    async def scenario(cluster):
        maps = [await (await cluster.client()).create("prices", DistributedMap[int, int]) for _ in range(20)]
        await maps[0].put(0, 0)
        await maps[0].on_update(lambda _change: None)
        monkeypatch.setattr(EventDelivery, "send_published_events", send_to_thousands)
        await maps[0].put(0, 0)
        began = cluster.now
        await asyncio.gather(*(each.put(0, 1) for each in maps))
        assert cluster.now - began < 5 * 0.06

    simulate(scenario, members=1)


def test_results_beyond_the_queue_of_a_link_reach_the_client_of_a_follower(monkeypatch):
    monkeypatch.setattr(connections, "UNREAD_BYTES_MAX", 100_000)
    monkeypatch.setattr(connections, "LINK_QUEUE_BYTES_MAX", 400_000)

    async def scenario(cluster):
        pages = await (await cluster.client(selection=ServerSelection.FOLLOWERS)).create("pages", DistributedMap)
        leader = await cluster.elected()
        for number in range(60):
            await pages.put(number, bytes([number]) * 20_000)
        cluster.partition(cluster.clients, [leader], refusing=True)
        for name in cluster.nodes.keys() - {leader}:
            cluster.slow_link(leader, name, 0.002, rate=2e6)
        calls = []
        for number in range(60):
            calls.append(asyncio.ensure_future(pages.put(number, b"")))
            await asyncio.sleep(0.0001)  # each call gets a response of its own
        assert await asyncio.gather(*calls) == [bytes([number]) * 20_000 for number in range(60)]

    simulate(scenario)

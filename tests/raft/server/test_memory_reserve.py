"""Tests of the default memory rule, and of members whose process is larger than their data.

Source: protocol §5.3.
"""

import asyncio
from types import SimpleNamespace

import pytest

from copycat.collections import DistributedMap
from copycat.errors import OverloadedError
from copycat.raft.protocol.members import Change
from copycat.raft.server.memory import MemoryMonitor
from copycat.raft.server.memory_reserve import DataCount, FreeMemory, Measurement, MemberFacts, MemoryReserve
from copycat.raft.server.options import MemberOptions
from copycat.resource import StateMachine, command
from copycat.testing import simulate
from copycat.testing.simulator.node import SimulatedMemory

MIB = 1 << 20
PAGE = bytes(MIB // 4)
LIMIT = 800 * MIB


class FakeData(SimpleNamespace):
    """Stands in for `DataCounter`. The monitor holds a weak reference, which SimpleNamespace does not support."""


def fake_data(users=0, builtin=0, *, pickled=0, is_sole=True, members_on_host=1):
    """Return a counter whose latest count has these sizes in MiB, and which records the urgency of each request."""
    facts = MemberFacts(True, is_sole, members_on_host, has_users_state=users > 0, stored_bytes=0)
    requests = []
    data = FakeData(
        bytes_at_shortage=None,
        save_shortage=lambda size: setattr(data, "bytes_at_shortage", size),
        latest=DataCount(users * MIB, builtin * MIB, pickled * MIB),
        has_changed=True,
        is_state_being_copied=False,
        describe_member=lambda: facts,
        requests=requests,
        request_count=lambda is_urgent=False: requests.append(is_urgent),
    )
    return data


def look(used, *, host=None, container=None, admitted=0):
    free = FreeMemory(host and host * MIB, container and container * MIB, 1 << 40)
    return Measurement(used * MIB, used * MIB, admitted * MIB, free)


@pytest.mark.parametrize(
    ("data", "free", "expected"),
    [
        ({"builtin": 100}, "host", 50),
        ({"builtin": 100, "is_sole": False}, "host", 200),
        ({"users": 100}, "host", 800),
        ({"users": 100, "is_sole": False}, "host", 1000),
        ({"users": 100, "pickled": 100}, "host", 1200),
        ({"users": 100, "pickled": 25}, "host", 900),
        ({"users": 25, "builtin": 75, "is_sole": False}, "host", 400),
        ({"builtin": 100, "is_sole": False, "members_on_host": 3}, "host", 600),
        ({"builtin": 100, "is_sole": False, "members_on_host": 3}, "container", 200),
        ({"users": 1}, "host", 64),  # the rest of the process is the program's own
        ({"builtin": 400}, "host", 100),  # the state has reused the program's free memory
    ],
)
def test_reserve_follows_from_the_state_and_the_members(data, free, expected):
    rule = MemoryReserve(lambda: 0)
    rule.update(look(200, **{free: 5000}), fake_data(**data), has_counted=True)
    assert rule.reserve_bytes == expected * MIB


def test_removed_data_may_be_replaced_unless_the_new_data_takes_more_memory():
    rule, data = MemoryReserve(lambda: 0), fake_data()

    def is_refused(size, used):
        data.latest = DataCount(0, size * MIB)
        rule.update(look(used, host=440 - used), data, has_counted=True)
        return rule.is_refusing

    steps = [(300, 400), (301, 400), (100, 400), (300, 400), (301, 400), (100, 400), (150, 420), (100, 420)]
    assert [is_refused(*each) for each in steps] == [False, True, False, False, True, False, True, False]


@pytest.mark.parametrize(("objects", "is_refused"), [(600_000, False), (1_200_000, True)])
def test_memory_that_a_count_leaves_does_not_end_the_replacement_of_removed_records(objects, is_refused):
    readings = iter([1_000_000, 500_000, objects])
    rule, data = MemoryReserve(lambda: next(readings)), fake_data()
    for size, used in [(40, 200), (20, 200), (24, 230)]:
        data.latest = DataCount(size * MIB, 0)
        rule.update(look(used, host=400 - used), data, has_counted=True)
    assert rule.is_refusing is is_refused


def test_peak_of_a_snapshot_refuses_nothing_and_holds_only_a_fast_writer():
    rule, data = MemoryReserve(lambda: 0), fake_data(users=100)
    rule.update(look(100, host=700), data, has_counted=True)
    data.is_state_being_copied = True
    rule.update(look(200, host=600), data)
    rule.update(look(300, host=500, admitted=1), data)
    assert rule.room_bytes < 0
    assert not rule.is_holding
    rule.update(look(320, host=480, admitted=20), data)
    assert (rule.is_holding, rule.is_refusing) == (True, False)
    data.is_state_being_copied = False
    rule.update(look(120, host=680, admitted=20), data)
    assert (rule.is_holding, rule.is_refusing) == (False, False)


def test_snapshot_holds_a_writer_sooner_once_a_count_has_confirmed_the_shortage():
    rule, data = MemoryReserve(lambda: 0), fake_data(users=100)
    rule.update(look(200, host=600), data, has_counted=True)
    data.is_state_being_copied = True
    rule.update(look(300, host=500, admitted=1), data)
    assert not rule.is_holding
    rule.update(look(300, host=500, admitted=2), data)
    assert rule.is_holding


def test_data_that_fills_freed_memory_makes_commands_wait_for_a_count():
    readings = iter([3_000_000, 1_000_000, 1_005_000, 1_100_000])  # the first includes the garbage of the count
    rule, data = MemoryReserve(lambda: next(readings)), fake_data(users=20)
    rule.update(look(200, host=200), data, has_counted=True)
    holds = []
    for _ in range(3):
        rule.update(look(200, host=200), data)
        holds.append(rule.is_holding)
    assert (holds, data.requests) == ([False, False, True], [True])


@pytest.mark.parametrize(
    ("free", "data_growth", "expected"),
    [(200, 0, [True, False, False]), (200, MIB // 3, [True, True, True]), (30, 0, [False, False, False])],
    ids=["own objects", "data", "no room to count"],
)
def test_temporary_objects_of_the_program_cause_at_most_one_count(free, data_growth, expected):
    process = SimpleNamespace(objects=1_000_000)
    rule, data = MemoryReserve(lambda: process.objects), fake_data(users=20)
    rule.update(look(100, host=free), data, has_counted=True)
    holds = []
    for _ in range(3):
        process.objects += 40_000
        rule.update(look(100, host=free), data)
        holds.append(rule.is_holding)
        process.objects -= 40_000
        data.latest = DataCount(data.latest.users_bytes + data_growth, 0)
        rule.update(look(100, host=free), data, has_counted=rule.is_holding)
    assert holds == expected


def test_memory_that_the_program_has_returned_hides_little_growth():
    rule, data = MemoryReserve(lambda: 0), fake_data(users=20)
    rule.update(look(265, host=35), data, has_counted=True)
    holds = []
    for used in (100, 120, 135):
        rule.update(look(used, host=300 - used), data)
        holds.append(rule.is_holding)
    assert holds == [False, False, True]


def test_growth_from_small_commands_is_measured_before_the_next_poll():
    memory, data = SimulatedMemory(), fake_data(users=1)
    memory.free = FreeMemory(300 * MIB, None, 300 * MIB)
    monitor = MemoryMonitor(None, "a", memory)
    monitor.watch_data(data)
    monitor.poll()
    for _ in range(16):
        memory.used += 4 * MIB
        monitor.record_admitted_bytes(100)
    assert monitor.used_bytes == 64 * MIB


def test_objects_are_not_counted_while_there_is_room():
    rule, data = MemoryReserve(lambda: pytest.fail("this pauses a large process")), fake_data(users=20)
    rule.update(look(200, host=5000), data, has_counted=True)
    rule.update(look(210, host=5000), data)
    assert rule.room_bytes > 0


def test_optional_count_needs_room_for_a_copy_of_the_users_state():
    rule, data = MemoryReserve(lambda: 0), fake_data(users=100)
    rule.update(look(100, host=700), data, has_counted=True)
    rule.update(look(100, host=150), data)
    assert (data.requests, rule.is_crowded) == ([], True)
    rule.update(look(100, host=250), data)
    assert data.requests == [False]


async def set_memory(cluster, *, used, free, total=1000, names=None):
    for name in names or cluster.nodes:
        memory = cluster.nodes[name].memory
        memory.used, memory.free = used * MIB, FreeMemory(int(free * MIB), None, total * MIB)
    await asyncio.sleep(3)


async def fill(write, first, pages_max=20):
    """Write new pages slowly, and return how many were accepted."""
    for number in range(pages_max):
        try:
            await write(first + number, PAGE)
        except OverloadedError:
            return number
        await asyncio.sleep(0.5)
    return pages_max


class Album(StateMachine, name="test.album"):
    pages: dict[int, bytes] = {}  # noqa: RUF012

    @command
    def put(self, number: int, page: bytes) -> None:
        self.pages[number] = page

    @command
    def add_blank(self, number: int) -> None:
        self.pages[number] = bytes(MIB // 2)

    @command(frees=True)
    def remove(self, number: int) -> None:
        del self.pages[number]


@pytest.mark.long
@pytest.mark.parametrize("kind", [DistributedMap, Album])
def test_shortage_refuses_only_growing_data_and_ends_with_removals(kind):
    async def scenario(cluster):
        pages = await (await cluster.client()).create("pages", kind)
        assert await fill(pages.put, 0, 8) == 8
        await set_memory(cluster, used=100, free=6)
        assert await fill(lambda _, page: pages.put(0, page), 0, 12) == 12
        accepted = await fill(pages.put, 8)
        assert 4 <= accepted <= 9
        with pytest.raises(OverloadedError, match=r"6 MiB are free, but it keeps \d+ MiB free .*\(memory_limit\)"):
            await pages.put(-1, b"")
        for number in range(accepted + 2):
            await pages.remove(number)
        await asyncio.sleep(2)
        assert 6 <= await fill(pages.put, 100) <= 11  # the process has not shrunk
        await set_memory(cluster, used=100, free=900)
        await pages.put(-1, PAGE)

    simulate(scenario, 1, resources=[Album])


async def restart(cluster, *, free, total=101):
    """Restart the sole member, which finds this much free memory from its first measurement on."""
    memory = cluster.nodes["a"].memory
    cluster.crash("a")
    memory.used, memory.free = 0, FreeMemory(int(free * MIB), None, total * MIB)
    cluster.start("a")
    memory.used = 100 * MIB
    await cluster.elected()


@pytest.mark.long
def test_programs_that_each_write_little_are_refused_until_the_shortage_has_ended():
    async def scenario(cluster):
        client = await cluster.client()
        pages = await client.create("pages", DistributedMap)
        await fill(pages.put, 0, 8)
        accepted = []
        for number in range(8):
            await restart(cluster, free=1)
            accepted.append(await fill(pages.put, 100 + number, 1))
        assert accepted == [1] * 4 + [0] * 4
        await restart(cluster, free=900, total=1000)
        await restart(cluster, free=1)
        await pages.put(-1, PAGE)

    simulate(scenario, 1)


@pytest.mark.parametrize(("at_shortage", "is_holding"), [(None, False), (100 * MIB, True)])
def test_start_beside_a_neighbour_waits_for_a_count_only_if_the_shortage_is_not_new(at_shortage, is_holding):
    rule, data = MemoryReserve(lambda: 0), fake_data(builtin=100)
    data.bytes_at_shortage = at_shortage
    rule.update(look(200, host=10), data, is_start=True)
    assert rule.is_holding is is_holding


@pytest.mark.long
def test_large_program_with_little_data_has_a_small_reserve():
    async def scenario(cluster):
        album = await (await cluster.client()).create("album", Album)
        await set_memory(cluster, used=900, free=100)
        assert await fill(lambda _, page: album.put(0, page), 0) == 20
        monitor = cluster.nodes["a"].server.memory
        assert 900 * MIB < monitor.present_limit_bytes < 1000 * MIB
        assert not monitor.is_crowded

    simulate(scenario, 1, resources=[Album])


@pytest.mark.long
def test_data_that_small_commands_create_is_refused_too():
    async def scenario(cluster):
        album = await (await cluster.client()).create("album", Album)
        await album.add_blank(-1)
        await set_memory(cluster, used=100, free=10)

        async def add(number, _page):
            await album.add_blank(number)
            cluster.nodes["a"].memory.used += MIB // 2

        assert 2 <= await fill(add, 0) <= 5

    simulate(scenario, 1, resources=[Album])


@pytest.mark.long
def test_commands_that_wait_for_a_count_are_applied_in_order():
    async def scenario(cluster):
        pages = await (await cluster.client()).create("pages", DistributedMap)
        await fill(pages.put, 0, 4)
        await set_memory(cluster, used=100, free=1)
        node = cluster.nodes["a"]
        node.memory.used += 2 * MIB
        await pages.put("turn", 0)
        node.server.memory.poll()
        admission = node.server.driver.requests.admission
        node.server.driver.data.is_active = False  # so that the commands arrive before the count
        assert node.server.memory.is_holding
        calls = [pages.put("turn", number + 1) for number in range(3)]
        await asyncio.sleep(0.05)
        assert admission._deferred_batches
        assert await asyncio.gather(*calls, pages.get("turn")) == [0, 1, 2, 3]

    simulate(scenario, 1)


@pytest.mark.long
@pytest.mark.parametrize(
    ("total", "short", "stays"), [(1000, "a", False), (101, "a", True), (1000, "abc", True)], ids=str
)
def test_leader_hands_over_only_if_other_programs_take_its_memory_and_a_quorum_has_room(total, short, stays):
    async def scenario(cluster):
        cluster.membership.request_change_if_safe(Change.TRANSFER, "a")
        await cluster.until(lambda: cluster.leader() == "a", 5, "a to lead")
        pages = await (await cluster.client()).create("pages", DistributedMap)
        await pages.put(0, PAGE)
        await set_memory(cluster, used=100, free=900)
        await set_memory(cluster, used=100, free=1, total=total, names=short)
        await asyncio.sleep(15)
        assert (cluster.leader() == "a") is stays

    simulate(scenario)


@pytest.mark.long
def test_limit_of_zero_turns_the_default_rule_off_also_for_a_keeper():
    async def scenario(cluster):
        pages = await (await cluster.client()).create("pages", DistributedMap)
        await set_memory(cluster, used=100, free=0)
        assert await fill(pages.put, 0, 12) == 12

    simulate(scenario, 1, options={"memory_limit": 0})
    assert MemberOptions("a", "a=h:1", memory_limit=0).numeric_settings == {"memory_limit": 0}
    assert MemberOptions("a", "a=h:1").numeric_settings == {}


@pytest.mark.long
def test_process_that_never_shrinks_is_judged_by_its_live_data():
    async def scenario(cluster):
        cluster.nodes["a"].memory.keeps_freed_memory = True
        pages = await (await cluster.client()).create("pages", DistributedMap)
        await pages.put(0, PAGE)
        await set_memory(cluster, used=300, free=700)  # far above the hard limit, as after a snapshot
        assert 8 <= await fill(pages.put, 1) <= 14
        await pages.clear()
        await asyncio.sleep(8)
        await pages.put(0, PAGE)

    simulate(scenario, 1, options={"memory_limit": 4 * MIB})


@pytest.mark.parametrize(("loaded", "has_room"), [(100, False), (920, True), (1100, False)])
def test_memory_that_a_restart_adds_does_not_use_up_the_reserve_of_consumers(loaded, has_room):
    memory = SimulatedMemory()
    monitor = MemoryMonitor(LIMIT, "a", memory)
    monitor.record_admitted_bytes(1)
    memory.used, memory.count = loaded * MIB, 1000
    monitor.poll()
    memory.used = max(loaded, 920) * MIB + LIMIT // 32
    monitor.poll()
    assert (monitor.problem is not None, monitor.has_room_for_consumers) == (True, has_room)
    memory.count = 800
    monitor.poll()
    assert (monitor.problem is None) is has_room
    memory.used += LIMIT // 32
    monitor.poll()
    assert not monitor.has_room_for_consumers

"""What a DOWNTIME item does to each type of timer."""

import asyncio
import json
from random import Random

import pytest

from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.collections import DistributedCache, DistributedMap, DistributedSet, map_machine
from copycat.coordination import DistributedLock, DistributedLocks, DistributedQueue
from copycat.etcd.store import EtcdStore
from copycat.plugins import NO_EXPIRY_TTL_SECONDS, Parts
from copycat.raft.machine import timers as timers_module
from copycat.raft.machine.snapshot import capture, restore
from copycat.raft.machine.timers import GraceTimer, Timer, Timers
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.levels import Level
from copycat.resource import Lifetimes, PersistenceMode, StateMachine, command, query
from copycat.resource.entries import RESTORE_WINDOW_MS
from copycat.testing.local import Replicas, connect, local_client
from tests.portable.support import cluster, export

YEAR = 365 * 86_400
(PART_KEY,) = Parts.keys_of(f"parts-{'0' * 32}-b-1")


def stop(replicas, seconds):
    replicas.append(ItemKind.DOWNTIME, 0, 0, round(seconds * 1000), 1, b"")


def remaining_ms(replicas):
    """Return the remaining time of each timer, by the path of its resource and its method."""
    executor = replicas.replicas[0].executor
    return {
        (executor.hosts[each.target].path, each.method): each.due - executor.context.time
        for each in executor.context.timers.capture_pending()[0]
    }


DEADLINES = {
    *((path, "_expire") for path in ("map", "cache", "set", "value", "counter", "queue")),
    ("queue", "_ripen"),
    ("lock", "_time_out"),
    ("locks", "_time_out"),
}
GRACE_PERIODS = {
    ("forever", "_expire"),
    ("parts", "_expire"),
    ("map", "_review_history"),
    ("few", "_forget"),
    ("many", "_forget"),
    ("queue", "_end_lease"),
    ("queue", "_forget_id"),
    ("etcd", "_end_lease"),
}
REPEATING = {("many", "_remove_some")}


@pytest.mark.parametrize("level", [Level.DOWNTIME - 1, Level.DOWNTIME])
async def test_every_internal_timer_is_a_deadline_or_a_grace_period(level):
    newest = Replicas(*BUILTIN_RESOURCES).replicas[0].executor.machines.levels
    replicas = Replicas(*BUILTIN_RESOURCES, levels={**newest, "copycat": level})
    cc, other, lost = [await connect(replicas) for _ in range(3)]
    entries = await cc.create("map", DistributedMap)
    await entries.put("k", 1, ttl=60)
    await entries.command(map_machine.WATCH, b"")
    await (await cc.create("cache", DistributedCache)).put("k", 1, ttl=60)
    await (await cc.create("set", DistributedSet)).add("k", ttl=60)
    await (await cc.create("value", DistributedAtomicValue)).set(1, ttl=60)
    await (await cc.create("counter", DistributedCounter)).add(ttl=60)
    await (await cc.create("forever", DistributedCache)).put("k", 1, ttl=NO_EXPIRY_TTL_SECONDS)
    await (await cc.create("parts", DistributedMap)).put(PART_KEY, b"", ttl=600)
    etcd = await cc.create("etcd", EtcdStore)
    await etcd.grant_lease(1, 60)
    await (await cc.create("lock", DistributedLock)).lock()
    await (await cc.create("locks", DistributedLocks)).lock("k")
    waiting = asyncio.gather(
        (await other.create("lock", DistributedLock)).try_lock(timeout=60),
        (await other.create("locks", DistributedLocks)).try_lock("k", timeout=60),
    )
    for path, count in (("few", 1), ("many", 150)):
        ephemeral = await lost.create(path, DistributedSet)
        await asyncio.gather(*(ephemeral.add(each, mode=PersistenceMode.EPHEMERAL) for each in range(count)))
    local_client(lost).lose()
    replicas.end(local_client(lost).session, expired=True)
    queue = await cc.create("queue", DistributedQueue)
    await queue.put("done", id="once", keep_id=60)
    async with queue.take():
        await queue.put("held")
        await queue.put("later", delay=30, ttl=60)
    async with queue.take(lease=60):
        before = remaining_ms(replicas)
        assert before.keys() == DEADLINES | GRACE_PERIODS | REPEATING
        executor = replicas.replicas[0].executor
        expected, unfinished_snapshot = list(capture(executor)), capture(executor)
        replicas.append(ItemKind.LEVEL, 0, 0, 0, 1, pack_types([("copycat", Level.DOWNTIME)]))

        stop(replicas, 10)
        assert remaining_ms(replicas) == {key: ms - 10_000 * (key in DEADLINES) for key, ms in before.items()}
        assert list(unfinished_snapshot) == expected
        replicas.replicas.insert(0, restored := replicas.make())
        restore(restored.executor, capture(executor))
        stop(replicas, 100 * YEAR)
        assert remaining_ms(replicas) == {key: before[key] for key in GRACE_PERIODS | REPEATING}
        assert list(capture(restored.executor)) == list(capture(executor))
        assert (await etcd.lease_time_to_live(1)).ttl == 60
    assert await waiting == [None, None]
    replicas.advance(3 * 86_400)
    assert remaining_ms(replicas).keys() == {("forever", "_expire"), ("map", "_review_history")}


async def test_export_leaves_out_overdue_entries_and_keeps_remaining_times(monkeypatch):
    replicas, cc = await cluster()
    entries, queue = await cc.create("map", DistributedMap), await cc.create("queue", DistributedQueue)
    for ttl in (1, 10, 15, NO_EXPIRY_TTL_SECONDS):
        await entries.put(str(ttl), 0, ttl=ttl)
    await queue.put("expired", ttl=10)
    await queue.put("ready", delay=5)
    monkeypatch.setattr(timers_module, "TIMERS_PER_BLOCK_MAX", 0)
    stop(replicas, 10)
    lines = [json.loads(line) for line in export(replicas)]
    assert [line["ttl_ms"] / 1000 for line in lines if "key" in line] == [5, NO_EXPIRY_TTL_SECONDS]
    assert [line for line in lines if "item" in line] == [{"resource": "queue", "item": "ready"}]


class Alarm(StateMachine):
    calls: list[int]

    def __init__(self):
        self.calls = []

    @command
    def arm(self, delay_ms: int, interval_ms: int) -> None:
        self.executor.schedule(delay_ms, self._forget, interval_ms=interval_ms)

    @command
    def save_entry(self) -> None:
        lifetimes = Lifetimes()
        lifetimes.begin(self.executor, self._forget, self.commit, b"k", 0, PersistenceMode.EPHEMERAL)
        lifetimes.mark(b"k")
        lifetimes.depart(self.executor, self._forget, self.commit.session, bytes)

    @query
    def times(self) -> list[int]:
        return self.calls

    def _forget(self, *_):  # has the name of a built-in grace period
        self.calls.append(self.executor.time)


async def test_repeating_timer_fires_once_for_the_downtime_and_keeps_its_phase():
    replicas = Replicas(Alarm)
    alarm = await (await connect(replicas)).create("alarm", Alarm)
    start = replicas.time
    await alarm.arm(1000, 1000)
    stop(replicas, 3600.4)
    replicas.advance(0.599)
    replicas.advance(0.001)
    replicas.advance(2)
    assert [each - start for each in await alarm.times()] == [3_600_400, 3_601_000, 3_603_000, 3_603_000]


async def test_users_timer_counts_downtime_but_users_restore_window_does_not():
    replicas = Replicas(Alarm)
    alarm = await (await connect(replicas)).create("alarm", Alarm)
    await alarm.arm(1000, 0)
    await alarm.save_entry()
    stop(replicas, YEAR)
    assert len(await alarm.times()) == 1
    assert remaining_ms(replicas) == {("alarm", "_forget"): RESTORE_WINDOW_MS}


@pytest.mark.parametrize("seed", range(5))
def test_timers_fire_like_a_plain_list(seed, monkeypatch):
    monkeypatch.setattr(timers_module, "STALE_HEAP_ENTRIES_ALLOWED", 1)
    random, timers, dues, now = Random(seed), Timers(), {}, 0
    for _ in range(300):
        kind, interval = random.choice([(Timer, 0), (GraceTimer, 0), (Timer, random.randint(5, 30))])
        timer = timers.add(random.randrange(2), random.choice("ab"), (), now + random.randint(1, 99), interval, kind)
        dues[timer] = timer.due
        if len(dues) > 15:
            for timer in random.sample(list(dues), 10):
                timer.cancel()
                del dues[timer]
        step = random.randrange(6)
        if random.random() < 0.1:
            step = random.randrange(80)
            timers.postpone_for_downtime(now, step, lambda _: None)
            for timer in dues:
                dues[timer] += step * timer.is_grace_period
                while timer.interval_ms and dues[timer] + timer.interval_ms <= now + step:
                    dues[timer] += timer.interval_ms
        now += step
        while dues and dues[timer := min(dues, key=dues.get)] <= now:
            assert timers.pop_due(now) is timer
            dues[timer] += timer.interval_ms
            if not timer.interval_ms:
                del dues[timer]
        assert timers.next_due_time() == min(dues.values(), default=None)

"""Tests of the compact timers of entries with a time to live."""

from random import Random

import pytest

from copycat.collections import DistributedCache, DistributedMap
from copycat.raft.machine import timers as timers_module
from copycat.raft.machine.snapshot import SnapshotRecordKind, capture
from copycat.raft.machine.timers import Timers
from copycat.raft.protocol import expiries
from copycat.raft.protocol.expiries import ExpiryQueue
from tests.portable.support import cluster


@pytest.mark.parametrize("seed", range(6))
def test_expiries_fire_and_are_counted_like_general_timers(seed, monkeypatch):
    monkeypatch.setattr(expiries, "EXPIRIES_PER_RUN_MAX", 1 + seed)
    monkeypatch.setattr(timers_module, "TIMERS_PER_BLOCK_MAX", 4)
    monkeypatch.setattr(timers_module, "FAIR_SHARE_TIMERS", 1)

    def history(is_compact):
        random, timers, now, cancels = Random(seed), Timers(), 0, []
        queues = [ExpiryQueue(timers, target, "expire") for target in range(3)]

        def add(target):
            due, method = now + random.randint(1, 20), random.choice(["expire"] * 9 + ["other"])
            if random.random() < 0.9 and method == "expire" and is_compact:
                expiry = queues[target].schedule(due, b"key", now)
                cancels.append(lambda: queues[target].discard(expiry))
            else:
                cancels.append(timers.add(target, method, (b"key", now), due, 0).cancel)

        for _ in range(300):
            for _ in range(random.choice([1, 1, 9])):
                add(random.randrange(3))
            random.choice(cancels[-20:])()
            if random.random() < 0.1:
                timers.cancel_all(random.randrange(3), random.choice(["", "expire", "other"]))
            now += random.choice([0, 1, 15])
            for timer in timers.pop_due_for_block(now):
                yield timer.heap_key, timer.method, timer.arguments
                if random.random() < 0.3:  # a timer's method may set another timer
                    add(timer.target)
            yield len(timers), timers.next_due_time(), [timers.count_overdue(each, "expire", now) for each in range(3)]

    assert list(history(is_compact=True)) == list(history(is_compact=False))


@pytest.mark.parametrize("kind", [DistributedMap, DistributedCache])
async def test_overdue_entries_are_hidden_and_need_no_timer_records(kind, monkeypatch):
    replicas, cc = await cluster()
    entries = await cc.create("entries", kind)
    for ttl in (3, 1, 2):
        await entries.put(ttl, "value", ttl=ttl)
    monkeypatch.setattr(timers_module, "TIMERS_PER_BLOCK_MAX", 0)
    replicas.time += 2000
    replicas.tick()

    assert (await entries.get_many([1, 2, 3]), await entries.size()) == ({3: "value"}, 1)
    assert len(replicas.replicas[0].context.timers) == 3
    assert SnapshotRecordKind.TIMER not in [record[0] for record in capture(replicas.replicas[0].executor)]

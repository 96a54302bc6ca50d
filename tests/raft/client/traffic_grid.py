"""Measures in virtual time whether a client keeps up with calls that arrive whether or not earlier calls have ended.

A web worker starts calls at random (Poisson) times, each on a key of its own. Another client writes to the same map 100
times a second. A cell combines a mix of calls, something that follows the map on the same Copycat, a consistency level,
the client's place, the round trip of all links, and a fault. A cell is bad for any of these reasons:

- backlog: more calls wait at the end than the allowed latency explains, and their number grows;
- latency: in the last second, a kind's median exceeds three times the sum of its time alone and that of a lone `put`
  (a read must wait for the client's earlier writes);
- lag: the watch, mirror or listener is that far behind;
- frames: the client sends more than 2.5 frames for each frame that the same calls need alone;
- errors: a call fails in a cell without a fault, or in the last second of any cell;
- collapse (hot rows only): with a growing queue, fewer than half as many calls succeed as with three callers.

Hot rows use one key or one lock. They get twice their capacity without a fault, and 70 % of it with one. Only
`collapse` and `frames` apply to them. Wasted attempts cost no virtual time, so `frames` is what shows them: over the
last two seconds, the limit is 7, since a queued transaction repeats every 5 s until its timeout of 30 s.
"""

import asyncio
import itertools
import math
import random
import statistics
import struct
from collections import Counter, defaultdict
from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import patch

from copycat import ConsistencyLevel, PersistenceMode, ServerSelection
from copycat.atomic import DistributedCounter
from copycat.collections import DistributedCache, DistributedMap
from copycat.coordination import (
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedReadWriteLock,
    DistributedSemaphore,
    DistributedTopic,
    hold_all,
)
from copycat.errors import CopycatError
from copycat.resource import StateMachine, command, query
from copycat.testing import LinkRule, simulate
from copycat.testing.simulator.network import ConnectionEnd

LEVELS = {
    "default": ConsistencyLevel.LINEARIZABLE,
    "lease": ConsistencyLevel.LINEARIZABLE_LEASE,
    "serializable": ConsistencyLevel.SERIALIZABLE,
}
SIDES = ("nothing", "watch", "mirror", "listener")
PLACES = ("leader", "follower", "embedded")
TRIPS_MS = (1, 20)
FAULTS = ("none", "election", "hiccup")
FOREIGN_WRITES = 100  # a second
Numbers = DistributedMap[int, int]


class Tally(StateMachine, name="grid.tally"):
    counts: dict[int, int] = {}  # noqa: RUF012

    @command
    def hit(self, key: int) -> int:
        self.counts[key % 64] = self.counts.get(key % 64, 0) + 1
        return self.counts[key % 64]

    @query
    def count(self, key: int) -> int:
        return self.counts.get(key % 64, 0)


# -- kinds of calls: each takes the handles and a key that no other call uses ------------------------------------------


async def transaction(w, key):
    async def move(t):
        t.use(w.own).put(key, (await t.use(w.own).get(key) or 0) + 1)
        t.use(w.counter).add()

    await w.cc.transaction(move)


async def locked_write(w, key):
    async with w.locks.hold(key):
        await w.own.put(key, 1)


async def guarded_write(w, key):
    await w.own.put(key, 1, guard=w.guard)


async def two_locks(w, key):
    async with hold_all(w.locks.hold(key), w.rules.read()):
        await w.map.get(key)


async def permit(w, key):
    async with w.permits.hold(limit=100_000):
        await w.map.get(key)


async def until_seen(w, key, send):
    w.expected[key] = seen = asyncio.get_running_loop().create_future()
    await send
    await seen


async def create_and_put(w, key):
    await (await w.cc.create("orders", DistributedQueue[int])).put(key, id=str(key), keep_id=3600)


async def open_and_read(w, key):
    await (await w.cc.get("map", Numbers, consistency=w.level)).contains_key(key)


async def reply(w, key):
    w.expected[key] = seen = asyncio.get_running_loop().create_future()
    with await w.replies.on_message(w.on_seen, key=key):
        await w.replies.publish(key, key=key)
        await seen


async def take(w, key):
    await w.inbox.put(key)
    async with w.inbox.take():
        pass


async def cached(w, key):
    if await w.cache.get(key // 4) is None:
        await w.cache.put(key // 4, 1, ttl=0.5)


async def hot_lock(w, key):
    async with w.lock:
        await w.own.put(key, 1)


KINDS = {
    "get": lambda w, key: w.map.get(key),
    "default get": lambda w, key: w.own.get(key),
    "large get": lambda w, key: w.pages.get(0),
    "put": lambda w, key: w.own.put(key, 1),
    "ephemeral put": lambda w, key: w.own.put(key, 1, mode=PersistenceMode.EPHEMERAL),
    "update": lambda w, key: w.own.update(key, lambda old: (old or 0) + 1),
    "add": lambda w, key: w.counter.add(),
    "transaction": transaction,
    "locked write": locked_write,
    "guarded write": guarded_write,
    "two locks": two_locks,
    "permit": permit,
    "job": lambda w, key: until_seen(w, key, w.jobs.put(key)),
    "take": take,
    "message": lambda w, key: until_seen(w, key, w.topic.publish(key)),
    "reply": reply,
    "create and put": create_and_put,
    "open and read": open_and_read,
    "listing": lambda w, key: w.small.items(),
    "paths": lambda w, key: w.cc.paths("o"),
    "command": lambda w, key: w.tally.hit(key),
    "query": lambda w, key: w.tally.count(key),
    "cached": cached,
    "reached": lambda w, key: w.mirror.reached(),
    "hot lock": hot_lock,
    "hot update": lambda w, key: w.own.update(0, lambda old: (old or 0) + 1),
    "hot transaction": lambda w, key: transaction(w, 0),
}

ROWS = {
    "reads": {"get": 1},
    "reads+writes": {"get": 8, "put": 1, "add": 1},
    "many writes": {"get": 1, "put": 3},
    "two levels": {"get": 1, "default get": 1},
    "updates": {"update": 1, "get": 1},
    "transactions": {"transaction": 1, "get": 1},
    "locks": {"locked write": 1, "guarded write": 1, "get": 2},
    "semaphore": {"permit": 2, "two locks": 1, "get": 2},
    "queue": {"job": 1, "get": 1},
    "topic": {"message": 2, "reply": 1, "get": 3},
    "web guide": {"create and put": 1, "open and read": 2},
    "listings": {"listing": 2, "paths": 1, "ephemeral put": 1},
    "own class": {"command": 1, "query": 3},
}
RARE_ROWS = {
    "large values": {"large get": 1, "get": 1},
    "cache": {"cached": 1},
    "take": {"take": 1, "get": 2},
    "reached": {"reached": 1, "get": 1},
}
HOT_ROWS = {name: {name: 1} for name in ("hot lock", "hot update", "hot transaction")}
ALL_ROWS = ROWS | RARE_ROWS | HOT_ROWS


class Cell(NamedTuple):
    row: str
    side: str
    level: str
    place: str
    trip_ms: int
    fault: str

    def __str__(self):
        return ",".join(map(str, self))


def pairwise(columns, chance):
    """Return few combinations in which each pair of values of two columns occurs."""

    def pairs(cell):
        return set(itertools.combinations(enumerate(cell), 2))

    candidates = [(cell, pairs(cell)) for cell in itertools.product(*columns)]
    chance.shuffle(candidates)
    missing = set().union(*(covered for _, covered in candidates))
    while missing:
        cell, covered = max(candidates, key=lambda each: len(each[1] & missing))
        missing -= covered
        yield Cell(*cell)


def choose_cells(seed):
    """Return cells that cover all pairs of values of different columns, apart from some pairs of the rare rows."""
    chance = random.Random(seed)
    cells = list(pairwise([ROWS, SIDES, LEVELS, PLACES, TRIPS_MS, FAULTS], chance))
    for row, fault in itertools.product(RARE_ROWS, FAULTS):
        cells.append(Cell(row, *(chance.choice(list(each)) for each in (SIDES, LEVELS, PLACES, TRIPS_MS)), fault))
    for row, fault in itertools.product(HOT_ROWS, ("none", "hiccup")):
        cells.append(Cell(row, "nothing", "default", chance.choice(PLACES), 20, fault))
    return sorted(cells, key=lambda cell: list(ALL_ROWS).index(cell.row))


def choose_cells_of_each_row(seed):
    """Return a cell for each row with each place, round trip and fault. Each row also meets each side and each level.

    Trying each side in each of these cells would take four times as long. Hot rows get only the long round trip,
    because the short one multiplies their capacity, and so their calls, by about 15.
    """
    chance = random.Random(seed)
    cells = []
    for row in ALL_ROWS:
        rests = itertools.product(PLACES, (20,) if row in HOT_ROWS else TRIPS_MS, FAULTS)
        others = list(itertools.product(("nothing",) if row in HOT_ROWS else SIDES, LEVELS))
        chance.shuffle(others)
        cells += [Cell(row, *other, *rest) for other, rest in zip(itertools.cycle(others), rests)]
    return cells


async def connect(cluster, cell):
    """Open the web worker's client, and return it with the hosts that a hiccup cuts off."""
    if cell.place != "embedded":
        selection = ServerSelection.LEADER if cell.place == "leader" else ServerSelection.FOLLOWERS
        return await cluster.client("web", selection=selection), ["web"]
    # Like an embedded member's client, this one reaches only its own server, and without delay.
    own = next(name for name in cluster.nodes if name != cluster.leader())
    cluster.network.refuse(["web"], [name for name in cluster.nodes if name != own])
    cluster.network.set_rule(LinkRule(latency=(1e-5, 2e-5)), ("web", own), (own, "web"))
    return await cluster.client("web"), ["web", own]


def hiccup(cluster, near, seconds):
    """Drop the packets between `near` and the other hosts for a while."""
    cluster.later(seconds, cluster.partition(near, [name for name in cluster.nodes if name not in near]))
    until, dial = cluster.now + seconds, cluster.network.dial

    async def dial_like_tcp(source, address):  # the simulator never repeats a lost SYN, so a dial would take 5 s
        if cluster.now < until and (source.name in near) != (address.host.removeprefix("host-") in near):
            await asyncio.sleep(math.ceil(until - cluster.now))  # a SYN is repeated every second
        return await dial(source, address)

    cluster.network.dial = dial_like_tcp


async def prepare(cluster, cell, cc, kinds):
    w = SimpleNamespace(cc=cc, level=LEVELS[cell.level], expected={}, lags=[])
    w.map = await cc.create("map", Numbers, consistency=w.level)
    w.small = await cc.create("small", Numbers, consistency=w.level)
    w.cache = await cc.create("cache", DistributedCache[int, int], consistency=w.level)
    w.pages = await cc.create("pages", DistributedMap[int, bytes], consistency=w.level)
    await w.pages.put(0, bytes(50_000))
    w.tally = (await cc.create("tally", Tally)).with_consistency(w.level)
    for name, resource in {
        "own": Numbers,
        "counter": DistributedCounter,
        "lock": DistributedLock,
        "locks": DistributedLocks[int],
        "rules": DistributedReadWriteLock,
        "permits": DistributedSemaphore,
        "jobs": DistributedQueue[int],
        "inbox": DistributedQueue[int],
        "topic": DistributedTopic[int],
        "replies": DistributedTopic[int],
    }.items():
        setattr(w, name, await cc.create(name, resource))
    await asyncio.gather(*(w.small.put(key, key) for key in range(5)))

    def on_seen(key):
        if (seen := w.expected.pop(key, None)) is not None:
            seen.set_result(None)

    async def work(job):
        await w.own.put(job.item, 1)
        on_seen(job.item)

    w.on_seen = on_seen
    if "guarded write" in kinds:
        w.guard = w.lock.guard(await w.lock.lock())
    if "job" in kinds:
        cluster.run_on("web", w.jobs.run(work, at_once=200))
    if "message" in kinds:
        await w.topic.on_message(on_seen)
    if "reached" in kinds:
        w.mirror = await w.map.mirror().__aenter__()
    return w


async def follow(cluster, w, side):
    """Follow the map, whose values are the times of their writes, in microseconds."""

    def note(change):
        w.lags.append((cluster.now, cluster.now - change.new / 1e6))

    if side == "watch":
        async for step in w.map.watch():
            note(step[-1])
    elif side == "mirror":
        async with w.map.mirror(on_change=lambda changes: changes and note(changes[-1])):
            await asyncio.Event().wait()
    elif side == "listener":
        await w.map.on_add(note)
        await w.map.on_update(note)


async def measure(cluster, cell, seed):
    chance = random.Random(f"{seed} {cell}")
    mix, is_hot = ALL_ROWS[cell.row], cell.row in HOT_ROWS
    for node in cluster.nodes.values():
        node.disk_job_seconds_range = (0.0002, 0.001)
    cc, near = await connect(cluster, cell)
    w = await cluster.run_on("web", prepare(cluster, cell, cc, mix))
    foreign = await (await cluster.client("writer")).create("map", Numbers)
    keys, sent, calls, tasks = itertools.count(1000), Counter(), [], set()

    def count_frames(source, _target, _connection, data):
        at = 8 if data.startswith(b"CPYCAT") else 0
        while source == "web" and at + 8 <= len(data):
            at += 8 + (struct.unpack_from(">I", data, at)[0] & (1 << 30) - 1)
            sent["frames"] += 1

    cluster.network.on_delivery = count_frames

    async def call(kind):
        calls.append(record := SimpleNamespace(kind=kind, began=cluster.now, ended=None, error=None))
        try:
            await KINDS[kind](w, next(keys))
        except CopycatError as error:
            record.error = type(error).__name__
        record.ended = cluster.now
        return record.ended - record.began

    async def arrive(rate, start):
        while True:
            await asyncio.sleep(chance.expovariate(rate))
            tasks.add(task := asyncio.ensure_future(start()))
            task.add_done_callback(tasks.discard)

    async def call_in_turn(kind, count):
        return [await call(kind) for _ in range(count)]

    alone, frames_alone = {}, {}
    for kind in dict.fromkeys(["put", *mix]):
        sent.clear()
        alone[kind] = max((await cluster.run_on("web", call_in_turn(kind, 5)))[1:])
        frames_alone[kind] = max(1, sent["frames"] / 5)
    rate, seconds = (700 if cell.trip_ms == 1 else 300), {"none": 2.5, "election": 4, "hiccup": 5.5}[cell.fault]
    if cell.trip_ms == 1 and cell.fault != "none":
        rate = 400
    if is_hot:
        began = cluster.now
        await asyncio.gather(*(cluster.run_on("web", call_in_turn(cell.row, 10)) for _ in range(3)))
        capacity = 30 / (cluster.now - began)
        rate, seconds = capacity * (2 if cell.fault == "none" else 0.7), 28
    else:
        write = lambda: foreign.put(chance.randrange(500), int(cluster.now * 1e6))  # noqa: E731
        cluster.run_on("writer", arrive(FOREIGN_WRITES, write))
        cluster.run_on("web", follow(cluster, w, cell.side))
    calls.clear()
    sent.clear()
    cluster.run_on("web", arrive(rate, lambda: call(chance.choices(list(mix), list(mix.values()))[0])))
    await asyncio.sleep(0.5)
    if cell.fault == "election":
        cluster.crash(dead := cluster.leader())
        cluster.later(1, cluster.start, dead)
    elif cell.fault == "hiccup":
        hiccup(cluster, near, 2)
    await asyncio.sleep(seconds - 2.5)
    frames_before = sent["frames"]
    await asyncio.sleep(2)
    end = cluster.now
    cluster.crash(*cluster.hosts, *cluster.nodes)

    def waiting_at(moment):
        return sum(each.began <= moment and (each.ended is None or each.ended > moment) for each in calls)

    frames = sent["frames"] / sum(frames_alone[each.kind] for each in calls)
    errors = Counter(each.error for each in calls if each.error and (cell.fault == "none" or each.ended > end - 1))
    if is_hot:
        done = sum(not each.error and each.ended is not None and each.ended > end - 5 for each in calls) / 5
        text = f"capacity {capacity:.0f}/s, offered {rate:.0f}/s, done {done:.1f}/s, waiting {waiting_at(end)}"
        frames = (sent["frames"] - frames_before) / (2 * rate * frames_alone[cell.row])
        verdicts = {"collapse": done < min(rate, capacity) / 2, "frames": frames > 7}
        return [name for name, is_bad in verdicts.items() if is_bad], f"{text}, frames x{frames:.1f}"
    allowed = {kind: 3 * (alone[kind] + alone["put"]) for kind in mix}
    recent = defaultdict(list)
    for each in calls:
        if each.began > end - 1:
            recent[each.kind].append((each.ended or end) - each.began)
    medians = {kind: statistics.median(times) for kind, times in recent.items()}
    worst = max(medians, key=lambda kind: medians[kind] / allowed[kind])
    lag = statistics.median([lag for at, lag in w.lags if at > end - 1] or [0 if cell.side == "nothing" else 9.999])
    verdicts = {
        "backlog": waiting_at(end) > max(waiting_at(end - 1), 10 + 2 * rate * max(allowed.values())),
        "latency": medians[worst] > allowed[worst],
        "lag": lag > 9 * alone["put"],
        "frames": frames > 2.5,
        "errors": errors,
    }
    text = (
        f"{worst} {medians[worst] * 1000:.1f} ms (alone {alone[worst] * 1000:.1f}), waiting {waiting_at(end)}, "
        f"frames x{frames:.1f}, lag {lag * 1000:.0f} ms {dict(errors) or ''}"
    )
    return [name for name, is_bad in verdicts.items() if is_bad], text


def run_cell(cell, seed):
    """Return the reasons why the cell is bad, if any, and a description of its measurements."""
    rule = LinkRule(latency=(cell.trip_ms * 0.0004, cell.trip_ms * 0.0006))
    # Simulated sockets have no kernel buffer, so bytes in flight count as unsent. A leader would then relay only
    # 64 KiB of responses per round trip. The row that sends that much gets a buffer of 1 MiB.
    unsent, kernel_bytes = ConnectionEnd.get_write_buffer_size, (cell.row == "large values") << 20
    with patch.object(ConnectionEnd, "get_write_buffer_size", lambda end: max(0, unsent(end) - kernel_bytes)):
        return simulate(lambda cluster: measure(cluster, cell, seed), seed=seed, resources=[Tally], rule=rule)

"""Tests that an export and an import change nothing that a program sees, apart from what a downtime changes."""

import json
from datetime import UTC, datetime
from io import BytesIO
from random import Random
from types import SimpleNamespace

import pytest

from copycat.adapters.base import ADAPTERS
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.cli.export import _write_to_stdout
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedQueue
from copycat.coordination.wait_queue import ACQUIRE
from copycat.errors import ConfigurationError, DecodeError, ResourceError
from copycat.etcd.messages import PutRequest, RangeRequest
from copycat.etcd.store import EtcdStore
from copycat.portable import export_state, import_state
from copycat.raft.machine import timers
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.protocol.levels import SERVING_LEVEL_MIN, TYPE_VERSIONS_BY_LEVEL
from copycat.raft.protocol.wire import encode_msgpack
from copycat.resource import PersistenceMode
from copycat.resource.entries_machine import NO_EXPIRY_TTL_MS_MIN
from copycat.testing import Replicas, connect
from tests.portable.support import SHIPPED, cluster, export, file_of

NOW_MS = 1_800_000_000_000
KINDS = (
    DistributedMap,
    DistributedSet,
    DistributedCache,
    DistributedAtomicValue,
    DistributedCounter,
    DistributedQueue,
    EtcdStore,
)
KEYS = ("", "a", "b", 0)
NEVER = NO_EXPIRY_TTL_MS_MIN / 1000 + 10_000


def dated(lines, cc, age_ms):
    """Return a file of `lines` that is `age_ms` old for `cc`."""
    cc._client._clock = SimpleNamespace(wall_ms=lambda: NOW_MS)
    time = datetime.fromtimestamp((NOW_MS - age_ms) / 1000, UTC).isoformat()
    return file_of([json.dumps(json.loads(lines[0]) | {"time": time}).encode(), *lines[1:]])


def written(*entries, kind="copycat.queue", **header):
    """Return the lines of an export with one resource, "r"."""
    lines = [{"resource": "r", "type": kind}, *({"resource": "r", **each} for each in entries)]
    ends = {"copycat": "export", "format": 1, **header}, {"end": "export", "resources": 1, "entries": len(entries)}
    return [json.dumps(each).encode() for each in (ends[0], *lines, ends[1])]


class Program:
    """Makes random calls. Its worker is a bare session, which never completes an item or accepts an offer."""

    def __init__(self, seed, replicas):
        self.chance = Random(seed)
        self.replicas = replicas
        self.worker = replicas.register()
        self.requests = 0

    async def change(self, handle):
        pick = self.chance.choice
        key, value, ttl = pick(KEYS), pick([0, "", [], 7]), pick([None, None, 1, 5, 20, 60])
        mode = pick([PersistenceMode.PERSISTENT] * 3 + [PersistenceMode.EPHEMERAL])
        if isinstance(handle, DistributedMap):
            await handle.put(key, value, ttl=ttl, mode=mode, keep_ttl=False)
        elif isinstance(handle, DistributedSet):
            await handle.add(key, ttl=ttl, mode=mode, keep_ttl=False)
        elif isinstance(handle, DistributedCache):
            await handle.put(key, value, ttl=pick([ttl, ttl, NEVER]))
        elif isinstance(handle, DistributedAtomicValue):
            await handle.set(value, ttl=ttl, mode=mode, keep_ttl=False)
        elif isinstance(handle, DistributedCounter):
            await handle.set(pick([0, 0, 3]), ttl=ttl)
        elif isinstance(handle, EtcdStore):
            await handle.put(PutRequest(f"k{key}".encode(), pick([b"", b"v"])))
        else:
            await self.change_queue(handle, key, ttl)

    async def change_queue(self, queue, key, ttl):
        pick = self.chance.choice
        action = pick(["put", "put", "put", "hold", "finish", "fail"])
        if action == "put":
            ids = pick([{}, {"id": key}, {"id": key, "keep_id": 12}])
            await queue.put(self.chance.randrange(1000), ttl=ttl and ttl + 3, delay=pick([0, 0, 2]), **ids)
        elif action == "hold":
            self.requests += 1
            (target,) = [id_ for id_, host in self.hosts.items() if repr(queue.path) in host.current_description]
            blob = encode_msgpack([[target, 1, ACQUIRE, -self.requests, -1, 0, 5]])
            self.replicas.append(ItemKind.COMMANDS, self.worker, self.requests, 0, 1, blob)
        else:
            try:
                async with queue.take(attempts=1, timeout=0):
                    if action == "fail":
                        raise ValueError(f"reason {key}")
            except ValueError, TimeoutError:
                pass

    @property
    def hosts(self):
        return self.replicas.replicas[0].manager.hosts


async def observe(handle):
    if isinstance(handle, DistributedMap | DistributedCache):
        return [await handle.get(key) for key in KEYS]
    if isinstance(handle, DistributedSet):
        return [await handle.contains(key) for key in KEYS]
    if isinstance(handle, DistributedCounter):
        return await handle.add(1)  # this shows when a counter that stands at 0 is reset
    if isinstance(handle, DistributedAtomicValue):
        return await handle.get()
    if isinstance(handle, EtcdStore):
        return [(each.key, each.value) for each in (await handle.range(RangeRequest(b"\0", b"\0"))).kvs]
    waiting = [(each.item, each.delay) for each in await handle.waiting()]
    dead = [(each.item, each.attempts, each.why) async for each in handle.dead()]
    return waiting, dead, [await handle.put("probe", id=key, ttl=0.5) for key in KEYS]


def test_random_program_uses_every_type_that_is_exported():
    assert {*KINDS} == {each.handle for each in ADAPTERS.values() if not each.has_only_session_state}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(n, marks=pytest.mark.nightly) for n in range(12, 200))])
async def test_round_trip_equals_a_downtime_of_the_age_of_the_file(seed, monkeypatch):
    monkeypatch.setattr(timers, "TIMERS_PER_BLOCK_MAX", 1)  # leaves expired entries in the snapshot
    replicas, cc = await cluster()
    program = Program(seed, replicas)
    chance = program.chance
    kinds = [*KINDS, *KINDS, DistributedQueue, DistributedQueue]
    chance.shuffle(kinds)
    classes = {f"r{number:02}": kind for number, kind in enumerate(kinds)}
    handles = [await cc.create(path, kind) for path, kind in classes.items()]
    handles += [each for each in handles if isinstance(each, DistributedQueue)] * 2
    for _ in range(150):
        await program.change(chance.choice(handles))
        replicas.time += chance.choice([0] * 30 + [1000])
    replicas.time += chance.choice([0, 2000])
    replicas.tick()
    lines = export(replicas, memory_bytes=chance.choice([2000, 1 << 20]))
    age_ms = chance.choice([0, 1500, 10_000])

    other_replicas, other = await cluster()
    await import_state(other, dated(lines, other, age_ms))
    replicas.end(program.worker, expired=True)
    await cc.close()
    replicas.append(ItemKind.DOWNTIME, 0, 0, age_ms, 1, b"")

    sides = [(replicas, await connect(replicas)), (other_replicas, other)]
    for seconds in (0, 1, 3, 6, 15, 50):
        seen = []
        for log, client in sides:
            log.advance(seconds)
            seen.append({path: await observe(await client.get(path, kind)) for path, kind in classes.items()})
        assert seen[1] == seen[0]


@pytest.mark.parametrize(
    ("version", "is_offered", "expected"), [(7, True, {"ttl_ms": 400}), (7, False, {}), (3, False, {"ttl_ms": 400})]
)
def test_held_item_loses_its_ttl_only_if_a_take_has_cancelled_it(version, is_offered, expected):
    read = ADAPTERS["copycat.queue"].optional_fields_reader(version, 600)
    session, token, place = 3, 17, 5
    parts = [("held", [session, 1, -1, 0, token, [0, 1, place]]), ("marks", [place, None, 0, 1000, 0])]
    parts += [("offers", [session, token])] * is_offered
    found = [fields for section, part in parts for _, fields in read(section, part)]
    assert {name: value for fields in found for name, value in fields.items()} == expected


@pytest.mark.parametrize(
    ("age_ms", "options", "age", "ttls"),
    [
        (1000, {}, 1, [None, 4000]),
        (-60_000, {}, 0, [None, 1000, 5000]),
        (NOW_MS - 1000, {"keep_lifetimes": True}, 0, [None, 1000, 5000]),
    ],
)
async def test_import_reports_the_age_and_the_expired_entries(age_ms, options, age, ttls):
    replicas, cc = await cluster()
    lines = written(
        {"member": "a"}, {"member": "b", "ttl_ms": 1000}, {"member": "c", "ttl_ms": 5000}, kind="copycat.set"
    )

    done = await import_state(cc, dated(lines, cc, age_ms), **options)

    assert (done.age, done.entries, done.expired) == (age, len(ttls), 3 - len(ttls))
    assert [json.loads(line).get("ttl_ms") for line in export(replicas)[2:-1]] == ttls


async def test_import_refuses_a_time_that_is_implausible_or_invalid():
    _, cc = await cluster()
    with pytest.raises(ConfigurationError, match=r"2,000 days old.*--keep-lifetimes"):
        await import_state(cc, dated(written(), cc, 2000 * 86_400_000))
    with pytest.raises(DecodeError, match='line 1: "time" must look like'):
        await import_state(cc, file_of(written(time="Monday")))
    assert await cc.paths() == []


HISTORY = {"item": "dead", "set_aside": "why", "attempts": 2}, {"id": "done", "keep_id_ms": 5000}


@pytest.mark.parametrize("entry", HISTORY)
async def test_cluster_of_the_previous_release_refuses_the_history_of_a_queue_unless_it_is_skipped(entry):
    replicas = Replicas(*SHIPPED, levels={"copycat": SERVING_LEVEL_MIN, **TYPE_VERSIONS_BY_LEVEL[SERVING_LEVEL_MIN]})
    cc = await connect(replicas)
    lines = written({"item": "waiting"}, entry)
    with pytest.raises(ResourceError, match=r"'r' have items that were set aside.*--skip"):
        await import_state(cc, file_of(lines))
    assert await cc.paths() == []

    assert (await import_state(cc, file_of(lines), skip=True)).entries == 1
    assert export(replicas)[2:-1] == [b'{"resource":"r","item":"waiting"}']


async def test_repeated_import_does_not_add_set_aside_items_twice():
    _, cc = await cluster()
    await import_state(cc, file_of(written(*HISTORY)))
    with pytest.raises(ResourceError, match="already contain other data"):
        await import_state(cc, file_of(written(*HISTORY)))


async def test_merge_leaves_an_id_with_the_item_that_has_it():
    _, cc = await cluster()
    queue = await cc.create("r", DistributedQueue)
    await queue.put("live", id="done")

    await import_state(cc, file_of(written({**HISTORY[0], "id": "done"}, HISTORY[1])), merge=True)

    assert [each async for each in queue.dead()] == []
    assert await queue.cancel("done")


@pytest.mark.parametrize(
    "entry",
    [
        {"id": "a"},
        {"id": "a", "keep_id_ms": 1, "ttl_ms": 1},
        {"id": "a", "keep_id_ms": 1, "set_aside": ""},
        {"item": 1, "attempts": 1},
        {"item": 1, "set_aside": "", "attempts": -1},
        {"item": 1, "set_aside": "", "delay_ms": 1},
        {"item": 1, "set_aside": "x" * 501},
    ],
)
async def test_invalid_history_of_a_queue_is_refused_before_writing(entry):
    _, cc = await cluster()
    with pytest.raises(DecodeError, match="line 3"):
        await import_state(cc, file_of(written(entry)))
    assert await cc.paths() == []


async def test_cache_keeps_its_limit_and_an_import_that_would_not_fit_is_refused():
    replicas, cc = await cluster()
    pages = await cc.create("pages", DistributedCache)
    await pages.set_limit(1 << 30)
    await pages.put("home", "x" * 1000)
    lines = export(replicas)
    other_replicas, other = await cluster()

    await import_state(other, file_of(lines))
    assert json.loads(export(other_replicas)[0])["cache_limits"] == {"pages": 1 << 30}

    await (await other.get("pages", DistributedCache)).set_limit(1000)
    with pytest.raises(ResourceError, match="its limit is 1,000"):
        await import_state(other, file_of(lines), merge=True)


@pytest.mark.parametrize("path", [BytesIO(), None, 3, b"file", ""])
async def test_export_refuses_an_argument_that_is_no_path(path):
    _, cc = await cluster()
    with pytest.raises(ConfigurationError, match="with a str or a Path"):
        await export_state(cc, path)


@pytest.mark.parametrize("is_terminal", [False, True])
def test_export_escapes_control_characters_only_for_a_terminal(is_terminal, monkeypatch):
    line = '{"key":"é\x9b\u202e\x7f\U000e0001"}\n'.encode()
    stdout = SimpleNamespace(buffer=BytesIO(), isatty=lambda: is_terminal)
    with monkeypatch.context() as patch:
        patch.setattr("sys.stdout", stdout)
        _write_to_stdout(line)
    escaped = '{"key":"é\\u009b\\u202e\\u007f\\udb40\\udc01"}\n'.encode()
    assert stdout.buffer.getvalue() == (escaped if is_terminal else line)

"""Crosses the methods that take or return values with the types that writes accept. Plain Python gives the results."""

import asyncio
from collections import deque
from itertools import product

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedCache, DistributedMap
from copycat.coordination import DistributedGroup, DistributedQueue, DistributedTopic
from copycat.testing import Replicas, connect
from tests.resource.value_types import TYPES
from tests.support.waiting import turns

# Each call with a given value `x` and a new value `y`, and its result and remaining value if `old` was stored.
MAP_CALLS = {
    "get": (lambda m, x, y: m.get(1, x), lambda old, x, y: (old, old)),
    "put": (lambda m, x, y: m.put(1, y), lambda old, x, y: (old, y)),
    "put_if_absent": (lambda m, x, y: m.put_if_absent(1, y), lambda old, x, y: (old, old)),
    "insert": (lambda m, x, y: m.insert(1, y), lambda old, x, y: (False, old)),
    "update": (lambda m, x, y: m.update(1, lambda _: y), lambda old, x, y: (y, y)),
    "contains_value": (lambda m, x, y: m.contains_value(x), lambda old, x, y: (old == x, old)),
    "replace": (lambda m, x, y: m.replace(1, x, y), lambda old, x, y: (old == x, y if old == x else old)),
    "remove": (lambda m, x, y: m.remove(1, x), lambda old, x, y: (old == x, None if old == x else old)),
}
VALUE_CALLS = {
    "get_and_set": (lambda v, x, y: v.get_and_set(y), MAP_CALLS["put"][1]),
    "update": (lambda v, x, y: v.update(lambda _: y), MAP_CALLS["update"][1]),
    "compare_and_set": (lambda v, x, y: v.compare_and_set(x, y), MAP_CALLS["replace"][1]),
}

pytestmark = pytest.mark.parametrize(("kind", "a", "b"), TYPES.values(), ids=TYPES)


@pytest.fixture
async def cc():
    resources = DistributedMap, DistributedCache, DistributedAtomicValue, DistributedQueue, DistributedTopic
    async with await connect(Replicas(*resources)) as cc:
        yield cc


def assert_same(found, expected, name=""):
    assert [(type(each), each) for each in found] == [(type(each), each) for each in expected], name


async def test_calls_of_a_map(cc, kind, a, b):
    handle = await cc.create("it", DistributedMap[int, kind])
    for (name, (call, plain)), given in product(MAP_CALLS.items(), (a, b)):
        await handle.put(1, a)
        assert_same([await call(handle, given, b), await handle.get(1)], plain(a, given, b), name)


async def test_calls_of_a_value(cc, kind, a, b):
    handle = await cc.create("it", DistributedAtomicValue[kind])
    async with handle.mirror() as local:
        for (name, (call, plain)), given in product(VALUE_CALLS.items(), (a, b)):
            await handle.set(a)
            result = await call(handle, given, b)
            await local.reached()
            assert_same([result, local.value], plain(a, given, b), name)


@pytest.mark.parametrize("resource", [DistributedMap, DistributedCache])
async def test_mirror_after_a_gap(cc, monkeypatch, resource, kind, a, b):
    monkeypatch.setattr("copycat.resource.state.HISTORY_CHANGES_MAX", 2)
    handle = await cc.create("it", resource[int, kind])
    await asyncio.gather(handle.put(1, a), handle.put(2, a))
    changes = []
    async with handle.mirror(on_change=changes.extend) as local:
        await asyncio.gather(*(handle.put(2, each) for each in [a, b] * 4))
        await local.reached()
        assert_same([local[1], local[2]], [a, b])

    assert [(each.key, each.old, each.new) for each in changes] == [(2, a, b)]


async def test_queue_and_topic(cc, kind, a, b):
    queue = await cc.create("queue", DistributedQueue[kind])
    topic = await cc.create("topic", DistributedTopic[kind])
    plain = deque([a, b])
    messages = []
    await topic.on_message(messages.append)
    await asyncio.gather(queue.put_all(plain), *map(topic.publish, plain))
    await turns()

    assert_same(messages, plain)
    assert_same([await queue.get(), await queue.peek()], [plain.popleft(), plain[0]])


async def test_group(cc, kind, a, b):
    group = await cc.create("it", DistributedGroup[kind])
    async with group.join("b", b):
        async with group.join("a", a) as team:
            assert_same([team["a"], team["b"]], [a, b])
        assert await group.members() == {"b": b}

"""No listener, stream or view skips a value that it cannot decode."""

from copy import copy

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import DistributedGroup, DistributedTopic
from copycat.errors import DecodeError
from tests.callbacks.functions import EVENTS, MIRRORED, strict_handle
from tests.callbacks.programs import Doorbell, in_apis, run
from tests.callbacks.sources import STREAMS, for_each

pytestmark = pytest.mark.slow

# A counter has one type, and a dead item raises when it is read.
TYPED_EVENTS = [each for each in EVENTS if each[0] in (*MIRRORED, DistributedTopic)]


async def two_handles(program, resource):
    """Return a handle that writes anything, and a handle that reads only integers."""
    return await program.create(resource), await strict_handle(program, resource)


@pytest.mark.parametrize("event", TYPED_EVENTS, ids=lambda event: f"{event[0].__name__}.{event[1]}")
@in_apis()
async def test_listener_gets_on_gap_in_the_place_of_the_value(program, event):
    resource, method = event
    writer, reader = await two_handles(program, resource)
    heard = []
    await program.call(getattr(reader, method), lambda _: heard.append("event"), on_gap=lambda: heard.append("gap"))
    for value in (1, "two", 3):
        if resource is DistributedMap:  # a removal has no new value, so the key must be the undecodable part
            await program.call(writer.put, value, 0)
            await program.call(writer.put, value, 1)
            await program.call(writer.remove, value)
        else:
            await EVENTS[event](program, writer, value)
    await program.settle()
    assert heard == ["event", "gap", "event"]
    assert len(program.errors("cannot be decoded")) == 1


@pytest.mark.parametrize("resource", MIRRORED)
@in_apis()
async def test_mirror_calls_on_gap_in_the_place_of_on_change(program, resource):
    writer, reader = await two_handles(program, resource)
    heard = []
    opening = await program.call(
        reader.mirror, on_change=lambda _: heard.append("event"), on_gap=lambda: heard.append("gap")
    )
    local, _ = await program.keep_open(opening)
    for value in (1, "two", 3):
        await MIRRORED[resource](program, writer, value)
        await program.call(local.reached)
    await program.settle()
    assert heard == ["event", "gap", "event"]


@for_each(STREAMS, lambda row: row.resource is not Doorbell)
def test_stream_yields_the_earlier_items_and_then_raises(row):
    async def check(program):
        writer, reader = await two_handles(program, row.resource)
        items = row.open(reader)
        is_watch = "watch" in row.name
        if is_watch:
            await program.keep_open(items)
        for value in (1, "two", 3):
            await row.write(program, writer, value)
        first = await program.next(items)
        for _ in range(3 if is_watch else 1):
            with pytest.raises(DecodeError, match="is not of type int") as raised:
                await program.next(items)
        if not is_watch:
            assert (first, await program.next(items)) == (1, "the end")
            return
        version = raised.value.version
        assert f"at version {version}:" in str(raised.value)
        assert first[0].version <= items.version < version
        with pytest.raises(DecodeError):
            await program.next(reader.watch(after=items.version))
        (change,) = await program.next(reader.watch(after=version))
        assert getattr(change, "key", None) == 3 or change.member == 3

    run(row.api, check)


@pytest.mark.parametrize("is_there_at_first", [True, False])
@pytest.mark.parametrize("resource", [DistributedMap, DistributedCache])
@in_apis()
async def test_mirror_has_the_key_and_raises_at_every_read_of_the_value(program, resource, is_there_at_first):
    writer, reader = await two_handles(program, resource)
    await program.call(writer.put, 1, 1)
    await program.call(writer.put, 2, "two" if is_there_at_first else 2)
    local, _ = await program.keep_open(await program.call(reader.mirror))
    if not is_there_at_first:
        await program.call(writer.put, 2, "two")
    await program.call(local.reached)
    assert (len(local), 2 in local, sorted(local.keys()), local[1]) == (2, True, [1, 2], 1)
    for read in (dict, copy, lambda it: it.get(2), lambda it: [*it.items()], lambda it: [*it.values()]):
        with pytest.raises(DecodeError, match="key 2 is not of type int"):
            read(local)
    await program.call(writer.put, 2, 2)
    await program.call(local.reached)
    assert dict(local.items()) == {1: 1, 2: 2}


@pytest.mark.parametrize("resource", [DistributedMap, DistributedSet])
@in_apis()
async def test_mirror_counts_an_undecodable_key_and_raises_when_it_is_iterated(program, resource):
    writer, reader = await two_handles(program, resource)
    local, _ = await program.keep_open(await program.call(reader.mirror))
    for value in (1, "two"):
        await MIRRORED[resource](program, writer, value)
    await program.call(local.reached)
    assert (len(local), 1 in local, "two" in local) == (2, True, True)
    with pytest.raises(DecodeError):
        list(local)
    await program.call(writer.remove, "two")
    await program.call(local.reached)
    assert list(local) == [1]


@in_apis()
async def test_wait_for_of_a_value_raises(program):
    writer, reader = await two_handles(program, DistributedAtomicValue)
    checked = []
    outcome = program.in_background(program.call(reader.wait_for, checked.append))
    await program.until(lambda: checked)
    await program.call(writer.set, "one")
    await program.until(lambda: outcome)
    assert isinstance(outcome[0], DecodeError)


@in_apis()
async def test_old_and_new_members_of_a_team_agree_on_the_owners(program):
    newer, older = await two_handles(program, DistributedGroup)
    old, _ = await program.keep_open(await program.call(older.join, "old", 1))
    new, _ = await program.keep_open(await program.call(newer.join, "new", "text"))
    await program.call(old.reached)
    assert (len(old), "new" in old, sorted(old), old["old"]) == (2, True, ["new", "old"], 1)
    assert list(map(old.owner, range(20))) == list(map(new.owner, range(20)))
    with pytest.raises(DecodeError):
        old.get("new")

"""A mirror's values are copies, and its lookups check their keys, as with a handle."""

import asyncio
from copy import copy
from dataclasses import dataclass
from typing import Any

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedCache, DistributedMap, DistributedSet, MapChange, watching
from copycat.errors import SerializationError
from copycat.resource import state
from tests.support.claims import handles
from tests.support.replicas import Replicas
from tests.support.waiting import turns


@dataclass(frozen=True)
class Pool:
    hosts: list[str]


@dataclass(frozen=True)
class Host:
    ports: tuple[int, ...]


MUTABLE = [
    (list[str], ["a"], lambda value: value.clear()),
    (Any, ({"a": 1},), lambda value: value[0].clear()),
    (Pool, Pool(["a"]), lambda value: value.hosts.clear()),
]


async def handle_of(kind):
    (handle,) = await handles(Replicas(kind), kind, 1)
    return handle


@pytest.mark.parametrize("kind", [DistributedMap, DistributedCache])
@pytest.mark.parametrize(("annotation", "value", "edit"), MUTABLE)
async def test_editing_a_value_of_a_mirror_changes_no_later_read(kind, annotation, value, edit):
    handle = await handle_of(kind[str, annotation])
    await handle.put("loaded", value)
    async with handle.mirror(on_change=lambda changes: edit(changes[0].new)) as local:
        await handle.put("followed", value)
        await turns()
        found = [local["loaded"], local.get("followed"), *local.values(), *dict(local.items()).values()]
        for each in (*found, *copy(local).values()):
            edit(each)
        assert local == {"loaded": value, "followed": value}


@pytest.mark.parametrize(("annotation", "value", "edit"), MUTABLE)
async def test_editing_the_value_of_a_value_mirror_changes_no_later_read(annotation, value, edit):
    handle = await handle_of(DistributedAtomicValue[annotation])
    async with handle.mirror(on_change=edit) as local:
        await handle.set(value)
        await turns()
        await local.wait_for(lambda found: edit(found) is None)
        edit(local.value)
        edit(copy(local).value)
        assert local.value == value


@pytest.mark.parametrize(("annotation", "value"), [(str, "text"), (tuple[Host, ...], (Host((1, 2)),))])
async def test_readers_share_an_immutable_value(annotation, value):
    values, single = (
        await handle_of(DistributedMap[str, annotation]),
        await handle_of(DistributedAtomicValue[annotation]),
    )
    await asyncio.gather(values.put("a", value), single.set(value))
    async with values.mirror() as local, single.mirror() as one:
        assert local["a"] is local["a"] is next(iter(local.values()))
        assert one.value is one.value


async def test_reload_reports_the_differences_of_mutable_values(monkeypatch):
    monkeypatch.setattr(state, "HISTORY_CHANGES_MAX", 1)
    handle = await handle_of(DistributedMap[str, list[int]])
    await asyncio.gather(*(handle.put(key, [1]) for key in ("kept", "changed", "removed")))
    told = []
    async with handle.mirror(on_change=told.extend) as local:
        await asyncio.gather(handle.put("changed", [2]), handle.remove("removed"), handle.put("kept", [1]))
        await turns()
        version = local.version
        assert told == [MapChange("removed", [1], None, version), MapChange("changed", [1], [2], version)]
        told[1].new.clear()
        assert local == {"kept": [1], "changed": [2]}


async def test_load_finishes_although_its_changes_exceed_the_history(monkeypatch):
    monkeypatch.setattr(state, "HISTORY_CHANGES_MAX", 3)
    monkeypatch.setattr(watching, "PAGE_KEYS_MAX", 1)
    handle = await handle_of(DistributedMap[int, int])
    await asyncio.gather(*(handle.put(key, 0) for key in range(10)))
    mirror = handle.mirror()
    query_page = mirror._query_page
    pages = []

    async def write_and_query_page(*arguments):
        pages.append(arguments)
        assert len(pages) < 30
        await handle.put(len(pages) % 10, len(pages))
        await turns()
        return await query_page(*arguments)

    mirror._query_page = write_and_query_page
    async with mirror as local:
        assert local == dict(await handle.items())


@pytest.mark.parametrize("kind", [DistributedMap, DistributedCache])
async def test_map_mirror_refuses_a_key_of_another_type(kind):
    handle = await handle_of(kind[tuple[str, int], int])
    await handle.put(("ann", 1), 5)
    async with handle.mirror(("ann",)) as local:
        for look_up in (local.get, local.__getitem__, local.__contains__):
            with pytest.raises(SerializationError, match=r"\('ann', '1'\) is not"):
                look_up(("ann", "1"))
        assert (local["ann", 1], local.get(("ann", 2)), ("ann", 2) in local) == (5, None, False)


async def test_set_mirror_refuses_an_element_of_another_type():
    handle = await handle_of(DistributedSet[int])
    await handle.add(1)
    async with handle.mirror() as local:
        for element in ("1", True):
            with pytest.raises(SerializationError, match="is not int"):
                local.__contains__(element)
        assert (1 in local, 2 in local) == (True, False)

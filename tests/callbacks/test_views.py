"""Each live view can be read while another process changes it."""

import copy
import gc
from collections.abc import Mapping

import pytest

from copycat.atomic import DistributedAtomicValue
from copycat.collections import DistributedSet
from copycat.coordination import DistributedGroup
from tests.callbacks.programs import assert_stated, run
from tests.callbacks.sources import VIEWS, for_each

KEYS = ["a", "b", "c"]


def is_container(row):
    return row.resource is not DistributedAtomicValue


def is_mapping(row):
    return is_container(row) and row.resource is not DistributedSet


async def open_view(program, row):
    """Return a view of `KEYS`, each of which is its own value, and a coroutine function that removes one key."""
    handle = await program.create(row.resource)
    leaving = {}
    if row.resource is DistributedGroup:
        for key in reversed(KEYS):  # the view is that of "a", which never leaves
            view, leaving[key] = await program.keep_open(handle.join(key, key))
    else:
        for key in KEYS:
            await row.write(program, handle, key)
        view = row.open(handle)
        if "mirror" in row.name:
            view, _ = await program.keep_open(view)

    async def remove(key):
        await (leaving[key]() if leaving else program.call(handle.remove, key))
        if hasattr(view, "reached"):
            await program.call(view.reached)

    return view, remove


LOOPS = {
    "the view": lambda view: view,
    "keys": lambda view: view.keys(),
    "values": lambda view: view.values(),
    "items": lambda view: (key for key, value in view.items() if key == value),
    "get for each key": lambda view: (view.get(key, key) for key in view),
}


@pytest.mark.parametrize("loop", LOOPS)
@for_each(VIEWS, is_mapping)
def test_loop_over_a_mapping_survives_removals(row, loop):
    async def check(program):
        view, remove = await open_view(program, row)
        steps = iter(LOOPS[loop](view))
        first = next(steps)
        removed = "b" if first == "c" else "c"
        await remove(removed)
        assert sorted([first, *steps]) in (KEYS, [each for each in KEYS if each != removed])
        assert (removed in view, "a" in view, len(view)) == (False, True, 2)

    run(row.api, check)


@for_each(VIEWS, lambda row: row.resource is DistributedSet)
def test_loop_over_a_set_survives_removals(row):
    async def check(program):
        view, remove = await open_view(program, row)
        steps = iter(view)
        first = next(steps)
        await remove("c")
        assert {first, *steps} >= {"a", "b"}
        assert (view & {"a", "c"}, view | {"d"}, view - {"a"}, view ^ {"a"}) == ({"a"}, {*"abd"}, {"b"}, {"b"})

    run(row.api, check)


@pytest.mark.parametrize("read", ["in values", "==", "list of items", "copy"])
@for_each(VIEWS, is_mapping)
def test_read_of_a_whole_mapping_looks_up_no_key(row, read, monkeypatch):
    """Another thread may remove a key between any two steps, so a lookup after the listing could raise KeyError."""

    async def check(program):
        view, _ = await open_view(program, row)
        expected = {key: key for key in KEYS}
        with monkeypatch.context() as patch:
            patch.setattr(type(view), "__getitem__", lambda _self, key: pytest.fail(f"{key} was looked up"))
            assert {
                "in values": lambda: "c" in view.values() and "d" not in view.values(),
                "==": lambda: view == expected,
                "list of items": lambda: sorted(view.items()) == sorted(expected.items()),
                "copy": lambda: copy.copy(view) == expected,
            }[read]()

    run(row.api, check)


@for_each(VIEWS, is_mapping)
def test_lookup_of_a_key_that_was_removed_during_the_loop_raises(row):
    assert_stated("topics/callbacks.md", "`dict(view)` and `view[key]` in a loop can raise `KeyError`")

    async def check(program):
        view, remove = await open_view(program, row)
        keys = list(view)
        await remove("c")
        with pytest.raises(KeyError, match="c"):
            _ = [view[key] for key in keys]

    run(row.api, check)


@for_each(VIEWS, is_container)
def test_copy_is_a_snapshot_and_dropping_it_leaves_the_view_open(row):
    async def check(program):
        view, remove = await open_view(program, row)
        copy.copy(view)
        gc.collect(0)
        snapshot = copy.copy(view)
        await remove("c")
        assert type(snapshot) is (dict if isinstance(view, Mapping) else set)
        assert (sorted(snapshot), sorted(view)) == (KEYS, ["a", "b"])

    run(row.api, check)


@for_each(VIEWS, lambda row: not is_container(row))
def test_copy_of_a_value_mirror_is_a_snapshot_and_dropping_it_leaves_the_mirror_open(row):
    async def check(program):
        value = await program.create(row.resource)
        await row.write(program, value, 1)
        view, _ = await program.keep_open(row.open(value))
        copy.copy(view)
        snapshot = copy.copy(view)
        await row.write(program, value, 2)
        await program.call(view.reached)
        assert (snapshot.value, view.value) == (1, 2)

    run(row.api, check)

"""The views of maps, caches and sets have Python's own syntax, and the handles do not."""

import inspect
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from datetime import date
from decimal import Decimal
from http import HTTPMethod, HTTPStatus
from pprint import pformat
from unittest.mock import MagicMock, create_autospec

import pytest

import copycat
from copycat import blocking, collections
from copycat.collections import watching
from copycat.errors import DecodeError, SerializationError, TooLargeError
from copycat.resource.event_stream import ChangeFetcher

KINDS = [blocking.DistributedMap, blocking.DistributedCache, blocking.DistributedSet]


@pytest.mark.parametrize("kind", KINDS[:2])
def test_keys_work_as_in_a_dict_even_with_false_values(cc, kind):
    cc.create("users", kind).as_dict()["ann"] = "of another type"
    users = cc.create("users", kind[str, int]).as_dict()
    users["ann"] = 0
    assert (users["ann"], "ann" in users, "bob" in users) == (0, True, False)
    assert (users.setdefault("ann", 1), users.setdefault("bob", 2), len(users)) == (0, 2, 2)
    del users["ann"]
    assert (list(users), dict(users)) == (["bob"], {"bob": 2})
    for call in (users.__getitem__, users.__delitem__):
        with pytest.raises(KeyError, match="ann"):
            call("ann")
    with pytest.raises(SerializationError):
        users["ann"] = None


def view_of(cc, kind, keys):
    """Return a handle with int keys, and its view, which holds `keys`."""
    if kind is blocking.DistributedSet:
        handle = cc.create("numbers", kind[int])
        handle.as_set().update(keys)
        return handle, handle.as_set()
    handle = cc.create("numbers", kind[int, list[int]])
    handle.as_dict().update({key: [0] for key in keys})
    return handle, handle.as_dict()


@pytest.mark.parametrize("kind", KINDS)
def test_view_refuses_a_key_of_another_type(cc, kind):
    _, view = view_of(cc, kind, [42])
    names = ["discard", "remove"] if kind is blocking.DistributedSet else ["get", "pop", "__getitem__", "__delitem__"]
    for name in ["__contains__", *names]:
        with pytest.raises(SerializationError, match="'42' is not int"):
            getattr(view, name)("42")
    assert (42 in view, 43 in view, None in view) == (True, False, False)


@pytest.mark.parametrize("kind", KINDS)
def test_copy_of_a_view_is_from_one_moment(cc, kind, monkeypatch):
    monkeypatch.setattr(watching, "PAGE_KEYS_MAX", 2)
    handle, view = view_of(cc, kind, [2, 3, 4, 5])
    awaited = handle._awaited
    query = type(awaited).query
    asked = []

    def move_keys_between_pages(self, *arguments, what, **options):
        if what != "watch":
            asked.append(what)
            if len(asked) in (2, 3):  # the first key has been read, and the last key has not
                self.remove(len(asked))
                self.add(len(asked) + 4) if kind is blocking.DistributedSet else self.put(len(asked) + 4, [0])
        return query(self, *arguments, what=what, **options)

    monkeypatch.setattr(type(awaited), "query", move_keys_between_pages)
    assert copy(view) == ({4, 5, 6, 7} if kind is blocking.DistributedSet else {key: [0] for key in range(4, 8)})
    assert not awaited._prefix_subscriptions._subscriptions


@pytest.mark.parametrize("kind", KINDS)
def test_copy_of_a_single_page_starts_no_watch(cc, kind, monkeypatch):
    _, view = view_of(cc, kind, [1, 2])
    monkeypatch.delattr(ChangeFetcher, "open")
    assert sorted(copy(view)) == [1, 2]


@pytest.mark.parametrize("kind", KINDS[:2])
def test_whole_view_is_read_in_pages_and_cleared_at_once(cc, kind):
    handle = cc.create("users", kind)
    users, plain = handle.as_dict(), {number: str(number) * 100_000 for number in range(15)}
    users.update(plain)
    key, value = users.popitem()
    assert plain.pop(key) == value
    handle.get = handle.remove = None
    assert users == plain
    assert plain[7] in users.values()
    users.clear()
    assert handle
    assert not users


@pytest.mark.parametrize("kind", KINDS[:2])
def test_setdefault_and_pop_have_one_winner(cc, kind):
    users = cc.create("users", kind).as_dict()
    with ThreadPoolExecutor(4) as pool:
        (winner,) = set(pool.map(lambda number: users.setdefault("ann", number), range(8)))
        assert sorted(pool.map(lambda _: users.pop("ann", -1), range(8))) == [-1] * 7 + [winner]
    with pytest.raises(KeyError):
        users.pop("ann")


def test_elements_work_as_in_a_set(cc):
    online = cc.create("online", blocking.DistributedSet).as_set()
    online.add("ann")
    online.discard("bob")
    assert ("ann" in online, len(online), set(online)) == (True, 1, {"ann"})
    online.discard("ann")
    assert not online
    online.update("abc", "de")
    online -= {"e"}
    assert (online, online & {"a", "z"}) == (set("abcd"), {"a"})
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(lambda _: online.pop(), range(4))) == list("abcd")
    for call in (online.pop, lambda: online.remove("a")):
        with pytest.raises(KeyError):
            call()


@pytest.mark.parametrize("kind", KINDS)
async def test_async_for_gives_the_keys(kind):
    async with copycat.open() as cc:
        users = await cc.create("users", getattr(collections, kind.__name__))
        await users.add("ann")
        assert [key async for key in users] == ["ann"]


@pytest.mark.parametrize("kind", KINDS)
def test_looking_at_a_handle_makes_no_call(kind):
    with blocking.open() as cc:
        users = cc.create("users", kind)
    # Any call would now raise ClosedError.
    for look in (bool, hash, repr, pformat, inspect.getmembers, create_autospec, MagicMock, lambda it: it != object()):
        assert look(users)
    with pytest.raises(TypeError, match=r"size\(\)"):
        len(users)
    with pytest.raises(TypeError, match=r"as_(dict|set)\(\)"):
        _ = "ann" in users


@pytest.mark.parametrize("kind", KINDS)
def test_none_is_absent_and_a_copy_is_plain(cc, kind):
    handle = cc.create("users", kind)
    view = handle.as_set() if kind is blocking.DistributedSet else handle.as_dict()
    view.update({"ann": 1})
    copy(view).clear()
    assert (list(copy(view)), None in view) == (["ann"], False)
    if kind is not blocking.DistributedSet:
        assert (view.get(None, 1), view.pop(None, 2)) == (1, 2)


@pytest.mark.parametrize("kind", [blocking.DistributedMap, blocking.DistributedCache])
def test_key_that_cannot_be_stored_is_absent_as_in_a_dict(cc, kind):
    entries = cc.create("entries", kind[str, int]).as_dict()
    members = cc.create("members", blocking.DistributedSet[str]).as_set()
    for key in (None, ("a", None), 0.5, "x" * 5000, "\udc80", object(), date.min, frozenset()):
        for mapping, collection in (({}, set()), (entries, members)):
            assert (mapping.get(key, 7), mapping.pop(key, 8), collection.discard(key)) == (7, 8, None)
            assert not any((key in mapping, (key, 1) in mapping.items(), key in collection))
            for call in (mapping.__getitem__, mapping.__delitem__, mapping.pop, collection.remove):
                with pytest.raises(KeyError):
                    call(key)
        with pytest.raises((SerializationError, TooLargeError)):
            entries.setdefault(key, 1)


def test_key_that_a_dict_would_find_is_never_called_absent(cc):
    plain = {200: "number", "GET": "text", (200,): "tuple"}
    view = cc.create("entries", blocking.DistributedMap).as_dict()
    view.update(plain)
    for key in (200.0, (200.0,), Decimal(200), HTTPStatus.OK, HTTPMethod.GET):
        assert key in plain
        with pytest.raises(SerializationError):
            view.get(key)


def test_value_that_cannot_be_read_is_never_called_absent(cc):
    cc.create("entries", blocking.DistributedMap[str, str]).put("a", "text")
    view = cc.create("entries", blocking.DistributedMap[str, int]).as_dict()
    for call in (view.get, view.pop):
        with pytest.raises(DecodeError):
            call("a")

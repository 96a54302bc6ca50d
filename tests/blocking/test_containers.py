"""Maps, caches and sets have Python's own syntax, and are still handles."""

import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from pprint import pformat
from types import SimpleNamespace
from unittest.mock import MagicMock, create_autospec

import pytest

import copycat
from copycat import blocking, collections
from copycat.errors import SerializationError
from copycat.resource import StateMachine, command

KINDS = [blocking.DistributedMap, blocking.DistributedCache, blocking.DistributedSet]


@pytest.mark.parametrize("kind", KINDS[:2])
def test_keys_work_as_in_a_dict_even_with_false_values(cc, kind):
    cc.create("users", kind)["ann"] = "of another type"
    users = cc.create("users", kind[str, int])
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


def test_setdefault_and_pop_have_one_winner(cc):
    users = cc.create("users", blocking.DistributedMap)
    with ThreadPoolExecutor(4) as pool:
        (winner,) = set(pool.map(lambda number: users.setdefault("ann", number), range(8)))
        assert sorted(pool.map(lambda _: users.pop("ann", -1), range(8))) == [-1] * 7 + [winner]
    with pytest.raises(KeyError):
        users.pop("ann")


def test_elements_work_as_in_a_set(cc):
    online = cc.create("online", blocking.DistributedSet)
    online.add("ann")
    online.discard("bob")
    assert ("ann" in online, len(online), set(online)) == (True, 1, {"ann"})
    online.discard("ann")
    assert "ann" not in online


@pytest.mark.parametrize("kind", KINDS)
async def test_async_for_gives_the_keys(kind):
    async with copycat.open() as cc:
        users = await cc.create("users", getattr(collections, kind.__name__))
        await users.add("ann")
        assert [key async for key in users] == ["ann"]


@pytest.mark.parametrize("kind", KINDS)
def test_looking_at_a_handle_makes_no_call(kind, monkeypatch):
    with blocking.open() as cc:
        users = cc.create("users", kind)
    # Any call would now raise ClosedError.
    for look in (bool, hash, repr, pformat, inspect.getmembers, create_autospec, MagicMock, lambda it: it != {}):
        assert look(users)
    monkeypatch.setattr(threading.current_thread(), "additional_info", SimpleNamespace(pydev_state=2), raising=False)
    with pytest.raises(TypeError, match="breakpoint"):
        len(users)


class Stack(StateMachine, name="tests.containers.stack"):
    @command
    def pop(self) -> str:
        return "machine"


def test_users_classes_keep_their_methods():
    class Mixin:
        def pop(self):
            return "mixin"

    class Mine(blocking.DistributedMap, Mixin, of=collections.DistributedMap):
        def __getitem__(self, key):
            return "own"

    with blocking.open(resources=[Stack]) as cc:
        mine = cc.create("mine", Mine)
        assert (mine["ann"], mine.pop(), len(mine), cc.create("stack", Stack).pop()) == ("own", "mixin", 0, "machine")

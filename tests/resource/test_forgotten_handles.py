"""Tests that an unclosed handle is freed with its last reference, unless it still has events to deliver."""

import gc
from collections.abc import Callable, Iterator
from typing import Any
from weakref import ref

import pytest

from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedCache, DistributedMap, DistributedSet
from copycat.coordination import (
    DistributedGroup,
    DistributedLeaderElection,
    DistributedLock,
    DistributedLocks,
    DistributedQueue,
    DistributedSemaphore,
    DistributedTopic,
)
from copycat.etcd.store import EtcdStore
from copycat.resource import Resource
from copycat.testing import local_client
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns

KINDS: list[type[Resource]] = [
    DistributedMap,
    DistributedSet,
    DistributedAtomicValue,
    DistributedCounter,
    DistributedTopic,
    DistributedGroup,
    DistributedLock,
    DistributedLocks,
    DistributedCache,
    DistributedLeaderElection,
    DistributedSemaphore,
    DistributedQueue,
    EtcdStore,
]


@pytest.fixture(autouse=True)
def quick_collector() -> Iterator[None]:
    """Collections that look at what the test has made alone, and not at all that was there before."""
    gc.freeze()
    yield
    gc.unfreeze()


async def is_forgotten(handle: "ref[Any]") -> bool:
    await turns()
    gc.collect()
    return handle() is None


@pytest.mark.parametrize("kind", KINDS)
async def test_unreferenced_handle_is_garbage_collected_and_unregistered(kind: type[Resource]) -> None:
    replicas = Replicas(*KINDS)
    cc = await connect(replicas)
    client = local_client(cc)
    handle = await cc.create("it", kind)
    known = len(client.handlers)  # none, if it takes events from its first listener on
    assert await is_forgotten(ref(handle)) is False
    twin, handle = handle.with_timeout(5), None  # type: ignore[assignment]  # dropped
    gc.collect()
    assert len(client.handlers) == known
    dropped, twin = ref(twin), None  # type: ignore[assignment]  # nothing may refer to it
    assert await is_forgotten(dropped)
    assert (client.handlers, len(client._session_loss_listeners), len(client._recovery_listeners)) == ({}, 0, 0)


async def test_handle_is_collected_after_its_locks_and_listeners_are_released() -> None:
    cc = await connect(Replicas(*KINDS))
    lock, news = await cc.create("lock", DistributedLock), await cc.create("news", DistributedTopic[str])
    users = await cc.create("users", DistributedMap[str, str])
    async with lock.hold():
        pass
    with await news.on_message(print):
        pass
    with await users.on_add(print):
        pass
    lock_, news_, users_ = ref(lock), ref(news), ref(users)
    del lock, news, users
    assert await is_forgotten(lock_)
    assert await is_forgotten(news_)
    assert await is_forgotten(users_)


async def test_active_listener_keeps_unreferenced_handle_alive() -> None:
    cc = await connect(Replicas(*KINDS))
    heard: list[Any] = []
    await (await cc.create("news", DistributedTopic[str])).on_message(heard.append)
    await (await cc.create("term", DistributedLeaderElection)).on_election(heard.append)
    gc.collect()
    await (await cc.create("news", DistributedTopic[str])).publish("hello")
    await turns()
    assert len(heard) == 2
    assert "hello" in heard


async def test_held_or_pending_lock_keeps_unreferenced_handle_alive() -> None:
    cc = await connect(Replicas(*KINDS))
    await (await cc.create("lock", DistributedLock)).lock()
    waiting = (await cc.create("lock", DistributedLock)).lock()
    gc.collect()
    await turns()
    other = await cc.create("lock", DistributedLock)
    assert await other.is_locked()
    assert await other.try_lock() is None
    waiting.cancel()


async def test_custom_event_handler_keeps_unreferenced_handle_alive() -> None:
    """The handle may hold the only reference to the handler."""
    cc = await connect(Replicas(*KINDS))
    client = local_client(cc)
    handle = await cc.create("news", DistributedTopic[str])
    take: Callable[..., object] = [].append
    handle.on_event(99, take)
    dropped = ref(handle)
    del handle
    gc.collect()
    assert len(client.handlers) == 1
    assert dropped() is not None

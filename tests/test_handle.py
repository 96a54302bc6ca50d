"""Copycat: resources by path, and a session's life passed through."""

from typing import Any

import pytest

from copycat import blocking
from copycat.collections import DistributedMap
from copycat.errors import (
    ClosedError,
    ConfigurationError,
    ResourceTypeError,
    SerializationError,
    TooLargeError,
    UnknownResourceError,
    UnknownResourceTypeError,
    UsageError,
)
from copycat.handle import Copycat
from copycat.resource.operations import CATALOG, CREATE
from copycat.testing import local_client
from tests.support.machines import Bank, BankAccount, Counter
from tests.support.replicas import LocalClient, Replicas, connect


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedMap, Counter)


@pytest.fixture
async def cc(replicas: Replicas) -> Copycat:
    return await connect(replicas)


async def test_create_returns_resource_created_by_another_client(replicas: Replicas, cc: Copycat) -> None:
    other = await connect(replicas)
    await (await cc.create("a", Counter)).add(5)

    assert await (await other.create("a", Counter)).total() == 5
    assert await (await other.get("a", Counter)).total() == 5


async def test_get_raises_for_missing_resource_without_creating_it(cc: Copycat) -> None:
    with pytest.raises(UnknownResourceError, match="there is no resource at path 'a'; create it"):
        await cc.get("a", Counter)
    assert not await cc.exists("a")


@pytest.mark.parametrize("verb", ["create", "get"])
async def test_resource_type_mismatch_error_names_both_types(cc: Copycat, verb: str) -> None:
    await cc.create("a", Counter)

    with pytest.raises(ResourceTypeError, match=r"path 'a' holds a 'test\.counter' of version 1, not a 'copycat\.map'"):
        await getattr(cc, verb)("a", DistributedMap[str, int])


async def test_unregistered_resource_type_error_explains_how_to_register_it(cc: Copycat) -> None:
    with pytest.raises(UnknownResourceTypeError, match=r"start each with it, as resources=\[\.\.\.\] or --resources"):
        await cc.create("bank", BankAccount)


async def test_delete_frees_path_and_invalidates_handles(cc: Copycat) -> None:
    counter = await cc.create("a", Counter)

    assert (await cc.delete("a"), await cc.delete("a"), await cc.exists("a")) == (True, False, False)
    with pytest.raises(UnknownResourceError):
        await counter.total()


async def test_paths_filters_by_prefix_and_resource_type(cc: Copycat) -> None:
    for path in ("b", "a/2", "a/1"):
        await cc.create(path, Counter)
    await cc.create("a/map", DistributedMap)

    assert await cc.paths() == ["a/1", "a/2", "a/map", "b"]
    assert await cc.paths("a/", Counter) == ["a/1", "a/2"]
    assert await cc.paths("", DistributedMap[str, int]) == ["a/map"]
    assert await cc.paths("c") == []


async def test_leading_slash_is_significant_in_path(cc: Copycat) -> None:
    await (await cc.create("/a", Counter)).add(1)

    assert await (await cc.create("a", Counter)).total() == 0


@pytest.mark.parametrize(
    ("path", "error", "message"),
    [
        (5, SerializationError, "a path is a str, not int: 5"),
        (None, SerializationError, "a path is a str, not NoneType"),
        (b"a", SerializationError, "a path is a str, not bytes"),
        ("", ConfigurationError, "a path must not be empty"),
        ("\ud800", SerializationError, "lone surrogate"),
        ("é" * 257, TooLargeError, "has 514 bytes; the limit is 512"),
    ],
)
async def test_invalid_path_is_rejected_before_sending(
    cc: Copycat, path: Any, error: type[Exception], message: str
) -> None:
    for call in (
        lambda: cc.create(path, Counter),
        lambda: cc.get(path, Counter),
        lambda: cc.exists(path),
        lambda: cc.delete(path),
    ):
        with pytest.raises(error, match=message):
            await call()
    client = local_client(cc)
    assert client.calls == []


async def test_path_of_maximum_length_is_accepted(cc: Copycat) -> None:
    assert (await cc.create("é" * 256, Counter)).path == "é" * 256


async def test_non_resource_class_raises_resource_type_error(cc: Copycat) -> None:
    wrong: Any
    for wrong in (dict, "map", 5):
        with pytest.raises(ResourceTypeError, match="is not a Resource class"):
            await cc.create("a", wrong)
    wrong = Bank
    with pytest.raises(ResourceTypeError, match="it is a state machine"):
        await cc.get("a", wrong)


async def test_invalid_consistency_level_raises_configuration_error(cc: Copycat) -> None:
    wrong: Any = "strong"

    with pytest.raises(ConfigurationError, match="'strong' is not a ConsistencyLevel"):
        await cc.create("a", Counter, consistency=wrong)


async def test_get_rejects_resource_with_newer_encoding_version(cc: Copycat) -> None:
    client = local_client(cc)
    await client.command(CATALOG, 0, CREATE, ("a", "test.counter", 1, 2))

    with pytest.raises(
        ResourceTypeError, match="created with encoding version 2; this process supports version 1: upgrade it"
    ):
        await cc.get("a", Counter)


async def test_call_timeout_overrides_default_timeout(replicas: Replicas) -> None:
    cc = await connect(replicas, timeout=9)
    client = local_client(cc)
    await cc.exists("a")
    await cc.exists("a", timeout=2)
    await cc.create("a", Counter, timeout=None)

    assert [call["timeout"] for call in client.calls] == [9, 2, None, 2]  # the schema is read with its own limit


# -- life --------------------------------------------------------------------------------------------------------------


async def test_copycat_can_be_opened_by_async_with_or_await(replicas: Replicas) -> None:
    async with Copycat(LocalClient(replicas)) as cc:
        assert repr(cc) == "<Copycat CONNECTED leader=a>"
        counter = await cc.create("a", Counter)
    assert repr(cc) == "<Copycat CLOSED leader=None>"
    with pytest.raises(ClosedError):
        counter.total()

    again = await Copycat(LocalClient(replicas))
    assert await again.exists("a")


async def test_state_listeners_and_status_reflect_underlying_session(replicas: Replicas) -> None:
    cc = Copycat(LocalClient(replicas))
    heard: list[Any] = []
    listener = cc.on_state_change(heard.append)
    await cc.open()
    assert (cc.state, cc.leader, await cc.status()) == ("CONNECTED", "a", {"leader": "a"})
    await cc.close()
    listener.close()
    await cc.open()

    assert heard == ["CONNECTED", "CLOSED"]


async def test_backup_raises_when_there_are_no_servers(replicas: Replicas) -> None:
    async with Copycat(LocalClient(replicas)) as cc:
        with pytest.raises(ConfigurationError, match="nothing to back up"):
            await cc.backup("backup")


@pytest.mark.parametrize("kind", [blocking.DistributedLeaderElection, blocking.DistributedMap[str, int]])
async def test_async_create_rejects_blocking_class_and_suggests_async_equivalent(cc: Copycat, kind: Any) -> None:
    with pytest.raises(
        ResourceTypeError, match=r"is for copycat\.blocking; with await, use Distributed\w+ of copycat\.co"
    ):
        await cc.create("a", kind)


async def test_plain_with_statement_raises_and_suggests_async_with(cc: Copycat) -> None:
    wrong: Any = cc
    with pytest.raises(UsageError, match=r"write `async with copycat\.open"), wrong:
        pass


# -- namespaces --------------------------------------------------------------------------------------------------------


async def test_namespaces_isolate_resources_with_same_path(replicas: Replicas, cc: Copycat) -> None:
    orders, bills = await connect(replicas, namespace="orders"), await connect(replicas, namespace="bills/eu")
    mine, theirs = await orders.create("total", Counter), await bills.create("total", Counter)
    await mine.add(5)
    await theirs.add(7)

    assert (mine.path, await mine.total(), await theirs.total()) == ("total", 5, 7)
    assert await orders.paths() == await bills.paths() == ["total"]
    assert await orders.paths("to", Counter) == ["total"]
    assert not await orders.exists("bills/eu/total")
    assert await cc.paths() == ["bills/eu/total", "orders/total"]
    assert await (await cc.get("orders/total", Counter)).total() == 5
    assert await mine.delete()
    assert await bills.delete("total")
    assert await cc.paths() == []


async def test_paths_in_namespace_are_paginated(replicas: Replicas, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("copycat.handle.PAGE_ITEMS_MAX", 2)
    orders = await connect(replicas, namespace="orders")
    for name in "abcde":
        await orders.create(name, Counter)
    assert await orders.paths() == [*"abcde"]


@pytest.mark.parametrize("namespace", ["/", "/orders", "orders/"])
async def test_invalid_namespace_is_rejected(replicas: Replicas, namespace: str) -> None:
    with pytest.raises(ConfigurationError, match="a namespace must be a path prefix, such as 'orders' or 'orders/eu'"):
        await connect(replicas, namespace=namespace)


async def test_namespace_counts_towards_path_length_limit(replicas: Replicas) -> None:
    orders = await connect(replicas, namespace="orders")
    await orders.create("x" * 505, Counter)
    with pytest.raises(TooLargeError, match="has 513 bytes; the limit is 512"):
        await orders.create("x" * 506, Counter)

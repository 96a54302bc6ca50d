"""Tests of the events that DistributedMap listeners receive when entries are added, updated or removed."""

from dataclasses import dataclass
from typing import Any

import pytest

from copycat.collections import DistributedMap, MapChange
from copycat.collections.map_machine import LISTEN, UNLISTEN
from copycat.errors import ApplicationError
from copycat.handle import Copycat
from copycat.resource import PersistenceMode
from tests.support.claims import PATH, client, handles, machine
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns

EPHEMERAL = PersistenceMode.EPHEMERAL


@dataclass
class User:
    age: int


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedMap, count=2)


@pytest.fixture
async def maps(replicas: Replicas) -> list[DistributedMap[Any, Any]]:
    """Two programs on one map: one listens, one writes."""
    return await handles(replicas, DistributedMap, 2)


class Log:
    """All that a handle is told, as (verb, key, old, new)."""

    def __init__(self) -> None:
        self.told: list[tuple[Any, ...]] = []
        self.changes: list[MapChange[Any, Any]] = []

    async def listen(self, handle: DistributedMap[Any, Any], **options: Any) -> None:
        await handle.on_add(lambda change: self.take("add", change), **options)
        await handle.on_update(lambda change: self.take("update", change), **options)
        await handle.on_remove(lambda change: self.take("remove", change), **options)

    def take(self, verb: str, change: MapChange[Any, Any]) -> None:
        self.told.append((verb, change.key, change.old, change.new))
        self.changes.append(change)

    async def news(self) -> list[tuple[Any, ...]]:
        await turns()
        told, self.told = self.told, []
        return told


@pytest.fixture
async def log(maps: list[DistributedMap[Any, Any]]) -> Log:
    log = Log()
    await log.listen(maps[0])
    return log


# -- what is told ------------------------------------------------------------------------------------------------------


async def test_listener_receives_old_and_new_value_of_every_write(
    maps: list[DistributedMap[Any, Any]], log: Log
) -> None:
    users = maps[1]
    await users.put("ann", 41)
    await users.put("ann", 42)
    await users.put_if_absent("bob", 1)
    await users.replace("ann", 43)
    await users.replace("ann", 43, 44)
    entry = await users.entry("ann")
    assert entry is not None
    await users.replace("ann", 45, version=entry.version)
    await users.update("ann", lambda age: (age or 0) + 1)
    await users.remove("ann")
    await users.remove("bob", 1)

    assert await log.news() == [
        ("add", "ann", None, 41),
        ("update", "ann", 41, 42),
        ("add", "bob", None, 1),
        ("update", "ann", 42, 43),
        ("update", "ann", 43, 44),
        ("update", "ann", 44, 45),
        ("update", "ann", 45, 46),
        ("remove", "ann", 46, None),
        ("remove", "bob", 1, None),
    ]


async def test_writing_same_value_emits_update_event(maps: list[DistributedMap[Any, Any]], log: Log) -> None:
    await maps[1].put("ann", 41)
    await maps[1].put("ann", 41)

    assert await log.news() == [("add", "ann", None, 41), ("update", "ann", 41, 41)]


async def test_no_op_operations_emit_no_events(maps: list[DistributedMap[Any, Any]], log: Log) -> None:
    users = maps[1]
    await users.put("ann", 41)
    await log.news()
    await users.put_if_absent("ann", 1)
    await users.replace("nobody", 1)
    await users.replace("ann", 1, 2)
    await users.replace("ann", 1, version=1)
    await users.remove("nobody")
    await users.remove("ann", 1)
    await users.remove("ann", version=1)
    await users.get("ann")

    assert await log.news() == []


async def test_change_event_version_is_the_log_index_of_the_change(
    maps: list[DistributedMap[Any, Any]], log: Log, replicas: Replicas
) -> None:
    await maps[1].put("ann", 41)
    entry = await maps[1].entry("ann")
    assert entry is not None
    await maps[1].remove("ann")
    removed_at = replicas.index
    await turns()

    assert log.changes == [MapChange("ann", None, 41, entry.version), MapChange("ann", 41, None, removed_at)]


async def test_clear_emits_remove_events_in_insertion_order(
    maps: list[DistributedMap[Any, Any]], log: Log, replicas: Replicas
) -> None:
    for key in ("b", "a", "c"):
        await maps[1].put(key, 1, ttl=60)
    await log.news()
    await maps[1].clear()
    await maps[1].clear()

    assert await log.news() == [("remove", key, 1, None) for key in ("b", "a", "c")]
    assert {change.version for change in log.changes[3:]} == {replicas.index - 1}
    replicas.advance(61)
    assert await log.news() == []


async def test_expiry_emits_remove_event_with_log_index_of_expiry(
    maps: list[DistributedMap[Any, Any]], log: Log, replicas: Replicas
) -> None:
    await maps[1].put("ann", 41, ttl=5)
    await maps[1].put("bob", 1, ttl=5)
    await maps[1].put("bob", 2)
    await maps[1].put("cid", 1, ttl=5)
    await maps[1].remove("cid")
    await log.news()

    replicas.advance(4.999)
    assert await log.news() == []
    replicas.advance(0.001)
    assert await log.news() == [("remove", "ann", 41, None)]
    assert log.changes[-1].version == replicas.index
    replicas.advance(60)
    assert await log.news() == []


@pytest.mark.parametrize("expired", [True, False])
async def test_session_end_emits_remove_events_for_ephemeral_entries(
    maps: list[DistributedMap[Any, Any]], log: Log, replicas: Replicas, expired: bool
) -> None:
    await maps[1].put("b", 1, mode=EPHEMERAL)
    await maps[1].put("a", 2, mode=EPHEMERAL, ttl=60)
    await maps[1].put("stays", 3)
    await log.news()
    replicas.end(client(maps[1]).session, expired=expired)

    assert await log.news() == [("remove", "b", 1, None), ("remove", "a", 2, None)]
    assert {change.version for change in log.changes[-2:]} == {replicas.index}
    replicas.advance(61)
    assert await log.news() == []


async def test_closing_client_gets_no_events_for_its_own_ephemeral_entries(
    maps: list[DistributedMap[Any, Any]], log: Log, replicas: Replicas
) -> None:
    other = Log()
    await other.listen(maps[1])
    await maps[0].put("mine", 1, mode=EPHEMERAL)
    await log.news()
    await other.news()
    await client(maps[0]).close()

    assert await log.news() == []
    assert await other.news() == [("remove", "mine", 1, None)]


# -- to whom -----------------------------------------------------------------------------------------------------------


async def test_key_listener_receives_events_only_for_its_key(maps: list[DistributedMap[Any, Any]]) -> None:
    log = Log()
    await log.listen(maps[0], key=1)
    for key in (1, True, "1", (1,)):
        await maps[1].put(key, "a")
        await maps[1].put(key, "b")
        await maps[1].remove(key)

    assert await log.news() == [("add", 1, None, "a"), ("update", 1, "a", "b"), ("remove", 1, "b", None)]


async def test_server_sends_key_listener_no_events_for_other_keys(
    maps: list[DistributedMap[Any, Any]], replicas: Replicas
) -> None:
    await maps[0].on_add(print, key="ann")
    for number in range(10):
        await maps[1].put(number, 0)

    session = replicas.replicas[0].session(client(maps[0]).session)
    assert session is not None
    assert session.events is None or session.events.count == 0


async def test_server_does_not_send_unsubscribed_event_types(
    maps: list[DistributedMap[Any, Any]], replicas: Replicas
) -> None:
    await maps[0].on_remove(print)
    await maps[1].put("ann", 41)
    await maps[1].put("ann", 42)

    session = replicas.replicas[0].session(client(maps[0]).session)
    assert session is not None
    assert session.events is None or session.events.count == 0


async def test_key_listener_and_whole_map_listener_each_receive_event_once(
    maps: list[DistributedMap[Any, Any]], log: Log
) -> None:
    of_key = Log()
    await of_key.listen(maps[0], key="ann")
    await maps[1].put("ann", 41)
    await maps[1].put("bob", 1)
    await maps[1].remove("ann")

    assert await log.news() == [("add", "ann", None, 41), ("add", "bob", None, 1), ("remove", "ann", 41, None)]
    assert await of_key.news() == [("add", "ann", None, 41), ("remove", "ann", 41, None)]


async def test_closed_key_listeners_leak_no_state(maps: list[DistributedMap[Any, Any]], replicas: Replicas) -> None:
    for number in range(100):
        (await maps[0].on_update(print, key=number)).close()

    assert (maps[0]._subscriptions_by_topic, maps[0]._subscriptions) == ({}, {})
    audience = machine(replicas)._audience
    assert (audience.by_topic, audience._topics_by_session) == ({}, {})


async def test_writer_receives_its_own_event_before_put_returns(maps: list[DistributedMap[Any, Any]]) -> None:
    log = Log()
    await log.listen(maps[0])
    await maps[0].put("ann", 41)

    assert log.told == [("add", "ann", None, 41)]


# -- what it is shown as -----------------------------------------------------------------------------------------------


async def test_undecodable_events_are_logged_and_skipped(replicas: Replicas, caplog: pytest.LogCaptureFixture) -> None:
    cc: Copycat = await connect(replicas)
    typed = await cc.create(PATH, DistributedMap[str, User])
    anything = await cc.create(PATH, DistributedMap)
    log = Log()
    await log.listen(typed)
    await typed.put("ann", User(41))
    await anything.put(7, {"age": 1})
    await anything.put("bob", "no user")
    await anything.put("cid", {"age": 2})

    assert await log.news() == [("add", "ann", None, User(41)), ("add", "cid", None, User(2))]
    assert "a key is not of type str" in caplog.text
    assert "key 'bob' is not of type User" in caplog.text


@pytest.mark.parametrize("arguments", [(4, None), (0, None), ("1", None), (1, "k"), (1, 7), (1,), ()])
async def test_server_rejects_listen_with_malformed_arguments(
    maps: list[DistributedMap[Any, Any]], replicas: Replicas, arguments: tuple[Any, ...]
) -> None:
    with pytest.raises(ApplicationError) as caught:
        await maps[0].command(LISTEN, *arguments)
    assert caught.value.kind == "TypeError"
    assert machine(replicas)._audience.by_topic == {}


async def test_unlisten_without_matching_registration_is_a_no_op(
    maps: list[DistributedMap[Any, Any]], replicas: Replicas
) -> None:
    await maps[0].on_add(print)
    await maps[0].command(UNLISTEN, 2, None)
    await maps[1].command(UNLISTEN, 1, None)

    assert list(machine(replicas)._audience.by_topic) == [(1, None)]

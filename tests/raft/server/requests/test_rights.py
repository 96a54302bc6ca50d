"""Tests of every client frame and built-in operation from a caller without rights, at a leader and at a follower.

Both tables must be complete. When you add a frame or an operation, add its expected outcome for such a caller here.

Source: protocol §5.10.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec
import pytest

from copycat import collections
from copycat.access import Right
from copycat.builtin_resources import BUILTIN_RESOURCES
from copycat.client import CopycatClient
from copycat.errors import (
    CopycatError,
    PermissionDeniedError,
    UnknownResourceError,
)
from copycat.io.transport.transport import Principal, Role
from copycat.raft.protocol.entries import CLIENT_LEVEL, SessionEndReason
from copycat.raft.protocol.levels import NEWEST_LEVEL
from copycat.raft.protocol.members import Change, ChangeRequest
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.rights import Caller as Who
from copycat.raft.protocol.status import StatusDetailsRequest
from copycat.raft.protocol.wire import (
    HEADER_ACCESS,
    HEADER_BACKUP,
    HEADER_BACKUP_READ,
    HEADER_BACKUP_REFUSED,
    HEADER_BATCH,
    HEADER_CHANGE_MEMBERS,
    HEADER_EVENTS_AFTER,
    HEADER_QUERY,
    HEADER_REGISTER,
    HEADER_SESSION_ENDED,
    HEADER_STATUS,
    HEADER_UNREGISTER,
    Reason,
    Tag,
    decode_results,
    encode_caller_prefix,
    encode_msgpack,
    encode_operations,
)
from tests.raft.server.caller import Caller, call, keep_alive
from tests.support.users import ClusterOfUsers

PLACES = ["leader", "follower"]
KEY = b"sk"


class Shop:
    """A cluster with permissions on, a map of ann's, and her session; and eve, who has no right to anything."""

    def __init__(self, cluster: ClusterOfUsers, leader: str) -> None:
        self.cluster = cluster
        self.places = {"leader": leader, "follower": cluster.others(leader)[0]}
        self.admin: CopycatClient
        self.ann: CopycatClient
        self.carts: Any

    @property
    def session(self) -> tuple[int, bytes]:
        """Ann's: the id and the secret that a backup would show."""
        number = self.ann._session.session_id
        driver = self.cluster.server(self.places["leader"]).driver
        assert driver is not None
        found = driver.executor.sessions.get(number)
        assert found is not None
        return number, found.secret

    async def eve(self, place: str) -> Caller:
        """A connection of hers to a member."""
        self.cluster.network.principals["stranger"] = Principal(Role.USER, "eve", "66")
        return await call(self.cluster, self.places[place])


@pytest.fixture
async def shop() -> AsyncIterator[Shop]:
    async with ClusterOfUsers() as cluster:
        shop = Shop(cluster, await cluster.elected())
        shop.admin = await cluster.user("admin")
        await shop.admin.access.grant("ann", "carts", Right.READ | Right.WRITE | Right.CREATE, prepare=True)
        shop.ann = await cluster.user("ann")
        shop.carts = await shop.ann.create("carts", collections.DistributedMap[str, int])
        await shop.carts.put("k", 1)
        await shop.admin.access.set_mode("on")
        yield shop


# -- frames ------------------------------------------------------------------------------------------------------------


async def refuses_session(eve: Caller, shop: Shop) -> None:
    frame = await eve.answer(Tag.ENDED)
    assert HEADER_SESSION_ENDED.unpack(frame) == (Tag.ENDED, shop.session[0], SessionEndReason.UNKNOWN)


async def says_nothing(eve: Caller, shop: Shop) -> None:
    """Not even after what was asked next."""
    eve.frames.clear()
    eve.send(HEADER_STATUS.pack(Tag.STATUS, 77))
    await eve.answer(Tag.STATUS_ANSWER)
    await shop.carts.get("k")
    assert not [frame for frame in eve.frames if frame[0] != Tag.LEADER]


async def hangs_up(eve: Caller, _shop: Shop) -> None:
    await eve.closed()


async def registers(eve: Caller, shop: Shop) -> None:
    """Anybody may: a session alone gives no right."""
    await eve.answer(Tag.REGISTERED)


async def hides_the_resource(eve: Caller, _shop: Shop) -> None:
    frame = await eve.answer(Tag.ANSWER)
    (result,) = decode_results(frame[25:])
    assert result.kind == "UnknownResourceError"


async def tells_the_least(eve: Caller, _shop: Shop) -> None:
    frame = await eve.answer(Tag.STATUS_ANSWER)
    status = msgspec.msgpack.decode(frame[HEADER_STATUS.size :])
    assert status.keys() == {"id", "role", "term", "leader", "details"}
    assert status["details"].keys() == {"queries"}
    (result,) = decode_results(status["details"]["queries"]["results"])
    assert result.kind == "UnknownResourceError"


def does_not_allow(tag: Tag) -> Callable[[Caller, Shop], Any]:
    async def expect(eve: Caller, _shop: Shop) -> None:
        outcome = msgspec.msgpack.decode((await eve.answer(tag))[HEADER_STATUS.size :])
        assert outcome["error"].startswith("not allowed: user/eve may not do this")
        assert outcome["is_final"]

    return expect


async def takes_no_backup(eve: Caller, _shop: Shop) -> None:
    frame = await eve.answer(Tag.BACKUP_REFUSED)
    _, _, reason = HEADER_BACKUP_REFUSED.unpack_from(frame)
    detail = frame[HEADER_BACKUP_REFUSED.size :].decode()
    assert reason in (Reason.UNAVAILABLE, Reason.NO_LEADER)  # a follower names the leader, and takes none for anybody
    assert "not allowed: user/eve" in detail or "does not lead" in detail


def put_operation(shop: Shop) -> bytes:
    return encode_operations([[shop.carts._target, 1, collections.map_machine.PUT, KEY, b"\x02", 0, 0]])


def get_operation(shop: Shop) -> bytes:
    return encode_operations([[shop.carts._target, 1, collections.map_machine.GET, KEY]])


FRAMES: dict[Tag, tuple[Callable[[Shop], bytes], Callable[[Caller, Shop], Any]]] = {
    Tag.REGISTER: (
        lambda _: HEADER_REGISTER.pack(Tag.REGISTER, b"e" * 16, 5000) + CLIENT_LEVEL.pack(NEWEST_LEVEL),
        registers,
    ),
    Tag.BATCH: (
        lambda shop: HEADER_BATCH.pack(Tag.BATCH, shop.session[0], 3, 2, 1) + put_operation(shop),
        says_nothing,
    ),
    Tag.KEEP_ALIVE: (lambda shop: keep_alive(*shop.session), refuses_session),
    Tag.UNREGISTER: (lambda shop: HEADER_UNREGISTER.pack(Tag.UNREGISTER, *shop.session), refuses_session),
    Tag.QUERY: (
        lambda shop: (
            HEADER_QUERY.pack(Tag.QUERY, 1, shop.session[0], 0, 0, ConsistencyLevel.LINEARIZABLE, 1)
            + get_operation(shop)
        ),
        hides_the_resource,
    ),
    Tag.STATUS: (
        lambda shop: (
            HEADER_STATUS.pack(Tag.STATUS, 1)
            + encode_msgpack(
                StatusDetailsRequest(history=True, metrics=True, queries=[msgspec.Raw(get_operation(shop)[1:])])
            )
        ),
        tells_the_least,
    ),
    Tag.EVENTS_AFTER: (lambda shop: HEADER_EVENTS_AFTER.pack(Tag.EVENTS_AFTER, shop.session[0], 0), says_nothing),
    Tag.CHANGE_MEMBERS: (
        lambda _: HEADER_CHANGE_MEMBERS.pack(Tag.CHANGE_MEMBERS, 1) + encode_msgpack(ChangeRequest(Change.REMOVE, "c")),
        does_not_allow(Tag.MEMBERS_CHANGED),
    ),
    Tag.BACKUP: (lambda _: HEADER_BACKUP.pack(Tag.BACKUP, 1), takes_no_backup),
    Tag.BACKUP_READ: (lambda _: HEADER_BACKUP_READ.pack(Tag.BACKUP_READ, 1, 0, 100), hangs_up),
    Tag.AS: (
        lambda shop: encode_caller_prefix(Who("user/admin", "1")) + keep_alive(*shop.session),
        hangs_up,
    ),
    Tag.ACCESS: (
        lambda _: HEADER_ACCESS.pack(Tag.ACCESS, 1) + encode_msgpack({"act": "mode", "arguments": ["off"]}),
        does_not_allow(Tag.ACCESS_ANSWER),
    ),
}


def test_frame_table_covers_every_client_frame_type() -> None:
    assert FRAMES.keys() == {tag for tag in Tag if Tag.REGISTER <= tag < Tag.REGISTERED}


@pytest.mark.slow
@pytest.mark.parametrize("place", PLACES)
async def test_each_frame_type_from_unprivileged_user_gets_expected_response(shop: Shop, place: str) -> None:
    for tag, (frame, expect) in FRAMES.items():
        eve = await shop.eve(place)
        eve.send(frame(shop))
        async with asyncio.timeout(10):
            try:
                await expect(eve, shop)
            except BaseException as error:
                error.add_note(f"{tag.name} at a {place}")
                raise
        eve.connection.close()

    assert await shop.carts.get("k") == 1
    assert (await shop.admin.access.show()).mode == "on"


# -- operations --------------------------------------------------------------------------------------------------------

GIVING_BACK = {
    ("copycat.map", "UNLISTEN"),
    ("copycat.map", "UNWATCH"),
    ("copycat.set", "UNLISTEN"),
    ("copycat.set", "UNWATCH"),
    ("copycat.cache", "UNWATCH"),
    ("copycat.value", "UNLISTEN"),
    ("copycat.counter", "UNLISTEN"),
    ("copycat.queue", "UNLISTEN"),
    ("copycat.queue", "ACCEPT_OFFERS"),
    ("copycat.topic", "UNLISTEN"),
    ("copycat.topic", "UNLISTEN_TO_KEY"),
    ("copycat.etcd", "UNLISTEN"),
    ("copycat.lock", "WITHDRAW"),
    ("copycat.lock", "RELEASE"),
    *(
        (f"copycat.{name}", each)
        for name in ("semaphore", "read_write_lock", "queue", "locks")
        for each in ("WITHDRAW", "RELEASE")
    ),
    ("copycat.election", "WITHDRAW"),
    ("copycat.election", "RELEASE"),
}
"""Operations that need no right: what they end is their own session's."""

EVENTS = {"PREFIX_CHANGED", "INCREMENTAL_CLEANUP_VERSION", "REMOVALS_PER_MS"}
"""Numbers that modules have beside those of their operations."""

NEEDS = {
    "LISTEN": Right.READ,
    "WATCH": Right.READ,
    "ACQUIRE": Right.LOCK,
    "ACQUIRE_IF_FREE": Right.LOCK,
    "RELEASE_IF_HELD": Right.LOCK,  # like the check of a token
    "IS_HOLDER": Right.LOCK,
    "CHECK_NO_LATER_TERM": Right.LOCK,
    "CHECK_VALUES": Right.READ,
    "TIME_LEFT": Right.READ,
    "WRITE": Right.READ | Right.WRITE,  # of a transaction, which is told what was there
    "WRITE_KEEPING": Right.READ | Right.WRITE,
    "WRITE_CHECKING": Right.READ | Right.WRITE,
    "DONE": Right.LOCK,
    "DONE_ALL": Right.LOCK,
    "START_LEASE": Right.LOCK,
    "WATCH_IF_EMPTY": Right.LOCK,
    "PUT_BACK": Right.LOCK,
    "copycat.queue CANCEL": Right.WRITE,  # like the put that it undoes
    "copycat.queue WRITE": Right.WRITE,  # which is told nothing of items
}
"""What others need than `write` for commands and `read` for queries."""


@pytest.mark.long
@pytest.mark.parametrize("place", PLACES)
async def test_each_builtin_operation_requires_the_expected_right(shop: Shop, place: str) -> None:
    eve = await shop.cluster.user("eve", to=shop.places[place])
    ann = await shop.cluster.user("ann", to=shop.places[place])
    driver = shop.cluster.server(shop.places["leader"]).driver
    assert driver is not None
    seen: dict[tuple[str, str], int] = {}
    for resource in BUILTIN_RESOURCES:
        machine = resource.machine_class()
        path = f"other/{machine.type_name}"
        handle = await shop.admin.create(path, resource)
        await shop.admin.access.grant(
            "ann", path, Right.CREATE, prepare=True
        )  # so she sees it, and may do nothing with it
        host = driver.executor.machines.hosts[handle._target]
        before = list(host.snapshot())
        names = names_of(machine)
        for table, send in ((host.table.commands, eve._session.command), (host.table.queries, eve._session.query)):
            for number in table:
                name = names[number]
                seen[machine.type_name, name] = host.required_rights[number]
                ask = ann._session.command if table is host.table.commands else ann._session.query
                if (machine.type_name, name) in GIVING_BACK:
                    # Whatever comes of it, it changes nothing.
                    await asyncio.gather(send(handle._target, 1, number, ()), return_exceptions=True)
                    continue
                hidden = await failure_of(send(handle._target, 1, number, ()))
                refused = await failure_of(ask(handle._target, 1, number, ()))
                assert (type(hidden), type(refused)) == (UnknownResourceError, PermissionDeniedError), name
        assert list(host.snapshot()) == before
    usual = {True: Right.READ, False: Right.WRITE}
    assert {each for each, needed in seen.items() if not needed} == GIVING_BACK
    for (machine, name), needed in seen.items():
        if needed:
            expected = NEEDS.get(f"{machine} {name}", NEEDS.get(name))
            assert needed == (expected or (needed if needed in usual.values() else None)), name


def names_of(machine: Any) -> dict[int, str]:
    """Of the operations of a shipped machine, as their module calls them: those before its first event."""
    import sys

    found: dict[int, str] = {}
    for base in reversed(machine.__mro__):
        for name, value in vars(sys.modules[base.__module__]).items():
            is_ours = base.__module__.startswith("copycat.") and name not in EVENTS
            if name.isupper() and type(value) is int and value not in found and is_ours:
                found[value] = name
    return found


async def failure_of(future: Any) -> CopycatError:
    with pytest.raises(CopycatError) as caught:
        await future
    return caught.value

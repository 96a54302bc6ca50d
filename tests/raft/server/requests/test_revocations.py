"""Tests that the revocation of a certificate takes effect or fails, and that the revoked program reports it."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

from copycat.access import Right
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedTopic
from copycat.errors import ConfigurationError, HandshakeError, PermissionDeniedError
from copycat.io.transport.transport import Principal, Role
from copycat.raft.protocol.levels import NEWEST_LEVEL, Level
from tests.raft.server import caller
from tests.raft.server.held_levels import hold_levels
from tests.support.users import ClusterOfUsers
from tests.support.virtual_time import virtual

pytestmark = pytest.mark.slow

CERTIFICATES = {
    "user": (Role.USER, "guest", "guest"),
    "user with rights": (Role.USER, "orders", "orders"),
    "admin": (Role.USER, "admin", "admin"),
    "member": (Role.MEMBER, "a", "a"),
    "member that a restore left out": (Role.MEMBER, "c", "c"),
    "replacement with its own certificate": (Role.MEMBER, "c.2", "c.2"),
    "replacement with its predecessor's": (Role.MEMBER, "c", "c.2"),
}
"""The role and the name in each kind of certificate, and the name or id by which an operator knows its owner."""

WAYS_TO_NAME = {
    "name": "{name}",
    "role and name": "{role}/{name}",
    "id": "{id}",
    "role and id": "{role}/{id}",
    "as a user": "user/{id}",
    "as a member": "member/{id}",
    "without the number": "{base}",
    "file": "{name}.pem",
    "common name": "{role} {name}",
    "URI": "copycat:{role}/{name}",
    "misspelt": "x{name}",
}
EXACT_WAYS = ["name", "role and name", "id", "role and id"]
SIMILAR_WAYS = [*EXACT_WAYS, "as a user", "as a member", "without the number"]


async def is_admitted(cluster, certificate):
    cluster.network.principals["holder"] = certificate
    try:
        connection = await cluster.network.transport("holder").connect(
            cluster.members["a"].endpoint, caller.encode_hello(caller.CLIENT), lambda *_: None
        )
    except HandshakeError:
        return None
    return connection


@pytest.mark.parametrize("is_connected", [False, True], ids=["unseen", "connected"])
@pytest.mark.parametrize(
    ("level", "first_serial", "ways_if_unseen"),
    [
        pytest.param(NEWEST_LEVEL, 1 << 158, list(WAYS_TO_NAME), id="random number"),
        # In these two cases, nothing distinguishes any other name from that of another certificate's owner.
        pytest.param(NEWEST_LEVEL, 0xA00, SIMILAR_WAYS, id="short number"),
        pytest.param(Level.REVOKED_SERIALS - 1, 1 << 158, EXACT_WAYS, id="level 33"),
    ],
)
@virtual
async def test_no_revocation_succeeds_while_its_certificate_works(
    level, first_serial, ways_if_unseen, is_connected, monkeypatch
):
    hold_levels(monkeypatch, level)
    serials = (f"{each:X}" for each in count(first_serial))
    async with ClusterOfUsers(1) as cluster:
        admin = await cluster.user("admin")
        await admin.access.grant("orders", "orders", Right.READ, prepare=True)
        cells = {}
        for kind, (role, name, known_as) in CERTIFICATES.items():
            for way in WAYS_TO_NAME if is_connected else ways_if_unseen:
                certificate = Principal(role, name, next(serials))
                connection = await is_admitted(cluster, certificate)
                if not is_connected:
                    connection.close()
                    await asyncio.sleep(0.1)
                given = WAYS_TO_NAME[way].format(role=role.value, name=name, id=known_as, base=name.partition(".")[0])
                try:
                    await admin.access.revoke_certificate(given, certificate.serial)
                except ConfigurationError as error:
                    cells[kind, way] = "explained" if f"belongs to {role.value}/{name}," in str(error) else str(error)
                else:
                    await asyncio.sleep(0.1)
                    works = not connection.is_closed or await is_admitted(cluster, certificate)
                    cells[kind, way] = "still works" if works else "refused"
                connection.close()
            assert await is_admitted(cluster, Principal(role, name, next(serials))), "other certificates stay valid"

    allowed = ("refused", "explained") if is_connected else ("refused",)
    assert {cell: outcome for cell, outcome in cells.items() if outcome not in allowed} == {}
    assert all(cells[kind, "role and name"] == "refused" for kind in CERTIFICATES)


async def test_revocation_under_another_name_survives_a_restart_from_a_snapshot(tmp_path):
    lost = Principal(Role.MEMBER, "c", f"{1 << 158:X}")
    async with ClusterOfUsers(1, directory=tmp_path) as cluster:
        admin = await cluster.user("admin")
        await admin.access.revoke_certificate("c", lost.serial)
        await cluster.server("a").take_snapshot()
        await cluster.stop()
        await cluster.start()

        assert not await is_admitted(cluster, lost)


@virtual
async def test_earlier_level_records_one_name_for_a_user_with_rights_and_lets_an_admin_revoke_itself(monkeypatch):
    hold_levels(monkeypatch, Level.REVOKED_SERIALS - 1)
    async with ClusterOfUsers(1) as cluster:
        admin = await cluster.user("admin")
        for user in ("orders", "boss"):
            await admin.access.grant(user, "", Right.ADMINISTER, prepare=True)
        await admin.access.revoke_certificate("orders", "7")
        await (await cluster.user("boss", serial="08")).access.revoke_certificate("boss", "8")
        await admin.access.revoke_certificate("guest", "9")

        grants = await admin.access.show()
        assert grants.revoked == {"7": "user/orders", "8": "user/boss", "9": "user/guest"}
        assert Counter(serial for _, serial in grants.revoked_certificates) == {"7": 1, "8": 1, "9": 2}


@virtual
async def test_decimal_number_of_a_known_certificate_is_refused():
    async with ClusterOfUsers(1) as cluster:
        admin = await cluster.user("admin")
        await cluster.user("red", serial="4F2A")
        with pytest.raises(ConfigurationError, match="write it in hexadecimal, as 4f2a"):
            await admin.access.revoke_certificate("red", "20266")


@virtual
async def test_very_long_argument_is_refused_without_waiting_for_the_timeout():
    async with ClusterOfUsers(1) as cluster:
        access = (await cluster.user("admin")).access
        long = "é" * 2500
        for call in (
            access.grant(long, "", Right.READ, prepare=True),
            access.grant("ann", long, Right.READ, prepare=True),
            access.revoke(long, ""),
            access.revoke_certificate(long, "7"),
            access.revoke_certificate("ann", "7" * 5000),
            access.set_quota(user=long, sessions=1),
            access.set_quota(path=long, entries=1),
        ):
            with pytest.raises(ConfigurationError, match=r"^.{,60} has 5,000 bytes"):
                await call


def renew_certificate(cluster, shop):
    cluster.network.principals["shop"] = Principal(Role.USER, "shop", "5B")
    shop._client._user_transport.inner = cluster.network.transport("shop").inner


async def consume(changes):
    async for _ in changes:
        pass


@pytest.mark.parametrize("situation", ["idle", "busy", "after an outage", "with a member down"])
@virtual
async def test_revoked_program_reports_it_and_resumes_with_a_new_certificate(situation):
    async with ClusterOfUsers(3 if situation == "with a member down" else 1) as cluster:
        admin = await cluster.user("admin")
        flags = await admin.create("flags", DistributedMap[str, int])
        await flags.put("n", 0)
        shop = await cluster.user("shop", serial="5A")
        seen = await shop.get("flags", DistributedMap[str, int])
        limit = await shop.create("limit", DistributedAtomicValue[int])
        news = await shop.create("news", DistributedTopic[str])
        gaps, updates = [], []
        await seen.on_update(updates.append, on_gap=lambda: gaps.append(True))

        async def write():
            for number in count():
                await flags.put("n", number)
                await asyncio.sleep(0.001)

        async with seen.mirror() as local, limit.mirror() as local_limit:
            waits = [consume(seen.watch()), consume(news.messages()), limit.wait_for(bool), local_limit.wait_for(bool)]
            tasks = [asyncio.ensure_future(each) for each in waits]
            await asyncio.sleep(1)
            if situation == "after an outage":
                cluster.network.separate(["shop"], cluster.members)
                await asyncio.sleep(15)  # the session has expired, and each watch has a query pending
            elif situation == "with a member down":
                await cluster.stop(cluster.others(await cluster.elected())[0])
            writer = asyncio.ensure_future(write() if situation == "busy" else asyncio.sleep(0))
            await asyncio.sleep(0.02)
            assert not gaps

            await admin.access.revoke_certificate("shop", "5A")
            writer.cancel()
            with suppress(asyncio.CancelledError):
                await writer
            cluster.network.heal()
            await asyncio.sleep(9)

            assert len(gaps) == 1
            for read in (lambda: local["n"], lambda: local_limit.value, *(each.result for each in tasks)):
                with pytest.raises(PermissionDeniedError, match="certificate 5a of user/shop is revoked"):
                    read()

            await flags.put("n", -1)
            await asyncio.sleep(25)
            renew_certificate(cluster, shop)
            await asyncio.sleep(15)
            assert (local["n"], local_limit.value, len(gaps)) == (-1, None, 2)
            await flags.put("n", -2)
            await asyncio.sleep(1)
            assert (local["n"], updates[-1].new) == (-2, -2)


@pytest.mark.parametrize("taken", ["right", "certificate"])
@virtual
async def test_every_kind_of_listener_hears_events_again_once_it_may(taken):
    async with ClusterOfUsers(1) as cluster:
        admin = await cluster.user("admin")
        kinds = (DistributedMap, DistributedSet, DistributedTopic, DistributedAtomicValue, DistributedCounter)
        flags, tags, news, limit, sold = [await admin.create(each.__name__, each) for each in kinds]
        await admin.access.grant("shop", "", Right.READ, prepare=True)
        await admin.access.set_mode("on")
        shop = await cluster.user("shop", serial="5A")
        own = [await shop.get(each.__name__, each) for each in kinds]
        listens = [own[0].on_add, partial(own[0].on_add, key="k"), own[1].on_add, own[2].on_message]
        listens += [partial(own[2].on_message, key="k"), own[3].on_change, own[4].on_change]
        heard = set()
        for number, listen in enumerate(listens):
            await listen(lambda _, number=number: heard.add(number), on_gap=lambda: None)

        if taken == "right":
            await admin.access.revoke("shop", "")
            await asyncio.sleep(5)
            await admin.access.grant("shop", "", Right.READ, prepare=True)
        else:
            await admin.access.revoke_certificate("shop", "5A")
            await asyncio.sleep(5)
            renew_certificate(cluster, shop)
        await asyncio.sleep(15)
        await asyncio.gather(flags.put("k", 1), tags.add(1), news.publish(1), news.publish(1, key="k"))
        await asyncio.gather(limit.set(1), sold.add(1), asyncio.sleep(1))

        assert heard == set(range(len(listens)))

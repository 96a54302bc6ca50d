"""Tests that the console marks old data, acts only on what the operator saw, and pages its lists.

Each test runs in virtual time against both backends. `test_console_incidents.py` checks the same in a browser.
"""

import asyncio
from contextlib import suppress
from typing import Any
from urllib.parse import urlencode
from uuid import UUID

import pytest

from copycat.collections import DistributedMap, DistributedSet
from copycat.coordination import DistributedLock, DistributedLocks, DistributedQueue
from copycat.errors import LostError
from copycat.raft.protocol.messages import VoteRequest
from copycat.web import Console, pages
from tests.raft.core.member import Member
from tests.support.users import ClusterOfUsers
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until
from tests.web.support import HOST, Response, ask, console_of

pytestmark = pytest.mark.slow

both_backends = pytest.mark.parametrize("backend", ["member", "client"])


async def open_console(cluster: ClusterOfUsers, backend: str, member: str = "a") -> Console:
    await cluster.elected()
    return console_of(cluster.servers[member] if backend == "member" else await cluster.user("console"), actions=True)


async def read(console: Console, name: str, /, **parameters: object) -> Any:
    response = await ask(console, f"/{name}.json", query=urlencode(parameters))
    assert response.status == 200, response.text
    return response.json


async def act(console: Console, action: str, of: object, **expected: object) -> Response:
    return await ask(
        console, "/act", post={"action": action, "of": of, **expected}, headers={"origin": f"http://{HOST}"}
    )


async def work_forever(queue: DistributedQueue[str]) -> None:
    async with queue.take():
        await asyncio.Event().wait()


def evicted_sessions(cluster: ClusterOfUsers) -> set[int]:
    return {id_ for each in cluster.servers.values() for id_ in each.driver.executor.access.evicted_sessions}


# -- old data ----------------------------------------------------------------------------------------------------------


@both_backends
@virtual
async def test_every_endpoint_with_data_reports_its_age_while_there_is_no_majority(backend: str) -> None:
    async with ClusterOfUsers() as cluster:
        console = await open_console(cluster, backend)
        client = await cluster.user("ann")
        await (await client.create("invoices", DistributedLock)).lock()
        await asyncio.sleep(2)
        names = [name.removesuffix(".json") for name in pages.JSON_ENDPOINTS if name != "cluster.json"]

        async def ages() -> set[str | None]:
            parameters = {"path": "invoices", "id": client._session.session_id}
            return {(await read(console, name, **parameters)).get("stale") for name in names}

        assert await ages() == {None}
        await cluster.stop("b", "c")
        await asyncio.sleep(1)  # a client still believes that it is connected
        assert None not in await ages()
        await asyncio.sleep(130)
        assert await ages() == {"read from a alone: changes of the last 2 min may be missing"}
        missing = await ask(console, "/resource.json", query="path=users")
        assert (missing.status, "unknown whether this exists" in missing.text) == (503, True)


@both_backends
@virtual
async def test_data_is_current_again_once_the_majority_is_back(backend: str) -> None:
    async with ClusterOfUsers(faulty=True) as cluster:
        console = await open_console(cluster, backend)
        await cluster.stop("b", "c")
        await asyncio.sleep(2)
        assert "stale" in await read(console, "resources")
        assert [each.get("has_leader") for each in (await read(console, "cluster"))["members"]] == [False, None, None]

        await cluster.start("b", "c")
        await asyncio.sleep(5)
        assert "stale" not in await read(console, "resources")


# -- actions -----------------------------------------------------------------------------------------------------------


@both_backends
@pytest.mark.parametrize("change", ["takes another lock", "takes it again", "takes one more", "deletes it", "exits"])
@virtual
async def test_release_is_refused_if_the_holder_has_moved_on(backend: str, change: str) -> None:
    async with ClusterOfUsers() as cluster:
        # A follower learns of the holder's last step only after the holder.
        console = await open_console(cluster, backend, cluster.others(await cluster.elected())[0])
        client = await cluster.user("ann")
        session = client._session.session_id
        invoices, other = [await client.create(path, DistributedLock) for path in ("invoices", "other")]
        seen = {"holds": ["invoices"], "grant": ["invoices", await invoices.lock()]}
        await cluster.level()
        assert (await read(console, "session", id=session))["holds"] == ["invoices"]

        if change == "exits":
            await client.close()
        elif change == "deletes it":
            await client.delete("invoices")
        elif change == "takes one more":
            await other.lock()
        else:
            await invoices.unlock()
            await (invoices if change == "takes it again" else other).lock()
        response = await act(console, "end session", session, **seen)

        reasons = {
            "takes another lock": "'invoices' is not held; nothing was released",
            "takes it again": f"'invoices' is not held by token {seen['grant'][1]}",
            "takes one more": "now also holds 'other'; it was not ended",
            "deletes it": "there is no lock at 'invoices'",
            "exits": "has already ended",
        }
        assert response.status in (400, 404)
        assert reasons[change] in response.text
        assert evicted_sessions(cluster) == set()


@both_backends
@virtual
async def test_release_of_a_key_is_refused_if_the_holder_has_taken_another_key_of_the_table(backend: str) -> None:
    async with ClusterOfUsers() as cluster:
        console = await open_console(cluster, backend)
        ann = await cluster.user("ann")
        session = ann._session.session_id
        orders = await ann.create("orders", DistributedLocks[int])
        grant = ["orders", await orders.lock(7)]
        await orders.lock(8)

        refused = await act(console, "end session", session, holds=["orders"], grant=grant)
        assert "now also holds more of 'orders'" in refused.text
        assert evicted_sessions(cluster) == set()
        holds = (await read(console, "session", id=session))["holds"]
        assert holds == ["orders", "orders"]
        assert (await act(console, "end session", session, holds=holds, grant=grant)).status == 200


@both_backends
@virtual
async def test_release_ends_the_holder_of_a_key_or_of_an_item(backend: str) -> None:
    async with ClusterOfUsers() as cluster:
        console = await open_console(cluster, backend)
        ann, bob = await cluster.user("ann"), await cluster.user("bob")
        await (await ann.create("orders", DistributedLocks[int])).lock(7)
        mail = await bob.create("mail", DistributedQueue[str])
        await mail.put("hello")
        working = asyncio.create_task(work_forever(mail))
        await asyncio.sleep(1)
        (key,) = (await read(console, "resource", path="orders"))["holders"]
        (item,) = (await read(console, "resource", path="mail"))["taken"]

        wrong = await act(console, "end session", key["session"], grant=["mail", item["token"]])
        assert "belongs to another session" in wrong.text
        for path, holder in (("orders", key), ("mail", item)):
            response = await act(console, "end session", holder["session"], holds=[path], grant=[path, holder["token"]])
            assert (response.status, holder["session"] in evicted_sessions(cluster)) == (200, True)
        with pytest.raises(LostError):
            await working


@both_backends
@virtual
async def test_actions_fail_without_a_majority(backend: str) -> None:
    async with ClusterOfUsers() as cluster:
        console = await open_console(cluster, backend)
        client = await cluster.user("ann")
        session = client._session.session_id
        token = await (await client.create("invoices", DistributedLock)).lock()
        await cluster.level()
        await cluster.stop("b", "c")
        await asyncio.sleep(2)

        release = await act(console, "end session", session, holds=["invoices"], grant=["invoices", token])
        transfer = await act(console, "hand over", "a")

        assert (release.status, "was not ended" in release.text) == (503, True)
        assert (transfer.status, "not done within 5 s: there is no leader" in transfer.text) == (503, True)


@both_backends
@virtual
async def test_transfer_succeeds_only_if_the_member_then_leads(backend: str) -> None:
    async with ClusterOfUsers() as cluster:
        leader = await cluster.elected()
        console = await open_console(cluster, backend, leader)
        heir, lost = cluster.others(leader)
        await cluster.stop(lost)

        failed = await act(console, "hand over", lost)
        assert (failed.status, f"{leader} still leads: {lost} does not answer" in failed.text) == (503, True)
        assert (await act(console, "hand over", heir)).status == 200
        assert cluster.leader() == heir


@virtual
async def test_snapshot_is_not_taken_on_another_member_than_the_one_named() -> None:
    async with ClusterOfUsers() as cluster:
        console = await open_console(cluster, "member")

        assert "the request for b has reached a" in (await act(console, "snapshot", "b")).text
        assert cluster.status("a").snapshot_index == 0
        assert (await act(console, "snapshot", "a")).status == 200
        assert cluster.status("a").snapshot_index > 0


# -- lists -------------------------------------------------------------------------------------------------------------


@virtual
async def test_search_finds_a_key_of_any_type_before_the_text_keys_with_that_prefix() -> None:
    uuid = "00000000-0000-0000-0000-000000000007"
    keys = {
        "4217": 4217,
        '{"$tuple": ["eu", 7]}': ("eu", 7),
        f'{{"$uuid": "{uuid}"}}': UUID(uuid),
        '{"$bytes": "/w=="}': b"\xff",
    }
    async with ClusterOfUsers(1) as cluster:
        console = await open_console(cluster, "member")
        client = await cluster.user("ann")
        map_, set_ = await client.create("map", DistributedMap), await client.create("set", DistributedSet)
        for key in (*keys.values(), "4217th", 42170):
            await map_.put(key, 1)
            await set_.add(key)

        for text in keys:
            expected = [text, "4217th"] if text == "4217" else [text]
            assert [
                each["key"] for each in (await read(console, "resource", path="map", prefix=text))["entries"]
            ] == expected
            assert (await read(console, "resource", path="set", prefix=text))["members"] == expected
        for text in ("4218", "null", "[1]", "1.5", '{"$tuple": 1}', '{"$uuid": "no"}', "9" * 4000, "[" * 4000):
            assert (await read(console, "resource", path="map", prefix=text))["entries"] == []


@pytest.mark.parametrize("padding", [0, 100_000], ids=["small items", "items that end a page early"])
@virtual
async def test_items_that_are_set_aside_are_counted_and_paged(padding: int) -> None:
    count = 7 if padding else 60
    async with ClusterOfUsers(1) as cluster:
        console = await open_console(cluster, "member")
        mail = await (await cluster.user("ann")).create("mail", DistributedQueue[str])
        for number in range(count):
            await mail.put(f"{number}{' ' * padding}")
            with suppress(ValueError):
                async with mail.take(attempts=1):
                    raise ValueError("no such address")

        ids = []
        cursor = ""
        while cursor is not None:
            page = await read(console, "resource", path="mail", after=f",,{cursor}")
            assert (page["set_aside"], bool(page["dead"])) == (count, True)
            ids += [each["id"] for each in page["dead"]]
            cursor = page["cursors"]["dead"]
        assert ids == [each.id async for each in mail.dead()]
        assert (await read(console, "resources"))["resources"][0]["brief"] == [0, count]


@virtual
async def test_waiting_items_are_paged() -> None:
    async with ClusterOfUsers(1) as cluster:
        console = await open_console(cluster, "member")
        mail = await (await cluster.user("ann")).create("mail", DistributedQueue[int])
        await asyncio.gather(*map(mail.put, range(30)))

        first = await read(console, "resource", path="mail")
        last = await read(console, "resource", path="mail", after=f",{first['cursors']['next']},")
        assert [int(each["text"]) for each in (*first["next"], *last["next"])] == [*range(30)]
        assert last["cursors"] == {"taken": None, "next": None, "dead": None}
        for cursor in ("1", "a,,", "-1,,", ",," + "9" * 30):
            assert (await ask(console, "/resource.json", query=f"path=mail&after={cursor}")).status == 400


@virtual
async def test_resources_and_sessions_are_counted_up_to_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pages, "PAGE_ITEMS_MAX", 2)
    monkeypatch.setattr(pages, "CATALOG_PAGES_MAX", 2)
    async with ClusterOfUsers(1) as cluster:
        console = await open_console(cluster, "member")
        for path in ("eu/1", "eu/2", "eu/3", "us/1", "us/2"):
            await (await cluster.user("ann")).create(path, DistributedMap)

        found = [
            await read(console, "resources", prefix="eu/"),
            await read(console, "resources"),
            await read(console, "sessions"),
        ]
        assert [(each["total"], each["is_total_exact"]) for each in found] == [(3, True), (4, False), (4, False)]
        assert found[2]["are_holds_complete"] is False


# -- "The leader keeps changing" ---------------------------------------------------------------------------------------


@virtual
async def test_re_election_of_the_same_member_is_not_a_change_of_leader() -> None:
    async with ClusterOfUsers(2, faulty=True) as cluster:
        leader = await cluster.elected()
        (other,) = cluster.others(leader)
        for _ in range(3):
            client = await cluster.user("ann", to=leader, session_timeout=60)
            await asyncio.sleep(2)
            await cluster.stop(other)
            creating = asyncio.ensure_future(client.create("map", DistributedMap))  # only the leader gets this entry
            await wait_until(lambda: cluster.status(leader).role != "leader")
            await cluster.start(other)
            await creating
        await asyncio.sleep(2)

        assert (cluster.leader(), cluster.servers[leader].health.leader_changes) == (leader, 3)
        assert cluster.status(leader).problems == []


def test_member_recognizes_a_transfer_although_it_has_learned_the_term_before() -> None:
    member = Member()
    member.follow("b", term=5)
    member.receive("c", VoteRequest(term=5, last_index=99, last_term=4, is_leadership_transfer=True))

    assert member.raft.leadership_transfer_term == 5

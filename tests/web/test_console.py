"""Tests of the web console's endpoints: access control, and the read-only views of a cluster."""

import asyncio
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat import CopycatReplica, blocking
from copycat.access import Right
from copycat.adapters.base import PREVIEW_TEXT_LENGTH_MAX, PREVIEW_VALUE_BYTES_MAX, ConsolePageReader
from copycat.atomic import DistributedAtomicValue, DistributedCounter
from copycat.collections import DistributedMap, DistributedSet, watching
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedQueue,
    DistributedSemaphore,
    DistributedTopic,
)
from copycat.errors import ConfigurationError, LockLostError
from copycat.etcd.messages import PutRequest
from copycat.etcd.store import EtcdStore
from copycat.handle import Copycat
from copycat.io.transport.local import LocalTransport
from copycat.raft.client.options import ClientState
from copycat.raft.server.status import KINDS
from copycat.resource import StateMachine, command
from copycat.web.console import ACTION_REQUEST_BYTES_MAX, CONTENT_SECURITY_POLICY, Console, allow_local_requests
from copycat.web.overview import PROBLEM_TITLES
from tests.support.users import ClusterOfUsers
from tests.support.virtual_time import virtual
from tests.support.waiting import wait_until
from tests.web.support import HOST, Response, ask, console_of

Cluster = tuple[CopycatReplica, Copycat]

UNOPENED = copycat.open("copycat://127.0.0.1:1")
"""For what is answered without a look at any cluster."""


class Tally(StateMachine, name="test.tally"):
    """A state machine of a user's own."""

    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    """A member, and a client of it."""
    transport = LocalTransport()
    member = CopycatReplica("a", "a=127.0.0.1:1", transport=transport, thread=False, resources=[Tally])
    client = copycat.open("copycat://127.0.0.1:1", transport=LocalTransport(transport.registry), name="billing")
    async with member, client:
        yield member, client


@pytest.fixture(params=["its own member", "a client"])
def console(request: pytest.FixtureRequest, cluster: Cluster) -> Console:
    """What it shows does not depend on how it asks."""
    member, client = cluster
    return console_of(member if request.param == "its own member" else client)


async def read(console: Console, name: str, /, **asked: str) -> Any:
    response = await ask(console, f"/{name}.json", query="&".join(f"{key}={value}" for key, value in asked.items()))
    assert response.status == 200, response.text
    return response.json


# -- who may look ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", ["/", "/script.js", "/cluster.json", "/resource.json", "/nothing"])
@pytest.mark.parametrize(
    "foreign",
    [
        {"client": ("10.0.0.9", 40_000)},
        {"headers": {"host": "copycat.example:5080"}},
        {"headers": {"forwarded": "for=10.0.0.9"}},
        {"headers": {"x-forwarded-for": "10.0.0.9"}},
    ],
)
async def test_console_on_a_port_of_its_own_refuses_remote_clients(path: str, foreign: dict[str, Any]) -> None:
    response = await ask(Console(UNOPENED, allow=allow_local_requests(actions=True)), path, **foreign)

    assert response.status == 403
    assert "of this host only" in response.text


@pytest.mark.parametrize("options", [{}, {"allow": None}])
def test_console_without_a_login_is_refused(options: dict[str, Any]) -> None:
    with pytest.raises(TypeError, match="allow"):
        Console(UNOPENED, **options)


async def test_allow_callback_controls_console_access(cluster: Cluster) -> None:
    asked: list[tuple[str, str | None]] = []

    async def is_admin(scope: dict[str, Any], action: str | None) -> bool:
        asked.append((scope["path"], action))
        return scope["client"][0] == "10.0.0.9"

    console = Console(cluster[0], allow=is_admin)

    assert (await ask(console, "/cluster.json", client=("10.0.0.9", 1))).status == 200
    assert (await ask(console, "/cluster.json")).status == 403
    assert asked == [("/cluster.json", None)] * 2
    assert (await ask(Console(cluster[0], allow=lambda scope, action: True), "/")).status == 200


async def test_data_endpoints_reject_post_requests(cluster: Cluster) -> None:
    assert (await ask(console_of(cluster[0]), "/cluster.json", post={})).status == 405


# -- who may act -------------------------------------------------------------------------------------------------------

OWN_PAGE = {"origin": f"http://{HOST}"}


async def test_console_on_a_port_of_its_own_acts_only_if_told_to(cluster: Cluster) -> None:
    end = {"action": "end session", "of": cluster[1]._client.session_id}  # type: ignore[attr-defined]  # a test may look
    looking, acting = (Console(cluster[0], allow=allow_local_requests(actions=each)) for each in (False, True))

    assert (await ask(looking, "/actions.json")).json == []
    assert (await ask(looking, "/act", post=end, headers=OWN_PAGE)).status == 403
    assert (await ask(acting, "/actions.json")).json == ["hand over", "snapshot", "end session"]
    assert (await ask(acting, "/act", post=end, headers=OWN_PAGE)).status == 200


async def test_leadership_transfer_to_an_unknown_member_is_refused(cluster: Cluster) -> None:
    asked = {"action": "hand over", "of": "nobody"}
    response = await ask(console_of(cluster[0], actions=True), "/act", post=asked, headers=OWN_PAGE)

    assert (response.status, response.text) == (400, "nobody cannot lead: members with a vote are a\n")


async def test_allow_callback_can_permit_individual_actions(cluster: Cluster) -> None:
    console = Console(cluster[0], allow=lambda scope, action: action in (None, "snapshot"))

    assert (await ask(console, "/actions.json")).json == ["snapshot"]
    assert (await ask(console, "/act", post={"action": "snapshot"}, headers=OWN_PAGE)).status == 200
    refused = await ask(console, "/act", post={"action": "hand over", "of": "a"}, headers=OWN_PAGE)
    assert (refused.status, refused.text) == (403, "you may not perform this action: hand over\n")


@pytest.mark.parametrize(
    ("changed", "status"),
    [
        ({"headers": {}}, 403),
        ({"headers": {"origin": "http://evil.example"}}, 403),
        ({"headers": {"origin": "null"}}, 403),
        ({"headers": OWN_PAGE, "method": "GET"}, 403),
        ({"headers": {**OWN_PAGE, "content-type": "text/plain"}}, 415),
        ({"post": {"action": "delete all"}, "headers": OWN_PAGE}, 400),
        ({"post": ["snapshot"], "headers": OWN_PAGE}, 400),
        ({"post": {"action": "end session", "of": "billing"}, "headers": OWN_PAGE}, 400),
        ({"post": {"action": "end session", "of": 2**64}, "headers": OWN_PAGE}, 400),
        ({"post": {"action": "end session", "of": 7, "grant": ["invoices"]}, "headers": OWN_PAGE}, 400),
        ({"post": {"action": "end session", "of": True}, "headers": OWN_PAGE}, 400),
        ({"post": {"action": "snapshot", "of": "x" * ACTION_REQUEST_BYTES_MAX}, "headers": OWN_PAGE}, 413),
    ],
)
async def test_cross_origin_or_invalid_action_requests_are_refused(
    changed: dict[str, Any], status: int, caplog: pytest.LogCaptureFixture
) -> None:
    response = await ask(console_of(UNOPENED, actions=True), "/act", **{"post": {"action": "snapshot"}, **changed})

    assert response.status == status
    assert not caplog.records


@pytest.mark.long
async def test_ending_a_session_releases_its_lock_after_the_holder_stops(
    console: Console, cluster: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    diary: list[str] = []
    held = asyncio.Event()
    acting = console_of(
        cluster[0] if console._backend.__class__.__name__ == "MemberBackend" else cluster[1], actions=True
    )
    stuck = copycat.open("copycat://127.0.0.1:1", transport=cluster[1]._session._user_transport, session_timeout=3)

    async def hold(lock: DistributedLock) -> None:
        async with lock.hold():
            held.set()
            try:
                await asyncio.get_running_loop().create_future()
            finally:
                diary.append("stopped")

    async with stuck:
        holding = asyncio.create_task(hold(await stuck.create("invoices", DistributedLock)))
        await held.wait()
        waiting = asyncio.ensure_future((await cluster[1].create("invoices", DistributedLock)).lock())
        (holder,) = (await read(console, "resource", path="invoices"))["holders"]
        asked = {"action": "end session", "of": holder["session"]}
        assert (await ask(acting, "/act", post=asked, headers=OWN_PAGE)).status == 200
        await waiting
        diary.append("next")
        with pytest.raises(LockLostError):
            await holding

        cluster[0].server.health.run_checks()
        happened = [each["title"] for each in (await read(console, "cluster"))["incidents"]]
        assert f"{holder['name']} had its session ended" in [each.partition(" by ")[0] for each in happened]

    assert diary == ["stopped", "next"]
    assert f"127.0.0.1 requested a console action: end session {holder['session']}" in caplog.text


# -- the page ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_console_works_in_every_process_sharing_a_directory(tmp_path: Path) -> None:
    async with (
        copycat.open(tmp_path, shared=True, name="worker-1") as one,
        copycat.open(tmp_path, shared=True, name="worker-2") as two,
    ):
        await (await one.create("users", DistributedMap[str, int])).put("ann", 41)
        for cc in (one, two):
            console = console_of(cc, actions=True)
            assert (await read(console, "resource", path="users"))["size"] == 1
            shown = (await read(console, "sessions"))["sessions"]
            assert [(each["name"], each["member"]) for each in shown] == [
                ("worker-1", "node-1"),
                ("worker-2", "node-1"),
            ]
            assert (await read(console, "cluster"))["leader"] == "node-1"


@virtual
async def test_client_console_shows_resources_when_there_is_no_leader() -> None:
    async with ClusterOfUsers(2) as cluster:
        leader = await cluster.elected()
        client = await cluster.user("ann")
        await (await client.create("users", DistributedMap[str, int])).put("ann", 41)
        await cluster.level()
        await cluster.stop(leader)
        await wait_until(lambda: client.state is not ClientState.CONNECTED)

        console = console_of(client)
        assert (await read(console, "resource", path="users"))["size"] == 1
        assert [each["path"] for each in (await read(console, "resources"))["resources"]] == ["users"]


async def test_responses_include_content_security_policy_and_nosniff_headers(cluster: Cluster) -> None:
    console = console_of(cluster[0])
    kinds = {}
    for path in ("/", "/style.css", "/script.js", "/icon.svg", "/cluster.json", "/sessions.json"):
        response = await ask(console, path)
        assert (response.status, response.headers["content-security-policy"]) == (200, CONTENT_SECURITY_POLICY)
        assert response.headers["x-content-type-options"] == "nosniff"
        kinds[path] = response.headers["content-type"].partition(";")[0]

    assert kinds["/"] == "text/html"
    assert kinds["/script.js"] == "text/javascript"
    assert (await ask(console, "/page.html")).status == 404


@pytest.mark.parametrize("leaves_root", [True, False], ids=["path with root", "path without"])
async def test_console_can_be_mounted_under_a_path_prefix(cluster: Cluster, leaves_root: bool) -> None:
    """Starlette keeps the prefix in the path, whereas other frameworks strip it."""

    async def call(path: str) -> Response:
        async def mounted(scope: Any, receive: Any, send: Any) -> None:
            await console_of(cluster[0])({**scope, "root_path": "/admin/copycat"}, receive, send)

        return await ask(mounted, ("/admin/copycat" if leaves_root else "") + path)

    assert "<title>Copycat</title>" in (await call("/")).text
    assert (await call("/cluster.json")).json["leader"] == "a"
    without_slash = await call("")
    assert (without_slash.status, without_slash.headers["location"]) == (308, "/admin/copycat/")


# -- the cluster -------------------------------------------------------------------------------------------------------


async def test_cluster_view_shows_member_role_and_lag(console: Console) -> None:
    shown = await read(console, "cluster")

    (member,) = shown["members"]
    assert (shown["leader"], shown["problems"]) == ("a", [])
    assert (member["id"], member["role"], member["lag"]) == ("a", "leader", 0)


def test_every_problem_type_has_a_console_title() -> None:
    assert KINDS.keys() <= PROBLEM_TITLES.keys()


async def test_console_returns_503_when_copycat_is_not_open() -> None:
    for cc in (CopycatReplica("a", "a=127.0.0.1:1", thread=False), copycat.open("copycat://127.0.0.1:1")):
        for name in ("cluster", "resources"):
            response = await ask(console_of(cc), f"/{name}.json")
            assert response.status == 503
            assert "not open" in response.text


def test_console_rejects_an_argument_that_is_not_a_copycat_instance() -> None:
    with pytest.raises(ConfigurationError, match="not 'data/'"):
        console_of("data/")


# -- resources ---------------------------------------------------------------------------------------------------------


async def test_resource_list_shows_the_type_and_summary_of_each_resource(console: Console, cluster: Cluster) -> None:
    _, cc = cluster
    assert await read(console, "resources") == {
        "resources": [],
        "more": False,
        "hidden": False,
        "total": 0,
        "is_total_exact": True,
    }

    users = await cc.create("users", DistributedMap[str, int])
    await users.put("ann", 41)
    await (await cc.create("tags", DistributedSet[str])).add("new")
    await (await cc.create("visits", DistributedCounter)).add(7)
    await (await cc.create("eu/rate", DistributedAtomicValue[int])).set(3)
    await (await cc.create("invoices", DistributedLock)).lock()
    await cc.create("nightly", DistributedLeaderElection)
    await cc.create("prices", DistributedTopic)
    await cc.create("eu/tally", Tally)

    shown = await read(console, "resources")
    assert [(each["path"], each["type"], each["brief"]) for each in shown["resources"]] == [
        ("eu/rate", "value", None),
        ("eu/tally", "test.tally", None),
        ("invoices", "lock", [1, 0, [], []]),
        ("nightly", "election", [0, 0, [], []]),
        ("prices", "topic", 0),
        ("tags", "set", 1),
        ("users", "map", 1),
        ("visits", "counter", 7),
    ]
    eu = await read(console, "resources", prefix="eu/")
    assert [each["path"] for each in eu["resources"]] == ["eu/rate", "eu/tally"]


async def test_map_view_supports_pagination_and_prefix_search(console: Console, cluster: Cluster) -> None:
    users = await cluster[1].create("users", DistributedMap[Any, Any])
    await asyncio.gather(
        *(users.put(f"user-{number:02}", number) for number in range(ConsolePageReader.rows_per_page + 2))
    )
    await users.put("ann", {"city": "Ulm"})
    await users.put("carol", "<img src=x onerror=alert(1)>")

    first = await read(console, "resource", path="users")
    assert (first["type"], first["size"], len(first["entries"])) == (
        "map",
        ConsolePageReader.rows_per_page + 4,
        ConsolePageReader.rows_per_page,
    )
    assert first["entries"][:2] == [
        {"key": "ann", "text": '{"city": "Ulm"}', "size": 10},
        {"key": "carol", "text": '"<img src=x onerror=alert(1)>"', "size": 29},
    ]
    second = await read(console, "resource", path="users", after=first["after"])
    keys = [entry["key"] for entry in (*first["entries"], *second["entries"])]
    assert keys == sorted(keys)
    assert (len(keys), second["after"]) == (ConsolePageReader.rows_per_page + 4, None)
    some = await read(console, "resource", path="users", prefix="user-1")
    assert [entry["key"] for entry in some["entries"]] == [f"user-{number}" for number in range(10, 20)]


async def test_map_view_continues_after_a_page_of_removed_keys(
    console: Console, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watching, "PAGE_SCANNED_KEYS_MAX", 2)
    users = await cluster[1].create("users", DistributedMap[str, int])
    await asyncio.gather(*(users.put(key, 1) for key in "abcde"))
    await read(console, "resource", path="users")
    await asyncio.gather(users.remove("a"), users.remove("b"))

    page = await read(console, "resource", path="users")

    assert [entry["key"] for entry in page["entries"]] == ["c", "d"]


async def test_non_string_keys_and_values_are_shown_as_json(console: Console, cluster: Cluster) -> None:
    anything = await cluster[1].create("anything", DistributedMap[Any, Any])
    for key, value in {7: None, ("eu", 1): b"\xff", "long": "x" * 5_000, "huge": "x" * PREVIEW_VALUE_BYTES_MAX}.items():
        await anything.put(key, value if value is not None else [1.5, True])

    shown = await read(console, "resource", path="anything")
    texts = {entry["key"]: entry["text"] for entry in shown["entries"]}
    assert texts["7"] == "[1.5, true]"
    assert texts['{"$tuple": ["eu", 1]}'] == '{"$bytes": "/w=="}'
    assert len(texts["long"]) == PREVIEW_TEXT_LENGTH_MAX + 1
    assert texts["huge"] is None


async def test_console_shows_contents_of_sets_values_counters_and_topics(console: Console, cluster: Cluster) -> None:
    _, cc = cluster
    tags = await cc.create("tags", DistributedSet[str])
    await asyncio.gather(tags.add("new"), tags.add("hot"))
    rate = await cc.create("rate", DistributedAtomicValue[int])
    await (await cc.create("visits", DistributedCounter)).add(7)
    await (await cc.create("prices", DistributedTopic)).on_message(print)
    await cc.create("tally", Tally)

    assert (await read(console, "resource", path="tags"))["members"] == ["hot", "new"]
    assert (await read(console, "resource", path="rate"))["value"] is None
    await rate.set(3)
    assert (await read(console, "resource", path="rate"))["value"]["text"] == "3"
    assert (await read(console, "resource", path="visits"))["number"] == 7
    assert (await read(console, "resource", path="prices"))["listeners"] == 1
    assert await read(console, "resource", path="tally") == {"path": "tally", "type": "test.tally", "version": 1}


async def test_etcd_store_view_supports_pagination_and_prefix_search(console: Console, cluster: Cluster) -> None:
    etcd = await cluster[1].create("etcd", EtcdStore)
    for number in range(ConsolePageReader.rows_per_page + 2):
        await etcd.put(PutRequest(b"/service/pg/members/%02d" % number, b'{"state": "running"}'))
    await etcd.put(PutRequest(b"/a", b"\xff"))

    first = await read(console, "resource", path="etcd")
    second = await read(console, "resource", path="etcd", after=first["after"])
    assert (first["type"], first["size"]) == ("etcd", ConsolePageReader.rows_per_page + 3)
    assert first["entries"][:2] == [
        {"key": "/a", "text": "\\xff", "size": 1},
        {"key": "/service/pg/members/00", "text": '{"state": "running"}', "size": 20},
    ]
    assert [entry["key"][-2:] for entry in second["entries"]] == ["24", "25", "26"]
    some = await read(console, "resource", path="etcd", prefix="/service/pg/members/2")
    assert (len(some["entries"]), some["after"]) == (7, None)


async def test_lock_view_shows_holders_and_waiters(console: Console, cluster: Cluster) -> None:
    member, client = cluster
    token = await (await client.create("invoices", DistributedLock)).lock()
    waiting = asyncio.ensure_future((await member.create("invoices", DistributedLock)).lock())
    gpus = await client.create("gpus", DistributedSemaphore)
    async with gpus.hold(limit=2), gpus.hold(limit=2):
        shown = await read(console, "resource", path="invoices")
        permits = await read(console, "resource", path="gpus")
    waiting.cancel()

    (holder,), (next_one,) = shown["holders"], shown["line"]
    assert holder["name"] == "billing"
    assert (holder["token"], shown["holding"], shown["waiting"]) == (token, 1, 1)
    assert holder["session"] != next_one["session"]
    assert {holder["session"], next_one["session"]} == {
        each["id"] for each in (await read(console, "sessions"))["sessions"]
    }
    assert [each["session"] for each in permits["holders"]] == [holder["session"]] * 2


async def test_session_list_shows_the_member_and_held_locks_of_each_session(console: Console, cluster: Cluster) -> None:
    _, client = cluster
    lock = await client.create("invoices", DistributedLock)
    election = await client.create("eu/nightly", DistributedLeaderElection)
    async with lock.hold(), election.lead():
        first, second = (await read(console, "sessions"))["sessions"]
    assert (first["member"], second["member"], second["name"]) == ("a", "a", "billing")
    assert re.search(rf"\[{os.getpid()}\]@.", first["name"])
    assert first["silent_ms"] <= first["timeout_ms"]
    assert ("holds" in first, second["holds"]) == (False, ["eu/nightly", "invoices"])
    assert (await read(console, "sessions", after=str(first["id"])))["sessions"][0]["id"] == second["id"]
    assert [each["id"] for each in (await read(console, "sessions", name="ill"))["sessions"]] == [second["id"]]


async def test_queue_view_shows_pending_and_taken_items(console: Console, cluster: Cluster) -> None:
    mail = await cluster[1].create("mail", DistributedQueue[str])
    await mail.put("to bob")

    shown = await read(console, "resource", path="mail")
    assert (shown["items"], shown["dead"], shown["holders"]) == (1, [], [])
    assert ([(each["text"], each["delay_ms"]) for each in shown["next"]], shown["taken"]) == ([('"to bob"', 0)], [])
    async with mail.take():
        while not (shown := await read(console, "resource", path="mail"))["taken"]:  # noqa: ASYNC110  # it may lag
            await asyncio.sleep(0.01)
    assert ([(each["text"], each["attempts"]) for each in shown["taken"]], shown["next"]) == ([('"to bob"', 1)], [])


async def test_each_page_section_has_a_description(console: Console) -> None:
    page = (await ask(console, "/")).text

    assert page.count("<section") == len(re.findall(r'</h2>\s*<p class="about">[A-Z][^<]+\.</p>', page)) == 7


async def test_viewing_a_missing_resource_does_not_create_it(console: Console) -> None:
    response = await ask(console, "/resource.json", query="path=users")

    assert response.status == 404
    assert (await read(console, "resources"))["resources"] == []


@pytest.mark.parametrize("query", ["path=m&after=zz", "path=m&prefix=" + "x" * 5000])
async def test_invalid_pagination_cursor_is_refused_with_400(console: Console, cluster: Cluster, query: str) -> None:
    await cluster[1].create("m", DistributedMap)

    assert (await ask(console, "/resource.json", query=query)).status == 400
    assert (await ask(console, "/sessions.json", query="after=-1")).status == 400


# -- permissions -------------------------------------------------------------------------------------------------------


@virtual
async def test_client_console_is_limited_by_the_permissions_of_its_certificate() -> None:
    async with ClusterOfUsers(1) as cluster:
        admin, ann = await cluster.user("admin"), await cluster.user("ann")
        await (await admin.create("orders/eu", DistributedMap[str, int])).put("ann", 41)
        await admin.create("salaries", DistributedMap[str, int])
        await admin.access.grant("ann", "orders", Right.READ, prepare=True)
        await admin.access.set_mode("on")
        console = console_of(ann, actions=True)

        assert [each["path"] for each in (await read(console, "resources"))["resources"]] == ["orders/eu"]
        assert (await read(console, "resource", path="orders/eu"))["entries"][0]["key"] == "ann"
        assert (await ask(console, "/resource.json", query="path=salaries")).status == 404
        refused = await ask(console, "/sessions.json")
        assert (refused.status, "user/ann has no right to administer" in refused.text) == (403, True)
        end = {"action": "end session", "of": admin._session.session_id}
        refused = await ask(console, "/act", post=end, headers=OWN_PAGE)
        assert (refused.status, "user/ann may not do this" in refused.text) == (403, True)


@virtual
async def test_member_console_shows_all_resources_and_unprivileged_client_reports_them_hidden() -> None:
    async with ClusterOfUsers(1) as cluster:
        admin, eve = await cluster.user("admin"), await cluster.user("eve")
        server, hers = console_of(cluster.servers["a"]), console_of(eve)
        assert (await read(hers, "resources"))["hidden"] is False
        await (await admin.create("orders", DistributedMap[str, int])).put("ann", 41)
        await admin.access.set_mode("on")

        found = await read(server, "resources")
        assert ([each["path"] for each in found["resources"]], found["hidden"]) == (["orders"], False)
        assert (await read(server, "resource", path="orders"))["entries"][0]["key"] == "ann"
        shown = {each["id"] for each in (await read(server, "sessions"))["sessions"]}
        sessions = cluster.servers["a"].driver.executor.sessions
        assert shown == {each.id for each in sessions}  # also the one that eve has just lost
        assert (await read(server, "cluster"))["hidden"] is False

        found = await read(hers, "resources")
        assert (found["resources"], found["hidden"]) == ([], True)
        assert (await read(hers, "cluster"))["hidden"] is True


def test_console_works_with_the_blocking_api() -> None:
    with blocking.open() as cc:
        cc.create("visits", blocking.DistributedCounter).add(7)
        found = asyncio.run(read(console_of(cc), "resource", path="visits"))

    assert found["number"] == 7

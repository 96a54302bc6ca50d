"""copycat.open and open_all: what one line opens, and what a program that gets it wrong is told."""

import asyncio
import re
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

import copycat
from copycat import CopycatClient, CopycatReplica, ServerSelection, blocking
from copycat.collections import DistributedMap
from copycat.errors import AuthenticationError, ClosedError, ConfigurationError, ConnectError, NoLeaderError
from copycat.io.storage import Storage
from copycat.io.transport import LocalRegistry, LocalTransport, TcpTransport
from copycat.testing.processes import free_ports
from tests.support.certificates import Certificates
from tests.support.loop_cluster import QUICK

# -- what is opened ----------------------------------------------------------------------------------------------------


async def test_open_without_arguments_gives_in_memory_replica_and_warns(caplog: pytest.LogCaptureFixture) -> None:
    async with copycat.open() as cc:
        users = await cc.create("users", DistributedMap[str, int])
        await users.put("ann", 41)
        assert await users.get("ann") == 41
    (warning,) = [record for record in caplog.records if record.name == "copycat.opening"]
    assert warning.getMessage().startswith(
        "copycat.open() is private to this process and kept in memory: other workers will not see it. To keep the data "
        'and share it on this host: copycat.open("data/", shared=True); between hosts: '
        'copycat.open("copycat://host:5001,...")'
    )


@pytest.mark.parametrize(
    ("target", "options", "namespace"),
    [
        ("copycat://h1:5000,h2:5000/orders", {}, "orders/"),
        ("copycat://h1:5000/orders/a%20b/", {}, "orders/a b/"),
        ("copycat://h1:5000/", {"namespace": "orders"}, "orders/"),
        ("data", {"namespace": "orders"}, "orders/"),
        ("data", {"namespace": "orders", "shared": True}, "orders/"),
        ("copycat://h1:5000", {}, ""),
    ],
)
def test_namespace_comes_from_url_or_argument(target: str, options: Any, namespace: str, tmp_path: Path) -> None:
    target = target if "://" in target else str(tmp_path / target)
    assert copycat.open(target, **options)._namespace == namespace


@pytest.mark.parametrize(
    ("query", "selection"),
    [
        ("", "ANY"),
        ("?leader", "LEADER"),
        ("/?followers&tls=a.pem", "FOLLOWERS"),
        ("/orders?tls=a.pem&leader", "LEADER"),
    ],
)
def test_url_query_sets_server_selection_policy(query: str, selection: str) -> None:
    client: Any = copycat.open(f"copycat://h1:5000,h2:5000{query}")
    assert client._session.selection == ServerSelection(selection)


def test_localhost_target_warns_unless_that_directory_exists(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.chdir(tmp_path)
    copycat.open("localhost")
    (tmp_path / "localhost").mkdir(exist_ok=True)
    copycat.open("localhost")

    assert caplog.text.count('"localhost" is treated as a directory') == 1


def test_only_flag_in_url_disables_server_discovery() -> None:
    for query, discover in (("", True), ("?only", False), ("/orders?leader&only", False)):
        client: Any = copycat.open(f"copycat://h1:5000{query}")
        assert client._session.discover is discover


@pytest.mark.long
@pytest.mark.parametrize("make", [str, Path])
async def test_data_in_directory_persists_across_reopen(tmp_path: Path, make: Any) -> None:
    target = make(tmp_path / "data")
    async with copycat.open(target) as cc:
        await (await cc.create("users", DistributedMap[str, int])).put("ann", 41)
    async with copycat.open(target) as cc:
        assert await (await cc.get("users", DistributedMap[str, int])).get("ann") == 41


async def test_url_opens_client_for_listed_servers() -> None:
    cc = copycat.open("copycat://h1:5000,h2:5000/", session_timeout=2, timeout=None)
    assert isinstance(cc, CopycatClient)
    client: Any = cc._client
    assert [member.address for member in client.members] == ["h1:5000", "h2:5000"]
    assert (client.session_timeout, client.timeout) == (2, None)


async def test_id_and_members_open_a_cluster_member(tmp_path: Path) -> None:
    cc = copycat.open(tmp_path, id="a", members="a=127.0.0.1:5001,b=127.0.0.1:5002", listen="127.0.0.1:6001")
    assert isinstance(cc, CopycatReplica)
    assert (cc.server.member.id, len(cc.server.members)) == ("a", 2)


@pytest.mark.long
@pytest.mark.parametrize("shared", [False, True])
async def test_single_replica_grows_to_three_members_with_join_option(tmp_path: Path, shared: bool) -> None:
    names = ["node-1", "node-2", "node-3"]
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip(names, free_ports(3), strict=True))
    async with copycat.open(tmp_path / "node-1", shared=shared) as cc:
        await (await cc.create("users", DistributedMap[str, int])).put("ann", 41)

    for _ in range(2):  # again, when all have joined
        hosts = [
            copycat.open(tmp_path / name, id=name, members=members, shared=shared, join=name != "node-1")
            for name in names
        ]
        async with copycat.open_all(*hosts):
            for host in hosts:
                assert await (await host.get("users", DistributedMap[str, int])).get("ann") == 41
            while sorted((await hosts[2].status())["members"]) != names:  # noqa: ASYNC110  # it may have opened first
                await asyncio.sleep(0.02)


async def test_members_and_clients_use_given_transport(tmp_path: Path) -> None:
    """TLS depends on this, because the transport implements it."""
    registry = LocalRegistry()
    member = copycat.open(tmp_path, id="a", members="a=127.0.0.1:1", transport=LocalTransport(registry))
    async with member, copycat.open("copycat://127.0.0.1:1", transport=LocalTransport(registry)) as cc:
        await cc.create("users", DistributedMap)
        assert await member.exists("users")


@pytest.mark.long
@pytest.mark.parametrize("shared", [False, True])
async def test_tls_can_be_set_by_argument_url_or_environment_variable(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared: bool
) -> None:
    certificates = Certificates(tmp_path)
    a, orders = certificates.member("a"), certificates.user("orders one")
    address = f"127.0.0.1:{free_ports(1)[0]}"
    url, data = f"copycat://{address}", tmp_path / "data"
    async with copycat.open(data, id="a", members=f"a={address}", tls=a, shared=shared) as member:
        for there in (
            copycat.open(url, tls=orders),
            copycat.open(f"{url}?tls={quote(str(orders))}"),
            copycat.open(f"{url}/?tls={orders}"),
        ):
            async with there as cc:
                await cc.create("users", DistributedMap)
                assert (await cc.status())["certificate_until"]
        with pytest.raises(AuthenticationError):
            await copycat.open(url)
        monkeypatch.setenv("COPYCAT_TLS", str(orders))
        async with copycat.open(url) as cc:
            assert await cc.exists("users")
        assert await asyncio.to_thread(exists_for_threads, url)
        assert await member.exists("users")
    monkeypatch.setenv("COPYCAT_TLS", str(a))
    again = copycat.open(data, id="a", members=f"a={address}", shared=shared)
    async with again, copycat.open(url, tls=orders) as cc:
        assert await cc.exists("users")


def exists_for_threads(url: str) -> bool:
    with blocking.open(url) as cc:
        return cc.exists("users")


def test_tls_environment_variable_is_ignored_if_empty_or_no_network_is_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COPYCAT_TLS", "missing.pem")
    copycat.open(tmp_path)
    copycat.open("copycat://127.0.0.1:1", transport=LocalTransport())
    monkeypatch.setenv("COPYCAT_TLS", "")
    copycat.open("copycat://127.0.0.1:1")


async def test_open_can_be_awaited() -> None:
    cc = await copycat.open()
    assert not await cc.exists("users")
    await cc.close()


# -- what is wrong -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("target", [None, 5, ["data/"], b"data/"])
def test_open_raises_type_error_for_invalid_target_type(target: Any) -> None:
    with pytest.raises(TypeError) as caught:
        copycat.open(target)
    assert str(caught.value) == (
        f"copycat.open() takes a directory or a copycat:// URL, not {target!r}; "
        "without an argument it opens a replica in memory"
    )


@pytest.mark.parametrize("target", ["host:5000", "h1:5000,h2:5001", "127.0.0.1:5000"])
def test_bare_address_is_rejected_as_ambiguous_with_suggested_spellings(target: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        copycat.open(target)
    assert str(caught.value) == (
        f"{target!r} is ambiguous: to connect to servers write 'copycat://{target}', for a directory "
        f"{str(Path.cwd() / target)!r}"
    )


@pytest.mark.parametrize("target", ["https://host:5000", "copycats://h:1", "copycat+tls://h:1"])
def test_url_with_other_scheme_is_rejected(target: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigurationError, match=r"is not a directory: .*, or servers as copycat://host:5001"):
        copycat.open(target)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("target", "url"),
    [
        ("copycat:/host:1", "copycat://host:1"),
        (Path("copycat://h1:1,h2:2/orders?leader"), "copycat://h1:1,h2:2/orders?leader"),
        ("copycat:/host", "copycat://host:5001"),
        ("copycat:127.0.0.1:1", "copycat://127.0.0.1:1"),
        ("copycat//host:1", "copycat://host:1"),
        ("copycat:5001", "copycat://copycat:5001"),
        ("copycat:5001,other:5001", "copycat://copycat:5001,other:5001"),
    ],
)
@pytest.mark.parametrize("shared", [False, True])
def test_mistyped_url_is_rejected_with_suggested_correction(
    target: str | Path, url: str, shared: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigurationError, match=re.escape(f"to connect to servers write {url!r}")):
        copycat.open(target, shared=shared)


def test_existing_directory_named_like_an_address_opens_as_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("host:5000", "copycat:/host:5000"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path)
    for target in ("host:5000", Path("other:5000"), "./host:5000", "copycat:/host:5000", "copycat//data", "copycat"):
        assert isinstance(copycat.open(target), CopycatReplica)


MEMBERS = "a=h:1,b=h:2"


@pytest.mark.parametrize(
    ("target", "options", "message"),
    [
        ("copycat://", {}, "the member list is empty: name at least one member"),
        (
            "copycat://h",
            {},
            "'copycat://h' names no port: a server is copycat://h:5001, and a directory has",
        ),
        (
            "copycat://copycat://h:1",
            {},
            "'copycat://h:1' is a URL, .* without copycat://: write 'h:1'",
        ),
        ("copycat://h:1,h:1", {}, "two members have the id 'h:1': every id must be listed once"),
        (
            "copycat://h:1",
            {"id": "a", "members": MEMBERS},
            "id, members= applies only to a replica, but a URL opens a client of",
        ),
        (
            "copycat://h:1",
            {"listen": "h:1"},
            "listen= applies only to a replica, but a URL opens a client of remote servers",
        ),
        ("copycat://h:1", {"join": True}, "join= applies only to a replica"),
        (
            "copycat://h:1",
            {"resources": [DistributedMap]},
            "resources= applies only to a replica.*copycat server --resources",
        ),
        (
            "copycat://h:1/orders",
            {"namespace": "bills"},
            "'copycat://h:1/orders' names a namespace, and so does namespace=",
        ),
        *[
            (
                target,
                {"namespace": namespace},
                f"a namespace must be a path prefix, such as 'orders' .*, not {namespace!r}",
            )
            for target in ("copycat://h:1", "data/")
            for namespace in (5, b"orders", "/orders")
        ],
        (
            "data/",
            {"resources": DistributedMap},
            "resources= must be a list of classes, such as .Bank., not <class '.*DistributedMap",
        ),
        ("data/", {"id": "a", "members": 5}, "members= must be text, as 'a=h1:5001,b=h2:5001', or a list, not 5"),
        (
            "data/",
            {"id": "a", "members": MEMBERS, "listen": 5001},
            "listen= must be an address, as '0.0.0.0:5001', not 5001",
        ),
        ("copycat://h:1", {"serializer": dict}, "serializer= must be a Serializer, not <class 'dict'>"),
        ("data/", {"memory_limit": "much"}, "memory_limit= must be a number of bytes, or a size such as .512MiB., not"),
        ("data/", {"level_max": "10"}, "level_max= must be a level, as 10, not '10'"),
        ("data/", {"level_max": 0, "shared": True}, "level_max is 0; it must be 34 or more"),
        ("copycat://h:1", {"level_max": 34}, "level_max= applies only to a replica"),
        ("copycat://h:1", {"session_timeout": 0}, "session_timeout must be a positive number of seconds, not 0"),
        ("data/", {"id": "a"}, "id= and members= must be passed together: id= names this process"),
        ("data/", {"members": MEMBERS}, "id= and members= must be passed together"),
        ("data/", {"listen": "h:1"}, "listen= applies only to a member of a cluster: pass id= and members= as well"),
        ("data/", {"join": True}, "join= applies only to a member of a cluster: pass id= and members= as well"),
        (
            "data/",
            {"transport": TcpTransport()},
            "transport= applies only to network connections: pass id= and members=, or",
        ),
        ("data/", {"tls": "a.pem"}, "tls= applies only to network connections: pass id= and members=, or"),
        ("data/", {"id": "a", "members": MEMBERS, "tls": "a.pem"}, r"a\.pem cannot be read for TLS: No such file"),
        ("data/", {"id": "a", "members": MEMBERS, "tls_optional": True}, "tls_optional requires tls=: give it as well"),
        ("copycat://h:1", {"tls_optional": True}, "tls_optional= applies only to a replica"),
        ("copycat://h:1?tls=a.pem", {"tls": "b.pem"}, "both tls= and the URL name a TLS file: pass only one"),
        (
            "copycat://h:1?tls=",
            {},
            "'tls=' is not a URL option; the options are .leader, .followers, .only and",
        ),
        ("copycat://h:1?timeout=5", {}, "'timeout=5' is not a URL option"),
        ("copycat://h:1", {"tls": "a.pem", "transport": TcpTransport()}, "transport= and tls= cannot be combined"),
        ("copycat://h:1", {"transport": "tcp"}, "transport= must be an object such as TcpTransport.., not 'tcp'"),
        (
            "data/",
            {"id": "a", "members": MEMBERS, "transport": TcpTransport},
            "transport= must be an object .* not <class",
        ),
        ("data/", {"id": "a", "members": MEMBERS, "tls": True}, "tls= must be the path of a PEM file .* not True"),
        ("data/", {"id": "c", "members": MEMBERS}, "member 'c' is not in the member list a=h:1, b=h:2"),
        ("data/", {"id": "a", "members": "a=h:1,a=h:2"}, "two members have the id 'a': every id must be listed once"),
        ("data/", {"id": "a", "members": "a=h:1,b=h:1"}, "two members have the address 'h:1'"),
        ("data/", {"id": "a", "members": ""}, "the member list is empty"),
        ("data/", {"id": "a!b", "members": "a!b=h:1"}, "member id 'a!b' is not usable: give 1 to 64 letters, digits"),
        ("data/", {"resources": [dict]}, "resources must be Resource or StateMachine classes, not <class 'dict'>"),
    ],
)
def test_conflicting_arguments_are_rejected_before_opening(
    target: str, options: dict[str, Any], message: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with pytest.raises(ConfigurationError, match=message) as refused:
        copycat.open(target, **options)
    assert list(tmp_path.iterdir()) == []
    at_fault = refused.value.option
    assert at_fault in ({*options, "id", "members", "tls"} if options else {"", "members"})


@pytest.mark.parametrize("tls", [True, False, b"a.pem", ("tls.crt", "tls.key"), ["tls.crt"], {"ca": "ca.crt"}])
def test_error_for_tls_of_the_wrong_type_says_what_to_pass(tls: Any) -> None:
    with pytest.raises(ConfigurationError, match="tls= must be the path of a PEM file or a directory"):
        copycat.open("copycat://h:1", tls=tls)
    with pytest.raises(ConfigurationError, match="tls= must be the path of a PEM file or a directory"):
        TcpTransport(tls=tls)


async def test_resources_none_allows_only_the_built_in_resources(tmp_path: Path) -> None:
    async with copycat.open(tmp_path, resources=None) as cc:
        await cc.create("users", DistributedMap)
        assert await cc.exists("users")


async def test_connect_error_lists_each_unreachable_server_with_reason() -> None:
    client: Any = copycat.open("copycat://127.0.0.1:1,127.0.0.1:2")._client
    with pytest.raises(ConnectError) as caught:
        await client.open(timeout=0.2)
    assert str(caught.value) == (
        "no session within 0.2 s: no server answered. 127.0.0.1:1: connection refused; 127.0.0.1:2: connection "
        "refused. Check the addresses, or run: copycat status 127.0.0.1:1,127.0.0.1:2"
    )


# -- several at once ---------------------------------------------------------------------------------------------------


class Component:
    """Opens, or never does, or fails to open or to close; remembers what was done to it."""

    def __init__(
        self, *, error: Exception | None = None, never: bool = False, on_close: Exception | None = None
    ) -> None:
        self.events: list[str] = []
        self._error, self._never, self._on_close = error, never, on_close

    async def open(self) -> None:
        self.events.append("opening")
        await asyncio.sleep(0)
        if self._error is not None:
            raise self._error
        if self._never:
            await asyncio.get_running_loop().create_future()
        self.events.append("open")

    async def close(self) -> None:
        self.events.append("closed")
        if self._on_close is not None:
            raise self._on_close


async def test_open_all_opens_every_argument_and_closes_them_on_exit() -> None:
    components = [Component(), Component()]
    async with copycat.open_all(*components):
        assert [component.events for component in components] == [["opening", "open"]] * 2
    assert [component.events[-1] for component in components] == ["closed"] * 2


async def test_awaited_open_all_leaves_arguments_open() -> None:
    component = Component()
    await copycat.open_all(component)
    assert component.events == ["opening", "open"]


async def test_open_all_fails_fast_and_closes_everything_when_one_open_fails() -> None:
    components = [Component(never=True), Component(error=ConfigurationError("port 1 is in use")), Component()]
    async with asyncio.timeout(10):
        with pytest.raises(ConfigurationError, match="port 1 is in use"):
            await copycat.open_all(*components)
    assert [component.events[-1] for component in components] == ["closed"] * 3


async def test_open_all_raises_first_failure() -> None:
    class Late(Component):
        async def open(self) -> None:
            try:
                await super().open()
            except asyncio.CancelledError:
                raise NoLeaderError("too late") from None

    with pytest.raises(ConfigurationError, match="the cause"):
        await copycat.open_all(Late(never=True), Component(error=ConfigurationError("the cause")))


async def test_cancelled_open_all_closes_everything() -> None:
    component = Component(never=True)

    async def work() -> None:
        await copycat.open_all(component)

    task = asyncio.create_task(work())
    while not component.events:  # noqa: ASYNC110 – a turn or two
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert component.events == ["opening", "closed"]


async def test_open_all_closes_everything_before_raising_close_error() -> None:
    components = [Component(on_close=ClosedError("twice")), Component()]
    with pytest.raises(ClosedError, match="twice"):
        async with copycat.open_all(*components):
            pass
    assert [component.events[-1] for component in components] == ["closed"] * 2


@pytest.mark.long
async def test_open_all_forms_cluster_from_three_replicas() -> None:
    registry = LocalRegistry()
    members = "a=127.0.0.1:1,b=127.0.0.1:2,c=127.0.0.1:3"
    replicas = [
        CopycatReplica(name, members, transport=LocalTransport(registry), thread=False, config=QUICK)
        for name in ("a", "b", "c")
    ]
    async with copycat.open_all(*replicas):
        first, second, _ = replicas
        await (await first.create("users", DistributedMap[str, int])).put("ann", 41)
        assert await (await second.get("users", DistributedMap[str, int])).get("ann") == 41
        assert {replica.leader for replica in replicas} <= {"a", "b", "c"}


@pytest.mark.long
async def test_opening_grown_cluster_without_address_explains_missing_leader(tmp_path: Path) -> None:
    async with copycat.open(tmp_path / "a"):
        pass
    one, two = (f"node-{number}=127.0.0.1:{port}" for number, port in enumerate(free_ports(2), start=1))
    async with (
        CopycatReplica("node-1", one, storage=Storage(tmp_path / "a")) as first,
        CopycatReplica("node-2", [one, two], storage=Storage(tmp_path / "b"), join=True) as second,
    ):
        while "passive" in {(await each.server_status()).role for each in (first, second)}:  # noqa: ASYNC110  # a thread's
            await asyncio.sleep(0.02)

    again: Any = copycat.open(tmp_path / "a")
    with pytest.raises(NoLeaderError, match="node-2: this replica was opened without an address"):
        await again.open(timeout=1)

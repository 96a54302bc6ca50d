"""Tests of status requests and admin commands to the connected server, a fallback server or a given address."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from copycat.errors import (
    NOT_ALLOWED_MESSAGE_PREFIX,
    AuthenticationError,
    ClosedError,
    ConfigurationError,
    ConnectError,
    HandshakeError,
    IndeterminateError,
    NoLeaderError,
    ProtocolError,
    QueryTimeoutError,
)
from copycat.io.transport.local import LocalTransport
from copycat.io.transport.tcp import TcpTransport
from copycat.io.transport.transport import Connection, DialError, Transport
from copycat.raft.client.backup import fetch_backup
from copycat.raft.client.client import RaftClient
from copycat.raft.inquiry import (
    administer,
    change_members,
    format_seconds,
    request_admin_command,
    request_membership_change,
    request_status,
)
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, OUTDATED_RELEASE_TEXT, SERVING_LEVEL_MIN
from copycat.raft.protocol.members import Change, ChangeRequest, Hello, Member, encode_hello
from copycat.raft.protocol.rights import AdminCommand
from copycat.raft.protocol.status import AccessRequest
from copycat.raft.protocol.wire import HEADER_STATUS, Tag
from copycat.util.address import Address
from tests.raft.client.loops import ModelCluster
from tests.support.virtual_time import now, virtual
from tests.support.waiting import turns


@virtual
async def test_status_falls_back_to_another_server_if_the_connected_server_is_silent() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        here = cluster.host_of(client)
        assert await client.status() == {"member": here.address}
        here.is_mute = True
        started = now()
        other = await client.status(timeout=0.5)
        assert other["member"] != here.address
        assert now() - started == 0.5


@virtual
async def test_status_error_lists_each_server_and_its_failure() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        gone, mute = cluster.hosts["a"], cluster.hosts["b"]
        await gone.close()
        mute.is_mute = True
        with pytest.raises(ConnectError, match="no server reported its status: ") as caught:
            await client.status(timeout=1)
        assert caught.value.tried == {"a:1": "connection refused", "b:1": "no answer within 1 s"}
        assert str(caught.value).count("a:1") == str(caught.value).count("b:1") == 1


@virtual
async def test_status_needs_an_open_client_but_querying_by_address_does_not() -> None:
    async with ModelCluster() as cluster:
        client = cluster.new_client()
        with pytest.raises(ClosedError, match="the client is not open"):
            await client.status()
        assert await client.status_of("a:1") == {"member": "a:1"}
        assert await client.status_of(Member("a", "a", 1)) == {"member": "a:1"}
        await turns()
        assert cluster.a.connections == []


@virtual
async def test_status_request_failures_raise_specific_errors() -> None:
    async with ModelCluster() as cluster:
        client = cluster.new_client()
        with pytest.raises(ConfigurationError, match="'a' is not of the form"):
            await client.status_of("a")
        with pytest.raises(ConnectError, match="x:1: connection refused"):
            await client.status_of("x:1")
        cluster.a.is_mute = True
        with pytest.raises(QueryTimeoutError, match=r"^a:1: no answer within 2 s$"):
            await client.status_of("a:1", timeout=2)

        async def after_it_asked(act: Callable[[], None]) -> None:
            asked = len(cluster.a.frames)
            task = asyncio.create_task(client.status_of("a:1"))
            while len(cluster.a.frames) == asked:  # noqa: ASYNC110 – virtual time
                await asyncio.sleep(0)
            act()
            await task

        with pytest.raises(ConnectError, match="a:1: closed the connection"):
            await after_it_asked(lambda: cluster.a.connections[0].close())
        with pytest.raises(ProtocolError, match="a:1: its status cannot be read"):
            await after_it_asked(lambda: cluster.a.tell(HEADER_STATUS.pack(Tag.STATUS_ANSWER, 1) + b"\x01"))


@pytest.mark.parametrize(
    "ask",
    [
        lambda transport, address: request_status(transport, address, 30),
        lambda transport, address: request_membership_change(transport, address, ChangeRequest(Change.REMOVE, "c"), 30),
        lambda transport, address: request_admin_command(transport, address, AccessRequest(AdminCommand.SHOW, []), 30),
    ],
    ids=["status", "members", "administration"],
)
@virtual
async def test_connection_closed_during_the_handshake_fails_immediately(
    ask: Callable[[Transport, Address], Awaitable[object]],
) -> None:
    """A server closes its connections in this way when its cluster forms."""

    class Hasty(LocalTransport):
        async def connect(self, *arguments: Any, **more: Any) -> Connection:
            connection = await super().connect(*arguments, **more)
            connection.close()
            await turns()
            return connection

    async with ModelCluster() as cluster:
        with pytest.raises(ConnectError, match="a:1: closed the connection"):
            await ask(Hasty(cluster.registry), Address("a", 1))


class CertificateRequiringTransport(TcpTransport):
    """Finds only servers that take nobody without a certificate."""

    async def connect(self, *_arguments: Any, **_more: Any) -> Connection:
        raise AuthenticationError(f"{NOT_ALLOWED_MESSAGE_PREFIX}this server takes nobody without a certificate")


@pytest.mark.parametrize(
    "asked",
    [
        lambda transport, _: change_members(
            transport, [Address("a", 1), Address("b", 1)], ChangeRequest(Change.REMOVE, "c"), 30
        ),
        lambda transport, _: administer(transport, [Address("a", 1)], AccessRequest(AdminCommand.SHOW, []), 30),
        lambda transport, directory: fetch_backup(transport, ["a:1", "b:1"], directory / "x.backup", timeout=30),
    ],
    ids=["members", "administration", "backup"],
)
@virtual
async def test_authentication_failure_is_raised_immediately(
    asked: Callable[[Transport, Path], Awaitable[object]], tmp_path: Path
) -> None:
    started = now()
    with pytest.raises(AuthenticationError, match="takes nobody without a certificate"):
        await asked(CertificateRequiringTransport(), tmp_path)
    assert now() == started


class SlowToRefuse:
    """A transport on which a host takes 0.15 s to refuse each connection."""

    async def connect(self, address: Address, *_: object, **__: object) -> Connection:
        await asyncio.sleep(0.15)
        raise DialError(address, "connection refused", refused=True)


@pytest.mark.parametrize(("timeout", "reason"), [(0.1, "no answer within 0.1 s"), (0.3, "connection refused")])
@virtual
async def test_attempt_that_the_deadline_cuts_short_does_not_hide_an_earlier_error(timeout: float, reason: str) -> None:
    with pytest.raises(NoLeaderError, match=f"a:1: {reason}$"):
        await change_members(SlowToRefuse(), [Address("a", 1)], ChangeRequest(Change.REMOVE, "c"), timeout)


@virtual
async def test_admin_command_that_no_server_answers_has_an_unknown_outcome() -> None:
    async with ModelCluster() as cluster:
        cluster.a.is_mute = True
        began = now()
        with pytest.raises(IndeterminateError, match=r"within 0\.8 s: a:1: no answer"):
            await administer(
                LocalTransport(cluster.registry), [Address("a", 1)], AccessRequest(AdminCommand.QUOTAS, []), 0.8
            )
        assert now() - began == pytest.approx(0.8)


@virtual
async def test_server_before_release_0_18_is_refused_and_receives_no_frame() -> None:
    async with ModelCluster() as cluster:
        cluster.a.hello = encode_hello(Hello(role="member", levels={CORE_LEVEL_NAME: SERVING_LEVEL_MIN - 1}))
        with pytest.raises(HandshakeError, match=f"the server {OUTDATED_RELEASE_TEXT}"):
            await cluster.new_client().status_of("a:1")
        with pytest.raises(ConnectError, match=f"no server is usable.*the server {OUTDATED_RELEASE_TEXT}"):
            await cluster.client(timeout=1)
        assert cluster.a.frames == []


@virtual
async def test_server_of_release_0_18_is_accepted_whatever_its_level_max() -> None:
    async with ModelCluster() as cluster:
        cluster.a.hello = encode_hello(Hello(role="member", levels={CORE_LEVEL_NAME: SERVING_LEVEL_MIN}, level_max=1))
        assert await (await cluster.client()).status() == {"member": "a:1"}


def test_durations_are_rounded_for_error_messages() -> None:
    assert [*map(format_seconds, (30, 2.5, 3.9948, 0.76971, 0.0001, 0))] == ["30", "2.5", "4", "0.8", "0.0001", "0"]


async def test_status_over_tcp_reports_a_refused_connection() -> None:
    with pytest.raises(ConnectError, match=r"127\.0\.0\.1:1: connection refused"):
        await RaftClient("a:1").status_of("127.0.0.1:1")

"""Tests that a member's id must match its certificate, whichever side connects and whatever id it claims later."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from copycat.errors import AuthenticationError, ConfigurationError
from copycat.io.transport import TcpTransport
from copycat.io.transport.transport import Principal, Role
from copycat.raft.protocol.members import Hello, encode_hello, parse_members
from copycat.raft.protocol.wire import Tag
from copycat.raft.server.identity import Identity
from copycat.raft.server.incoming import check_certificate
from copycat.raft.server.server import RaftServer
from copycat.testing.processes import free_ports
from tests.io.transport.support import Peer
from tests.raft.client.loops import LEVELS
from tests.support.certificates import Certificates
from tests.support.loop_cluster import QUICK, Notebook
from tests.support.waiting import wait_until

NAMES = ("a", "b", "c")


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


def three_members() -> str:
    return ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip(NAMES, free_ports(3), strict=True))


@asynccontextmanager
async def opening(*servers: RaftServer) -> AsyncIterator[None]:
    """They are started, and not waited for."""
    async with asyncio.TaskGroup() as tasks:
        starts = [tasks.create_task(server.open(None)) for server in servers]
        await wait_until(lambda: all(server._listeners for server in servers))
        yield
        for start in starts:
            start.cancel()
    for server in servers:
        await server.close(0)


@pytest.mark.long
@pytest.mark.parametrize("shown", ["b", "orders"])
async def test_member_presenting_another_identitys_certificate_is_refused(
    certificates: Certificates, shown: str
) -> None:
    members = three_members()
    a, b = (RaftServer(name, members, Notebook, tls=certificates.member(name), config=QUICK) for name in "ab")
    file = certificates.member("b") if shown == "b" else certificates.user("orders")
    # What `tls=` says is compared with the id at once: so c listens and dials with contexts that nobody has looked at.
    impostor = TcpTransport(ssl_context=certificates.context(file), server_ssl_context=certificates.listening(file))
    c = RaftServer("c", members, Notebook, transport=impostor, config=QUICK)
    reason = f"not allowed: the presented certificate belongs to {'member' if shown == 'b' else 'user'} {shown!r}"
    async with opening(a, b, c):
        # On a busy host, the first reason may be that there was no answer in time.
        await wait_until(lambda: [each[: len(reason)] for each in c.status().unreachable.values()] == [reason] * 2)
        await wait_until(
            lambda: a.identity.hellos_before_formation and "not allowed: " in a.status().unreachable.get("c", "")
        )
        assert {hello.member_id for hello in a.identity.hellos_before_formation} == {"b"}
        assert a.status().role == "forming"
    await impostor.close()


@pytest.mark.slow
async def test_connection_is_closed_if_member_later_claims_another_id(certificates: Certificates) -> None:
    members = three_members()
    a, there = RaftServer("a", members, Notebook, tls=certificates.member("a"), config=QUICK), Peer()
    transport = TcpTransport(tls=certificates.member("b"))
    async with opening(a):
        b, c = (
            Hello(role="member", member_id=name, incarnation=name.encode() * 16, members=NAMES, levels=LEVELS)
            for name in "bc"
        )
        link = there.watch(await transport.connect(a.address, encode_hello(b), there.handle))
        link.send(bytes([Tag.IDENTITY]) + encode_hello(c))
        await wait_until(lambda: there.closed)
        assert a.identity.hellos_before_formation == ()
    await transport.close()


def test_server_refuses_to_start_with_certificate_of_another_identity(certificates: Certificates) -> None:
    for file, whose in ((certificates.member("a"), "member 'a'"), (certificates.user("b"), "user 'b'")):
        with pytest.raises(
            ConfigurationError, match=f"that of {whose}, and this is member 'b': give each member its own"
        ):
            RaftServer("b", three_members(), Notebook, tls=file)


class Shown:
    """A connection whose other end has shown this certificate."""

    def __init__(self, principal: Principal | None) -> None:
        self.principal = principal


def test_certificate_of_removed_member_is_valid_only_for_its_replacement() -> None:
    members = parse_members("a=h1:1,b=h2:1,c.2=h3:1")
    identity = Identity(member=members[0], members=members, incarnation=b"i" * 16, removed=("c",))
    shown: Any = Shown(Principal(Role.MEMBER, "c", "01"))
    nobody: Any = Shown(None)
    for name in ("c", "c.2"):  # the first hears of its removal in the answer
        check_certificate(Hello(role="member", member_id=name), shown, identity)
    check_certificate(Hello(role="client"), shown, identity)  # whether it is welcome is asked elsewhere
    check_certificate(Hello(role="member", member_id="x"), nobody, identity)

    with pytest.raises(AuthenticationError, match=r"member 'c' was removed, and its certificate with it: make one for"):
        check_certificate(Hello(role="member", member_id="c.3"), shown, identity)

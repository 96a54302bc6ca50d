"""Who gets in at a transport with `tls`, and in what words the others are refused; on both event loops."""

import asyncio
import gc
import itertools
import logging
import ssl
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from copycat.cli import authority
from copycat.errors import AuthenticationError, ConfigurationError, CopycatError, HandshakeError
from copycat.io.transport import DialError, Server, TcpTransport
from copycat.io.transport.frame import HANDSHAKE_ACCEPTED, HANDSHAKE_BYTES_MAX, PREAMBLE, encode_frame
from copycat.io.transport.tcp import CONNECTIONS_RESERVED_FOR_MEMBERS
from copycat.io.transport.tls import HANDSHAKE_STEPS_PER_ITERATION_MAX, HandshakeLimiter
from copycat.io.transport.transport import Role, principal_uri
from copycat.util.address import Address
from copycat.util.loop_thread import new_event_loop
from tests.io.transport.support import Peer
from tests.support.certificates import Certificates
from tests.support.waiting import wait_until

ANY = Address("127.0.0.1", 0)

Run = Callable[[Coroutine[Any, Any, None]], None]


@pytest.fixture(params=[asyncio.new_event_loop, new_event_loop], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Run:
    """Runs a test on a loop of one kind."""

    def run(test: Coroutine[Any, Any, None]) -> None:
        with asyncio.Runner(loop_factory=request.param) as runner:
            runner.run(test)

    return run


@pytest.fixture
def certificates(tmp_path: Path) -> Certificates:
    return Certificates(tmp_path)


@asynccontextmanager
async def listening(peer: Peer, **options: Any) -> AsyncIterator[Server]:
    transport = TcpTransport(**options)
    try:
        yield await transport.listen(ANY, peer.accept, peer.handle)
    finally:
        await transport.close()


async def refusal(server: Server, **options: Any) -> CopycatError:
    """Why a transport with these options cannot connect."""
    transport = TcpTransport(**options)
    try:
        with pytest.raises(CopycatError) as caught:
            await transport.connect(server.address, b"hello", Peer().handle)
        return caught.value
    finally:
        await transport.close()


@pytest.mark.slow
def test_both_sides_learn_the_principal_from_the_peer_certificate(run: Run, certificates: Certificates) -> None:
    async def test() -> None:
        here, there = Peer(), Peer()
        async with listening(there, tls=certificates.member("a")) as server:
            transport = TcpTransport(tls=str(certificates.user("orders")))
            connection = await transport.connect(server.address, b"hello", here.handle)
            listener, dialler = connection.principal, there.connections[0].principal
            assert listener is not None
            assert dialler is not None
            assert (listener.role, listener.name) == (Role.MEMBER, "a")
            assert (dialler.role, dialler.name) == (Role.USER, "orders")
            assert listener.serial != dialler.serial
            await transport.close()

    run(test())


@pytest.mark.parametrize(
    ("days", "of_this_authority", "shows_one", "words"),
    [
        (9, True, False, "this server takes nobody without a certificate: give tls="),
        (-1, True, True, "the server rejected this client's certificate: certificate expired"),
        (9, False, True, "the server rejected this client's certificate: it was issued by another CA"),
    ],
    ids=["no certificate", "expired", "of another CA"],
)
def test_client_with_an_invalid_certificate_is_refused_with_the_reason(
    run: Run,
    certificates: Certificates,
    tmp_path: Path,
    days: float,
    of_this_authority: bool,
    shows_one: bool,
    words: str,
) -> None:
    issuer = certificates if of_this_authority else Certificates(tmp_path)
    context = certificates.context(issuer.user("orders", days=days) if shows_one else None)

    async def test() -> None:
        there = Peer()
        async with listening(there, tls=certificates.member("a")) as server:
            error = await refusal(server, tls=context)
            assert isinstance(error, AuthenticationError)
            assert str(error).startswith(f"not allowed: {words}")
            assert there.hellos == []

    run(test())


def test_plaintext_client_gets_authentication_error_from_a_tls_server(run: Run, certificates: Certificates) -> None:
    async def test() -> None:
        there = Peer()
        async with listening(there, tls=certificates.member("a")) as server:
            error = await refusal(server)
            assert isinstance(error, AuthenticationError)
            assert "nobody without a certificate" in str(error)
            assert there.hellos == []

    run(test())


@pytest.mark.slow
def test_client_sends_no_frames_to_a_server_without_a_member_certificate(
    run: Run, certificates: Certificates, tmp_path: Path
) -> None:
    """The server presents a user's certificate, or the certificate of a member of another cluster."""
    stranger = Certificates(tmp_path / "..")
    stranger.directory = tmp_path
    file = certificates.user("orders")

    async def test() -> None:
        for listener, words in (
            (certificates.user("mallory"), "the server's certificate was rejected: unsuitable certificate purpose"),
            (stranger.member("a"), "the server's certificate was rejected: "),
        ):
            there = Peer()
            async with listening(there, tls=listener) as server:
                error = await refusal(server, tls=file)
                assert isinstance(error, AuthenticationError)
                assert str(error).startswith(f"not allowed: {words}")
                assert server.statistics().frames_in == 0

    run(test())


def test_server_presenting_a_user_certificate_is_rejected(
    run: Run, certificates: Certificates, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another CA may issue every certificate for server use. The role in the certificate's name then decides."""
    orders = certificates.user("orders")
    monkeypatch.setattr(authority, "principal_uri", lambda _role, name: principal_uri(Role.USER, name))
    serves = certificates.member("mallory")

    async def test() -> None:
        there = Peer()
        async with listening(there, tls=serves) as server:
            error = await refusal(server, tls=orders)
            assert isinstance(error, AuthenticationError)
            assert "must present a member's certificate, not the certificate of user 'mallory'" in str(error)
            assert server.statistics().frames_in == 0

    run(test())


def test_tls_client_does_not_fall_back_to_a_plaintext_server(run: Run, certificates: Certificates) -> None:
    file = certificates.user("orders")

    async def test() -> None:
        there = Peer()
        async with listening(there) as server:
            error = await refusal(server, tls=file)
            assert isinstance(error, DialError)
            assert error.reason == "closed the connection during the TLS handshake, so it probably does not use TLS"
            assert there.hellos == []

    run(test())


@pytest.mark.slow
def test_cancelled_tls_connect_leaves_no_unhandled_exceptions(run: Run, certificates: Certificates) -> None:
    file = certificates.member("a")

    async def test() -> None:
        told: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: told.append(context))
        async with listening(Peer()) as plain, listening(Peer(), tls=file) as server:
            transport = TcpTransport(tls=file)
            for turns, there in itertools.product(range(12), (plain, server)):
                dial = asyncio.create_task(transport.connect(there.address, b"hello", Peer().handle))
                for _ in range(turns):
                    await asyncio.sleep(0)
                dial.cancel()
                await asyncio.wait([dial])
                if not dial.cancelled():
                    dial.exception()  # it was over before
            await transport.close()
        gc.collect()
        assert told == []

    run(test())


@pytest.mark.slow
def test_optional_tls_accepts_plaintext_connections_and_counts_them(run: Run, certificates: Certificates) -> None:
    a, b = certificates.member("a"), certificates.member("b")

    async def test() -> None:
        there = Peer()
        moving, plain = TcpTransport(tls=b, tls_optional=True), TcpTransport()
        async with listening(there, tls=a, tls_optional=True) as server, listening(there) as old:
            with_tls = await moving.connect(server.address, b"with", there.handle)
            assert with_tls.principal is not None
            assert server.statistics().connections_unnamed == 0
            without = await plain.connect(server.address, b"without", there.handle)
            assert without.principal is None
            assert server.statistics().connections_unnamed == 1
            without.close()
            await wait_until(lambda: server.statistics().connections_unnamed == 0)
            back = await moving.connect(old.address, b"to one that has not moved", there.handle)
            assert moving.statistics().connections_unnamed == 1
            back.send(b"frame")
            await wait_until(lambda: there.frames == [b"frame"])
        await moving.close()
        await plain.close()

    run(test())


@pytest.mark.long
@pytest.mark.parametrize(
    ("words", "answer"),
    [
        (b"", b""),
        (b"\x16", b""),
        (b"\x16\x03\x01\x02\x00\x01\x00", b""),
        (b"\x16" + bytes(100), b""),
        (b"\x16\x03\x01\xff\xff" + bytes(70_000), b"\x15"),
        (b"\x17\x03\x03\x00\x05hello", b""),
        (PREAMBLE[:4], b""),
        (PREAMBLE + encode_frame(b"hello") + encode_frame(b"frame"), PREAMBLE),
        (PREAMBLE + (HANDSHAKE_BYTES_MAX + 1).to_bytes(4) + bytes(HANDSHAKE_BYTES_MAX), b""),
    ],
    ids=[
        "silence",
        "one byte",
        "half a handshake",
        "a broken one",
        "one that is too large",
        "data before the handshake",
        "half a preamble",
        "frames without TLS",
        "an oversized hello",
    ],
)
def test_client_that_never_completes_the_handshake_is_dropped(
    run: Run, certificates: Certificates, words: bytes, answer: bytes
) -> None:
    async def test() -> None:
        there = Peer()
        async with listening(there, tls=certificates.member("a"), handshake_timeout=5.0 if answer else 0.05) as server:
            reader, writer = await asyncio.open_connection(server.address.host, server.address.port)
            writer.write(words)
            try:
                heard = await reader.read()
            except ConnectionError:
                heard = b""
            writer.close()
            assert heard.startswith(answer)
            assert bool(heard) == bool(answer)
            assert there.hellos == there.frames == []
            statistics = server.statistics()
            assert statistics.protocol_errors + statistics.connections_refused == 1

    run(test())


def test_an_oversized_hello_over_tls_is_refused(run: Run, certificates: Certificates) -> None:
    async def test() -> None:
        there = Peer()
        async with listening(there, tls=certificates.member("a")) as server:
            _, writer = await asyncio.open_connection(
                server.address.host, server.address.port, ssl=certificates.context(certificates.user("orders"))
            )
            writer.write(PREAMBLE + (HANDSHAKE_BYTES_MAX + 1).to_bytes(4) + bytes(4))
            await wait_until(lambda: server.statistics().protocol_errors == 1)
            assert there.hellos == []
            writer.close()

    run(test())


@pytest.mark.long
def test_tls_handshake_succeeds_when_sent_byte_by_byte(run: Run, certificates: Certificates) -> None:
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    tls = certificates.context(certificates.user("orders")).wrap_bio(incoming, outgoing)

    async def test() -> None:
        there = Peer()
        async with listening(there, tls=certificates.member("a")) as server:
            reader, writer = await asyncio.open_connection(server.address.host, server.address.port)

            async def say() -> None:
                for byte in outgoing.read():
                    writer.write(bytes([byte]))
                    await asyncio.sleep(0)

            while True:
                try:
                    tls.do_handshake()
                    break
                except ssl.SSLWantReadError:
                    await say()
                    incoming.write(await reader.read(100_000))
            tls.write(PREAMBLE + encode_frame(b"hello"))
            await say()
            incoming.write(await reader.read(100_000))
            assert tls.read(1000) == PREAMBLE + encode_frame(HANDSHAKE_ACCEPTED + there.hello)
            writer.close()

    run(test())


@pytest.mark.slow
def test_silent_clients_cannot_lock_out_a_member(run: Run, certificates: Certificates) -> None:
    member, user = certificates.member("b"), certificates.user("orders")

    async def test() -> None:
        there, limit = Peer(), 2
        async with listening(
            there, tls=certificates.member("a"), max_connections=limit, handshake_timeout=100
        ) as server:
            silent = [
                await asyncio.open_connection(server.address.host, server.address.port)
                for _ in range(limit + CONNECTIONS_RESERVED_FOR_MEMBERS)
            ]
            await wait_until(lambda: len(server._group.connections) == limit + CONNECTIONS_RESERVED_FOR_MEMBERS)  # type: ignore[attr-defined]  # nothing else counts them
            reader, writer = await asyncio.open_connection(server.address.host, server.address.port)
            assert await reader.read() == b""
            for _, each in [(reader, writer), *silent[limit:]]:
                each.close()
            await wait_until(lambda: len(server._group.connections) == limit)  # type: ignore[attr-defined]  # likewise
            error = await refusal(server, tls=user)
            assert isinstance(error, HandshakeError)
            assert str(error) == "too many connections (limit 2)"
            transport = TcpTransport(tls=member)
            connection = await transport.connect(server.address, b"hello", there.handle)
            assert not connection.is_closed
            await transport.close()
            for _, each in silent[:limit]:
                each.close()

    run(test())


def test_tls_handshake_steps_are_limited_per_loop_iteration(run: Run) -> None:
    async def test() -> None:
        turnstile, passed = HandshakeLimiter(), []
        for number in range(2 * HANDSHAKE_STEPS_PER_ITERATION_MAX + 1):
            assert turnstile.run_or_defer(lambda number=number: passed.append(number)) is (
                number < HANDSHAKE_STEPS_PER_ITERATION_MAX
            )
        counts = [len(passed)]
        for _ in range(3):
            await asyncio.sleep(0)
            counts.append(len(passed))
        assert passed == list(range(2 * HANDSHAKE_STEPS_PER_ITERATION_MAX + 1))
        assert counts == [
            HANDSHAKE_STEPS_PER_ITERATION_MAX,
            2 * HANDSHAKE_STEPS_PER_ITERATION_MAX,
            2 * HANDSHAKE_STEPS_PER_ITERATION_MAX + 1,
            2 * HANDSHAKE_STEPS_PER_ITERATION_MAX + 1,
        ]

    run(test())


@pytest.mark.long
def test_all_clients_connect_when_handshakes_exceed_the_per_iteration_limit(
    run: Run, certificates: Certificates
) -> None:
    async def test() -> None:
        there, transport = Peer(), TcpTransport(tls=certificates.user("orders"))
        async with listening(there, tls=certificates.member("a"), handshake_timeout=100) as server:
            dials = (
                transport.connect(server.address, b"%d" % each, there.handle, timeout=100)
                for each in range(5 * HANDSHAKE_STEPS_PER_ITERATION_MAX)
            )
            assert len(await asyncio.gather(*dials)) == 5 * HANDSHAKE_STEPS_PER_ITERATION_MAX
            await transport.close()

    run(test())


@pytest.mark.long
def test_renewed_certificate_applies_only_to_new_connections(run: Run, certificates: Certificates) -> None:
    async def test() -> None:
        there, file = Peer(), certificates.member("a")
        listener, dialler = TcpTransport(tls=file), TcpTransport(tls=certificates.user("orders"))
        server = await listener.listen(ANY, there.accept, there.handle)
        standing = await dialler.connect(server.address, b"hello", there.handle)
        certificates.member("a")
        assert listener.credentials is not None
        listener.credentials.reload_if_changed()
        renewed = await dialler.connect(server.address, b"hello", there.handle)
        assert standing.principal != renewed.principal
        standing.send(b"still here")
        await wait_until(lambda: there.frames == [b"still here"])
        await dialler.close()
        await listener.close()

    run(test())


@pytest.mark.long
def test_ca_rotation_completes_without_refusing_any_connection(
    run: Run, certificates: Certificates, tmp_path: Path
) -> None:
    """The steps are: trust both CAs everywhere, present the new certificates, and then trust only the new CA."""
    old, new = certificates, Certificates(tmp_path)

    def write(issuer: Certificates, name: str, role: Role, *also: Certificates) -> Path:
        file = issuer.write(name, role, 9)
        with file.open("a") as text:
            text.writelines(each.authority_text for each in also)
        return file

    stages = [(old, ()), (old, (new,)), (new, (old,)), (new, ())]

    async def test() -> None:
        there = Peer()
        listener = TcpTransport(tls=write(old, "a", Role.MEMBER))
        dialler = TcpTransport(tls=write(old, "orders", Role.USER))
        server = await listener.listen(ANY, there.accept, there.handle)
        for issuer, also in stages:
            for name, role, transport in (("a", Role.MEMBER, listener), ("orders", Role.USER, dialler)):
                write(issuer, name, role, *also)
                assert transport.credentials is not None
                transport.credentials.reload_if_changed()
                connection = await dialler.connect(server.address, b"hello", there.handle)
                connection.close()
        assert isinstance(await refusal(server, tls=old.context(old.user("late"))), AuthenticationError)
        await dialler.close()
        await listener.close()

    run(test())


def test_user_supplied_ssl_contexts_give_connections_no_principal(run: Run, certificates: Certificates) -> None:
    """The names in the certificates are ignored, so that existing deployments keep their access rules."""
    file = certificates.member("a")
    listening_context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    listening_context.load_cert_chain(file)
    listening_context.load_verify_locations(file)
    listening_context.verify_mode = ssl.CERT_REQUIRED

    async def test() -> None:
        there, transport = Peer(), TcpTransport(ssl_context=certificates.context(file))
        async with listening(there, server_ssl_context=listening_context) as server:
            connection = await transport.connect(server.address, b"hello", there.handle)
            assert (connection.principal, there.connections[0].principal) == (None, None)
            assert isinstance(await refusal(server), DialError)
            await transport.close()

    run(test())


@pytest.mark.long
def test_tls_secrets_are_never_logged(
    run: Run, certificates: Certificates, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    file = certificates.member("a")
    key = file.read_text().splitlines()[1]

    async def test() -> None:
        there = Peer()
        transport = TcpTransport(tls=file)
        async with listening(there, tls=file) as server:
            connection = await transport.connect(server.address, b"hello of marker-1", there.handle)
            connection.send(b"marker-2")
            await wait_until(lambda: there.frames)
            await refusal(server)
            await refusal(server, tls=certificates.context())
            file.write_text(key)
            assert transport.credentials is not None
            transport.credentials.reload_if_changed()
            await transport.close()

    run(test())
    assert "until that is fixed, the previous certificate is used" in caplog.text
    assert "marker-" not in caplog.text
    assert key not in caplog.text


@pytest.mark.parametrize(
    "options",
    [{"tls_optional": True}, {"tls": "a.pem", "ssl_context": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)}],
    ids=["optional without tls", "both kinds"],
)
def test_conflicting_tls_options_raise_configuration_error(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError, match="tls="):
        TcpTransport(**options)


def test_listening_with_a_client_ssl_context_raises_configuration_error(run: Run, certificates: Certificates) -> None:
    async def test() -> None:
        transport = TcpTransport(tls=certificates.context(certificates.member("a")))
        with pytest.raises(ConfigurationError, match="tls= is a client-side SSL context, but a member also accepts"):
            await transport.listen(ANY, Peer().accept, Peer().handle)

    run(test())

"""HTTP on a thread of its own: it listens when `start` returns, and nothing is left of it after `stop`."""

import asyncio
import http.client
import socket
import ssl
import sys
import threading
from pathlib import Path

import pytest

from copycat.errors import ConfigurationError
from copycat.io.http import Message, Receive, Scope, Send, send_response
from copycat.testing.processes import free_ports
from copycat.web.serving import HttpServer
from tests.support.certificates import Certificates
from tests.support.waiting import wait_until

ANY_PORT = "127.0.0.1:0"


async def say_who_calls(scope: Scope, receive: Receive, send: Send) -> None:
    await send_response(send, f"{scope['scheme']} {scope['client'][0]} {threading.current_thread().name}")


def get(server: HttpServer, tls: ssl.SSLContext | None = None, **headers: str) -> str:
    host, port = server.address.host, server.address.port
    plain = http.client.HTTPConnection(host, port, timeout=150)
    connection = http.client.HTTPSConnection(host, port, timeout=150, context=tls) if tls is not None else plain
    connection.request("GET", "/", headers=headers)
    body = connection.getresponse().read().decode()
    connection.close()
    return body


async def test_http_server_responds_while_the_calling_event_loop_is_blocked() -> None:
    server = HttpServer(say_who_calls, f"127.0.0.1:{free_ports(1)[0]}")
    server.start()
    assert get(server) == "http 127.0.0.1 copycat-http"
    await server.stop()
    await server.stop()
    with pytest.raises(ConnectionRefusedError):
        get(server)
    assert not any(thread.name == "copycat-http" for thread in threading.enumerate())


async def test_x_forwarded_headers_are_ignored() -> None:
    server = HttpServer(say_who_calls, ANY_PORT)
    server.start()
    assert get(server, **{"X-Forwarded-For": "192.0.2.1", "X-Forwarded-Proto": "https"}).startswith("http 127.0.0.1 ")
    await server.stop()


async def test_endless_response_does_not_block_server_stop(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("copycat.web.serving.SHUTDOWN_GRACE_SECONDS", 0.05)
    heard = list[Message]()

    async def answer_for_ever(scope: Scope, receive: Receive, send: Send) -> None:
        await send({"type": "http.response.start", "status": 200, "headers": []})
        await send({"type": "http.response.body", "body": b"a", "more_body": True})
        await receive()
        heard.append(await receive())

    server = HttpServer(answer_for_ever, ANY_PORT)
    server.start()
    connection = http.client.HTTPConnection(server.address.host, server.address.port, timeout=150)
    connection.request("GET", "/")
    response = connection.getresponse()
    assert response.read(1) == b"a"
    await server.stop()
    assert [message["type"] for message in heard] == ["http.disconnect"]
    connection.close()


async def test_start_on_a_port_in_use_raises_configuration_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        server = HttpServer(say_who_calls, address)
        with pytest.raises(ConfigurationError, match=f"cannot listen on {address}: it is in use"):
            server.start()
        await server.stop()


async def test_server_is_reachable_when_bound_to_localhost_port_zero() -> None:
    server = HttpServer(say_who_calls, "localhost:0")
    server.start()
    assert get(server).startswith("http ")
    await server.stop()


async def test_request_sent_between_listen_and_serve_is_answered() -> None:
    server = HttpServer(say_who_calls, ANY_PORT)
    server.listen()
    with socket.create_connection((server.address.host, server.address.port)) as early:
        early.sendall(b"GET / HTTP/1.0\r\n\r\n")
        server.serve()
        assert (await asyncio.to_thread(early.recv, 100)).startswith(b"HTTP/1.1 200")
    await server.stop()


async def test_stop_releases_the_port_even_if_serve_was_never_called() -> None:
    server = HttpServer(say_who_calls, f"127.0.0.1:{free_ports(1)[0]}")
    server.listen()
    await server.stop()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((server.address.host, server.address.port))


def test_missing_uvicorn_raises_an_error_with_install_instructions(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    with pytest.raises(ConfigurationError, match="pip install uvicorn"):
        HttpServer(say_who_calls, ANY_PORT)


@pytest.mark.long
async def test_server_accepts_tls_credentials_as_file_directory_or_context(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path)
    file = certificates.member("a")
    directory = tmp_path / "secret"
    directory.mkdir()
    for name in ("tls.crt", "tls.key"):
        (directory / name).write_bytes(file.read_bytes())
    for source in (file, directory, certificates.listening(file)):
        server = HttpServer(say_who_calls, ANY_PORT, tls=source)
        server.start()
        shown = certificates.context(certificates.user("ann"))
        assert await asyncio.to_thread(get, server, shown) == "https 127.0.0.1 copycat-http"
        await server.stop()


@pytest.mark.slow
async def test_renewed_certificate_is_loaded_while_serving(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("copycat.web.serving.RELOAD_INTERVAL_SECONDS", 0.01)
    certificates = Certificates(tmp_path)
    file, new = certificates.member("a"), certificates.member("b")
    server = HttpServer(say_who_calls, ANY_PORT, tls=file)
    server.start()

    def shown() -> str:
        place = (server.address.host, server.address.port)
        with socket.create_connection(place) as plain, certificates.context().wrap_socket(plain) as secure:
            return str(secure.getpeercert())

    before = shown()
    file.write_text("half of a")
    await wait_until(lambda: "the previous certificate is used" in caplog.text)
    assert shown() == before
    file.write_bytes(new.read_bytes())
    await wait_until(lambda: shown() != before)
    await server.stop()


def test_missing_or_empty_certificate_file_raises_configuration_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigurationError, match=r"none\.pem cannot be read for TLS: No such file"):
        HttpServer(say_who_calls, ANY_PORT, tls=tmp_path / "none.pem")
    (tmp_path / "empty.pem").write_text("")
    with pytest.raises(ConfigurationError, match=r"empty\.pem cannot be used for TLS: it must contain a key"):
        HttpServer(say_who_calls, ANY_PORT, tls=tmp_path / "empty.pem")

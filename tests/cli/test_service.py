"""Tests of systemd notifications, with a test socket in place of systemd's."""

import asyncio
import os
import signal
import socket
import sys
from pathlib import Path

import pytest

from copycat.cli.service import keep_watchdog_quiet, notify
from copycat.testing.processes import free_ports
from tests.cli.support import finish, start


def listen(path: str) -> socket.socket:
    """A socket that systemd could have made."""
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    listener.bind(path)
    listener.settimeout(150)
    return listener


def test_a_word_goes_to_the_socket_that_is_named_and_nowhere_without_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with listen(str(tmp_path / "notify")) as listener:
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        notify("READY=1")
        assert listener.recv(100) == b"READY=1"
    notify("READY=1")  # nobody listens any more
    monkeypatch.delenv("NOTIFY_SOCKET")
    notify("READY=1")


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux, which has sockets without a file")
def test_a_socket_without_a_file_is_named_with_an_at_sign(monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"copycat-test-{os.getpid()}"
    with listen("\0" + name) as listener:
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + name)
        notify("STOPPING=1")
        assert listener.recv(100) == b"STOPPING=1"


@pytest.mark.parametrize(
    ("variables", "is_wanted"),
    [({"WATCHDOG_USEC": "2000000"}, True), ({"WATCHDOG_USEC": "2000000", "WATCHDOG_PID": "1"}, False), ({}, False)],
)
def test_a_watchdog_hears_of_this_process_if_it_asks_for_it(
    variables: dict[str, str], is_wanted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("WATCHDOG_USEC", "WATCHDOG_PID"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with listen(str(tmp_path / "notify")) as listener:
        loop = asyncio.new_event_loop()
        keep_watchdog_quiet(loop)
        loop.close()
        listener.setblocking(False)
        heard = []
        try:
            heard.append(listener.recv(100))
        except BlockingIOError:
            pass
    assert heard == [b"WATCHDOG=1"] * is_wanted


@pytest.mark.process
def test_a_server_is_ready_when_it_listens_and_not_only_when_there_is_a_leader(tmp_path: Path) -> None:
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))
    with listen(str(tmp_path / "notify")) as listener:
        environment = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "200000"}
        server = start("server", "--id", "a", "--members", members, "--data", str(tmp_path / "a"), **environment)
        try:
            assert [listener.recv(100) for _ in range(4)] == [b"READY=1", *[b"WATCHDOG=1"] * 3]
            server.send_signal(signal.SIGTERM)
            while (word := listener.recv(100)) == b"WATCHDOG=1":
                pass
            assert word == b"STOPPING=1"
            assert server.wait() == 0
        finally:
            finish(server)

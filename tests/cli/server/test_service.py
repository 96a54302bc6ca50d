"""Tests of systemd notifications, with a test socket in place of systemd's."""

import asyncio
import os
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from copycat.cli.service import notify_systemd, ping_watchdog_periodically
from copycat.testing.processes import free_ports
from tests.cli.server.support import listen
from tests.support.command_line import finish, first_line, one_member, start

pytestmark = pytest.mark.posix


def test_notify_sends_to_the_systemd_socket_and_tolerates_its_absence(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with listen(str(tmp_path / "notify")) as listener:
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        notify_systemd("READY=1")
        assert listener.recv(100) == b"READY=1"
    notify_systemd("READY=1")  # nobody listens any more
    monkeypatch.delenv("NOTIFY_SOCKET")
    notify_systemd("READY=1")


@pytest.mark.skipif(sys.platform != "linux", reason="needs Linux, which has sockets without a file")
def test_notify_supports_abstract_socket_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    name = f"copycat-test-{os.getpid()}"
    with listen("\0" + name) as listener:
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + name)
        notify_systemd("STOPPING=1")
        assert listener.recv(100) == b"STOPPING=1"


@pytest.mark.parametrize(
    ("variables", "is_wanted"),
    [({"WATCHDOG_USEC": "2000000"}, True), ({"WATCHDOG_USEC": "2000000", "WATCHDOG_PID": "1"}, False), ({}, False)],
)
def test_watchdog_pings_are_sent_only_when_systemd_requests_them_for_this_process(
    variables: dict[str, str], is_wanted: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("WATCHDOG_USEC", "WATCHDOG_PID"):
        monkeypatch.delenv(name, raising=False)
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with listen(str(tmp_path / "notify")) as listener:
        loop = asyncio.new_event_loop()
        ping_watchdog_periodically(loop)
        loop.close()
        listener.setblocking(False)
        heard = []
        try:
            heard.append(listener.recv(100))
        except BlockingIOError:
            pass
    assert heard == [b"WATCHDOG=1"] * is_wanted


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("flags", [[], ["--shared"]])
def test_server_notifies_ready_when_it_listens_even_without_a_leader(flags: list[str], tmp_path: Path) -> None:
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))
    with listen(str(tmp_path / "notify")) as listener:
        environment = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": "200000"}
        server = start(
            "server", "--id", "a", "--members", members, "--data", str(tmp_path / "a"), *flags, **environment
        )
        try:
            assert [listener.recv(100) for _ in range(4)] == [b"READY=1", *[b"WATCHDOG=1"] * 3]
            server.send_signal(signal.SIGTERM)
            while (word := listener.recv(100)) == b"WATCHDOG=1":
                pass
            assert word == b"STOPPING=1"
            assert server.wait() == 0
        finally:
            finish(server)


@pytest.mark.long
@pytest.mark.process
def test_shared_member_is_ready_if_another_process_serves_but_not_if_its_port_is_taken(tmp_path: Path) -> None:
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", free_ports(3), strict=True))
    command = ["server", "--shared", "--id", "a", "--members", members, "--data"]
    path = str(tmp_path / "notify")
    with listen(path) as listener, ExitStack() as servers:
        for _ in range(2):
            servers.callback(finish, start(*command, str(tmp_path / "a"), NOTIFY_SOCKET=path))
            assert listener.recv(100) == b"READY=1"
        failing = start(*command, str(tmp_path / "other"), NOTIFY_SOCKET=path)
        servers.callback(finish, failing)
        assert failing.wait() == 1
        listener.setblocking(False)
        with pytest.raises(BlockingIOError):
            listener.recv(100)


@pytest.mark.long
@pytest.mark.process
def test_sighup_ends_no_server_while_it_starts_runs_or_exits(tmp_path: Path) -> None:
    (tmp_path / "signalling.py").write_text(
        "import atexit, signal\n"
        "from copycat.resource import StateMachine, command\n"
        "class Empty(StateMachine):\n"
        "    @command\n"
        "    def touch(self) -> None: pass\n"
        "signal.raise_signal(signal.SIGHUP)\n"
        "atexit.register(signal.raise_signal, signal.SIGHUP)\n"
    )
    flags = ["--id", "a", "--members", one_member(), "--memory", "--resources", "signalling:Empty"]
    server = start("server", *flags, PYTHONPATH=str(tmp_path))
    try:
        assert " serves " in first_line(server)
        server.send_signal(signal.SIGHUP)
        server.send_signal(signal.SIGTERM)
        assert server.wait() == 0
    finally:
        finish(server)

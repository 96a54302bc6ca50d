"""Tests of the errors that a misused server raises, and of how a member halts after a fatal error."""

import errno
import io
import logging
import os
import sys
import threading

import pytest

from copycat.errors import ClosedError, ConfigurationError, InvariantError, StorageError, UnknownResourceTypeError
from copycat.raft.server.server import RaftServer
from copycat.raft.server.storage import disk
from copycat.util.address import Address
from tests.support.loop_cluster import LoopCluster, Notebook
from tests.support.virtual_time import virtual

MEMBERS = "a=127.0.0.1:5001,b=127.0.0.1:5002"


@pytest.mark.parametrize(
    ("member", "options", "reason"),
    [
        ("z", {"machine": Notebook}, r"member 'z' is not in the member list a=127.0.0.1:5001, b=127.0.0.1:5002"),
        ("a", {}, r"give either machine= or machines="),
        ("a", {"machine": Notebook, "machines": Notebook}, r"give either machine= or machines="),
    ],
)
def test_raft_server_constructor_rejects_invalid_arguments(
    member: str, options: dict[str, object], reason: str
) -> None:
    with pytest.raises(ConfigurationError, match=reason):
        RaftServer(member, MEMBERS, **options)  # type: ignore[arg-type]  # on purpose


@pytest.mark.parametrize(
    ("advertised", "listen", "expected"),
    [
        ("127.0.0.1:5001", None, Address("127.0.0.1", 5001)),
        ("localhost:5001", None, Address("localhost", 5001)),
        ("10.0.0.7:5001", None, Address("10.0.0.7", 5001)),
        ("db1.example.org:5001", None, Address("::", 5001)),  # a name that may not resolve here
        ("db1.example.org:5001", "10.0.0.7:6001", Address("10.0.0.7", 6001)),
        ("db1.example.org:5001", Address("10.0.0.7", 6001), Address("10.0.0.7", 6001)),
    ],
)
def test_listen_address_defaults_to_advertised_address_unless_that_is_a_hostname(
    advertised: str, listen: str | Address | None, expected: Address
) -> None:
    server = RaftServer("a", f"a={advertised}", Notebook, listen=listen)
    assert server._listen_address == expected


@virtual
async def test_server_cannot_be_opened_twice() -> None:
    async with LoopCluster(1) as cluster:
        server = cluster.servers["a"]
        assert repr(server) == "<RaftServer a=127.0.0.1:5001 open>"
        with pytest.raises(ClosedError, match=r"server a is open; create a new server to open it again"):
            await server.open()
        await server.close()
        await server.close()
        for wait in (server.open(), server.wait_for_leader()):
            with pytest.raises(ClosedError, match=r"server a is closed"):
                await wait
        assert server.status().last_index > 0


def test_unopened_server_raises_closed_error_for_status_and_address() -> None:
    server = RaftServer("a", MEMBERS, Notebook)
    with pytest.raises(ClosedError, match=r"server a is not open"):
        server.status()
    with pytest.raises(ClosedError, match=r"server a is not open"):
        _ = server.address


@pytest.mark.parametrize(
    ("error", "raised", "text"),
    [
        (OSError(errno.EIO, os.strerror(errno.EIO)), StorageError, r"member a has halted: .*Input/output error"),
        (InvariantError("time fell"), InvariantError, r"time fell"),
        (UnknownResourceTypeError("started without Bank"), UnknownResourceTypeError, r"started without Bank"),
    ],
)
@virtual
async def test_wait_for_leader_raises_after_member_has_halted(
    error: Exception, raised: type[Exception], text: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with LoopCluster(1) as cluster:
        server = cluster.servers["a"]
        assert server.driver is not None
        server.driver.fail(error)
        server.driver.fail(RuntimeError("and again"))
        assert cluster.fatal["a"] == [error]
        with pytest.raises(raised, match=text):
            await server.wait_for_leader()
    (halted,) = (record for record in caplog.records if record.levelno == logging.CRITICAL)
    assert bool(halted.exc_info) == (raised is not UnknownResourceTypeError)  # whose message says what to do


@pytest.mark.parametrize(
    ("error", "statuses"), [(OSError(errno.EIO, "no good"), [disk.EXIT_STATUS]), (InvariantError("time fell"), [])]
)
def test_end_process_exits_only_for_disk_failures(
    monkeypatch: pytest.MonkeyPatch, error: BaseException, statuses: list[int]
) -> None:
    ended: list[int] = []
    monkeypatch.setattr(os, "_exit", ended.append)
    disk.exit_on_disk_failure(error)
    assert ended == statuses


class Refusing(io.StringIO):
    """A stream on a full disk, say."""

    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error

    def flush(self) -> None:
        raise self.error


class Stalled(io.StringIO):
    """A pipe that is full and that nobody reads, until the test is over."""

    def __init__(self) -> None:
        super().__init__()
        self.is_over = threading.Event()

    def flush(self) -> None:
        self.is_over.wait()


@pytest.mark.parametrize("name", ["stdout", "stderr"])
@pytest.mark.parametrize(
    "stream",
    [Refusing(OSError(errno.ENOSPC, "no room")), Refusing(ValueError("I/O operation on closed file")), None, Stalled()],
    ids=["full", "closed", "none", "stalled"],
)
def test_disk_failure_exits_process_even_if_output_streams_are_broken(
    monkeypatch: pytest.MonkeyPatch, name: str, stream: io.StringIO | None
) -> None:
    ended: list[int] = []
    monkeypatch.setattr(os, "_exit", ended.append)
    monkeypatch.setattr(disk, "FINAL_LOG_TIMEOUT_SECONDS", 0.01)
    monkeypatch.setattr(sys, name, stream)
    disk.exit_on_disk_failure(OSError(errno.EIO, "no good"))
    assert ended == [disk.EXIT_STATUS]
    if isinstance(stream, Stalled):
        stream.is_over.set()


def test_disk_failure_exits_process_even_if_no_thread_can_be_started(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    class Ended(BaseException):
        pass

    def end(status: int) -> None:
        assert status == disk.EXIT_STATUS
        raise Ended

    monkeypatch.setattr(threading.Thread, "start", refuse)
    monkeypatch.setattr(os, "_exit", end)
    with pytest.raises(Ended):
        disk.exit_on_disk_failure(OSError(errno.EIO, "no good"))

"""Programs that only call start no event loop, and notice nothing when one takes over: see `raft.client.visit`."""

import ast
import gc
import re
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import copycat
from copycat import blocking
from copycat.blocking import DistributedCounter, DistributedGroup, DistributedLock, DistributedMap, DistributedTopic
from copycat.errors import (
    AuthenticationError,
    ClosedError,
    CommandTimeoutError,
    ConnectError,
    IndeterminateError,
    OverloadedError,
    QueryTimeoutError,
    RetryableError,
)
from copycat.io.transport.tap import OwnLine
from copycat.io.transport.tls import read
from copycat.raft.client import engine, visit
from copycat.resource import PersistenceMode
from copycat.resource.operations import SESSIONS
from copycat.testing.processes import free_ports
from copycat.util import loop_thread
from tests.blocking import test_loans
from tests.blocking.interrupts import interrupted_at
from tests.blocking.test_loans import (
    LONG,
    PATIENCE_SECONDS,
    WAYS,
    Bank,
    Place,
    is_refused_in_a_child,
    outcome,
    simple_calls,
    while_waiting,
)
from tests.certificates import Certificates

pytestmark = test_loans.pytestmark
place = test_loans.place


def has_loop(cc: blocking.Copycat) -> bool:
    return cc._bridge._engine is not None


def session_of(cc: blocking.Copycat) -> int:
    return cc._awaited._client.session_id


def sessions(place: Place) -> set[int]:
    """All but the server's own."""
    server = place.server
    rows = server._bridge.wait(server._awaited._query, SESSIONS, (0, 1000), ..., "sessions")
    return {row[0] for row in rows} - {session_of(server)}


# -- without a loop ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("place", WAYS, indirect=True)
def test_simple_calls_and_their_errors_need_no_loop_and_the_session_ends_with_the_program(place: Place) -> None:
    with blocking.open(resources=[Bank]) as alone:
        expected = [outcome(call) for call in [*simple_calls(alone)][:-1]]
    threads, cc = threading.active_count(), place.visit()
    calls = simple_calls(cc)

    assert [outcome(next(calls)) for _ in expected] == expected
    assert (cc.state, cc.leader, sessions(place)) == ("CONNECTED", place.server.leader, {session_of(cc)})
    cc.close()
    assert not has_loop(cc)
    assert (cc.state, sessions(place)) == ("CLOSED", set())
    assert threading.active_count() <= threads
    with pytest.raises(ClosedError):
        cc.exists("users")


PROGRAM = """
import sys
from copycat import blocking
from copycat.raft.client import visit

visit.BEGIN_SECONDS = visit.VISIT_SECONDS = 100
cc = blocking.open(sys.argv[1], session_timeout=600, timeout=1000)
users = cc.create("users", blocking.DistributedMap[str, int])
users.put("ann", 41)
cc.create("tags", blocking.DistributedSet[str]).add("new")
cc.create("cache", blocking.DistributedCache[str, int]).put("a", 1)
cc.create("value", blocking.DistributedAtomicValue[int]).set(1)
print(users.get("ann"), cc.create("count", blocking.DistributedCounter).add(), "asyncio" in sys.modules)
if sys.argv[2] == "locks":
    users.on_add(print).close()
    with cc.create("lock", blocking.DistributedLock).hold(), users.mirror() as copy:
        print(copy["ann"], cc.transaction(lambda t: t.use(users).get("ann")), users.update("ann", lambda age: age + 1))
"""


@pytest.mark.parametrize("then", ["ends", "locks"])
@pytest.mark.parametrize("where", ["directory", "number", "name"])
def test_a_short_program_loads_asyncio_only_when_it_needs_it(where: str, then: str, tmp_path: Path) -> None:
    port = free_ports(1)[0]
    if where == "directory":
        url, server = f"copycat://{tmp_path}", blocking.open(tmp_path, shared=True)
    else:
        host = "localhost" if where == "name" else "127.0.0.1"
        url, server = f"copycat://{host}:{port}", blocking.open(id="a", members=f"a=127.0.0.1:{port}")
    with server:
        command = [sys.executable, "-W", "error", "-c", PROGRAM, url, then]
        done = subprocess.run(command, capture_output=True, text=True, check=False)

        assert (done.stdout.splitlines(), done.stderr) == (["41 1 False", *(["41 41 42"] * (then == "locks"))], "")
        assert not sessions(Place(server, blocking.open))


COMMANDS = """
import sys
from copycat.cli.main import main
from copycat.raft.client import visit

visit.BEGIN_SECONDS = visit.VISIT_SECONDS = 100
visit.KEEP_ALIVES_PER_TIMEOUT = 0.01
for line in sys.stdin:
    print(main([*line.split(), "--members", sys.argv[1], "--timeout", "1000"]), "asyncio" in sys.modules)
"""
TYPED = {
    "put users ann 41": "ann: 41\n0 False",
    "get users ann": "41\n0 False",
    "remove users ann": "ann: removed, it was 41\n0 False",
    "get users ann --json": "1 False",
    "get nothing": "1 False",
    "put value 1": "1\n0 False",
    "get value": "1\n0 False",
    "remove value": "removed, it was 1\n0 False",
    "put count 2": "2\n0 False",
    "get count": "2\n0 False",
    "put users 7 8": "7: 8\n0 True",  # which asks whether its keys are numbers
    "get users": "7\t8\n0 True",
}


@pytest.mark.parametrize("where", ["directory", "server"])
def test_commands_on_one_key_or_value_load_no_asyncio(where: str, tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    is_shared = where == "directory"
    with blocking.open(tmp_path, shared=True) if is_shared else blocking.open(id="a", members=f"a={address}") as server:
        server.create("value", blocking.DistributedAtomicValue[int])
        server.create("count", DistributedCounter)
        command = [sys.executable, "-W", "error", "-c", COMMANDS, str(tmp_path) if is_shared else address]
        done = subprocess.run(command, input="\n".join(TYPED), capture_output=True, text=True, check=False)

        assert done.stdout.splitlines() == "\n".join(TYPED.values()).splitlines(), done.stderr
        assert not sessions(Place(server, blocking.open))


def test_stand_ins_for_classes_are_neither_bases_nor_asked_for_instances() -> None:
    """That would work in every test, which has asyncio loaded, and not in a short program."""
    for path in Path(copycat.__file__).parent.rglob("*.py"):
        tree = ast.parse(text := path.read_text(encoding="utf-8"))
        places = ("copycat.util.lazy_import", "copycat.resource.subscription")
        imports = [each for each in ast.walk(tree) if isinstance(each, ast.ImportFrom) and each.module in places]
        names = {name.name for each in imports for name in each.names} & {"Future", "HandoverFuture", "Lock"}
        names |= set(re.findall(r"(\w+) = class_on_demand", text))
        for node in ast.walk(tree):
            is_asked = isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("isinstance", "issubclass")
            used = node.bases if isinstance(node, ast.ClassDef) else node.args[1:] if is_asked else []
            assert not names & {getattr(each, "id", "") for part in used for each in ast.walk(part)}, path


def test_a_server_that_refuses_is_passed_over(place: Place) -> None:
    there = place.visit()._bridge.visit.address
    for _ in range(6):
        with blocking.open(f"copycat://127.0.0.1:{free_ports(1)[0]},{there}", **LONG) as cc:
            assert (cc.exists("x"), has_loop(cc)) == (False, False)


# -- the loop takes over -----------------------------------------------------------------------------------------------


def listen(cc: blocking.Copycat) -> None:
    heard, news = threading.Event(), cc.create("news", DistributedTopic[int])
    news.on_message(lambda _: heard.set())
    news.publish(1)
    assert heard.wait(PATIENCE_SECONDS)


def watch(cc: blocking.Copycat) -> None:
    users = cc.create("users", DistributedMap[str, int])
    with users.watch() as changes:
        users.put("ann", 1)
        assert next(iter(changes))


NEEDS: dict[str, Callable[[blocking.Copycat], object]] = {
    "a lock": lambda cc: cc.create("lock", DistributedLock).lock(),
    "a membership": lambda cc: cc.create("group", DistributedGroup).join("me"),
    "an ephemeral entry": lambda cc: cc.create("map", DistributedMap).put(1, 1, mode=PersistenceMode.EPHEMERAL),
    "a listener": listen,
    "a watch": watch,
    "a started call": lambda cc: cc.create("map", DistributedMap).start.put(1, 1).get(),
    "a large value": lambda cc: cc.create("map", DistributedMap).put(1, bytes(200_000)),
    "a status": lambda cc: cc.status(),
}


@pytest.mark.parametrize("need", NEEDS)
@pytest.mark.parametrize("place", WAYS, indirect=True)
def test_what_needs_a_loop_starts_it_in_the_same_session(place: Place, need: str) -> None:
    cc, states = place.visit(), list[object]()
    counter, first = cc.create("counter", DistributedCounter), session_of(cc)
    cc._awaited._client._listeners.add(states.append)
    assert (counter.add(), has_loop(cc)) == (1, False)

    NEEDS[need](cc)
    assert (has_loop(cc), counter.add(), sessions(place)) == (True, 2, {first})
    assert set(states) == {"CONNECTED"}
    cc.close()
    assert not sessions(place)


def test_a_program_that_stays_gets_its_loop_before_its_session_needs_it(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    cc = place.visit(session_timeout=0.6 * PATIENCE_SECONDS)
    assert cc._bridge.visit.ends_at - cc._bridge.visit.began == pytest.approx(0.1 * PATIENCE_SECONDS)
    monkeypatch.setattr(visit, "VISIT_SECONDS", 0.01)
    cc = place.visit()
    counter, total = cc.create("counter", DistributedCounter), 0
    while not has_loop(cc):
        assert counter.add() == (total := total + 1)
    assert counter.add() == total + 1


@pytest.mark.parametrize("place", WAYS, indirect=True)
def test_threads_that_call_at_once_are_each_counted_once_and_in_their_order(place: Place) -> None:
    for _ in range(5):
        cc = place.visit()
        counter = cc.create(f"counter {session_of(cc)}", DistributedCounter)

        def add(_thread: int, counter: DistributedCounter = counter) -> list[int]:
            started = [counter.start.add() for _ in range(5)] if _thread % 2 else []
            later = [counter.add() for _ in range(10 - len(started))]
            return [each.get() for each in started] + later

        with ThreadPoolExecutor(4) as threads:
            found = list(threads.map(add, range(4)))
        assert all(numbers == sorted(numbers) for numbers in found)
        assert sorted(each for numbers in found for each in numbers) == list(range(1, 41))


def test_the_files_of_tls_are_read_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    address, certificates = f"127.0.0.1:{free_ports(1)[0]}", Certificates(tmp_path)
    with (
        blocking.open(id="a", members=f"a={address}", tls=certificates.member("a")),
        blocking.open(f"copycat://{address}", tls=(file := certificates.user("ann"))) as cc,
    ):
        file.unlink()
        assert cc.create("lock", DistributedLock).try_lock()


# -- trouble -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("place", WAYS, indirect=True)
def test_a_call_to_a_server_that_stands_still_gives_up_and_takes_its_course(place: Place) -> None:
    reading, writing = (place.visit().create("counter", DistributedCounter) for _ in range(2))
    with place.stopped():
        with pytest.raises(QueryTimeoutError, match="get on 'counter': no answer in time"):
            reading.get(timeout=0.01)
        with pytest.raises(CommandTimeoutError, match="was sent, but no answer came") as caught:
            writing.add(timeout=0.01)

    assert (caught.value.operation.get(), reading.add()) == (1, 2)


def test_what_is_called_after_the_server_has_gone_is_certainly_not_applied(place: Place) -> None:
    cc = place.visit()
    counter = cc.create("counter", DistributedCounter)
    place.server.close()

    with pytest.raises(RetryableError, match="not sent"):
        counter.add(timeout=0.05)


def test_a_refusal_is_as_certain_as_on_the_loop(place: Place) -> None:
    place.server.create("full", DistributedMap).put(0, 0)
    place.server.access.set_quota(path="full", entries=1)
    full = place.visit().create("full", DistributedMap)

    with pytest.raises(OverloadedError, match="certainly not applied"):
        full.put(1, 1)
    assert full.remove(0) == 0


@pytest.mark.parametrize("place", ["directory"], indirect=True)
@pytest.mark.parametrize("moment", ["before a call", "during a command", "during a query"])
def test_a_visit_survives_the_holder_of_its_directory(
    place: Place, moment: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cc = place.visit()
    counter, first = cc.create("counter", DistributedCounter), session_of(cc)
    if moment == "before a call":
        place.server.close()
        assert counter.add() == 1
    else:
        with while_waiting(monkeypatch, place.server.close):
            assert (counter.add() if "command" in moment else counter.get() + 1) == 1

    counter.get()  # the holder may have answered before it left
    assert (cc._awaited.holds, session_of(cc)) == (True, first)


def test_a_registration_that_is_answered_late_makes_no_second_session(
    place: Place, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = OwnLine.write

    def write_and_give_up(line: OwnLine, frame: bytes) -> None:
        write(line, frame)
        while not sessions(place):
            time.sleep(0.001)
        raise TimeoutError

    monkeypatch.setattr(OwnLine, "write", write_and_give_up)
    cc = place.visit()

    assert (has_loop(cc), sessions(place)) == (True, {session_of(cc)})


@pytest.mark.parametrize("listener", ["none", "silent", "a user's certificate", "another CA"])
def test_the_loop_says_why_no_visit_begins(listener: str, tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    certificates, heard = Certificates(tmp_path), list[bytes]()
    with socket.create_server(("127.0.0.1", 0)) as server:
        address, is_tls = f"127.0.0.1:{server.getsockname()[1]}", listener not in ("none", "silent")

        def serve(context: Any) -> None:
            with suppress(OSError):
                while True:
                    with server.accept()[0] as plain, suppress(OSError), context.wrap_socket(plain, True) as secure:
                        heard.append(secure.recv(100))

        if listener == "none":
            server.close()
        elif is_tls:
            shown = certificates.user("bob") if "user" in listener else Certificates(tmp_path / "other").member("a")
            threading.Thread(target=serve, args=[read(shown).listening], daemon=True).start()
        options: Any = {"tls": certificates.user("ann")} if is_tls else {"timeout": 0.2}
        with pytest.raises(AuthenticationError if is_tls else ConnectError):
            blocking.open(f"copycat://{address}", **options)
        with suppress(OSError):
            server.shutdown(socket.SHUT_RDWR)

    assert not any(heard)


def test_while_no_loop_can_start_only_calls_that_need_one_fail(place: Place, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> None:
        raise OSError(24, "Too many open files")

    cc, other = place.visit(), place.visit()
    counter, lock = cc.create("counter", DistributedCounter), cc.create("lock", DistributedLock)
    slow = other.create("counter", DistributedCounter)
    with monkeypatch.context() as patch:
        patch.setattr(loop_thread, "new_event_loop", refuse)
        with pytest.raises(ConnectError, match=r"needs an event loop, and none can be started now.*Too many"):
            lock.try_lock()
        assert counter.get() == 0
        with place.stopped(), pytest.raises(IndeterminateError, match="sent, but unanswered"):
            slow.add(timeout=0.01)
        other.close()

    assert not place.server.create("lock", DistributedLock).is_locked()
    assert lock.try_lock()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_child_is_refused_and_has_nothing_of_the_connection(place: Place) -> None:
    cc = place.visit()
    counter = cc.create("counter", DistributedCounter)

    assert is_refused_in_a_child(cc, counter, cc._bridge.visit.line._socket.fileno())
    assert (counter.add(), has_loop(cc)) == (1, False)


@pytest.mark.parametrize("place", WAYS, indirect=True)
@pytest.mark.parametrize("with_loop", [False, True])
def test_closing_leaves_no_file_open(place: Place, with_loop: bool) -> None:
    cc = place.visit()
    line = cc._bridge.visit.line
    if with_loop:
        cc.status()
    cc.close()

    assert not line.close.alive


@pytest.mark.parametrize("handler", ["Ctrl-C", "a call", "close"])
def test_a_signal_at_any_line_of_a_call_costs_neither_a_command_nor_the_end_of_the_session(
    place: Place, handler: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(engine, "CLOSE_SECONDS", PATIENCE_SECONDS)
    theirs, total = place.server.create("counter", DistributedCounter), 0
    for line in count():
        cc, results = place.visit(), list[int]()
        counter = cc.create("counter", DistributedCounter)

        def add(counter: DistributedCounter = counter, results: list[int] = results) -> None:
            with suppress(ClosedError):  # which says that it was not applied
                results.append(counter.add())

        is_interrupted = interrupted_at(line, add, *{"Ctrl-C": [], "a call": [add], "close": [cc.close]}[handler])
        cc.close()
        before, total = total, theirs.get()
        assert total - before in ((0, 1) if handler == "Ctrl-C" else (len(results),))
        assert not sessions(place)
        if not is_interrupted:
            break

    gc.collect()
    assert not [each.getMessage() for each in caplog.records if each.levelname == "ERROR"]

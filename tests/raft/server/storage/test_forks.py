"""Tests that a forked child yields what the member itself would, and that its failure costs only time."""

import asyncio
import os
import signal
import subprocess
import sys
import threading
import time
from itertools import islice, repeat
from pathlib import Path

import pytest

import copycat
from copycat.cli import server as cli_server
from copycat.cli.main import main
from copycat.errors import ConfigurationError, SnapshotError
from copycat.raft.protocol.entries import ItemKind
from copycat.raft.server import machines, memory
from copycat.raft.server.checks.state_hasher import StateHasher
from copycat.raft.server.storage import forks
from copycat.resource import EventStream, StateMachine, command
from copycat.util.system import child
from tests.raft.server.storage.shops import Order, Shop, ordinary_chunks, replica, stored_chunks
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="members fork only on Linux")]

encode_frames = forks._encode_frames


@pytest.fixture(autouse=True)
def children(monkeypatch):
    """The ids of the children. None may remain after the test, not even as a zombie."""
    started = []

    def start(produce):
        process_id, connection = child.start_child(produce)
        started.append(process_id)
        return process_id, connection

    monkeypatch.setenv("COPYCAT_FORK", "1")
    monkeypatch.setattr(forks, "find_fork_obstacle", lambda: None)  # other tests leave C threads behind
    monkeypatch.setattr(forks, "start_child", start)
    yield started
    assert not [each for each in started if Path(f"/proc/{each}").exists()]


def signal_child(monkeypatch, number, frames=0):
    """Make each child send itself a signal after so many frames."""

    def interrupted(*arguments):
        left = encode_frames(*arguments)
        yield from islice(left, frames)
        os.kill(os.getpid(), number)
        yield from left

    monkeypatch.setattr(forks, "_encode_frames", interrupted)


async def wait_for_stopped_child(children):
    await wait_until(lambda: children and "(stopped)" in Path(f"/proc/{children[-1]}/status").read_text())


async def test_commands_continue_and_the_bytes_are_the_same(tmp_path, monkeypatch, children):
    signal_child(monkeypatch, signal.SIGSTOP)
    async with replica(tmp_path) as cc:
        shop = await cc.create("shop", Shop)
        await shop.turn()
        expected = ordinary_chunks(cc)
        taken = asyncio.ensure_future(cc.take_snapshot())
        await wait_for_stopped_child(children)
        await shop.turn()
        held = [os.readlink(each) for each in os.scandir(f"/proc/{children[0]}/fd")]
        assert len([each for each in held if each != os.devnull]) == 1
        os.kill(children[0], signal.SIGCONT)
        await taken
        assert stored_chunks(cc) == expected


async def test_child_that_is_killed_after_any_frame_costs_only_time(tmp_path, monkeypatch, children, caplog):
    monkeypatch.setattr(forks, "SCANS_WITHOUT_FORK", 1)
    async with replica(tmp_path) as cc:
        shop = await cc.create("shop", Shop)
        while caplog.text.count("a snapshot starts again") == (frames := len(children)):
            signal_child(monkeypatch, signal.SIGKILL, frames)
            await shop.turn()
            await cc.take_snapshot()
            assert stored_chunks(cc) == ordinary_chunks(cc)
        assert len(children) > 5


def refuse():
    raise BlockingIOError


FAILURES = {
    "refused": (os, "fork", refuse),
    "deadlocked": (forks, "_encode_frames", lambda *_: threading.Event().wait()),
    "deadlocked in a fork hook": (child, "_disable_descriptors", lambda kept: threading.Event().wait()),
    "loops forever": (forks, "_encode_frames", lambda *_: any(repeat(False))),
    "exits": (forks, "_encode_frames", lambda *_: sys.exit(3)),
    "cut within a chunk": (forks, "_encode_frames", lambda *given: [b"".join(encode_frames(*given))[:-20]]),
}


@pytest.mark.parametrize("failure", FAILURES)
async def test_member_takes_the_snapshot_itself_after_a_failure(tmp_path, monkeypatch, failure):
    monkeypatch.setattr(child, "IDLE_SECONDS_MAX", 0.1)
    monkeypatch.setattr(child, "SILENCE_SECONDS_MAX", 0.5)
    monkeypatch.setattr(*FAILURES[failure])
    async with replica(tmp_path) as cc:
        await cc.create("shop", Shop)
        await cc.take_snapshot()
        assert stored_chunks(cc) == ordinary_chunks(cc)
        assert cc.server.driver.snapshots.problem is None


@pytest.mark.parametrize(("number", "handler"), [("SIGCHLD", signal.SIG_IGN), ("SIGTERM", lambda *_: sys.exit())])
async def test_signal_handlers_of_the_application_do_not_matter(
    tmp_path, monkeypatch, children, caplog, number, handler
):
    signal_child(monkeypatch, signal.SIGTERM)
    before = signal.signal(signal.Signals[number], handler)
    try:
        async with replica(tmp_path) as cc:
            await cc.create("shop", Shop)
            await cc.take_snapshot()
    finally:
        signal.signal(signal.Signals[number], before)
    assert children
    assert "failed" not in caplog.text


async def test_close_kills_the_child(tmp_path, monkeypatch, children):
    signal_child(monkeypatch, signal.SIGSTOP)
    async with replica(tmp_path) as cc:
        await (await cc.create("shop", Shop)).turn()
        cc.server.driver.snapshots.taker.request_snapshot()
        cc.server.driver.wake()
        await wait_for_stopped_child(children)
        await cc._session.close()
        await cc.server.close(0)
    async with replica(tmp_path) as cc:
        assert await (await cc.create("shop", Shop)).turns() == [1]


async def test_loss_that_the_child_finds_is_reported(tmp_path, children):
    async with replica(tmp_path) as cc:
        await cc.create("shop", Shop)
        (host,) = cc.server.driver.executor.machines.hosts_under_path("shop")
        host.machine.orders[1400].cache = threading.Lock()
        await cc.take_snapshot()
        assert children
        assert "cache is lost" in host.user_state.problems[0]


async def test_loss_of_data_that_the_child_finds_fails_the_snapshot(tmp_path, children):
    async with replica(tmp_path) as cc:
        await cc.create("shop", Shop)
        (host,) = cc.server.driver.executor.machines.hosts_under_path("shop")
        host.machine.orders[1400].cache = object()  # unlike a lock, it may hold data
        with pytest.raises(SnapshotError, match="cache is lost"):
            await cc.take_snapshot()
        assert children


class OwnSnapshot(Shop, name="test.own snapshot"):
    def snapshot(self):
        return super().snapshot()


class Shelves(StateMachine, name="test.shelves"):
    """Its size does not show in its number of entries."""

    stocked = EventStream[int]()

    def __init__(self) -> None:
        self.shelves = {"first": [Order("sample")]}

    @command
    def stock(self, count: int) -> None:
        self.shelves["first"] += [Order(str(number)) for number in range(count)]
        self.stocked.publish(count)


class PickledShelves(Shelves, name="test.pickled shelves", pickle=True):
    pass


@pytest.mark.parametrize("kind", [Shelves, PickledShelves])
async def test_only_a_large_state_is_worth_a_fork(tmp_path, children, caplog, kind):
    async with replica(tmp_path, kind) as cc:
        shelves = await cc.create("shelves", kind)
        for count in (100, 4000):
            assert not children
            await shelves.stock(count)
            await cc.take_snapshot()
        assert children
        assert "failed" not in caplog.text


@pytest.mark.long
async def test_child_may_compute_for_longer_than_it_may_be_idle(tmp_path, monkeypatch, children, caplog):
    def compute_first(*arguments):
        end = time.monotonic() + 1.1
        while time.monotonic() < end:
            pass
        return encode_frames(*arguments)

    monkeypatch.setattr(child, "IDLE_SECONDS_MAX", 0.5)
    monkeypatch.setattr(forks, "_encode_frames", compute_first)
    async with replica(tmp_path) as cc:
        await cc.create("shop", Shop)
        await cc.take_snapshot()
    assert children
    assert "failed" not in caplog.text


async def test_warning_has_the_error_of_the_child(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(forks, "encode_chunks", lambda _: os.write(1, b"progress"))
    async with replica(tmp_path) as cc:
        await cc.create("shop", Shop)
        await cc.take_snapshot()
    assert "pause commands: OSError: [Errno 9]" in caplog.text


@pytest.mark.parametrize("shared", [False, True])
@pytest.mark.parametrize(
    ("keyword", "variable", "expected"),
    [(None, "", False), (None, "yes", True), (None, "perhaps", False), (True, "0", True), (False, "1", False)],
)
async def test_keyword_of_open_overrides_the_variable(
    tmp_path, monkeypatch, children, caplog, shared, keyword, variable, expected
):
    monkeypatch.setenv("COPYCAT_FORK", variable)
    async with copycat.open(tmp_path, shared=shared, resources=[Shop], fork=keyword) as cc:
        await cc.create("shop", Shop)
        server = getattr(cc, "server")  # noqa: B009  # the base class lacks it
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(server.take_snapshot(), server.loop))
    assert bool(children) == expected
    assert ("COPYCAT_FORK is ignored: 'perhaps'" in caplog.text) == (variable == "perhaps")


@pytest.mark.parametrize(
    ("target", "value", "message"),
    [
        ("copycat://127.0.0.1:1", True, "fork= applies only to a replica"),
        ("data/", "no", "fork= must be True or False"),
    ],
)
def test_misplaced_keyword_is_refused(target, value, message):
    with pytest.raises(ConfigurationError, match=message):
        copycat.open(target, fork=value)


@pytest.mark.parametrize(
    ("flags", "variable", "line", "expected"),
    [
        ([], None, "", True),
        ([], None, "fork = false", False),
        ([], "0", "fork = true", False),
        (["--fork"], "0", "", True),
        (["--no-fork"], "1", "", False),
    ],
)
def test_server_forks_unless_a_setting_forbids_it(tmp_path, monkeypatch, flags, variable, line, expected):
    created = []
    monkeypatch.delenv("COPYCAT_FORK")
    if variable is not None:
        monkeypatch.setenv("COPYCAT_FORK", variable)
    monkeypatch.setattr(cli_server, "log_to_stderr", lambda *_: None)
    monkeypatch.setattr(cli_server, "_serve", lambda options, _: created.append(cli_server.create_server(options)))
    (file := tmp_path / "copycat.toml").write_text(f"[server]\n{line}")
    main(["server", "--id", "a", "--members", "a=127.0.0.1:1", "--memory", "--config", str(file), *flags])
    assert [each._options._allows_fork() for each in created] == [expected]


async def test_own_snapshot_method_runs_in_the_member(tmp_path, children):
    async with replica(tmp_path, OwnSnapshot) as cc:
        await cc.create("shop", OwnSnapshot)
        await cc.take_snapshot()
    assert not children


@pytest.mark.parametrize(
    ("kind", "options", "patch", "expected"),
    [
        (Shop, {"fork": False}, None, "With fork=True or COPYCAT_FORK=1"),
        (OwnSnapshot, {}, None, "could not fork: the class has its own snapshot"),
        (Shop, {}, (forks, "has_room_for_copies", lambda *_: False), "could not fork: 3 further copies"),
        (Shop, {}, (forks, "find_fork_obstacle", lambda: "it needs Linux"), "could not fork: it needs Linux"),
        (Shop, {}, FAILURES["refused"], "could not fork: the attempt raised BlockingIOError"),
        (Shop, {}, FAILURES["exits"], "could not fork: a recent child process has failed"),
    ],
)
@pytest.mark.stalls
async def test_warning_of_a_long_pause_says_why_no_child_did_the_work(
    tmp_path, monkeypatch, caplog, kind, options, patch, expected
):
    monkeypatch.setattr(machines, "SLOW_SCAN_MS", 0)
    if patch is not None:
        monkeypatch.setattr(*patch)
    async with replica(tmp_path, OwnSnapshot, **options) as cc:
        await cc.create("shop", kind)
        await cc.access.set_quota(path="shop", size_bytes=1 << 30)
        await cc.access.quotas()
    assert any(expected in each for each in caplog.messages if each.startswith("no command was applied"))


async def test_pickling_counts_towards_the_pause_of_its_resource(tmp_path, monkeypatch):
    monkeypatch.setattr("copycat.raft.machine.host.ENTRIES_COPIED_PER_STEP", 0)
    parts = []
    monkeypatch.setattr(machines.ScanPause, "record_step", lambda _, part, seconds: parts.append(part))
    async with replica(tmp_path, PickledShelves, fork=False) as cc:
        await cc.create("shelves", PickledShelves)
        await cc.take_snapshot()
        assert "resource 'shelves'" in str(parts)


async def test_child_that_pickles_needs_more_room(tmp_path, monkeypatch, children):
    monkeypatch.setattr(forks, "has_room_for_copies", lambda copies, _: copies <= 5)
    async with replica(tmp_path, PickledShelves) as cc:
        await cc.create("shop", Shop)
        await cc.take_snapshot()
        assert children
        await cc.create("shelves", PickledShelves)
        count = len(children)
        await cc.take_snapshot()
        assert len(children) == count


async def test_fork_is_a_part_of_the_pause_on_its_own(tmp_path, monkeypatch):
    parts = []
    monkeypatch.setattr(machines.ScanPause, "record_step", lambda _, part, seconds: parts.append(part))
    async with replica(tmp_path) as cc:
        await cc.create("shop", Shop)
        await cc.take_snapshot()
    assert "the fork" in parts


@pytest.mark.stalls
async def test_warning_of_a_slow_fork_does_not_advise_splitting(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(machines, "SLOW_SCAN_MS", 0)
    monkeypatch.setattr(machines.ScanPause, "slowest_part", "the fork")
    async with replica(tmp_path) as cc:
        await cc.create("shop", Shop)
        await cc.take_snapshot()
    assert "the fork took longest. A fork takes longer" in caplog.text


def test_server_installs_its_fork_hooks_before_it_imports_users_modules(tmp_path):
    (tmp_path / "early.py").write_text(
        "import os\n"
        "from copycat.util.open_files import install_fork_hooks\n"
        "os._exit(40 + install_fork_hooks.cache_info().currsize)\n"
    )
    flags = ["--id", "a", "--members", "a=127.0.0.1:1", "--data", "a", "--resources", "early:Shop"]
    ended = subprocess.run([sys.executable, "-m", "copycat", "server", *flags], cwd=tmp_path, check=False)
    assert ended.returncode == 41


def test_only_unknown_threads_of_c_libraries_prevent_a_fork():
    program = """if True:
        import ctypes, signal, threading
        from copycat.util.system.child import find_fork_obstacle
        threading.Thread(target=signal.pause, daemon=True).start()
        assert find_fork_obstacle() is None
        libc, thread = ctypes.CDLL(None), ctypes.c_void_p()
        libc.pthread_create(ctypes.byref(thread), None, libc.pause, None)
        assert "C library" in find_fork_obstacle()
        libc.pthread_setname_np(thread, b"libuv-worker")
        assert find_fork_obstacle() is None
    """
    subprocess.run([sys.executable, "-c", program], check=True)


@pytest.mark.parametrize(("anon", "limit", "has_room"), [(800, 0, True), (900, 0, False), (100, 240, False)])
def test_copy_must_fit_into_every_memory_limit(tmp_path, monkeypatch, anon, limit, has_room):
    monkeypatch.setattr(memory.system, "private_memory_bytes", lambda: 100)
    for name, text in {
        "proc/meminfo": "MemAvailable: 5 kB",
        "proc/self/cgroup": "0::/pod/app",
        "sys/fs/cgroup/pod/memory.max": "1000",
        "sys/fs/cgroup/pod/memory.stat": f"anon {anon}\nfile 100",
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory.has_room_for_copies(1.5, limit, tmp_path) == has_room


@pytest.mark.parametrize("is_killed", [False, True])
async def test_state_check_has_the_same_hashes(tmp_path, monkeypatch, children, is_killed):
    signal_child(monkeypatch, signal.SIGKILL if is_killed else 0)
    async with replica(tmp_path) as cc:
        await cc.create("shop", Shop)
        driver = cc.server.driver
        checks = driver.requests.state_checks
        for _ in range(1 + is_killed):
            assert not checks._own_reports
            previous = checks._last_check_index
            driver.requests.admission.add(ItemKind.CHECK)
            driver.wake()
            await wait_until(lambda: checks._last_check_index > previous)  # noqa: B023  # it is awaited at once
            await wait_until(lambda: not checks._is_capturing and checks._hasher is None)
            assert not driver.executor.context.running_snapshots
        hasher = StateHasher(driver.executor, previous_index=previous)
        for chunk in hasher.pieces():
            hasher.add(chunk)
        assert [*checks._own_reports.values()] == [hasher.report()]
        assert len(children) == 1


@pytest.mark.parametrize("is_killed", [False, True])
async def test_quota_count_has_the_same_result(tmp_path, monkeypatch, children, is_killed):
    signal_child(monkeypatch, signal.SIGKILL if is_killed else 0)
    used = []
    for setting in "01":
        monkeypatch.setenv("COPYCAT_FORK", setting)
        async with replica(tmp_path / setting) as cc:
            await (await cc.create("shop", Shop)).turn()
            await cc.access.set_quota(path="shop", size_bytes=1 << 30)
            used += [each.used.size_bytes for each in await cc.access.quotas()]
    assert children
    assert used[0] == used[1] > 750_000

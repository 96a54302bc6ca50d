"""Tests of `copycat lock`, which runs a program while holding a distributed lock."""

import asyncio
import os
import random
import shutil
import signal
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from subprocess import Popen

import pytest

from copycat import open as open_copycat
from copycat.coordination import DistributedLeaderElection, DistributedLock, DistributedLocks, DistributedReadWriteLock
from copycat.handle import Copycat
from copycat.io.storage.storage import find_lock_holder
from copycat.testing.processes import free_ports
from copycat.util.address import Address
from copycat_trials.chaos.proxy import Link
from tests.support.command_line import COPYCAT, copycat, finish, first_line, start, without_load_warnings
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.posix, pytest.mark.process]


@pytest.fixture
async def cc(tmp_path: Path) -> AsyncIterator[Copycat]:
    """What programs see."""
    async with open_copycat(tmp_path, shared=True) as opened:
        yield opened


async def run(directory: Path, *arguments: str) -> tuple[int, str, str]:
    """Run `copycat lock` to its end: its exit status, and what it wrote to stdout and stderr."""
    done = await asyncio.to_thread(copycat, "lock", "--members", str(directory), *arguments)
    return done.returncode, done.stdout, without_load_warnings(done.stderr)


async def ended(process: "Popen[str]") -> tuple[int, str]:
    """Wait for a process: its exit status, and what it wrote to stderr."""
    _, error = await asyncio.to_thread(process.communicate)
    return process.returncode, without_load_warnings(error)


@pytest.mark.long
async def test_program_runs_under_the_lock_and_receives_the_fencing_token(cc: Copycat, tmp_path: Path) -> None:
    lock = await cc.create("invoices", DistributedLock)
    program = (
        "invoices",
        "--timeout",
        "0",
        "--",
        "sh",
        "-c",
        "echo $COPYCAT_TOKEN $COPYCAT_GUARD $*; exit 3",
        "--",
        "--all",
        "--",
    )
    async with lock.hold() as held:
        status, out, error = await run(tmp_path, *program)
        assert (status, out) == (124, "")
        assert "it is held by another" in error
    status, out, error = await run(tmp_path, *program)
    token, guard, *arguments = out.split()

    assert (status, error, arguments) == (3, "", ["--all", "--"])
    assert int(token) > held.token
    assert guard == f"invoices:{token}"
    assert not await lock.is_locked()


@pytest.mark.long
@pytest.mark.parametrize("is_held_first", [False, True])
async def test_lock_command_serves_the_shared_directory_when_no_other_process_does(
    tmp_path: Path, is_held_first: bool
) -> None:
    """A cron job may run while the web workers are down, or may outlive them."""
    data, go_on = tmp_path / "data", tmp_path / "go-on"
    data.mkdir()
    worker = open_copycat(data, shared=True)
    if is_held_first:
        await worker.open()
    script = f"echo begun; until [ -e {go_on} ]; do sleep 0.02; done"
    process = start("lock", "invoices", "--members", str(data), "--", "sh", "-c", script)
    try:
        assert await asyncio.to_thread(first_line, process) == "begun\n"
        await worker.close()
        while f"pid {process.pid} " not in (find_lock_holder(f"{data}/lock") or ""):  # noqa: ASYNC110  # of others
            await asyncio.sleep(0.02)
        async with open_copycat(data, shared=True) as cc:
            assert await (await cc.get("invoices", DistributedLock)).is_locked()
        go_on.touch()
        assert await ended(process) == (0, "")
    finally:
        finish(process)


@pytest.mark.long
async def test_program_is_terminated_when_the_lock_is_lost(cc: Copycat, tmp_path: Path) -> None:
    process = start("lock", "invoices", "--members", str(tmp_path), "--", "sh", "-c", "echo begun; sleep 100")
    try:
        assert await asyncio.to_thread(first_line, process) == "begun\n"
        await cc.delete("invoices")
        status, error = await ended(process)
    finally:
        finish(process)

    assert status == 125
    assert "ending sh" in error
    assert "Another process may hold it now" in error


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.slow
@pytest.mark.parametrize("fault", ["cut off", "killed"])
async def test_program_is_terminated_before_another_host_acquires_the_lock(tmp_path: Path, fault: str) -> None:
    """The program ignores SIGTERM, and has a child process that must end too."""
    port, far = free_ports(2)
    link = Link("far", far, Address("127.0.0.1", port), random=random.Random(0))
    noted, members = tmp_path / "noted", f"a=127.0.0.1:{far}"
    server = start(
        "server", "--id", "a", "--members", members, "--listen", f"127.0.0.1:{port}", "--data", str(tmp_path / "data")
    )
    times = ("--session-timeout", "4", "--kill-after", "1")

    def hold(name: str, where: int, *options: str) -> "Popen[str]":
        script = f"work() {{ trap '' TERM; while :; do echo {name} >> {noted}; sleep 0.02; done; }}; work & work"
        near = ("lock", "invoices", "--members", f"127.0.0.1:{where}", *options)
        return start(*near, "--", "sh", "-c", script)

    processes = [server]
    await link.start()
    try:
        assert await asyncio.to_thread(first_line, server)
        processes.append(hold("first", far, *times))
        await written(noted, "first")
        processes.append(hold("second", port))
        if fault == "killed":
            processes[1].kill()
        else:
            link.hold()
        await written(noted, "second")
        await written(noted, "second", 50)
    finally:
        for process in reversed(processes):
            finish(process)
        await link.close()

    names = noted.read_text().split()
    assert "first" not in names[names.index("second") :]


@pytest.mark.long
@pytest.mark.slow
async def test_run_without_waiting_gets_the_lock_of_a_killed_run_on_a_directory(tmp_path: Path) -> None:
    times = ("--session-timeout", "3", "--kill-after", "1")
    process = start("lock", "invoices", "--members", str(tmp_path), *times, "--", "sh", "-c", "echo begun; sleep 100")
    try:
        assert await asyncio.to_thread(first_line, process) == "begun\n"
    finally:
        finish(process)

    assert await run(tmp_path, "invoices", "--timeout", "0", "--", "echo", "next") == (0, "next\n", "")


@pytest.mark.long
@pytest.mark.slow
async def test_timeout_holds_if_a_program_keeps_the_directory_open(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setenv("COPYCAT_KEEPER", "0")
    async with open_copycat(tmp_path, shared=True):
        process = start("lock", "invoices", "--members", str(tmp_path), "--", "sh", "-c", "echo begun; sleep 100")
        try:
            assert await asyncio.to_thread(first_line, process) == "begun\n"
        finally:
            finish(process)
        await asyncio.sleep(3)

        times = ("--timeout", "0", "--session-timeout", "3", "--kill-after", "1")
        assert (await run(tmp_path, "invoices", *times, "--", "true"))[0] == 124


@pytest.mark.long
async def test_refusal_for_lack_of_space_does_not_look_like_a_held_lock(tmp_path: Path) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    async with open_copycat(tmp_path, id="a", members=f"a={address}") as cc:
        await cc.create("invoices", DistributedLock)
    reserve = ("--free-space-min", str(shutil.disk_usage(tmp_path).free * 3 // 2 >> 20))
    server = start("server", "--id", "a", "--members", f"a={address}", "--data", str(tmp_path), *reserve)
    try:
        assert await asyncio.to_thread(first_line, server)
        done = await asyncio.to_thread(
            copycat, "lock", "invoices", "--members", address, "--timeout", "2", "--", "true"
        )
    finally:
        finish(server)

    assert done.returncode == 125
    assert "disk" in done.stderr


async def written(path: Path, word: str, count: int = 1) -> None:
    """Wait until so many lines have the word."""
    await wait_until(lambda: path.exists() and path.read_text().count(word) >= count, interval=0.02)


@pytest.mark.long
async def test_sigterm_removes_a_waiting_lock_command_from_the_wait_queue(cc: Copycat, tmp_path: Path) -> None:
    lock = await cc.create("invoices", DistributedLock)
    async with lock.hold():
        alone = (await cc.status())["sessions"]
        process = start("lock", "invoices", "--members", str(tmp_path), "--", "true")
        try:
            while (await cc.status())["sessions"] == alone:  # noqa: ASYNC110  # of another process
                await asyncio.sleep(0.02)
            process.send_signal(signal.SIGTERM)
            assert await ended(process) == (-signal.SIGTERM, "")
        finally:
            finish(process)
    async with lock.hold(timeout=0):
        pass


@pytest.mark.long
async def test_lock_command_supports_elections_read_write_locks_and_semaphores(cc: Copycat, tmp_path: Path) -> None:
    election = await cc.create("scheduler", DistributedLeaderElection)
    rules = await cc.create("rules", DistributedReadWriteLock)

    async with election.lead(), rules.read():
        for name in ("scheduler", "rules"):
            assert (await run(tmp_path, name, "--timeout", "0", "--", "true"))[0] == 124
    for name in ("scheduler", "rules"):
        assert await run(tmp_path, name, "--", "true") == (0, "", "")
    assert await run(tmp_path, "gpus", "--limit", "2", "--", "true") == (0, "", "")
    status, _, error = await run(tmp_path, "gpus", "--", "true")
    assert status == 125
    assert "--limit N" in error
    await cc.create("orders", DistributedLocks)
    assert "would not exclude" in (await run(tmp_path, "orders", "--", "true"))[2]


@pytest.mark.long
async def test_unrunnable_program_gives_the_shell_exit_status_126_or_127(cc: Copycat, tmp_path: Path) -> None:
    assert (await run(tmp_path, "invoices", "--", "no-such-program"))[0] == 127
    assert (await run(tmp_path, "invoices", "--", str(tmp_path)))[0] == 126
    (script := tmp_path / "script").write_text("echo hello\n")
    script.chmod(0o755)
    status, output, error = await run(tmp_path, "invoices", "--", str(script))
    assert output == "hello\n" or (status == 126 and "#!/bin/sh" in error)  # macOS starts a shell by itself
    assert (await run(tmp_path, "invoices"))[0] == 2


@pytest.mark.long
@pytest.mark.parametrize("name", ["SEGV", "KILL"])
async def test_command_releases_the_lock_and_dies_like_its_program(cc: Copycat, tmp_path: Path, name: str) -> None:
    lock = await cc.create("job", DistributedLock)
    script = f"ulimit -c 0; kill -{name} $$"
    assert await run(tmp_path, "job", "--", "sh", "-c", script) == (-signal.Signals[f"SIG{name}"], "", "")
    assert not await lock.is_locked()


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets the watchdog name processes")
async def test_leftovers_are_named_and_do_not_pass_for_a_running_job(cc: Copycat, tmp_path: Path) -> None:
    script = "sleep 3600 >/dev/null 2>&1 & echo $!; exit 3"
    first = start("lock", "job", "--members", str(tmp_path), "--", "sh", "-c", script)
    try:
        pid = int(await asyncio.to_thread(first_line, first))
        while f"sleep[{pid}]" not in (await asyncio.to_thread(copycat, "locks", str(tmp_path))).stdout:
            assert first.poll() is None
        status, _, error = await run(tmp_path, "job", "--timeout", "0", "--", "true")
        assert (status, f"sleep[{pid}]" in error) == (125, True)
        os.kill(pid, signal.SIGKILL)
        assert (await ended(first))[0] == 3
    finally:
        finish(first)
    await cc.create("kitchen/leftovers", DistributedLock)
    listing = (await asyncio.to_thread(copycat, "locks", str(tmp_path))).stdout
    assert ("job/leftovers" in listing, "kitchen/leftovers" in listing) == (False, True)
    async with (await cc.create("job", DistributedLock)).hold():
        assert (await run(tmp_path, "job", "--timeout", "0", "--", "true"))[0] == 124


COUNT_SIGTERMS = """
import signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("begun", flush=True)
signal.sigwait([signal.SIGTERM])
print("twice" if signal.sigtimedwait([signal.SIGTERM], 1.5) else "once")
"""


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets the watchdog adopt descendants")
async def test_job_of_an_inner_lock_gets_one_sigterm(cc: Copycat, tmp_path: Path) -> None:
    inner = [*COPYCAT, "lock", "inner", "--members", str(tmp_path), "--", sys.executable, "-c", COUNT_SIGTERMS]
    outer = start("lock", "outer", "--members", str(tmp_path), "--", "sh", "-c", '"$@"; true', "sh", *inner)
    try:
        assert await asyncio.to_thread(first_line, outer) == "begun\n"
        outer.send_signal(signal.SIGTERM)
        assert await asyncio.to_thread(first_line, outer) == "once\n"
        assert (await ended(outer))[0] == -signal.SIGTERM
    finally:
        finish(outer)

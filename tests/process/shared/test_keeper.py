"""Tests of a real keeper process, which serves a shared directory for other processes.

Sessions last an hour, so no test can pass because a session timed out.
"""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

import copycat
from copycat.collections import DistributedMap
from copycat.coordination import DistributedLock
from copycat.shared.copycat import SharedCopycat
from copycat.shared.keeping import KeeperSpawner
from tests.process.shared.support import end_of, keeper_of, shared, sharer
from tests.support.forked import ROOT
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.slow]


@asynccontextmanager
async def kept(directory: Path) -> AsyncIterator[tuple[SharedCopycat, int]]:
    """A directory that this process uses and a keeper holds."""
    async with shared(directory) as cc:
        await KeeperSpawner(str(directory)).start()
        keeper = await keeper_of(cc)
        await (await cc.create("numbers", DistributedMap[str, int])).put("x", 1)
        try:
            yield cc, keeper
        finally:
            with suppress(ProcessLookupError):
                os.kill(keeper, signal.SIGCONT)
    await end_of(keeper)


@pytest.mark.long
async def test_keeper_starts_for_two_processes_and_exits_when_last_one_is_killed(tmp_path: Path) -> None:
    async with sharer(tmp_path, "lock") as last:
        async with shared(tmp_path) as cc:
            keeper = await keeper_of(cc)
        assert os.getsid(keeper) != os.getsid(0)  # Ctrl-C reaches the programs alone
        await last.kill()
        await end_of(keeper)


@pytest.mark.long
async def test_calls_block_while_keeper_is_paused_and_last_close_frees_directory(tmp_path: Path) -> None:
    async with kept(tmp_path) as (cc, keeper):
        numbers = await cc.create("numbers", DistributedMap[str, int])
        os.kill(keeper, signal.SIGSTOP)
        if sys.platform == "linux":  # the server's thread runs on until the main thread has handled the signal
            await wait_until(lambda: "\nState:\tT" in Path(f"/proc/{keeper}/status").read_text(), interval=0.01)
        writing = asyncio.ensure_future(numbers.put("x", 2))
        await asyncio.sleep(0.1)
        assert not writing.done()
        os.kill(keeper, signal.SIGCONT)
        await writing
    async with copycat.open(tmp_path) as alone:
        assert await (await alone.create("numbers", DistributedMap[str, int])).get("x") == 2


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a directory away")
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
async def test_keeper_started_by_root_runs_as_directory_owner_with_given_settings(tmp_path: Path) -> None:
    files = [Path(asyncio.__file__), Path(copycat.__file__)]
    files += [each.resolve() for each in files]  # a private folder may have a link to a public one, or the reverse
    may_read = all(each.stat().st_mode & 0o005 for file in files for each in (file, *file.parents))
    data = Path(tempfile.mkdtemp(dir="/tmp"))  # where others may go
    os.chown(data, 65534, 65534)
    try:
        async with shared(data) as cc:
            await KeeperSpawner(str(data), memory_limit=1 << 40, level_max=None).start()
            process = Path(f"/proc/{await keeper_of(cc)}")
            assert process.stat().st_uid == (65534 if may_read else 0)  # root may have Python for itself
            assert (process / "cmdline").read_bytes().endswith(b"\0memory_limit=1099511627776\0")
    finally:
        shutil.rmtree(data, ignore_errors=True)  # the keeper may remove a file of its own just now


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
async def test_clients_keep_their_locks_when_keeper_is_killed(tmp_path: Path, number: signal.Signals) -> None:
    async with kept(tmp_path) as (cc, keeper), (await cc.create("lock", DistributedLock)).hold() as held:
        os.kill(keeper, number)
        await end_of(keeper)
        assert await (await cc.create("numbers", DistributedMap[str, int])).get("x") == 1
        held.check()
        assert cc.holds


PROGRAM = """
import asyncio, os, sys
from copycat.shared import keeping
async def main():
    program = keeping.KeeperSpawner(sys.argv[1])
    program._import_path = os.pathsep.join([*sys.argv[2:], program._import_path])
    {before}
    await program.start()
    print(program._last_problem)
asyncio.run(main())
"""
NO_SPACE = "import resource; resource.setrlimit(resource.RLIMIT_{0}, ({1}, resource.getrlimit(resource.RLIMIT_{0})[1]))"
SURROUNDINGS = {
    "low limits of memory": NO_SPACE.format("AS", 200 << 20),
    "low limits of files' sizes": NO_SPACE.format("FSIZE", 1),
    "few files": NO_SPACE.format("NOFILE", 20),
    "blocked signals": "import signal; signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())",
    "ignored children": "import signal; signal.signal(signal.SIGCHLD, signal.SIG_IGN)",
    "no standard streams": "os.dup2(1, 9); os.closerange(0, 3); sys.stdout = open(9, 'w')",
    "the lowest priority": "os.nice(19)",
    "an odd environment": "os.environ.update(PYTHONHOME='/none', PYTHONPATH='/none', PYTHONMALLOC='?', LC_ALL='none')",
    "packages that hide Python's own modules": "",
}


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.parametrize("surroundings", SURROUNDINGS)
async def test_keeper_starts_regardless_of_inherited_process_environment(surroundings: str, tmp_path: Path) -> None:
    packages = tmp_path / "packages"
    packages.mkdir()
    for name in ("dataclasses", "uuid", "signal", "logging"):
        (packages / f"{name}.py").write_text("raise ImportError('this is a backport')")
    data = tmp_path / "data"
    async with shared(data) as cc:
        program = PROGRAM.format(before=SURROUNDINGS[surroundings])
        done = await asyncio.to_thread(
            subprocess.run,
            [sys.executable, "-c", program, data, packages],
            capture_output=True,
            text=True,
            check=True,
        )
        assert done.stdout == "\n", done.stderr
        keeper = await keeper_of(cc)
        os.kill(keeper, signal.SIGTERM)
        await end_of(keeper)


async def test_keeper_startup_failure_is_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = KeeperSpawner(str(tmp_path))
    monkeypatch.setattr(program, "_import_path", str(tmp_path))
    await program.start()
    await program.start()  # the same again is no news
    assert [record.getMessage() for record in caplog.records] == [
        f"no keeper could be started for {tmp_path}, so this process continues to serve it: "
        "ModuleNotFoundError: No module named 'copycat'"
    ]


@pytest.mark.parametrize("obstacle", ["frozen", "no log", "no Python"])
async def test_launcher_logs_reason_when_keeper_cannot_be_spawned(
    obstacle: str, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    if obstacle == "frozen":  # by PyInstaller, say
        monkeypatch.setattr(sys, "frozen", True, raising=False)
    elif obstacle == "no log":
        (tmp_path / "keeper.log").mkdir()
    else:
        python = tmp_path / "python3"
        python.write_text("#!/bin/sh\necho 'Fatal Python error: no memory' >&2; echo '  <no Python frame>' >&2\n")
        python.chmod(0o700)
        monkeypatch.setattr(sys, "executable", str(python))
    await KeeperSpawner(str(tmp_path)).start()
    reasons = {"frozen": "embeds Python", "no log": "Is a directory: 'keeper.log'", "no Python": "no memory"}
    assert reasons[obstacle] in caplog.text


FIRST_PROCESS = """
import asyncio, ctypes, os, sys
sys.path.insert(0, os.getcwd())
from copycat.coordination import DistributedLock
from copycat.shared import holder, keeping
from copycat.shared.keeping import KeeperSpawner
from tests.process.shared.support import keeper_of, shared
holder.KEEPER_EXIT_TIMEOUT_SECONDS = keeping.REAP_TIMEOUT_SECONDS = 100  # for a busy host

async def main(directory, starter, ending):
    ctypes.CDLL(None).prctl(36, 1)  # PR_SET_CHILD_SUBREAPER: it gets orphans, as process 1 does
    async with shared(directory) as cc:
        if starter == "itself":
            await KeeperSpawner(directory).start()
        else:
            code = f"import asyncio, copycat.shared.keeping as k; asyncio.run(k.KeeperSpawner({directory!r}).start())"
            await (await asyncio.create_subprocess_exec(sys.executable, "-c", code)).wait()
        keeper = await keeper_of(cc)
        await cc.create("lock", DistributedLock)  # it has reached the keeper
        if ending == "killed":
            os.kill(keeper, 9)
            os.waitid(os.P_PID, keeper, os.WEXITED | os.WNOWAIT)

asyncio.run(main(*sys.argv[1:]))
try:
    print(os.waitpid(-1, os.WNOHANG))
except ChildProcessError:
    print("no child")
"""


@pytest.mark.nightly_after(1)
@pytest.mark.long
@pytest.mark.skipif(not os.path.exists(f"/proc/self/task/{os.getpid()}/children"), reason="containers are Linux")
@pytest.mark.parametrize(("starter", "ending"), [("itself", "last"), ("a child", "last"), ("a child", "killed")])
def test_keeper_leaves_no_zombie_when_program_is_pid_1(starter: str, ending: str, tmp_path: Path) -> None:
    command = [sys.executable, "-c", FIRST_PROCESS, str(tmp_path), starter, ending]
    assert subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True).stdout == "no child\n"

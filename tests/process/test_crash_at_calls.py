"""Tests that acknowledged writes survive a kill or an error at any disk-related system call of a server.

strace injects the fault at the n-th system call that concerns the server's data. A normal run tries a few calls. `make
calls` tries all of them in turn, which takes some minutes.
"""

import asyncio
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from copycat.raft.server.storage.disk import EXIT_STATUS, HALTED_EXIT_STATUS
from tests.support.process_cluster import Numbers, ProcessCluster, client_of


def why_no_strace() -> str:
    """Why no program can be started under strace, which is allowed more often than to attach to one; "": it can."""
    try:
        command = ["strace", "-qq", "-o", os.devnull, "-e", "inject=fdatasync:error=EIO:when=1", "true"]
        tried = subprocess.run(command, capture_output=True, text=True, check=False)
    except FileNotFoundError:
        return "strace is not installed"
    return tried.stderr.strip() if tried.returncode else ""


WHY_NOT = why_no_strace()
pytestmark = [
    pytest.mark.posix,
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.skipif(bool(WHY_NOT), reason=WHY_NOT),
]

FEWEST = {"openat": 8, "pwrite64": 15, "fdatasync": 15, "fsync": 3, "renameat": 3, "ftruncate": 1}
"""How many there are at least, from an empty directory on, in one thread: strace counts each thread's by themselves."""

CALLS = tuple(FEWEST)
KILL, FAIL = "signal=SIGKILL", "error=EIO"
STATUSES = {KILL: (-9,), FAIL: (EXIT_STATUS, HALTED_EXIT_STATUS, 1)}  # the last two: it could not even start
PUTS = 12
SEGMENT = "copycat-00000001-00000000000000000001.log"
FILES = ("lock", *(name + end for name in ("metadata-a", "metadata-b", SEGMENT) for end in ("", ".tmp")))


@dataclass(frozen=True)
class Injection:
    """What happens at the `number`-th `call`, from 1 on. Only calls count that concern the data."""

    call: str
    number: int
    effect: str

    def __str__(self) -> str:
        return f"{self.effect} at {self.call} {self.number}"

    def command(self, data: Path, trace: Path) -> list[str]:
        paths = [word for path in (data, *(data / name for name in FILES)) for word in ("-P", str(path))]
        inject = f"inject={self.call}:{self.effect}:when={self.number}"
        return ["strace", "-f", "-qq", "-o", str(trace), *paths, "-e", f"trace={self.call}", "-e", inject]


async def put_all(cluster: ProcessCluster) -> list[int | None]:
    """What each put found; a call that is under way when the server ends is seen through when it is back."""
    async with client_of(cluster) as client:
        numbers = await client.create("numbers", Numbers)
        found = [await numbers.put("key", number) for number in range(PUTS)]
        assert await numbers.get("key") == PUTS - 1
        return found


def only_optional_calls_failed(directory: Path) -> bool:
    """Return whether the injected errors, if any, have only concerned `.gitignore`, which a server can do without."""
    lines = [line for line in (directory / "trace").read_text().splitlines() if "INJECTED" in line]
    # The server lists the directory before it writes that file.
    is_missing = not (directory / "a" / ".gitignore").exists()
    return all(".gitignore" in line or (is_missing and "O_DIRECTORY" in line) for line in lines)


async def happens(directory: Path, injection: Injection) -> bool:
    """Put while that is to happen, and go on when the server is back. Returns whether it did happen."""
    trace = directory / "trace"
    cluster = ProcessCluster(directory, 1, wrapper=injection.command(directory / "a", trace))
    try:
        cluster.start()
        async with asyncio.TaskGroup() as tasks:
            putting = tasks.create_task(put_all(cluster))
            while cluster.is_running("a") and not putting.done():
                await asyncio.wait((putting,), timeout=0.02)
            has_ended = not cluster.is_running("a")
            assert has_ended or only_optional_calls_failed(directory), f"it went on after {injection}"
            if has_ended:
                status = await cluster.ended("a")
                assert status in STATUSES[injection.effect], f"exit status {status} after {injection}"
                cluster.wrapper = ()
                cluster.start()
            assert await putting == [None, *range(PUTS - 1)], f"after {injection}"
        status = await cluster.hang_up("a")
        is_injected = has_ended or status != 0 or "INJECTED" in trace.read_text()
        if is_injected and not has_ended:  # the fault may have hit the shutdown
            assert status in (0, *STATUSES[injection.effect]), f"exit status {status} after {injection}"
            cluster.wrapper = ()
            cluster.start()
            async with client_of(cluster) as client:
                assert await (await client.create("numbers", Numbers)).get("key") == PUTS - 1, f"after {injection}"
            status = await cluster.hang_up("a")
        assert status == 0
    except BaseException as error:
        error.add_note(f"{injection}\n{cluster.logs()}")
        raise
    finally:
        cluster.kill()
    return is_injected


@pytest.mark.long
@pytest.mark.parametrize(
    "injection",
    [
        Injection("openat", 6, KILL),
        Injection("renameat", 3, KILL),
        Injection("pwrite64", 14, KILL),
        Injection("fdatasync", 14, FAIL),
    ],
    ids=str,
)
async def test_acknowledged_writes_survive_crash_or_error_at_sampled_syscalls(
    injection: Injection, tmp_path: Path
) -> None:
    assert await happens(tmp_path, injection)


@pytest.mark.sweep
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("effect", [KILL, FAIL])
@pytest.mark.parametrize("call", CALLS)
async def test_acknowledged_writes_survive_crash_or_error_at_every_syscall(
    call: str, effect: str, tmp_path: Path
) -> None:
    number = 1
    while True:
        directory = tmp_path / str(number)
        directory.mkdir()
        if not await happens(directory, Injection(call, number, effect)):
            break
        shutil.rmtree(directory)
        number += 1
    assert number > FEWEST[call], f"only {number - 1} calls were stopped at"

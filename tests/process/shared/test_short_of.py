"""Tests that inject each possible error into each system call of a process that shares a directory.

Every Copycat call must end, in that process and in the others, and the others must be served while it is alive. No
increment may be lost or counted twice, and no lock may be granted twice. If the process notices the failure, it must
report the cause.

The system calls of all its threads are counted together. A normal run tries a few, and `make calls` tries all.
"""

import asyncio
import errno
import fcntl
import json
import os
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from itertools import count, product
from math import inf
from pathlib import Path
from typing import Any

import pytest

from copycat.atomic import DistributedCounter
from copycat.coordination import DistributedLock
from copycat.errors import NoAnswerError
from copycat.shared.keeper import LOG_FILE, READY_LINE
from copycat.shared.keeping import KEEPER_ENABLED_ENV_VAR
from tests.process.shared import short_of
from tests.process.shared.short_of import ALL, HURRY_SECONDS, TIMEOUT_SECONDS
from tests.process.shared.support import PATIENCE_SECONDS, shared
from tests.support.command_line import LOAD_WARNINGS

pytestmark = [pytest.mark.posix, pytest.mark.process, pytest.mark.slow]

ROLES = ("holder", "guest", "keeper", "starter")
"""A holder has uvloop, if that is installed. A guest has not, and takes over on its way. A starter starts a keeper."""

ERRORS = {
    "EMFILE": "openat socket socketpair accept4 pipe2 epoll_create1 eventfd2 io_uring_setup dup",
    "EAGAIN": "clone clone3 vfork execve connect",
    "ENOSPC": "pwrite64 ftruncate fsync fdatasync mkdirat rename renameat bind epoll_ctl",
    "ENOLCK": "flock",
    "ENOMEM": "mmap mprotect mremap openat newfstatat statx fstat fstatfs readlink getdents64 getcwd pread64 chmod "
    "unlink unlinkat close_range clone clone3 vfork execve socket bind accept4 sendto sendmsg recvfrom epoll_ctl poll "
    "ppoll stat lstat fchmod",
    "EINTR": "openat read write pread64 pwrite64 ftruncate fsync fdatasync flock fstatfs accept4 connect sendto "
    "sendmsg recvfrom epoll_wait epoll_pwait poll ppoll getrandom wait4 io_uring_enter",
}
"""The calls that can have each error on a host that is short of something."""

NEVER_FAIL = (
    "epoll_change "
    "brk close dup2 exit exit_group fcntl futex getpid gettid geteuid getuid getegid getgid getgroups getsockname "
    "getpeername getsockopt setsockopt ioctl listen lseek madvise munmap prlimit64 rseq rt_sigaction rt_sigprocmask "
    "rt_sigreturn set_robust_list setsid chdir shutdown uname clock_nanosleep clock_gettime sched_yield sysinfo "
    "prctl sched_getaffinity"
)
"""Not for that reason. `brk` has no errors: the C library asks `mmap` next, which fails here."""

LASTING = ("EMFILE", "EAGAIN", "ENOSPC")
LASTING_SECONDS = 0.3
"""These also fail in all their calls together, for so long: the next attempt fails, too."""

REASONS = {
    "EAGAIN": ["can't start new thread"],
    # Python hides the error of a `stat` that looks for a module or for the interpreter.
    "ENOMEM": ["can't start new thread", "MemoryError", "No module named", "this program embeds Python"],
    "ENOSPC": ["no room on the disk"],
}
"""Other words for each than the system's."""

RECEIVE, SEND, PASS = 0xC0502100, 0xC0182101, 1
CALL, ANSWER = struct.Struct("=QII iIQ 6Q"), struct.Struct("=QqiI")
EPOLL_ADD = 1
WITH_FILES = ("read", "write")
AT_ONCE = 4
SPARE_SECONDS = 2.0
"""An opening whose time is up asks for the reason, and closes what it has."""

STALL_WARNINGS = (*LOAD_WARNINGS, " ms to be applied: ", "no command was applied for ")
STALLED_ATTEMPTS_MAX = 3


class StalledTrialError(AssertionError):
    """All calls of the process succeeded, and it only warned about a stall, which a busy host may have caused."""


@dataclass(frozen=True)
class Shortage:
    """The `number`-th of these calls fails, from 1 on; 0: none. So do all of them for `seconds` after that."""

    calls: str
    error: str = ""
    number: int = 0
    seconds: float = 0.0


class InterceptedProcess:
    """A process of `short_of.py`. made: its calls so far. failed: those that failed. status: once it has ended."""

    def __init__(self, shortage: Shortage, talk: socket.socket) -> None:
        self.made = Counter[str]()
        self.failed: list[str] = []
        self.said: list[str] = []
        self.status: int | None = None
        self._shortage = shortage
        self._talk = talk
        self._until = -inf
        self._has_executed = False
        talk.settimeout(PATIENCE_SECONDS)
        number, files, _, _ = socket.recv_fds(talk, 16, 1)
        if not files:
            pytest.skip("another process answers the calls of this one already, as some containers do")
        self.pid = int(number)
        talk.setblocking(False)
        self._heard = b""
        threading.Thread(target=self._answer_all, args=files, daemon=True).start()

    def _answer_all(self, calls: int) -> None:
        poll = select.poll()
        poll.register(calls, select.POLLIN)
        while poll.poll()[0][1] & select.POLLIN:
            with suppress(FileNotFoundError, InterruptedError):  # its thread has been ended, or interrupted
                call, thread, _, number, _, _, first, second, *_ = CALL.unpack(
                    fcntl.ioctl(calls, RECEIVE, bytes(CALL.size))
                )
                name = short_of.seccomp().seccomp_syscall_resolve_num_arch(0, number).decode()
                if name == "fcntl" and second in (fcntl.F_DUPFD, fcntl.F_DUPFD_CLOEXEC):
                    name = "dup"
                elif name == "epoll_ctl" and second != EPOLL_ADD:
                    name = "epoll_change"
                error = getattr(errno, self._shortage.error) if self._fails(name, thread, first) else 0
                fcntl.ioctl(calls, SEND, ANSWER.pack(call, 0, -error, 0 if error else PASS))
        os.close(calls)

    def _fails(self, name: str, thread: int, first: int) -> bool:
        if name in WITH_FILES and first <= 2:
            return False  # it talks to this test
        if name == "write" and "eventfd" in os.path.realpath(f"/proc/{thread}/fd/{first}"):
            return False  # this write never blocks, so no signal can interrupt it, and libuv would abort
        if self._has_executed and not os.path.exists(f"/proc/{self.pid}/task/{thread}"):
            return False  # another program's
        self._has_executed |= name == "execve"
        if self._shortage.calls != ALL and name not in self._shortage.calls.split():
            return False
        self.made[name] += 1
        if self.made.total() == self._shortage.number:
            self._until = time.monotonic() + self._shortage.seconds
        elif time.monotonic() >= self._until:
            return False
        self.failed.append(name)
        return True

    def relieve(self) -> None:
        """End the shortage, and have none begin."""
        self._shortage, self._until = replace(self._shortage, number=0), -inf

    async def receive(self) -> str:
        while b"\n" not in self._heard:
            self._heard += await asyncio.get_running_loop().sock_recv(self._talk, 4096) or b"ended 1\n"
        line, _, self._heard = self._heard.partition(b"\n")
        self.said.append(line.decode())
        if line.startswith(b"ended "):
            self.status = int(line.split()[1])
        return line.decode()

    async def do(self, step: str) -> str | None:
        """What came of it; None: an error, or its end."""
        if self.status is None:
            self._talk.send(f"{step}\n".encode())
            said = await self.receive()
            return None if said.startswith(("failed", "ended")) else said
        return None

    async def end(self) -> None:
        self._talk.shutdown(socket.SHUT_WR)
        while self.status is None:
            await self.receive()


@pytest.fixture(scope="module")
def forker() -> Iterator[socket.socket]:
    """The way to `short_of.py`."""
    try:
        if short_of.seccomp().seccomp_api_get() < 6:
            pytest.skip("this system lets no process answer the calls of another")
    except OSError as error:
        pytest.skip(str(error))
    own, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with (
        other,
        subprocess.Popen(
            [sys.executable, short_of.__file__], stdin=other, env=os.environ | {KEEPER_ENABLED_ENV_VAR: "0"}
        ),
        own,
    ):
        yield own


@pytest.fixture(autouse=True)
def no_keeper(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(KEEPER_ENABLED_ENV_VAR, "0")


class Trial:
    """One process that is short of something, and others that work.

    is_strict: whether it must name the reason if it says anything; not where a busy host would be another reason.
    """

    def __init__(
        self, forker: socket.socket, directory: Path, role: str, shortage: Shortage, *, is_strict: bool = True
    ) -> None:
        self._is_strict = is_strict
        self._forker = forker
        self._directory = directory
        self._data = directory / "data"
        self._role = role
        self._shortage = shortage
        self._ends = AsyncExitStack()
        self._counted: list[int] = []
        self._has_served = role != "keeper"
        self.needy: InterceptedProcess

    async def run(self) -> InterceptedProcess:
        self._directory.mkdir()
        try:
            async with self._ends, asyncio.timeout(PATIENCE_SECONDS):
                await getattr(self, f"_as_{self._role}")()
                await self.needy.end()
            self._judge()
        except BaseException as error:
            said = [*self.needy.failed[:3], *self.needy.said] if hasattr(self, "needy") else []
            error.add_note(f"{self._role} {self._shortage}: {said}\n{self._log()}")
            raise
        shutil.rmtree(self._directory, ignore_errors=True)  # a keeper may still write there
        return self.needy

    def _log(self) -> str:
        paths = [path for path in (self._directory / "errors", self._data / LOG_FILE) if path.exists()]
        return "".join(path.read_text() for path in paths).replace(f"{READY_LINE}\n", "", 1)

    def _judge(self) -> None:
        assert len(set(self._counted)) == len(self._counted), "a number was counted twice"
        if self.needy.status == -signal.SIGABRT and self._role in ("holder", "opener") and "pipe2" in self.needy.failed:
            return  # libuv ends a process that has lost its last files between `make_room` and its first loop
        assert self.needy.status == 0
        said, error = "\n".join(self.needy.said) + self._log(), self._shortage.error
        has_failed = "failed" in said or not self._has_served
        logged = self._log().splitlines()
        if self._is_strict and (has_failed or logged):
            reasons = [os.strerror(getattr(errno, error)), *REASONS.get(error, ())]
            if not any(reason.lower() in said.lower() for reason in reasons):
                is_stalled = not has_failed and all(any(each in line for each in STALL_WARNINGS) for line in logged)
                raise (StalledTrialError if is_stalled else AssertionError)("it does not name the reason")

    async def _start(self) -> InterceptedProcess:
        own, other = socket.socketpair()
        self._ends.enter_context(own)
        calls = self._shortage.calls.replace("dup", "dup fcntl").split()
        calls += ["execve"] * (calls != [ALL])  # after which they are another program's
        request = {"role": self._role, "directory": str(self._data), "calls": calls}
        with other, (self._directory / "errors").open("w") as errors:
            socket.send_fds(self._forker, [json.dumps(request).encode()], [other.fileno(), errors.fileno()])
        self.needy = await asyncio.to_thread(InterceptedProcess, self._shortage, own)
        self._ends.callback(self._kill)
        return self.needy

    def _kill(self) -> None:
        if self.needy.status is None:
            with suppress(ProcessLookupError):
                os.kill(self.needy.pid, signal.SIGKILL)

    def _open(self) -> Any:
        return shared(self._data, timeout=TIMEOUT_SECONDS)

    async def _count(self, cc: Any = None) -> None:
        """Count there; None: in the process that is short."""
        before = max(self._counted, default=0)
        number = await (self.needy.do("count") if cc is None else (await cc.create("count", DistributedCounter)).add())
        if number is not None:
            assert int(number) > before, "a write was lost"
            self._counted.append(int(number))

    @asynccontextmanager
    async def _other(self) -> AsyncIterator[Any]:
        """One that has the lock and counts, all the time."""
        async with self._open() as cc, (await cc.create("lock", DistributedLock)).hold():
            await self._count(cc)
            is_over = asyncio.Event()

            async def keep_counting() -> None:
                while not is_over.is_set():
                    with suppress(TimeoutError):
                        await asyncio.wait_for(is_over.wait(), 0.1)
                    await self._count(cc)

            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(keep_counting())
                yield cc
                is_over.set()

    async def _visit(self) -> None:
        async with self._open() as cc:
            await self._count(cc)
            with suppress(NoAnswerError):  # its disk has failed just now, and the next holder comes after a pause
                assert await (await cc.create("lock", DistributedLock)).try_lock() is None

    async def _let_open(self) -> None:
        """It can once the shortage is over."""
        while await self.needy.do("open") is None and self.needy.status is None:
            assert self.needy.failed, "it cannot open"
            assert sum(line.startswith("failed") for line in self.needy.said) < 4, "it never recovers"
            await asyncio.sleep(self._shortage.seconds)

    async def _work_and_close(self) -> None:
        assert await self.needy.do("lock") in ("None", None), "two hold the lock"
        await self._count()
        await self._visit()
        await self.needy.do("close")

    async def _as_holder(self) -> None:
        await self._start()
        await self._let_open()
        await self._count()
        async with self._other():
            await self._work_and_close()

    async def _as_guest(self) -> None:
        async with self._other():
            await self._start()
            await self._let_open()
            await self._count()
        counting = asyncio.ensure_future(self._count())  # it takes over
        await asyncio.wait([counting], timeout=0.5)
        async with self._other():
            await counting
            await self._work_and_close()

    async def _as_keeper(self) -> None:
        async with self._other() as cc:
            ending = asyncio.ensure_future((await self._start()).receive())
            self._ends.callback(ending.cancel)
            while "(keeper)" not in cc.serving_process and not ending.done():
                await asyncio.wait([ending], timeout=0.01)
            await self._visit()
            self._has_served = "(keeper)" in cc.serving_process
        await ending

    async def _as_opener(self) -> None:
        await self._start()
        with suppress(TimeoutError):
            async with asyncio.timeout(HURRY_SECONDS + SPARE_SECONDS):
                if await self.needy.do("hurry") is not None:
                    self.needy.relieve()
        assert self.needy.said, "the opening does not end in time"
        async with self._other():
            self.needy.relieve()

    async def _as_starter(self) -> None:
        self._data.mkdir()
        await self._start()


@pytest.mark.sweep
@pytest.mark.parametrize("role", ROLES)
async def test_fault_table_covers_every_syscall_that_process_makes(
    role: str, forker: socket.socket, tmp_path: Path
) -> None:
    needy = await Trial(forker, tmp_path / "0", role, Shortage(ALL), is_strict=False).run()
    assert set(needy.made) - set(" ".join([*ERRORS.values(), NEVER_FAIL]).split()) == set()


@pytest.mark.long
@pytest.mark.parametrize(
    ("role", "shortage", "is_noticed"),
    [
        ("holder", Shortage("pwrite64", "ENOSPC", 4), True),
        ("holder", Shortage("bind", "ENOMEM", 1), True),
        ("holder", Shortage("mmap", "ENOMEM", 6), False),
        ("guest", Shortage("clone clone3", "EAGAIN", 2), False),
        ("guest", Shortage(ERRORS["EMFILE"], "EMFILE", 20, LASTING_SECONDS), False),
        ("keeper", Shortage("ftruncate", "ENOSPC", 1), False),
        ("keeper", Shortage(ERRORS["EMFILE"], "EMFILE", 12, LASTING_SECONDS), False),
        ("keeper", Shortage("sendto", "ENOMEM", 1), False),
        ("starter", Shortage("execve", "EAGAIN", 1), True),
    ],
)
async def test_all_processes_keep_working_when_sampled_syscalls_fail(
    role: str, shortage: Shortage, is_noticed: bool, forker: socket.socket, tmp_path: Path
) -> None:
    assert (await Trial(forker, tmp_path / "0", role, shortage, is_strict=is_noticed).run()).failed


def grid() -> Iterator[Any]:
    for role, (error, calls) in product(ROLES, ERRORS.items()):
        for call in calls.split():
            yield pytest.param(role, call, error, 0.0, id=f"{role}-{call}-{error}")
        if error in LASTING:
            yield pytest.param(role, calls, error, LASTING_SECONDS, id=f"{role}-lasting-{error}")
    for error in LASTING:  # the shortage stays for as long as it opens, with a short timeout
        yield pytest.param("opener", ERRORS[error], error, inf, id=f"opener-lasting-{error}")


@pytest.mark.sweep
@pytest.mark.timeout(3600)
@pytest.mark.parametrize(("role", "calls", "error", "seconds"), list(grid()))
async def test_all_processes_keep_working_whichever_syscall_fails(
    role: str, calls: str, error: str, seconds: float, forker: socket.socket, tmp_path: Path
) -> None:
    numbers, failures = count(1), list[Exception]()

    async def try_one(number: int) -> bool:
        """Return whether the process has made `number` calls, so that one of them has failed."""
        is_reached = False
        for attempt in range(1, STALLED_ATTEMPTS_MAX + 1):
            trial = Trial(forker, tmp_path / f"{number}-{attempt}", role, Shortage(calls, error, number, seconds))
            try:
                await trial.run()
            except StalledTrialError as failure:
                if attempt < STALLED_ATTEMPTS_MAX:
                    is_reached |= bool(trial.needy.failed)
                    continue  # a stall that the injected error causes is likely to recur
                failures.append(failure)
            except Exception as failure:
                failures.append(failure)
            break
        return is_reached or bool(trial.needy.failed)

    async def try_some(wanted: Iterator[int]) -> bool:
        """Returns whether the last was reached."""
        for number in wanted:
            if not await try_one(number):
                return False
        return True

    if await try_some(iter([next(numbers)])):
        await asyncio.gather(*(try_some(numbers) for _ in range(AT_ONCE)))
    if failures:
        raise ExceptionGroup("cells that failed", failures)

"""Tests of how a program that runs under a lock exits or is terminated."""

import asyncio
import os
import pty
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from copycat.cli.lock import ChildProgram
from tests.cli.support import wait_until

pytestmark = pytest.mark.posix


@contextmanager
def running(script: str, patience: float = 30) -> Iterator[ChildProgram]:
    """A shell that runs `script`."""
    program = ChildProgram(["sh", "-c", script], dict(os.environ), patience)
    try:
        yield program
    finally:
        program.send_signal(signal.SIGKILL)
        program.close()


def is_there(pid: int) -> bool:
    """Whether there is such a process, which has not ended."""
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    listed = Popen(["ps", "-o", "stat=", "-p", str(pid)], stdout=PIPE, text=True).communicate()[0]
    return bool(listed) and "Z" not in listed


async def pids_in(path: Path, count: int) -> list[int]:
    """What a script has written there, once it is so many."""
    while not path.exists() or len(path.read_text().split()) < count:  # noqa: ASYNC110  # of another process
        await asyncio.sleep(0.01)
    return [int(each) for each in path.read_text().split()]


@pytest.mark.parametrize(("script", "status"), [("exit 0", 0), ("exit 3", 3), ("kill -9 $$", 137)])
async def test_program_exit_status_follows_shell_conventions(script: str, status: int) -> None:
    with running(script) as program:
        assert await program.wait() == status
        assert not program.is_running


async def test_signal_reaches_the_child_processes_of_the_program(tmp_path: Path) -> None:
    noted = tmp_path / "pids"
    with running(f"sleep 100 & echo $$ $! > {noted}; wait") as program:
        pids = await pids_in(noted, 2)
        program.send_signal(signal.SIGTERM)
        assert await program.wait() == 143
    wait_until(lambda: not any(map(is_there, pids)))


@pytest.mark.slow
async def test_terminating_a_program_gives_its_children_time_to_clean_up(tmp_path: Path) -> None:
    noted, cleaned = tmp_path / "pids", tmp_path / "cleaned"
    careful = f'trap "sleep 0.2; touch {cleaned}; exit" TERM; echo $$ >> {noted}; while :; do sleep 0.05; done'
    with running(f"sh -c '{careful}' & trap exit TERM; echo $$ >> {noted}; wait") as program:
        await pids_in(noted, 2)
        await program.terminate()
        assert cleaned.exists()


async def test_program_that_ignores_sigterm_is_killed_with_its_children(tmp_path: Path) -> None:
    noted = tmp_path / "pids"
    with running(f"trap '' TERM; sleep 100 & echo $$ $! > {noted}; wait; sleep 100", patience=0.1) as program:
        pids = await pids_in(noted, 2)
        await program.terminate()
        assert await program.wait() == 137
    wait_until(lambda: not any(map(is_there, pids)))


async def test_stopped_program_can_still_be_terminated() -> None:
    with running("kill -STOP $$; sleep 100") as program:
        await program.terminate()
        assert await program.wait() == 143


async def test_program_is_terminated_even_if_the_terminating_task_is_cancelled(tmp_path: Path) -> None:
    noted = tmp_path / "pids"
    with running(f"trap '' TERM; echo $$ > {noted}; while :; do sleep 0.05; done", patience=0.2) as program:
        (pid,) = await pids_in(noted, 1)
        ending = asyncio.create_task(program.terminate())
        for _ in range(3):
            await asyncio.sleep(0)
            ending.cancel()
        with pytest.raises(asyncio.CancelledError):
            await ending
        assert not is_there(pid)


HOLDER = """
import asyncio, os, sys
from copycat.cli.lock import ChildProgram

async def main():
    program = ChildProgram(["sh", "-c", sys.argv[1]], dict(os.environ), 0.1)
    print("guarded", flush=True)
    await program.wait()

asyncio.run(main())
"""


@pytest.mark.long
async def test_program_and_its_children_exit_when_the_parent_process_is_killed(tmp_path: Path) -> None:
    noted = tmp_path / "pids"
    script = f"trap '' TERM; sleep 100 & echo $$ $! > {noted}; wait; sleep 100"
    with Popen([sys.executable, "-c", HOLDER, script], stdout=PIPE) as process:
        assert process.stdout is not None
        try:
            pids = await pids_in(noted, 2)
            assert process.stdout.readline() == b"guarded\n"  # the program may note its pids sooner
        finally:
            process.kill()
    wait_until(lambda: not any(map(is_there, pids)))


SUSPENDED = """
import asyncio, os, signal, sys
from copycat.cli.lock import ChildProgram

async def main():
    program = ChildProgram(["sh", "-c", "read name; exit 7"], dict(os.environ), 0.1)
    while ") T" not in open(f"/proc/{program._pid}/stat").read():
        pass  # until the kernel has stopped it for reading; this loop keeps the ChildProgram from noticing
    program.send_signal(signal.SIGTSTP)
    sys.exit(await program.wait())

asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="asks Linux whether a process is stopped")
def test_suspend_signal_during_the_terminal_handover_stops_the_process() -> None:
    pid, terminal = pty.fork()
    if pid == 0:
        os.execv(sys.executable, [sys.executable, "-c", SUSPENDED])
    try:
        _, status = os.waitpid(pid, os.WUNTRACED)
        assert os.WIFSTOPPED(status)
        assert os.WSTOPSIG(status) == signal.SIGSTOP
    finally:
        os.close(terminal)
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)

"""Tests of how a program that runs under a lock exits or is terminated."""

import asyncio
import io
import os
import pty
import py_compile
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import PIPE, Popen

import pytest

from copycat.cli.child_program import ChildProgram
from copycat.util import system
from copycat.util.system.watchdog import FORWARDING_SECONDS, NAMED_PROCESSES_MAX, signals_own_group
from tests.support.waiting import block_until, wait_until

pytestmark = pytest.mark.posix


@contextmanager
def running(script: str, patience: float = 30, on_leftovers: Callable[[str], object] = len) -> Iterator[ChildProgram]:
    """A shell that runs `script`."""
    program = ChildProgram(["sh", "-c", script], dict(os.environ), patience, on_leftovers)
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
    await wait_until(lambda: path.exists() and len(path.read_text().split()) >= count, interval=0.01)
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
    block_until(lambda: not any(map(is_there, pids)))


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
    block_until(lambda: not any(map(is_there, pids)))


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


linux_only = pytest.mark.skipif(sys.platform != "linux", reason="only Linux lets the watchdog adopt descendants")


@pytest.mark.long
@pytest.mark.nightly_after(3)
@linux_only
@pytest.mark.parametrize("form", ["timeout 100 {}; true", "trap 'exit 0' TERM HUP; (setsid {} &); sleep 100 & wait"])
@pytest.mark.parametrize("way", ["SIGTERM", "SIGHUP", "terminate"])
async def test_descendants_in_other_groups_end_with_the_program(tmp_path: Path, form: str, way: str) -> None:
    noted = tmp_path / "pids"
    step = f"""sh -c 'trap "" TERM; echo $$ > {noted}; exec sleep 100'"""
    with Popen(["cat"], stdin=PIPE) as bystander, running(form.format(step), patience=0.5) as program:
        (pid,) = await pids_in(noted, 1)
        if way == "terminate":
            await program.terminate()
        else:
            program.send_signal(signal.Signals[way])
            await program.wait()
        assert not is_there(pid)
        assert bystander.poll() is None


@pytest.mark.slow
async def test_child_that_is_cleaning_up_is_awaited_and_gets_no_second_sigterm(tmp_path: Path) -> None:
    noted, cleaned = tmp_path / "pids", tmp_path / "cleaned"
    handler = f"trap - TERM; sleep 0.3; touch {cleaned}; exit"
    with running(
        f"""sh -c 'trap "{handler}" TERM; echo $$ > {noted}; while :; do sleep 0.05; done'; true"""
    ) as program:
        await pids_in(noted, 1)
        program.send_signal(signal.SIGTERM)
        assert await program.wait() == 143
        assert cleaned.exists()


@pytest.mark.parametrize(("end", "status"), [("exit 0", 0), ("exit 255", 255), ("kill -PIPE $$", 141)])
@linux_only
async def test_daemon_survives_a_normal_exit(tmp_path: Path, end: str, status: int) -> None:
    noted = tmp_path / "pids"
    with running(f"setsid sleep 100 & echo $! > {noted}; {end}") as program:
        assert await program.wait() == status
    (pid,) = await pids_in(noted, 1)
    assert is_there(pid)
    os.kill(pid, signal.SIGKILL)


@linux_only
async def test_zombie_of_a_daemon_is_no_leftover(tmp_path: Path) -> None:
    with running(f"(sleep 0.1 & exec setsid sleep 3600) & echo $! > {tmp_path}/pids") as program:
        assert await program.wait() == 0
    os.kill(*await pids_in(tmp_path / "pids", 1), signal.SIGKILL)


ENDS_ITS_MAIN_THREAD = """
import ctypes, os, pathlib, sys, threading, time

def finish():
    while b") Z " not in pathlib.Path(f"/proc/{os.getpid()}/stat").read_bytes():
        time.sleep(0.01)
    time.sleep(1)  # longer than the watchdog's polls are apart
    pathlib.Path(sys.argv[1]).touch()
    os._exit(0)

threading.Thread(target=finish).start()
ctypes.CDLL(None).pthread_exit(0)
"""


@pytest.mark.long
@linux_only
async def test_leftover_whose_main_thread_has_ended_is_no_zombie(tmp_path: Path) -> None:
    (tmp_path / "step.py").write_text(ENDS_ITS_MAIN_THREAD)
    with running(f"{sys.executable} {tmp_path}/step.py {tmp_path}/done &") as program:
        assert await program.wait() == 0
    assert (tmp_path / "done").exists()


@pytest.mark.slow
@linux_only
@pytest.mark.parametrize(("then", "status"), [("finish", 3), ("lose the lock", 3), ("SIGINT", 130), ("SIGTERM", 143)])
async def test_job_ends_with_its_leftovers_and_spares_its_daemon(tmp_path: Path, then: str, status: int) -> None:
    step = "timeout 3600 sh -c 'echo $$ >> pids; until [ -e go ]; do sleep 0.05; done'"
    script = f"cd {tmp_path}; setsid sleep 3600 & echo $! > pids; ({step}; true) & exit 3"
    reports: list[str] = []
    with running(script, on_leftovers=reports.append) as program:
        daemon, leftover = await pids_in(tmp_path / "pids", 2)
        await wait_for_exec_of_sleep([daemon])
        await wait_until(lambda: reports, interval=0.01)
        assert program.is_running
        if then == "finish":
            (tmp_path / "go").touch()
        elif then == "lose the lock":
            await program.terminate()
        else:
            program.send_signal(signal.Signals[then])
        assert await program.wait() == status
    assert not is_there(leftover)
    assert is_there(daemon)
    os.kill(daemon, signal.SIGKILL)


@pytest.mark.slow
@linux_only
@pytest.mark.parametrize(("is_lock_lost", "is_command_late"), [(False, False), (True, False), (False, True)])
async def test_stop_of_all_processes_has_no_time_limit_while_the_lock_lasts(
    tmp_path: Path, is_lock_lost: bool, is_command_late: bool
) -> None:
    noted, cleaned = tmp_path / "pids", tmp_path / "cleaned"
    handler = f"trap - TERM; until [ -e {tmp_path}/go ]; do sleep 0.05; done; touch {cleaned}; exit"
    step = f"""setsid sh -c 'trap "{handler}" TERM; echo $$ >> {noted}; while :; do sleep 0.05; done'"""
    with running(f"echo $PPID > {noted}; {step}; true", patience=0.1) as program:
        pids = await pids_in(noted, 2)
        if not is_command_late:
            program.send_signal(signal.SIGTERM)  # systemd signals the main process first
            await asyncio.sleep(0.02)
        for pid in pids:
            os.kill(pid, signal.SIGTERM)
        if is_command_late:
            await asyncio.sleep(0.2)
            program.send_signal(signal.SIGTERM)
        assert await program.wait(1 if is_lock_lost else FORWARDING_SECONDS + 0.5) is None
        if is_lock_lost:
            await program.terminate()
        (tmp_path / "go").touch()
        assert await program.wait() == 143
        assert cleaned.exists() != is_lock_lost


@pytest.mark.slow
@pytest.mark.parametrize("name", ["TERM", "HUP", "USR1"])
async def test_signal_to_the_parent_reaches_the_program(name: str) -> None:
    with running(f"trap 'exit 7' {name}; kill -{name} $PPID; while :; do sleep 0.05; done") as program:
        assert await program.wait() == 7


@pytest.mark.long
@linux_only
async def test_sigterm_to_the_parent_ends_the_whole_job(tmp_path: Path) -> None:
    noted = tmp_path / "pids"
    with running(f"""timeout 600 sh -c "echo \\$$ > {noted}; kill $PPID; exec sleep 600"; true""") as program:
        assert await program.wait() == 143
        assert not is_there(*await pids_in(noted, 1))


@pytest.mark.slow
async def test_signal_to_both_the_command_and_the_parent_is_forwarded_once(tmp_path: Path) -> None:
    noted = tmp_path / "pids"
    traps = f"trap 'echo $$ >> {noted}' USR1; trap exit USR2"
    with running(f"{traps}; kill -USR1 $PPID; while :; do sleep 0.05; done") as program:
        once = await pids_in(noted, 1)
        program.send_signal(signal.SIGUSR1)
        program.send_signal(signal.SIGUSR2)
        await program.wait()
    assert await pids_in(noted, 1) == once


@pytest.mark.slow
async def test_ignored_signal_stays_ignored_as_under_nohup() -> None:
    previous = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with running("kill -HUP $PPID $$; exit 7") as program:
            assert await program.wait() == 7
    finally:
        signal.signal(signal.SIGHUP, previous)


REPORT_SENDER = """
import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
os.kill(os.getppid(), signal.SIGSTOP)  # so that a signal from the watchdog would arrive first
with open(sys.argv[1], "w", buffering=1) as noted:
    print(os.getppid(), file=noted)
    print(signal.sigwaitinfo([signal.SIGTERM]).si_pid, file=noted)
"""


@pytest.mark.slow
@linux_only
@pytest.mark.parametrize("form", ["timeout 600 {}; true", "exec timeout 600 {}", "exec timeout 600 {} -f"])
async def test_step_under_timeout_gets_sigterm_only_from_timeout(tmp_path: Path, form: str) -> None:
    noted = tmp_path / "pids"
    with running(form.format(f"{sys.executable} -S -c '{REPORT_SENDER}' {noted}")) as program:
        await pids_in(noted, 1)
        program.send_signal(signal.SIGTERM)
        program.send_signal(signal.SIGCONT)
        await program.wait()
    parent, sender = await pids_in(noted, 2)
    assert sender == parent


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("timeout 1h psql -f x.sql", True),
        ("/bin/timeout -k 5 --signal TERM -- 1h daemon --foreground", True),
        ("timeout -sfpe 1h step", True),
        ("timeout -k 5 --foreground 1h step", False),
        ("timeout --kill-after 5 --fore 1h step", False),
        ("timeout -vf 1h step", False),
        ("timeout --unknown 1h step", False),
        ("sleep 1h", False),
        ("", False),
    ],
)
def test_options_of_timeout_end_at_its_duration(command: str, expected: bool, monkeypatch) -> None:
    cmdline = io.BytesIO(command.replace(" ", "\0").encode())
    monkeypatch.setattr(system.watchdog, "open", lambda *_: cmdline, raising=False)
    assert signals_own_group(1) == expected


CAREFUL_STEP = """
trap 'trap "" INT HUP; until [ -e go ]; do sleep 0.05; done; touch cleaned; exit' INT HUP
echo $$ > pids
while :; do sleep 0.05; done
"""


@pytest.mark.long
@pytest.mark.nightly_after(2)
@linux_only
@pytest.mark.parametrize("then", ["finish", "SIGINT", "SIGTERM", "lose the lock", "hang"])
@pytest.mark.parametrize("name", ["SIGINT", "SIGHUP"])
async def test_step_may_clean_up_after_a_signal_has_ended_the_program(tmp_path: Path, name: str, then: str) -> None:
    (tmp_path / "step").write_text(CAREFUL_STEP)
    with running(f"cd {tmp_path}; exec xargs sh step < /dev/null", patience=3 if then == "hang" else 3600) as program:
        (pid,) = await pids_in(tmp_path / "pids", 1)
        program.send_signal(signal.Signals[name])
        assert await program.wait(1) is None
        if then == "finish":
            (tmp_path / "go").touch()
        elif then == "lose the lock":
            await program.terminate()
        elif then != "hang":
            program.send_signal(signal.Signals[then])
        assert await program.wait() == 128 + signal.Signals[name]
    assert not is_there(pid)
    assert (tmp_path / "cleaned").exists() == (then == "finish")


async def wait_for_exec_of_sleep(pids: list[int]) -> None:
    await asyncio.to_thread(block_until, lambda: {Path(f"/proc/{pid}/comm").read_text() for pid in pids} == {"sleep\n"})


@pytest.mark.long
@linux_only
async def test_background_step_and_its_zombie_do_not_delay_ctrl_c(tmp_path: Path, capfd) -> None:
    script = f"(timeout --foreground 1 true & exec sleep 3600) & echo $! > {tmp_path}/pids; wait"
    with running(script, patience=3600) as program:
        pids = await pids_in(tmp_path / "pids", 1)
        await wait_for_exec_of_sleep(pids)
        program.send_signal(signal.SIGINT)
        assert await program.wait() == 130
    assert capfd.readouterr().err == f"copycat lock: ended the job's remaining processes: sleep[{pids[0]}]\n"


@pytest.mark.long
@linux_only
async def test_step_that_starts_after_ctrl_c_is_not_awaited(tmp_path: Path) -> None:
    (tmp_path / "job").write_text("(sh -c 'echo $$ > pids; exec sleep 3600'; sleep 3600) & wait")
    with running(f"cd {tmp_path}; exec bash job", patience=3600) as program:
        await wait_for_exec_of_sleep(await pids_in(tmp_path / "pids", 1))
        program.send_signal(signal.SIGINT)
        assert await program.wait(60) == 130


@pytest.mark.long
@linux_only
@pytest.mark.parametrize("daemon", ["setsid sleep 100", "sleep 100"])
async def test_daemon_that_a_trap_starts_after_sigterm_is_ended_and_named(tmp_path: Path, daemon: str, capfd) -> None:
    handler = f"{daemon} & echo $! > {tmp_path}/pids; until grep -q sleep /proc/$!/comm; do :; done; exit"
    with running(f"trap '{handler}' TERM; echo $$ > {tmp_path}/shell; while :; do :; done", patience=0.1) as program:
        await pids_in(tmp_path / "shell", 1)
        program.send_signal(signal.SIGTERM)
        await program.wait()
    (pid,) = await pids_in(tmp_path / "pids", 1)
    assert not is_there(pid)
    assert capfd.readouterr() == ("", f"copycat lock: ended the job's remaining processes: sleep[{pid}]\n")


@pytest.mark.slow
@linux_only
async def test_long_list_of_ended_processes_is_cut(tmp_path: Path, capfd) -> None:
    with running("sleep 100 & " * (NAMED_PROCESSES_MAX + 2) + f"echo $$ > {tmp_path}/pids; wait") as program:
        await pids_in(tmp_path / "pids", 1)
        await program.terminate()
    assert capfd.readouterr().err.endswith("] and 2 more\n")


async def test_program_starts_after_the_installation_was_removed(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(sys, "executable", f"{tmp_path}/python")
    monkeypatch.setattr("copycat.util.system.watchdog.__file__", f"{tmp_path}/watchdog.py")
    monkeypatch.chdir(tmp_path)
    tmp_path.rmdir()
    with running("exit 3") as program:
        assert await program.wait() == 3


async def test_python_variables_reach_only_the_program(monkeypatch, capfd) -> None:
    monkeypatch.setenv("PYTHONVERBOSE", "1")
    monkeypatch.setenv("PYTHONHOME", "/nowhere")
    with running("echo $PYTHONVERBOSE $PYTHONHOME $LOCK_WATCHDOG") as program:
        assert await program.wait() == 0
    assert capfd.readouterr() == ("1 /nowhere\n", "")


HOLDER = """
import asyncio, os, sys
from copycat.cli.child_program import ChildProgram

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
    block_until(lambda: not any(map(is_there, pids)))


@pytest.mark.long
async def test_program_exits_when_all_python_processes_are_killed(tmp_path: Path) -> None:
    noted = tmp_path / "pids"
    script = f"trap '' TERM; echo $PPID $$ > {noted}; sleep 100"
    with Popen([sys.executable, "-c", HOLDER, script], stdout=PIPE) as process:
        try:
            watchdog, shell = await pids_in(noted, 2)
            assert process.stdout.readline() == b"guarded\n"
            process.send_signal(signal.SIGSTOP)  # so that neither process can react to the other's death
            os.waitpid(process.pid, os.WUNTRACED)
            os.kill(watchdog, signal.SIGKILL)
        finally:
            process.kill()
    block_until(lambda: not is_there(shell))


@pytest.mark.long
def test_program_runs_while_many_files_are_open() -> None:
    prepare = (
        "import os, resource; resource.setrlimit(resource.RLIMIT_NOFILE, (2000, 2000))\nfor _ in range(1100): os.dup(1)"
    )
    with Popen([sys.executable, "-c", prepare + HOLDER, "sleep 0.5; echo done"], stdout=PIPE) as process:
        assert b"done" in process.communicate()[0]


BLOCK_AFTER_SELECT = """
import select
from copycat.util.system import watchdog
select.select = lambda *lists: lists
watchdog.print_ended({7: "sleep"})
"""


@pytest.mark.long
@linux_only
@pytest.mark.parametrize("state", ["full", "broken", "filled by another process"])
def test_unwritable_stderr_does_not_keep_the_watchdog_running(state: str) -> None:
    read_fd, write_fd = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    with suppress(BlockingIOError):
        while True:
            os.write(write_fd, bytes(4096))
    os.set_blocking(write_fd, True)
    source, status = (HOLDER, 0) if state in ("full", "broken") else (BLOCK_AFTER_SELECT, -signal.SIGALRM)
    command = [sys.executable, "-c", source, "sleep 100 & kill -9 $$"]
    with Popen(command, stdout=PIPE, stderr=write_fd) as process, open(read_fd, "rb") as reader:
        os.close(write_fd)
        if state == "broken":
            reader.close()
        process.communicate(timeout=60)  # the watchdog and the step keep stdout open until they exit
    assert process.returncode == status


@pytest.mark.long
def test_program_runs_if_the_watchdog_is_installed_without_its_source(tmp_path: Path) -> None:
    py_compile.compile(system.watchdog.__file__, f"{tmp_path}/watchdog.pyc", "removed.py")
    prepare = f"from copycat.util import system; system.__path__.insert(0, '{tmp_path}')"
    with Popen([sys.executable, "-c", prepare + HOLDER, "echo done"], stdout=PIPE) as process:
        assert b"done" in process.communicate()[0]


SUSPENDED = """
import asyncio, os, signal, sys
from copycat.cli.child_program import ChildProgram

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

"""Tests that a process forked from the test suite's template process behaves like an ordinary subprocess."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import forked

pytestmark = pytest.mark.posix

PROGRAM = """
import os, sys
print(sys.argv, __name__, os.getcwd(), os.environ["WORD"], os.getsid(0) == os.getpid(), sys.stdin.read(), flush=True)
print("ü", sys.path[0], file=sys.stderr)
{last}
"""
LAST = {
    "its end": "",
    "a status": "sys.exit(3)",
    "a message": "sys.exit('no')",
    "an error": "raise ValueError",
    "a signal": "os.kill(os.getpid(), 9)",
    "ctrl-c": "os.kill(os.getpid(), 2)",
    "a thread": "import threading, time; threading.Timer(0.01, print, ['late']).start()",
    "a forgotten file": "forgotten = open(sys.executable); del forgotten",
}


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("last", LAST)
def test_forked_process_has_same_output_and_exit_status_as_subprocess(last: str, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM.replace("{last}", LAST[last]))
    options = {"cwd": tmp_path, "env": {**os.environ, "WORD": "a"}, "start_new_session": True, "text": True}
    pipes = {"capture_output": True, "stdin": subprocess.DEVNULL}
    first, second = (forked.run([sys.executable, "program.py", "1", "2"], **options, **pipes) for _ in range(2))

    assert first.stdout.startswith(f"['program.py', '1', '2'] __main__ {tmp_path} a True")
    assert (first.returncode, first.stdout) == (second.returncode, second.stdout)
    assert first.stderr.splitlines()[0] == second.stderr.splitlines()[0]
    assert first.stderr.splitlines()[1:][-1:] == second.stderr.splitlines()[1:][-1:]


@pytest.mark.process
def test_forked_process_supports_poll_wait_and_kill() -> None:
    for _ in range(2):
        process = forked.Popen([sys.executable, "-c", "import time; time.sleep(60)"])
        assert process.poll() is None
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(0)
        process.kill()
        assert process.wait() == -signal.SIGKILL
        with pytest.raises(ProcessLookupError):
            os.kill(process.pid, 0)


@pytest.mark.long
@pytest.mark.process
def test_processes_that_exit_together_each_report_their_status():
    program = "import sys; sys.stdin.read(); sys.exit(int(sys.argv[1]))"
    reader, writer = os.pipe()
    processes = [forked.Popen([sys.executable, "-c", program, str(status)], stdin=reader) for status in range(10)]
    os.close(reader)
    os.close(writer)

    assert [each.wait() for each in processes] == [*range(10)]


@pytest.mark.long
@pytest.mark.process
def test_process_is_forked_on_linux_and_inherits_no_signal_handling():
    program = "import os, signal as s; print(os.getppid(), s.getsignal(s.SIGCHLD) is s.SIG_DFL, s.set_wakeup_fd(-1))"
    _, second = (forked.run([sys.executable, "-c", program], capture_output=True, text=True) for _ in range(2))
    parent, *signal_handling = second.stdout.split()

    is_forked = int(parent) != os.getpid()
    assert is_forked == (sys.platform == "linux")
    assert signal_handling == ["True", "-1"]

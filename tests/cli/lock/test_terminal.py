"""Tests of `copycat lock` under shell job control: terminal access, suspending and resuming."""

import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen

import pytest

from tests.support.command_line import COPYCAT, finish, first_line, one_member, start

pytestmark = [
    pytest.mark.posix,
    pytest.mark.process,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(shutil.which("bash") is None, reason="needs bash, for its jobs"),
]

IN_TERMINAL = "import pty, signal, sys; signal.signal(signal.SIGINT, signal.SIG_DFL); pty.spawn(sys.argv[1:])"
INTERRUPT, SUSPEND = "\x03", "\x1a"
SHOW_STATUS = "PS1='status=$? '; "  # bash drops the rest of a line after Ctrl-C


class Terminal:
    """Somebody who types, and reads what appears."""

    def __init__(self) -> None:
        self.process = Popen(
            [sys.executable, "-c", IN_TERMINAL, "bash", "--norc", "--noprofile", "--noediting", "-i"],
            stdin=PIPE,
            stdout=PIPE,
            stderr=STDOUT,
        )

    def type(self, text: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(text.encode())
        self.process.stdin.flush()

    def read_until(self, text: str) -> str:
        """Read on until the text appears; the test's own time limit ends the wait."""
        assert self.process.stdout is not None
        seen = b""
        while text.encode() not in seen:
            more = self.process.stdout.read(1)
            assert more, seen.decode(errors="replace")
            seen += more
        return seen.decode(errors="replace")


@pytest.fixture
def members(tmp_path: Path) -> Iterator[str]:
    """The member list of a cluster of one that is open."""
    members = one_member()
    process = start("server", "--id", "a", "--members", members, "--data", str(tmp_path / "a"))
    try:
        assert first_line(process)
        yield members
    finally:
        finish(process)


@pytest.fixture
def terminal(members: str) -> Iterator[Terminal]:
    opened = Terminal()
    try:
        # What is typed is shown, too, so the words to wait for are written in parts.
        opened.type(f"lock() {{ {' '.join(COPYCAT)} lock job --members {members} \"$@\"; }}; set -m; echo rea''dy\n")
        opened.read_until("ready")
        yield opened
    finally:
        opened.process.kill()
        opened.process.communicate()


def test_locked_program_reads_terminal_input_and_receives_ctrl_c(terminal: Terminal) -> None:
    terminal.type(SHOW_STATUS + "lock -- sh -c 'echo beg''un; read name; echo hello-$name; read more'\n")
    terminal.read_until("begun")
    terminal.type("ann\n")
    terminal.read_until("hello-ann")
    terminal.type(INTERRUPT)
    terminal.read_until("status=130")


def test_ctrl_c_ends_a_calling_script_even_if_the_program_has_the_terminal(terminal: Terminal, tmp_path: Path) -> None:
    (tmp_path / "script").write_text("lock -- sh -c 'echo begun; read name; echo hello-$name; read more'; echo went on")
    terminal.type(f"{SHOW_STATUS}export -f lock; bash {tmp_path}/script\n")
    terminal.read_until("begun")
    terminal.type("ann\n")
    terminal.read_until("hello-ann")
    terminal.type(INTERRUPT)
    assert "went on" not in terminal.read_until("status=")


@pytest.mark.parametrize("first", ["", "read first; "], ids=["by the lock", "by the program"])
def test_locked_program_can_be_suspended_and_resumed_with_fg(terminal: Terminal, tmp_path: Path, first: str) -> None:
    """`copycat lock` stays in the foreground until the program reads from the terminal."""
    go = tmp_path / "go"
    waiting = f"echo wait''ing; until [ -e {go} ]; do :; done"
    terminal.type(f"lock -- sh -c 'echo beg''un; {first}{waiting}; read name; echo hello-$name'\n")
    terminal.read_until("begun")
    if first:
        terminal.type("\n")
    terminal.read_until("waiting")
    terminal.type(SUSPEND)
    terminal.read_until("Stopped")
    go.touch()
    terminal.type("fg\n")
    terminal.type("ann\n")
    terminal.read_until("hello-ann")


def test_program_suspended_past_the_session_timeout_does_not_resume(terminal: Terminal, tmp_path: Path) -> None:
    # No shell: one that is starting `sleep` cannot be stopped before it has, and `sleep` may be stopped first.
    go = tmp_path / "go"
    waiting = f"while not os.path.exists('{go}'): pass"
    program = f"import os\nprint('beg' 'un', flush=True)\n{waiting}\nprint('go' 'ing on')"
    terminal.type(f'lock --session-timeout 1.5 --kill-after 0.3 -- {sys.executable} -c "{program}"\n')
    terminal.read_until("begun")
    terminal.type(SUSPEND)
    terminal.read_until("Stopped")
    go.touch()
    terminal.type("sleep 2; fg\n")
    assert "going on" not in terminal.read_until("nother process may hold")


def test_background_program_stops_on_terminal_read_until_fg(terminal: Terminal) -> None:
    terminal.type("lock -- sh -c 'echo beg''un; read name; echo hello-$name' &\n")
    terminal.read_until("begun")
    terminal.type("until jobs | grep -i stopped; do sleep 0.1; done\n")
    terminal.read_until("Stopped")
    terminal.type("fg\n")
    terminal.type("ann\n")
    terminal.read_until("hello-ann")

"""Tests of the `copycat` command on Windows, with real processes whose pipes have a legacy code page."""

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from subprocess import PIPE
from typing import Any
from urllib.request import urlopen

import pytest

import copycat.blocking
from copycat.blocking import DistributedMap
from copycat.cli.main import main
from copycat.testing.processes import free_ports
from tests.support.command_line import COPYCAT

pytestmark = [pytest.mark.windows, pytest.mark.process]

TEXT = "Größe 猫\r\nline\nend\x1aafter Ctrl-Z"
ENVIRONMENT = {name: value for name, value in os.environ.items() if name not in ("PYTHONUTF8", "PYTHONIOENCODING")}

SIGNALLING_PROGRAM = """
import ctypes, os, signal, sys, threading, time
from copycat.cli.main import program

def press_key(event, trigger):
    while not os.path.exists(trigger):
        time.sleep(0.02)
    if event == signal.CTRL_C_EVENT:
        os.kill(0, event)
    else:
        signal.raise_signal(signal.SIGBREAK)  # as the C library does at Ctrl-Break, which Wine cannot send

ctypes.windll.kernel32.SetConsoleCtrlHandler(None, False)  # whatever started the tests may ignore Ctrl-C
threading.Thread(target=press_key, args=(int(sys.argv.pop(1)), sys.argv.pop(1)), daemon=True).start()
sys.exit(program())
"""
"""Runs `copycat`, and sends an event to its own console as soon as a file exists."""


def run(*arguments: object, stdin: bytes = b"") -> bytes:
    """Run a command that must succeed in a process, and return its stdout."""
    command = [*COPYCAT, *map(str, arguments)]
    done = subprocess.run(command, input=stdin, capture_output=True, env=ENVIRONMENT, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def call(*arguments: object) -> int:
    """Run a command in this process, which is much cheaper, and return its exit status."""
    try:
        return main([*map(str, arguments)])
    except SystemExit as error:
        return int(error.code or 0)


@contextmanager
def started(*arguments: object, program: list[str] = COPYCAT, **options: Any) -> Iterator[Any]:
    command = [*program, *map(str, arguments)]
    with subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=PIPE, env=ENVIRONMENT, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """A directory that no process has open, with TEXT under the key "k" of the map "texts"."""
    with copycat.blocking.open(tmp_path / "data 猫", shared=True) as cc:
        cc.create("texts", DistributedMap[str, str]).put("k", TEXT)
    return tmp_path / "data 猫"


def test_a_value_passes_through_pipes_unchanged(directory: Path) -> None:
    run("put", "texts", "new", "-", "--members", directory, stdin=TEXT.encode("utf-8-sig"))

    assert run("get", "texts", "new", "--members", directory) == f"{TEXT}\n".encode()
    with copycat.blocking.open(directory, shared=True) as cc:
        assert cc.get("texts", DistributedMap[str, str]).get("new") == TEXT


@pytest.mark.long
def test_a_backup_and_an_export_pass_through_pipes_unchanged(directory: Path, tmp_path: Path) -> None:
    export = run("export", "--backup", "-", stdin=run("backup", directory, "-"))
    (tmp_path / "copy").mkdir()
    run("import", "-", tmp_path / "copy", stdin=export)

    assert b"\r" not in export
    with copycat.blocking.open(tmp_path / "copy", shared=True) as cc:
        assert cc.get("texts", DistributedMap[str, str]).get("k") == TEXT


def test_a_closed_pipe_ends_a_command_quietly(directory: Path) -> None:
    with started("put", "texts", "k", "-", "--members", directory) as process:
        process.stdout.close()
        process.stdin.close()

        assert (process.stderr.read(), process.wait()) == (b"", 1)


def test_the_null_device_is_not_mistaken_for_a_pipe_on_stdout(directory: Path) -> None:
    assert run("export", directory, "--output", "NUL").startswith(b"NUL: the state at index")


def test_commands_take_paths_with_a_drive_letter(
    directory: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    backup = tmp_path / "state.backup"
    config = tmp_path / "copycat.toml"
    config.write_text(f"[get]\nmembers = '{directory}'\n", encoding="utf-8")
    assert call("get", "texts", "k", "--config", config) == 0
    monkeypatch.setenv("COPYCAT_MEMBERS", str(directory))
    for command in (
        ["resources"],
        ["locks"],
        ["backup", backup],
        ["backup", backup, "--force"],
        ["export", "--output", tmp_path / "state.jsonl"],
        ["remove", "texts", "k"],
        ["import", tmp_path / "state.jsonl"],
        ["inspect", directory],
        ["inspect", backup],
        ["restore", backup, "--check"],
        ["repair", directory, "--to", tmp_path / "repaired.backup"],
        ["restore", backup, "--all", "--members", "a=127.0.0.1:1", "--data", tmp_path / "new cluster"],
    ):
        assert call(*command) == 0, command

    assert f'--data "{tmp_path / "new cluster" / "a"}"' in capsys.readouterr().out, "cmd.exe has no single quotes"


@pytest.mark.long
def test_three_servers_with_tls_serve_commands_and_stop_at_the_end_of_input(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    *ports, http = free_ports(4)
    members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in zip("abc", ports, strict=True))
    assert call("certificates", "--members", members, "--directory", tmp_path) == 0
    assert call("certificates", "--members", "a", "--directory", tmp_path, "--renew") == 0

    def server(name: str, *more: str) -> Any:
        places = ["--data", tmp_path / f"猫 {name}", "--tls", tmp_path / f"{name}.pem"]
        return started("server", "--until-eof", "--id", name, "--members", members, *places, *more)

    with server("a", "--http", f"127.0.0.1:{http}") as a, server("b") as b, server("c", "--awake", "100") as c:
        for name, process in zip("abc", (a, b, c), strict=True):
            assert f"data in {tmp_path / f'猫 {name}'};".encode() in process.stdout.readline()
        cluster = ["--members", members, "--tls", tmp_path / "admin.pem"]
        assert call("put", "users", "ann", "41", *cluster) == 0
        assert call("status", "--wait", "60", *cluster) == 0
        capsys.readouterr()
        assert call("get", "users", "ann", "--json", *cluster) == 0
        assert json.loads(capsys.readouterr().out)["value"] == 41
        with urlopen(f"http://127.0.0.1:{http}/runbooks/no_leader") as response:
            assert b"copycat status" in response.read()

        for process in (a, b, c):
            _, errors = process.communicate()
            assert (process.returncode, b"Traceback" in errors) == (0, False), errors


@pytest.mark.parametrize("event", [signal.CTRL_C_EVENT, signal.CTRL_BREAK_EVENT], ids=["Ctrl-C", "Ctrl-Break"])
def test_a_key_stops_the_server_of_a_shared_directory_in_order(event: int, directory: Path, tmp_path: Path) -> None:
    program = [sys.executable, "-c", SIGNALLING_PROGRAM, str(int(event)), str(tmp_path / "press")]
    # This flag gives the process a console of its own, so that the event reaches no other process.
    flags = subprocess.CREATE_NO_WINDOW
    with started("server", "--shared", "--data", directory, program=program, creationflags=flags) as process:
        assert process.stdout.readline().startswith(b"this process holds")
        assert call("status", directory) == 0
        assert call("put", "texts", "k", "new", "--members", directory) == 0
        (tmp_path / "press").touch()

        assert process.wait(60) == 0, process.stderr.read()


@pytest.mark.parametrize(
    ("command", "alternative"),
    [(["lock"], "DistributedLock"), (["lock", "a", "--", "b", "--help"], "DistributedLock"), (["chaos"], "simulate")],
)
def test_an_unavailable_command_names_an_alternative_and_keeps_its_help(
    command: list[str], alternative: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert call(*command) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"copycat {command[0]} does not work on Windows: ")
    assert alternative in line

    assert call(command[0], "--help") == call("--help") == 0


@pytest.mark.parametrize("user", ["a:b", "nul", "Com1.x", "ADMIN"])
def test_a_certificate_that_cannot_have_its_own_file_is_refused(
    user: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert call("certificates", "--members", "a", "--users", user, "--directory", tmp_path / "new") == 2
    assert "on this system: rename" in capsys.readouterr().err
    assert not (tmp_path / "new").exists()


def test_restore_refuses_members_that_would_share_a_directory(
    directory: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert call("backup", directory, tmp_path / "backup") == 0
    members = "a=127.0.0.1:1,A=127.0.0.1:2"

    assert call("restore", tmp_path / "backup", "--all", "--members", members, "--data", tmp_path / "new") == 2
    assert "'A' and 'a' would have the same file" in capsys.readouterr().err


def test_a_missing_directory_is_not_taken_for_a_host_and_a_port(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert call("get", "users", "--members", tmp_path / "missing") == 2
    assert "is not an address, and there is no such directory" in capsys.readouterr().err
    assert not (tmp_path / "missing").exists()


@pytest.mark.long
def test_simulate_runs_seeds_in_worker_processes() -> None:
    assert json.loads(run("simulate", "--seeds", "2", "--seconds", "1", "--jobs", "2", "--json"))["failed"] == []

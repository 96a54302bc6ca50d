"""The command as a whole: help, versions, and what is said of wrong usage."""

import io
import os
import subprocess
import sys
from pathlib import Path

import pytest

import copycat
from copycat.cli.main import NAMES, load, main
from tests.support.command_line import copycat as run_copycat
from tests.support.command_line import one_member


@pytest.fixture(autouse=True)
def _no_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("ID", "MEMBERS", "DATA", "CONFIG"):
        monkeypatch.delenv(f"COPYCAT_{name}", raising=False)


def run(*arguments: str) -> int:
    """The exit status."""
    try:
        return main(arguments)
    except SystemExit as exit:
        return int(exit.code or 0)


LISTED = [name for name in NAMES if load(name).summary]


@pytest.mark.parametrize("name", LISTED)
def test_command_help_has_an_example_and_explains_exit_statuses(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(name, "--help") == 0

    help = capsys.readouterr().out
    assert f"example: copycat {name}" in help
    assert "exit status: 0" in help
    assert ("--json" in help) != (load(name).runs_program or name == "completion")  # whose output is for others
    assert "sabotage" not in help
    assert "until-eof" not in help


def test_top_level_help_lists_only_public_commands(capsys: pytest.CaptureFixture[str]) -> None:
    assert run("--help") == 0

    help = capsys.readouterr().out
    assert all(f"    {name} " in help for name in LISTED)
    assert "bench-client" not in help


@pytest.mark.long
def test_server_command_does_not_import_testing_or_chaos_modules() -> None:
    program = (
        "import sys, copycat.cli.main as main; main.make_parsers([main.load('server')]); print(*sorted(sys.modules))"
    )
    modules = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout.split()
    assert "copycat.cli.server" in modules
    assert not [name for name in modules if name.startswith(("copycat.testing", "copycat.cli.chaos"))]


@pytest.mark.slow
@pytest.mark.posix
def test_entry_point_does_not_import_asyncio() -> None:
    program = "import sys, copycat.cli.main; sys.exit('asyncio' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@pytest.mark.parametrize("asked", ["--version", "version"])
def test_version_output_matches_the_package_version(asked: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(asked) == 0
    assert capsys.readouterr().out == f"copycat {copycat.__version__}\n"


def test_help_is_shown_when_no_command_is_given(capsys: pytest.CaptureFixture[str]) -> None:
    run("--help")
    help = capsys.readouterr().out

    assert run() == 2

    said = capsys.readouterr()
    assert (said.out, said.err) == ("", help)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.posix] if name == "lock" else [])
        for name in LISTED
        if name not in ("demo", "bench", "simulate", "chaos")
    ],
)
def test_command_without_arguments_shows_an_example_and_the_missing_argument(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(name) == 2

    *_, example, missing = capsys.readouterr().err.splitlines()
    assert f" copycat {name} " in example
    assert missing.startswith(f"copycat {name}: error: ")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["dance"], "there is no command 'dance'; copycat --help lists them"),
        (["del", "users"], "there is no command 'del': did you mean remove?"),
        (["ls"], "there is no command 'ls': did you mean resources?"),
        (["--tls", "a.pem", "status"], "--tls must come after the command: copycat status --tls ..."),
        (["server"], "id is missing: give --id, or COPYCAT_ID"),
        (["server", "--id", "a"], "members is missing"),
        (["server", "--id", "a", "--members", "a=127.0.0.1:1"], "either --data DIR, or --memory"),
        (["server", "--id", "a", "--members", "a=h:1", "--data", "d", "--memory"], "either --data DIR, or --memory"),
        (
            ["server", "--id", "a", "--members", "a=h:1", "--heartbeat", "fast"],
            "--heartbeat: 'fast' is not a whole number of ms from 1 up, or a time such as 2s",
        ),
        (
            ["server", "--id", "a", "--members", "a=h:1", "--memory", "--free-space-min", str(128 << 20)],
            f"--free-space-min: '{128 << 20}' is not a whole number of MiB from 0 to 1048576",
        ),
        (
            ["server", "--id", "a", "--members", "a=h:1", "--memory", "--memory-limit", str(512 << 20)],
            f"--memory-limit: '{512 << 20}' is not a whole number of MiB from 0 to ",
        ),
        (["status"], "name the members: copycat status host:port,..., or COPYCAT_MEMBERS in the environment"),
        (
            ["status", "nonsense"],
            "member 'nonsense' is not of the form id=host:port or host:port, and there is no such",
        ),
        (["status", "127.0.0.1"], "member '127.0.0.1' is not of the form"),
        (["status", "https://h:1"], "'https://h:1' is not a directory: write a directory as /srv/data or"),
        (["status", "copycat://h:1/shop"], "write 'copycat://h:1', and begin paths with 'shop/'"),
        (["member", "list"], "invalid choice: 'list'"),
        (["member", "remove", "b", "--members", "h"], "member 'h' is not of the form id=host:port or host:port"),
        (["inspect", "data/a", "--records", "--at", "end"], "give either --records or --at"),
        (["put", "users", "ann", "1", "2"], "copycat put: error: unrecognized arguments: 2"),
        pytest.param(
            ["lock", "invoices", "./nightly.sh"],
            "copycat lock: error: unrecognized arguments: ./nightly.sh",
            marks=pytest.mark.posix,
        ),
        (["demo", "--seconds", "-1"], "--seconds: '-1' is not a duration"),
        (["demo", "--data", "."], "is not empty: name an empty directory"),
        (["simulate", "--seed", "first"], "--seed: 'first' is not an integer"),
        (["bench", "--rounds", "0"], "--rounds: '0' is not a positive integer"),
    ],
)
def test_usage_error_prints_usage_and_exits_with_status_2(
    arguments: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(*arguments) == 2

    said = capsys.readouterr()
    assert expected in said.err
    assert "usage: copycat" in said.err
    assert said.err.count("\nexample: ") == 1
    assert "bench-client" not in said.err
    assert said.out == ""


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["server", "--id", "x", "--members", "a=127.0.0.1:1", "--memory"], "member 'x' is not in the member list"),
        (["server", "--id", "a", "--members", "a", "--memory"], "member 'a' is not of the form id=host:port"),
        (["server", "--id", "a", "--members", "a=127.0.0.1:1", "--memory", "--heartbeat", "900"], "the heartbeat"),
        (
            ["server", "--id", "a", "--members", "a=127.0.0.1:1", "--memory", "--resources", "nowhere.at_all:X"],
            "resources 'nowhere.at_all:X'",
        ),
        (["import", "absent.jsonl", "127.0.0.1:1"], "import: absent.jsonl cannot be read: No such file"),
        (
            ["server", "--id", "a", "--members", one_member(), "--data", __file__],
            f"{__file__} for data (Not a directory)",
        ),
    ],
)
def test_runtime_error_exits_with_status_1_and_no_traceback(
    arguments: list[str], expected: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(*arguments) == 1

    said = capsys.readouterr()
    assert said.err.startswith(f"copycat {arguments[0]}: ")
    assert expected in said.err
    assert "Traceback" not in said.err


@pytest.mark.skipif(not os.path.exists("/dev/full"), reason="this system has no /dev/full")
def test_full_disk_on_stdout_is_reported(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "some.backup").write_bytes(b"")
    with open("/dev/full", "w") as full:
        monkeypatch.setattr(sys, "stdout", full)
        assert run("inspect", str(tmp_path / "some.backup")) == 1

    assert capsys.readouterr().err.startswith(
        "copycat inspect: its output cannot be written: No space left on device. The operation itself may have"
    )


def test_output_encoding_error_suggests_setting_pythonioencoding(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "Größe.backup").write_bytes(b"")
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), "ascii"))

    assert run("inspect", str(tmp_path / "Größe.backup")) == 1
    assert r"ascii cannot encode '\xf6\xdf': set PYTHONIOENCODING=utf-8" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.process
def test_python_dash_m_copycat_runs_the_cli() -> None:
    done = run_copycat("--version")

    assert (done.returncode, done.stdout) == (0, f"copycat {copycat.__version__}\n")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (("get", "users", "--members", "h:1", "--tls", "no.pem"), "--tls: no.pem cannot be read for TLS: No such file"),
        (("server", "--id", "c", "--members", "a=h:1", "--memory"), "--members: member 'c' is not in the member list"),
        (
            ("server", "--id", "a", "--members", "a=h:1", "--memory", "--resources", "json:x"),
            "--resources: module 'json",
        ),
    ],
)
def test_library_configuration_error_names_the_responsible_flag(
    arguments: tuple[str, ...], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(*arguments) == 1

    assert capsys.readouterr().err.startswith(f"copycat {arguments[0]}: {message}")

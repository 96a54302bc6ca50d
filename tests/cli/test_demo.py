"""Tests that `copycat demo` counts writes correctly and cleans up, however it exits."""

import json
import signal
from pathlib import Path

import pytest

from tests.support.command_line import copycat, finish, servers_in, start
from tests.support.waiting import block_until

pytestmark = [pytest.mark.process, pytest.mark.slow]


@pytest.mark.long
def test_demo_loses_no_writes_and_leaves_no_files_or_servers_behind(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    done = copycat("demo", "--json", "--seconds", "0.5")

    assert done.returncode == 0, done.stderr
    (line,) = done.stdout.splitlines()
    report = json.loads(line)
    assert report["ok"] is True
    assert (report["lost"], report["duplicated"]) == (0, 0)
    assert report["found"] == report["acknowledged"] > 100
    assert report["writes_per_second"] > 0
    assert list(tmp_path.iterdir()) == []
    assert servers_in(tmp_path) == []


@pytest.mark.long
@pytest.mark.nightly
def test_demo_detects_a_sabotaged_value_and_keeps_its_data_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    done = copycat("demo", "--seconds", "0.5", "--sabotage")

    assert done.returncode == 1
    (directory,) = tmp_path.iterdir()
    assert "Lost 1, duplicated 0" in done.stdout
    assert f"The data are in {directory}" in done.stderr
    assert {"a", "b", "c"} <= {path.name for path in directory.iterdir()}


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.parametrize("name", ["SIGINT", "SIGTERM", "SIGKILL"])
def test_demo_servers_exit_when_the_demo_is_interrupted_or_killed(name: str, tmp_path: Path) -> None:
    number = signal.Signals[name]
    process = start("demo", "--seconds", "30", TMPDIR=str(tmp_path))
    try:
        block_until(lambda: len(servers_in(tmp_path)) == 3)
        process.send_signal(number)
        process.communicate()
        block_until(lambda: not servers_in(tmp_path))
    finally:
        finish(process)

    assert process.returncode == (-number if number == signal.SIGKILL else 130)
    if number != signal.SIGKILL:
        assert list(tmp_path.iterdir()) == []

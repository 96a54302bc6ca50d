"""Tests that file arguments of commands follow shell conventions for `-`, symlinks and pipes."""

import json
import os
import stat
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

import copycat.blocking
from copycat.blocking import DistributedMap
from copycat.cli import files
from tests.support import forked

pytestmark = pytest.mark.process

WRITING = {
    "backup": ["backup", "data", "FILE"],
    "export": ["export", "data", "--output", "FILE"],
    "repair": ["repair", "stopped", "--to", "FILE"],
    "simulate": ["simulate", "--seed", "1", "--seconds", "5", "--write", "FILE"],
}
READING = {
    "restore": ["restore", "FILE", "--check"],
    "export": ["export", "--backup", "FILE"],
    "import": ["import", "FILE", "data", "--merge"],
    "inspect": ["inspect", "FILE"],
    "simulate": ["simulate", "--script", "FILE"],
    "put": ["put", "texts", "k", "FILE", "--members", "data"],
}
WANTED = {"restore": "state.backup", "export": "state.backup", "inspect": "state.backup", "import": "state.jsonl"}
"""What each reads; the others take a text."""

BEGINNINGS = {"backup": b"COPYCATS", "repair": b"COPYCATS", "export": b'{"copycat"', "simulate": b"copycat"}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """`data`, which this process holds, `stopped`, which no process does, and files made of them."""
    place = tmp_path_factory.mktemp("files")
    with copycat.blocking.open(place / "stopped") as cc:
        cc.create("users", DistributedMap[str, int]).put("ann", 1)
    with copycat.blocking.open(place / "data", shared=True) as cc:
        cc.create("users", DistributedMap[str, int]).put("ann", 1)
        assert run(place, "backup", "data", "state.backup").returncode == 0
        assert run(place, "export", "data", "--output", "state.jsonl").returncode == 0
        assert run(place, *WRITING["simulate"][:-1], "script").returncode == 0
        (place / "text").write_text("7")
        yield place


def run(place: Path, *words: str, **more: Any) -> Any:
    """`copycat …` in this folder."""
    command = [sys.executable, "-m", "copycat", *words]
    return forked.run(command, cwd=place, capture_output=True, timeout=100, **more)


def filled(line: list[str], name: str) -> list[str]:
    return [name if word == "FILE" else word for word in line]


def through_pipe(place: Path, work: Callable[[str], Any]) -> tuple[Any, bytes]:
    """What `work` returns, which is given a pipe, and what came out of that."""
    pipe = place / "pipe"
    os.mkfifo(pipe)
    came: list[bytes] = []
    reader = Thread(target=lambda: came.append(pipe.read_bytes()))
    reader.start()
    try:
        done = work("pipe")
        reader.join()
        assert stat.S_ISFIFO(pipe.stat().st_mode)
        return done, came[0]
    finally:
        pipe.unlink()


@pytest.mark.long
@pytest.mark.nightly_after(1)
@pytest.mark.parametrize("command", WRITING)
def test_output_path_may_be_stdout_a_pipe_or_a_symlink(command: str, folder: Path) -> None:
    line, begins = WRITING[command], BEGINNINGS[command]
    force = [] if command == "simulate" else ["--force"]

    out = run(folder, *filled(line, "-"))
    assert (out.returncode, out.stdout[: len(begins)]) == (0, begins)
    assert out.stderr, "messages are not among what is written"
    assert not (folder / "-").exists()

    done, came = through_pipe(folder, lambda name: run(folder, *filled(line, name)))
    assert (done.returncode, came[: len(begins)]) == (0, begins)

    target, link = folder / "target", folder / "link"
    target.write_bytes(b"before")
    link.symlink_to("target")
    try:
        if force:
            assert run(folder, *filled(line, "link")).returncode == 1, "it is there already"
            assert target.read_bytes() == b"before"
        assert run(folder, *filled(line, "link"), *force).returncode == 0
        assert link.is_symlink()
        assert target.read_bytes().startswith(begins)
    finally:
        link.unlink()
        target.unlink()


@pytest.mark.long
@pytest.mark.nightly_after(2)
@pytest.mark.parametrize("command", READING)
def test_input_may_come_from_a_file_or_stdin(command: str, folder: Path) -> None:
    name = WANTED.get(command, "script" if command == "simulate" else "text")
    data = (folder / name).read_bytes()

    assert run(folder, *filled(READING[command], "-"), input=data).returncode == 0
    if command == "put":
        return  # it takes a value, which only - reads from elsewhere
    assert run(folder, *filled(READING[command], name)).returncode == 0
    assert run(folder, *filled(READING[command], "/dev/stdin"), input=data).returncode == 0
    missing = run(folder, *filled(READING[command], "nothing"))
    assert missing.returncode == (2 if command == "simulate" else 1)
    assert b"nothing" in missing.stderr


@pytest.mark.posix
def test_writing_to_a_fifo_without_a_reader_fails_and_keeps_the_fifo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "PIPE_READER_TIMEOUT_SECONDS", 0.1)
    os.mkfifo(tmp_path / "pipe")
    with (
        pytest.raises(copycat.errors.StorageError, match="no process reads it"),
        files.writable_output_path(str(tmp_path / "pipe")) as path,
    ):
        Path(path).write_text("state")
    assert stat.S_ISFIFO((tmp_path / "pipe").stat().st_mode)


@pytest.mark.long
def test_config_can_be_read_from_stdin(folder: Path) -> None:
    table = b'[get]\nmembers = "data"\n'
    found = run(folder, "get", "--config", "-", "users", "ann", "--json", input=table)
    assert (found.returncode, json.loads(found.stdout)["value"]) == (0, 1)

"""Tests that a stalled reader of stdout or stderr blocks nothing, and that a working reader misses no output."""

import json
import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

import pytest

from copycat.cli import output
from copycat.cli.output import BackgroundWriter
from copycat.raft.server.storage.disk import EXIT_STATUS
from tests.support import forked
from tests.support.command_line import COPYCAT, copycat, finish, one_member

PRELUDE = """
import logging, os, sys, time, warnings
from copycat.cli import output
from copycat.cli.command import JsonFormatter, log_to_stderr
log_to_stderr("warning", JsonFormatter("a"))
"""

Pipe = tuple[BinaryIO, int]


@pytest.fixture
def full_pipe() -> Iterator[Pipe]:
    """The reading end and the descriptor of the writing end of a pipe that is full of empty lines."""
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    for size in (4096, 1):
        with suppress(BlockingIOError):
            while True:
                os.write(writing, b"\n" * size)
    os.set_blocking(writing, True)
    with open(reading, "rb") as reader:
        yield reader, writing
    os.close(writing)


@pytest.mark.parametrize("is_blocking", [True, False])
@pytest.mark.posix
def test_background_writer_drops_and_counts_the_oldest_lines_when_full(
    full_pipe: Pipe, is_blocking: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(output, "BUFFER_BYTES", 100)
    reader, writing = full_pipe
    os.set_blocking(writing, is_blocking)
    writer = BackgroundWriter(writing, lambda count: b"dropped %d\n" % count)
    for number in range(1000):
        writer.write(b"%d\n" % number)
    assert os.get_blocking(writing) == is_blocking

    expected = 0
    notices = 0
    while expected < 1000:
        line = reader.readline()
        if line.startswith(b"dropped"):
            expected += int(line.split()[1])
            notices += 1
        elif line.strip():
            assert int(line) == expected
            expected += 1
    assert line == b"999\n"
    assert notices > 0


@pytest.mark.long
def test_process_logs_prints_and_exits_even_if_its_output_pipe_is_full(full_pipe: Pipe) -> None:
    program = """
output.DRAIN_TIMEOUT_SECONDS = 0.01
logging.getLogger("uvicorn.error").warning("a")
warnings.warn("b")
print("c", flush=True)
print("d", file=sys.stderr, flush=True)
sys.exit(7)
"""
    _, writing = full_pipe
    done = forked.run([sys.executable, "-c", PRELUDE + program], stdout=writing, stderr=writing, timeout=60)
    assert done.returncode == 7
    assert os.get_blocking(writing)


@pytest.mark.long
@pytest.mark.parametrize(
    ("end", "status", "last"),
    [
        ("logging.critical('the end')", 0, "the end"),
        (
            "from copycat.raft.server.storage import disk; disk.FINAL_LOG_TIMEOUT_SECONDS = 60; "
            "disk.exit_on_disk_failure(OSError(5, 'the end'))",
            EXIT_STATUS,
            "the disk failed, so this process ends now: [Errno 5] the end",
        ),
    ],
)
def test_slow_reader_receives_the_last_lines_and_a_json_notice_of_dropped_lines(
    end: str, status: int, last: str
) -> None:
    program = f"""
output.DRAIN_TIMEOUT_SECONDS = 60
output.BUFFER_BYTES = 2000
write = os.write
os.write = lambda *arguments: (time.sleep(0.1), write(*arguments))[1]  # a slow reader
for number in range(1000):
    logging.warning("%d", number)
{end}
"""
    done = forked.run([sys.executable, "-c", PRELUDE + program], capture_output=True, text=True, timeout=100)
    lines = [json.loads(line) for line in done.stderr.splitlines()]
    notices = [line for line in lines if line["event"] == "lines_dropped"]
    assert (done.returncode, lines[-1]["message"]) == (status, last)
    assert len(lines) - len(notices) + sum(each["extra"]["lines"] for each in notices) == 1001
    assert re.fullmatch(r"dropped \d+ lines of stderr, .*", notices[0]["message"])


@pytest.mark.long
def test_server_responds_and_stops_even_if_its_output_is_not_read(full_pipe: Pipe, tmp_path: Path) -> None:
    _, writing = full_pipe
    members = one_member()
    arguments = ["server", "--id", "a", "--members", members, "--data", str(tmp_path / "a"), "--log-level", "info"]
    server: subprocess.Popen[str] = forked.Popen([*COPYCAT, *arguments], stdout=writing, stderr=writing)
    try:
        assert copycat("status", members, "--wait", "60").returncode == 0
        with socket.create_connection(("127.0.0.1", int(members.rpartition(":")[2])), 60) as stranger:
            stranger.sendall(b"GET / HTTP/1.1\r\n\r\n")  # worth a warning
            with suppress(ConnectionError):
                stranger.recv(1)
        assert copycat("put", "map", "x", "1", "--members", members).returncode == 0
        server.terminate()
        assert server.wait(60) == 0
    finally:
        finish(server)


@pytest.mark.long
def test_lock_command_exits_even_if_its_stderr_pipe_is_full(full_pipe: Pipe, tmp_path: Path) -> None:
    _, writing = full_pipe
    (tmp_path / "data").mkdir()
    arguments = ["lock", "job", "--members", str(tmp_path / "data"), "--", str(tmp_path / "missing")]
    assert forked.run([*COPYCAT, *arguments], stderr=writing, timeout=60).returncode == 127

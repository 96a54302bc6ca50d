"""Tests of attaching strace to a running process, and of reporting its errors.

Not every host restricts ptrace, so a stub program imitates strace under the Yama security module.
"""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from copycat_trials.chaos import servers as tracing
from copycat_trials.chaos.servers import TracingError, attach_strace, detach_strace, strace_unavailable_reason

INJECTION = "fdatasync:error=EIO:when=1"


@pytest.fixture
def strace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Where a program is to be that is run for strace."""
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    return tmp_path / "strace"


def write(program: Path, *lines: str) -> None:
    program.write_text("\n".join(["#!/bin/sh", *lines]) + "\n")
    program.chmod(0o755)


@pytest.fixture
def waiting() -> Iterator[int]:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        yield process.pid


def test_restricted_ptrace_scope_is_reported_with_a_remedy(strace: Path) -> None:
    write(
        strace,
        'case "$*" in',
        '*"-p "*) echo "strace: attach: ptrace(PTRACE_SEIZE, 7): Operation not permitted" >&2; exit 1;;',
        "esac",
    )

    why = strace_unavailable_reason()

    assert why is not None
    assert "ptrace(PTRACE_SEIZE, 7): Operation not permitted" in why
    assert "as root" in why
    assert "kernel.yama.ptrace_scope=0" in why


def test_strace_stays_attached_until_it_is_released(strace: Path, waiting: int) -> None:
    write(strace, 'echo "$*" > "$0.asked"', 'echo "strace: Process 7 attached with 3 threads" >&2', "exec sleep 60")

    tracer = attach_strace(waiting, INJECTION)

    asked = strace.with_suffix(".asked").read_text()
    assert f"-p {waiting} -e trace=fdatasync -e inject={INJECTION}" in asked
    assert tracer.poll() is None
    detach_strace(tracer)
    assert tracer.poll() is not None


@pytest.mark.parametrize(
    ("program", "what"),
    [
        (["echo 'strace: one' >&2", "echo 'two' >&2", "exit 1"], "strace: one; two"),
        (["exit 3"], "it ended with status 3 and printed nothing"),
        (["exec sleep 60"], "it ended with status -9 and printed nothing"),
    ],
)
def test_failure_to_attach_quotes_the_output_of_strace(
    program: list[str], what: str, strace: Path, waiting: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracing, "ATTACH_SECONDS_MAX", 0.5)
    write(strace, *program)

    with pytest.raises(TracingError) as caught:
        attach_strace(waiting, INJECTION)

    assert str(caught.value).endswith(what)


def test_attach_raises_tracing_error_if_strace_is_not_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, waiting: int
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))

    with pytest.raises(TracingError, match="strace is not installed"):
        attach_strace(waiting, INJECTION)

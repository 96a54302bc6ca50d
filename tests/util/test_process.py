"""Tests of the kernel's boot ID and of the process name that is shown to operators."""

import _socket
import os
import sys

import pytest

from copycat.util import process as boot
from copycat.util import system
from copycat.util.process import PROCESS_NAME_BYTES_MAX, boot_id, process_name


@pytest.mark.posix
def test_boot_id_is_stable() -> None:
    assert len(boot_id()) == 36
    assert boot_id() == boot_id()


def test_boot_id_falls_back_to_the_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> str:
        raise FileNotFoundError(2, "No such file or directory")

    monkeypatch.setattr(system, "read_boot_id", refuse)
    assert boot_id() == boot.FALLBACK_BOOT_ID_PREFIX + _socket.gethostname()


@pytest.mark.parametrize(
    ("started", "program"),
    [
        ("/srv/app/billing.py", "billing.py"),
        ("/venv/lib/python3/site-packages/uvicorn/__main__.py", "uvicorn"),
        ("-c", "python"),
        ("", "python"),
    ],
)
def test_process_name_contains_program_pid_and_host(
    monkeypatch: pytest.MonkeyPatch, started: str, program: str
) -> None:
    monkeypatch.setattr(sys, "argv", [started])
    monkeypatch.setattr(_socket, "gethostname", lambda: "worker-7")

    assert process_name() == f"{program}[{os.getpid()}]@worker-7"


def test_process_name_is_truncated_to_the_size_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["ö" * 100])
    monkeypatch.setattr(_socket, "gethostname", lambda: "ü" * 60)

    assert PROCESS_NAME_BYTES_MAX - 1 <= len(process_name().encode()) <= PROCESS_NAME_BYTES_MAX

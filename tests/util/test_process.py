"""Tests of the kernel's boot ID and of the process name that is shown to operators."""

import _socket
import os
import sys
from pathlib import Path

import pytest

from copycat.util import process as boot
from copycat.util.process import SIZE_MAX, boot_id, process_name


def test_the_running_kernel_has_a_name_that_stays() -> None:
    assert len(boot_id()) == 36
    assert boot_id() == boot_id()


def test_the_host_name_stands_in_where_the_system_has_no_boot_id(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> str:
        raise FileNotFoundError(2, "No such file or directory")

    monkeypatch.setattr(boot, "_sysctl", refuse)
    monkeypatch.setattr(Path, "read_text", refuse)
    assert boot_id() == boot.UNKNOWN_BOOT + os.uname().nodename


@pytest.mark.parametrize(
    ("started", "program"),
    [
        ("/srv/app/billing.py", "billing.py"),
        ("/venv/lib/python3/site-packages/uvicorn/__main__.py", "uvicorn"),
        ("-c", "python"),
        ("", "python"),
    ],
)
def test_it_is_the_program_with_its_number_and_host(
    monkeypatch: pytest.MonkeyPatch, started: str, program: str
) -> None:
    monkeypatch.setattr(sys, "argv", [started])
    monkeypatch.setattr(_socket, "gethostname", lambda: "worker-7")

    assert process_name() == f"{program}[{os.getpid()}]@worker-7"


def test_it_is_never_too_long_to_be_told(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", ["ö" * 100])
    monkeypatch.setattr(_socket, "gethostname", lambda: "ü" * 60)

    assert SIZE_MAX - 1 <= len(process_name().encode()) <= SIZE_MAX

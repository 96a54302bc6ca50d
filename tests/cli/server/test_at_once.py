"""Tests that a signal stops the command from the moment it starts, even as PID 1 of a container."""

import signal
import subprocess
import sys

import pytest

FIRST = """
import os, signal
own = os.getpid()
os.getpid = lambda: 1
for number in (signal.SIGTERM, signal.SIGINT):
    signal.signal(number, signal.SIG_IGN)  # as the kernel does for process 1
import copycat.cli.main
os.kill(own, signal.{name})
signal.pause()
"""


@pytest.mark.long
@pytest.mark.process
@pytest.mark.parametrize("name", ["SIGTERM", "SIGINT"])
def test_command_running_as_pid_1_exits_on_a_signal(name: str) -> None:
    done = subprocess.run([sys.executable, "-c", FIRST.replace("{name}", name)], timeout=150, check=False)
    assert done.returncode == 128 + getattr(signal, name)

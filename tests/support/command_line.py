"""Runs `copycat` as a process."""

import os
import select
import subprocess
import sys
from pathlib import Path

from copycat.testing.processes import free_ports
from tests.platforms import WINDOWS
from tests.support import forked

COPYCAT = [sys.executable, "-m", "copycat"]

LOAD_WARNINGS = (
    *("slow event loop", "event loop free again", "event loop was blocked", "slow disk", "disk fast again"),
    *("no leader", "leader back", "no contact with the cluster", "in contact with the cluster again"),
)


def copycat(*arguments: str, timeout: float = 150) -> "subprocess.CompletedProcess[str]":
    """Run a command to its end."""
    return forked.run([*COPYCAT, *arguments], capture_output=True, text=True, timeout=timeout)


def start(*arguments: str, **environment: str) -> "subprocess.Popen[str]":
    """Start a command, with pipes to its stdout and stderr, in a process group of its own."""
    return forked.Popen(
        [*COPYCAT, *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, **environment},
        start_new_session=True,
    )


def first_line(process: "subprocess.Popen[str]") -> str:
    """Wait for a process to print a line."""
    if process.stdout is None:
        return ""
    if WINDOWS:  # where `select` takes only sockets; the test's own time limit ends the wait
        return process.stdout.readline()
    ready, _, _ = select.select([process.stdout], [], [], 150)
    return process.stdout.readline() if ready else ""


def without_load_warnings(errors: str) -> str:
    """What a process wrote to stderr, but for lines which only say that this host is busy."""
    return "".join(line for line in errors.splitlines(keepends=True) if not any(each in line for each in LOAD_WARNINGS))


def finish(process: "subprocess.Popen[str]") -> None:
    """End a process, whatever it does, and let go of its pipes."""
    if process.poll() is None:
        process.kill()
    process.communicate()


def servers_in(directory: Path) -> list[str]:
    """The server processes that have data under `directory`."""
    listing = subprocess.run(
        ["ps", "-ww", "-eo", "pid,stat,command"], capture_output=True, text=True, check=True
    ).stdout
    lines = listing.splitlines()
    return [line for line in lines if str(directory) in line and "server" in line and " Z" not in line[:20]]


def one_member(name: str = "a") -> str:
    """The member list of a cluster of one, at a port nobody listens on."""
    return f"{name}=127.0.0.1:{free_ports(1)[0]}"

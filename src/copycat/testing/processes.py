"""A cluster of `copycat server` processes on this host, for tests and CLI commands.

Each server's stdin is a pipe to which this process never writes. When this process exits for any reason, the servers
see end-of-file and shut down.
"""

import asyncio
import atexit
import os
import random
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar

from copycat.errors import CopycatError
from copycat.raft.inquiry import StatusByMember, fetch_cluster_status, summary
from copycat.raft.protocol.members import Member

if TYPE_CHECKING:
    from copycat.util.typedefs import JsonObject

T = TypeVar("T")

LOOPBACK = "127.0.0.1"
ENV_VARIABLE_PREFIX = "COPYCAT_"
PORTS = range(20_000, 32_000)
"""The ports that test servers may use.

They are below the ephemeral ports (from 32,768 on Linux and 49,152 on macOS), so that no outgoing connection takes the
port of a server that is down.
"""
PORTS_PER_PROCESS = 200
"""The number of ports that each process reserves, and hands out round-robin."""

POLL_INTERVAL_SECONDS = 0.05
WAIT_TIMEOUT_S = 30.0
STATUS_TIMEOUT_S = 1.0  # a server that takes longer to report its status counts as unreachable
LOG_TAIL_BYTES = 2000


class ClusterError(CopycatError):
    """The local servers could not be started, exited unexpectedly, or did not reach the expected state in time."""


class LocalCluster:
    """Server processes named "a", "b", "c" …, each with a data directory and a log file under `directory`."""

    _popen: Callable[..., "subprocess.Popen[bytes]"] = subprocess.Popen
    _wait_timeout_s = WAIT_TIMEOUT_S
    _status_timeout_s = STATUS_TIMEOUT_S

    def __init__(self, directory: Path, size: int = 3) -> None:
        self.directory = directory
        names = [chr(ord("a") + number) for number in range(size)]
        self.members = {name: Member(name, LOOPBACK, port) for name, port in zip(names, free_ports(size), strict=True)}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    @property
    def addresses(self) -> str:
        """The comma-separated member list, as `--members` accepts it."""
        return ",".join(map(str, self.members.values()))

    def process_id(self, name: str) -> int:
        """Return the process id of a server that was started."""
        return self._processes[name].pid

    @property
    def started(self) -> list[str]:
        """The names of the servers that were started and have not been killed since."""
        return [name for name in self.members if name in self._processes]

    # -- starting and ending -----------------------------------------------------------------------------------------

    def start(self, names: Iterable[str] | None = None) -> None:
        """Start the named servers, by default all, without waiting for them to be ready."""
        for name in names if names is not None else self.members:
            self._processes[name] = self._spawn(name)

    def command(self, name: str) -> list[str]:
        """Return the command line that starts the named server."""
        settings = {"--id": name, "--members": self.addresses, "--data": str(self.directory / name)}
        command = [sys.executable, "-m", "copycat", "server", "--until-eof", "--log-level", "info"]
        return [*command, *(word for pair in settings.items() for word in pair)]

    def environment(self, name: str) -> dict[str, str]:
        """Return the environment variables for the named server."""
        return clean_environment()

    def _spawn(self, name: str) -> "subprocess.Popen[bytes]":
        with self.log_file(name).open("ab") as log:
            return self._popen(
                self.command(name),
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
                env=self.environment(name),
                start_new_session=True,  # so that Ctrl-C reaches only the parent process
            )

    def kill(self, names: Iterable[str] | None = None) -> None:
        """Send SIGKILL to the named servers, by default all, and wait for them to exit."""
        processes = [self._processes.pop(name) for name in list(names if names is not None else self._processes)]
        for process in processes:
            process.kill()
        for process in processes:
            process.wait()
            if process.stdin is not None:
                process.stdin.close()

    def log_file(self, name: str) -> Path:
        """Return the path of the file that receives a server's stdout and stderr."""
        return self.directory / f"{name}.log"

    # -- waiting -----------------------------------------------------------------------------------------------------

    async def query_statuses(self) -> StatusByMember:
        """Request the status of every server."""
        return await fetch_cluster_status(list(self.members.values()), timeout=self._status_timeout_s)

    async def wait_for_leader(self, names: Iterable[str] | None = None) -> "JsonObject":
        """Wait until the named servers, by default all, agree on a leader, and return the cluster's status summary.

        Raises:
            ClusterError: If the wait times out, or a server exits.
        """
        wanted = list(names if names is not None else self.members)

        async def summary_if_leader_agreed() -> "JsonObject | None":
            cluster = summary(await self.query_statuses())
            leaders = {cluster["members"][name].get("leader") for name in wanted}
            return cluster if cluster["leader"] in wanted and leaders == {cluster["leader"]} else None

        return await self.wait_until(summary_if_leader_agreed, f"{', '.join(wanted)} to follow a leader")

    async def wait_until(self, probe: Callable[[], Awaitable[T | None]], what: str) -> T:
        """Poll `probe` until it returns a value other than None, and return that value.

        Raises:
            ClusterError: If the wait times out, or a server exits.
        """
        try:
            async with asyncio.timeout(self._wait_timeout_s):
                while (found := await probe()) is None:
                    self._raise_if_server_exited()
                    await asyncio.sleep(POLL_INTERVAL_SECONDS)
                return found
        except TimeoutError as error:
            raise ClusterError(
                f"timed out after {self._wait_timeout_s:g} s of waiting for {what}{self._log_tails(self._processes)}"
            ) from error

    def _raise_if_server_exited(self) -> None:
        ended = {name: process.returncode for name, process in self._processes.items() if process.poll() is not None}
        if ended:
            statuses = ", ".join(f"{name} with exit status {status}" for name, status in ended.items())
            raise ClusterError(f"servers exited unexpectedly: {statuses}{self._log_tails(ended)}")

    def _log_tails(self, names: Iterable[str]) -> str:
        """Return the last lines of the named servers' logs, for an error message."""
        logs = ""
        for name in names:
            text = self.log_file(name).read_bytes()[-LOG_TAIL_BYTES:].decode(errors="replace").strip()
            logs += f"\n--- {self.log_file(name)}\n{text or '(empty)'}"
        return logs


def clean_environment() -> dict[str, str]:
    """Return this process's environment without the `COPYCAT_` variables, which child processes must not inherit.

    COPYCAT_INSECURE stays, because a server cannot start without it in a sandbox that hides the users of its callers.
    """
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(ENV_VARIABLE_PREFIX) or name == "COPYCAT_INSECURE"
    }


def free_ports(count: int) -> list[int]:
    """Return `count` loopback ports that are currently free.

    The ports come from a range that this process has reserved. A port is returned again only after the rest of the
    range has been used.

    Raises:
        ClusterError: If not enough ports are available.
    """
    return _port_range_for_process(os.getpid()).take(count)


@cache
def _port_range_for_process(_process_id: int) -> "_ReservedPortRange":
    """Return this process's reserved port range. It is cached by process id, so a forked child reserves its own."""
    return _ReservedPortRange()


class _ReservedPortRange:
    """A range of TCP ports within PORTS that is reserved for one process.

    The reservation is a UDP socket bound to the range's first port number, which no other process can then bind.
    """

    def __init__(self) -> None:
        self._reservation_socket = socket.socket(type=socket.SOCK_DGRAM)
        firsts = PORTS[::PORTS_PER_PROCESS]
        for first in random.sample(firsts, len(firsts)):
            try:
                self._reservation_socket.bind((LOOPBACK, first))
            except OSError:
                continue
            self._ports = deque(range(first, first + PORTS_PER_PROCESS))
            atexit.register(self._reservation_socket.close)  # avoids a ResourceWarning at exit
            return
        self._reservation_socket.close()
        raise ClusterError(
            f"{len(firsts)} processes use the ports from {PORTS.start} to {PORTS.stop - 1} on {LOOPBACK}"
        )

    def take(self, count: int) -> list[int]:
        found: list[int] = []
        for _ in range(PORTS_PER_PROCESS):
            if len(found) == count:
                break
            port = self._ports[0]
            self._ports.rotate(-1)
            with socket.socket() as probe:
                try:
                    probe.bind((LOOPBACK, port))
                except OSError:
                    continue
            found.append(port)
        if len(found) < count:
            raise ClusterError(f"there are fewer than {count} free ports among {PORTS_PER_PROCESS} on {LOOPBACK}")
        return found

"""A server of an earlier release on loopback."""

import socket
import subprocess
import sys
from contextlib import contextmanager

from copycat.testing.processes import free_ports
from tests.support.forked import Popen
from tests.support.waiting import block_until


@contextmanager
def running_release(release, directory, *options):
    """Run `copycat server` of `release` as the only member, and yield its address once it listens."""
    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    command = [sys.executable, "-m", "copycat", "server", "--id", "a", "--members", f"a={address}", *options]
    command += ["--data", str(directory / "a")]

    def is_listening():
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with Popen(command, env=release.environment(), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            block_until(is_listening)
            yield address
        finally:
            process.kill()

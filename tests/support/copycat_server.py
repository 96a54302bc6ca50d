"""A Copycat server on loopback, which tests of the plug-ins stop and start."""

import shutil
import socket
import subprocess
import sys
from contextlib import contextmanager

from copycat.testing.processes import free_ports
from copycat.util.waiting import Backoff
from tests.support.forked import Popen


class CopycatServer:
    """A `copycat server` process on a free port. It keeps its data across a restart."""

    def __init__(self, directory):
        self.directory = directory
        self.process = None
        (self.port,) = free_ports(1)
        self.url = f"copycat://127.0.0.1:{self.port}"

    def start(self, *, is_full=False):
        """Start the server, and wait until it listens. is_full: whether it takes its disk for full."""
        command = [sys.executable, "-m", "copycat", "server", "--id", "a", "--members", f"a=127.0.0.1:{self.port}"]
        command += ["--data", str(self.directory / "a")]
        if is_full:
            mebibytes = shutil.disk_usage(self.directory).free >> 20
            command += ["--free-space-min", str(min(1 << 20, int(mebibytes * 1.4)))]
        self.process = Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        pauses = Backoff(0.01)
        while True:
            with socket.socket() as probe:
                if probe.connect_ex(("127.0.0.1", self.port)) == 0:
                    return
            assert self.process.poll() is None
            pauses.sleep_blocking()

    def stop(self):
        self.process.kill()
        self.process.wait()


@contextmanager
def running_server(directory):
    """Run a Copycat server in `directory`."""
    server = CopycatServer(directory)
    server.start()
    try:
        yield server
    finally:
        server.stop()

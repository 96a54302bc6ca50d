"""A Copycat server on loopback, for the tests of the channel layer that restart it or pause a worker."""

import subprocess
import sys
from contextlib import contextmanager

from copycat.plugins import Location
from copycat.testing.processes import free_ports
from tests.support.forked import Popen


class CopycatServer:
    """A server process on a free loopback port."""

    def __init__(self, directory, certificate=None):
        self.address = f"127.0.0.1:{free_ports(1)[0]}"
        self.url = f"copycat://{self.address}"
        self.directory = directory
        self.certificate = certificate
        self.process = None

    def start(self):
        options = ["--id", "a", "--members", f"a={self.address}", "--data", str(self.directory)]
        if self.certificate is not None:
            options += ["--tls", self.certificate]
        quiet = subprocess.DEVNULL
        self.process = Popen([sys.executable, "-m", "copycat", "server", *options], stdout=quiet, stderr=quiet)

    def stop(self):
        self.process.kill()
        self.process.wait()


@contextmanager
def running_server(directory, certificate=None, client_certificate=None):
    """Run a server in `directory`, and close this process's connection to it at the end."""
    server = CopycatServer(directory, certificate)
    server.start()
    options = {} if client_certificate is None else {"tls": client_certificate}
    try:
        with Location(server.url, options, setting="SERVER").copycat:
            yield server
    finally:
        server.stop()

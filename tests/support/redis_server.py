"""A Redis server on loopback, against which the plug-ins are compared."""

import shutil
import socket
import subprocess
import time
from contextlib import contextmanager

import pytest

from copycat.testing.processes import free_ports


class RedisServer:
    """A `redis-server` process on a free port. It keeps its data across a restart."""

    def __init__(self, directory):
        self.directory = directory
        self.process = None
        (self.port,) = free_ports(1)

    def url(self, database=0):
        return f"redis://127.0.0.1:{self.port}/{database}"

    def start(self):
        """Start the server, and wait until it has loaded its data."""
        log = self.directory / "redis.log"
        settings = ["--bind", "127.0.0.1", "--port", str(self.port), "--dir", self.directory, "--logfile", log]
        self.process = subprocess.Popen(["redis-server", *settings, "--save", "", "--appendonly", "yes"])
        while not self._responds():
            assert self.process.poll() is None, log.read_text()
            time.sleep(0.01)

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def _responds(self):
        try:
            with socket.create_connection(("127.0.0.1", self.port)) as connection:
                connection.sendall(b"PING\r\n")
                return connection.recv(64) == b"+PONG\r\n"
        except OSError:
            return False


@contextmanager
def running_redis(directory):
    """Run a Redis server in `directory`. Skip the test if Redis or its Python client is not installed."""
    pytest.importorskip("redis")
    if shutil.which("redis-server") is None:
        pytest.skip("redis-server is not installed")
    server = RedisServer(directory)
    server.start()
    try:
        yield server
    finally:
        server.stop()

"""Connections that belong to another user of this host."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

OTHER_USER = 54_321
"""A numeric id that needs no account."""

needs_other_user = pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0, reason="only root on Linux can call as a second user"
)

TUNNEL = """
import contextlib, os, socket, sys, threading

def copy(source, sink):
    with contextlib.suppress(OSError):
        while data := source.recv(65_536):
            sink.sendall(data)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_WR)

def forward(caller, port):
    with caller, socket.socket() as server, contextlib.suppress(OSError):
        server.connect(("127.0.0.1", port))
        for each in (caller, server):
            each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        requests = threading.Thread(target=copy, args=(caller, server), daemon=True)
        requests.start()
        copy(server, caller)
        requests.join()

def serve(listener, port):
    while True:
        threading.Thread(target=forward, args=(listener.accept()[0], port), daemon=True).start()

user, *ports = map(int, sys.argv[1:])
"".encode("idna")  # the user may be unable to read Python's library
os.setgroups([])
os.setgid(user)
os.setuid(user)
listeners = [socket.create_server(("127.0.0.1", 0)) for _ in ports]
for each in zip(listeners, ports):
    threading.Thread(target=serve, args=each, daemon=True).start()
print(*(each.getsockname()[1] for each in listeners), flush=True)
sys.stdin.read()
"""


@contextmanager
def tunnels(*ports: int) -> Iterator[dict[int, int]]:
    """Forward to each of these loopback ports from a process of OTHER_USER, and yield the entrance for each."""
    command = [sys.executable, "-I", "-S", "-c", TUNNEL, *map(str, (OTHER_USER, *ports))]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        yield dict(zip(ports, map(int, process.stdout.readline().split()), strict=True))

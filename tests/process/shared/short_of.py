"""Processes whose system calls wait for the test, which lets them pass or fail: `python short_of.py`.

Its stdin is a socket. For each request there it forks a process, which has everything loaded. That one talks through
the socket which came with the request: first it sends the file on which its calls are announced.

Source: seccomp_unotify(2), seccomp_rule_add(3).
"""

import asyncio
import ctypes
import json
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from importlib import import_module

from copycat import blocking
from copycat.blocking import DistributedCounter, DistributedLock
from copycat.shared import keeper
from copycat.shared.keeping import KeeperSpawner
from copycat.util.loop_thread import with_periodic_wakeup

ALLOW, ANNOUNCE = 0x7FFF0000, 0x7FC00000
ALL = "all"
TIMEOUT_SECONDS, HURRY_SECONDS = 60.0, 3.0
LOADED = ("copycat.shared.opening", "copycat.builtin_resources", "copycat.opening", "encodings.ascii", "uvloop")


class Condition(ctypes.Structure):
    """On an argument of a call."""

    _fields_ = (("argument", ctypes.c_uint), ("test", ctypes.c_int), ("a", ctypes.c_uint64), ("b", ctypes.c_uint64))


DIFFERS, EQUALS = 1, 4


@cache
def seccomp() -> ctypes.CDLL:
    """Raises OSError where there is none."""
    library = ctypes.CDLL("libseccomp.so.2")
    library.seccomp_init.restype = ctypes.c_void_p
    library.seccomp_syscall_resolve_num_arch.restype = ctypes.c_char_p
    return library


def announce(calls: list[str], test: socket.socket) -> None:
    """Have these calls wait for the test from now on; never the one that tells it how."""
    library, process = seccomp(), b"%d" % os.getpid()
    rules = ctypes.c_void_p(library.seccomp_init(ANNOUNCE if calls == [ALL] else ALLOW))
    for call in ["sendmsg"] if calls == [ALL] else calls:
        action, relation = (ALLOW, EQUALS) if calls == [ALL] else (ANNOUNCE, DIFFERS)
        number, condition = library.seccomp_syscall_resolve_name(call.encode()), Condition(0, relation, test.fileno())
        library.seccomp_rule_add_array(rules, action, number, int(call == "sendmsg"), ctypes.byref(condition))
    if failed := library.seccomp_load(rules):
        raise OSError(-failed, os.strerror(-failed))
    socket.send_fds(test, [process], [library.seccomp_notify_fd(rules)])


def say(words: object) -> None:
    os.write(1, f"{words}\n".encode())


def count(counter: DistributedCounter) -> int:
    """Count more than once: later calls are made by this thread itself."""
    return max(counter.add() for _ in range(3))


def work(directory: str) -> None:
    """Do each step that the test names, and say what came of it."""
    opened: list[blocking.Copycat] = []
    steps: dict[bytes, Callable[[], object]] = {
        b"open": lambda: opened.append(blocking.open(directory, shared=True, timeout=TIMEOUT_SECONDS)),
        b"hurry": lambda: opened.append(blocking.open(directory, shared=True, timeout=HURRY_SECONDS)),
        b"count": lambda: count(opened[0].create("count", DistributedCounter)),
        b"lock": lambda: opened[0].create("lock", DistributedLock).try_lock(),
        b"close": lambda: opened.pop().close(),
    }
    while step := os.read(0, 16).strip():
        try:
            say(steps[step]())
        except Exception as error:
            say(f"failed: {error!r}")


def start_keeper(directory: str) -> None:
    with_periodic_wakeup(asyncio.new_event_loop()).run_until_complete(KeeperSpawner(directory).start())


def live(role: str, directory: str, calls: list[str], test: socket.socket) -> None:
    """The process of which calls fail."""
    sys.argv[0] = role
    if role == "guest":
        sys.modules["uvloop"] = None  # type: ignore[assignment]  # as where it is not installed
    if role != "keeper":
        logging.basicConfig(level=logging.WARNING)
    announce(calls, test)
    try:
        {"keeper": keeper.main, "starter": start_keeper}.get(role, work)(directory)
    except Exception as error:  # of a keeper, its program tells the worker in the same way
        os.write(2, f"{type(error).__name__}: {error}\n".encode())


def main() -> None:
    for name in LOADED:
        with suppress(ImportError):
            import_module(name)
    _ = blocking.open  # names are loaded when they are used first
    seccomp()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    requests = socket.socket(fileno=0)
    while True:
        request, files, _, _ = socket.recv_fds(requests, 4096, 2)
        if not request:
            return
        if not os.fork():
            break
        for file in files:
            os.close(file)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    for number, file in enumerate((files[0], *files)):
        os.dup2(file, number)
    for file in files:
        os.close(file)
    if child := os.fork():
        say(f"ended {os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])}")
    else:
        live(**json.loads(request), test=requests)
    os._exit(0)


if __name__ == "__main__":
    main()

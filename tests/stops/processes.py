"""Runs the cells that need real threads, each in a forked process. The calling process must have no other thread."""

import gc
import os
import pickle
import shutil
import signal
import socket
import tempfile
import time
import traceback
from contextlib import suppress
from importlib import import_module
from pathlib import Path

from copycat.testing.processes import free_ports
from tests.stops.cases import GEVENT, State
from tests.stops.places import LOOPBACK, Client, RelayedClient, SharedDirectory, fork_server
from tests.stops.rules import Breach, Result

CELL_SECONDS_MAX = 120
PRELOADED_MODULES = (
    "preload",
    "periodic.worker",
    "shared.opening",
    *(f"blocking.{name}" for name in ("function_threads", "holding", "iteration", "leading", "mirroring", "team")),
)
"""The modules that each cell would otherwise import for itself."""


def run_in_processes(cases, at_once):
    """Return the result of each case. The cells mostly sleep, so many can run at once."""
    for module in PRELOADED_MODULES:
        import_module(f"copycat.{module}")
    if any(case.api == GEVENT for case in cases):
        import_module("gevent.monkey")
    gc.freeze()
    folder = Path(tempfile.mkdtemp())  # the finalizer of a TemporaryDirectory would also run in a child that exits
    [port] = free_ports(1)
    # The member announces a port that accepts no connection, so that no client can go around its relay.
    with socket.socket() as announced:
        announced.bind((LOOPBACK, 0))
        members = f"a={LOOPBACK}:{announced.getsockname()[1]}"
        member = fork_server(folder / "member", id="a", members=members, listen=f"{LOOPBACK}:{port}")
        try:
            return _run_cells(cases, at_once, folder, port)
        finally:
            os.kill(member, signal.SIGKILL)
            os.waitpid(member, 0)
            shutil.rmtree(folder, ignore_errors=True)


def _run_cells(cases, at_once, folder, port):
    # The cells that may wait for a hang limit come first, so that the others run meanwhile.
    waiting = sorted(enumerate(cases), key=lambda each: each[1].state in (State.SLOW, State.CUT_STARTING))
    running, results = {}, {}
    while waiting or running:
        if waiting and len(running) < at_once:
            number, case = waiting.pop()
            path = folder / f"cell{number}"
            running[_fork_cell(case, path, port)] = case, path, time.monotonic() + CELL_SECONDS_MAX
        time.sleep(0.05)
        for process, (case, path, deadline) in list(running.items()):
            has_exited = os.waitpid(process, os.WNOHANG)[0]
            if has_exited or time.monotonic() > deadline:
                with suppress(ProcessLookupError, PermissionError):  # macOS refuses a group of zombies
                    os.killpg(process, signal.SIGKILL)
                if not has_exited:
                    os.waitpid(process, 0)
                del running[process]
                no_result = Result({Breach.BROKEN_CELL: "its process has hung or crashed"})
                results[case] = pickle.loads(path.read_bytes()) if path.exists() else no_result
    return results


def _fork_cell(case, path, port):
    if process := os.fork():
        return process
    try:
        os.setpgid(0, 0)
        if case.api == GEVENT:
            import_module("gevent.monkey").patch_all()
            import_module("gevent").get_hub().exception_stream = None  # which also opens the hub's files in advance
        if case.state is State.TAKEOVER:
            place = SharedDirectory(path)
        else:
            place = (RelayedClient if case.state.is_outage else Client)(path, port)
        place.run(case, path.name)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)

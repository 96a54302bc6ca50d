"""The places of the cells that need real threads. Each such cell has a process of its own."""

import asyncio
import contextvars
import logging
import os
import pickle
import select
import signal
import socket
import threading
import traceback
import warnings
from contextlib import suppress

import copycat
from copycat.raft.client import engine
from copycat.shared.running_replica import RunningReplica
from tests.callbacks.inventory import ASYNCIO
from tests.stops.apis import AsyncCell, BlockingCell, GeventCell
from tests.stops.cases import GEVENT, Stop
from tests.stops.exits import ExitCell
from tests.stops.resources import Bell
from tests.stops.rules import Breach

LOOPBACK = "127.0.0.1"
SESSION_TIMEOUT = 60
TAKEOVER_SECONDS = 2.5  # longer than a stop waits for a cluster that does not answer


def fork_server(directory, **options):
    """Fork a process that serves `directory` for as long as this process lives. Return its pid once it is ready."""

    async def serve():
        async with copycat.open(directory, resources=[Bell], **options):
            os.write(ready, b".")
            while os.getppid() == parent:  # noqa: ASYNC110  # nothing announces the parent's end
                await asyncio.sleep(1)

    parent = os.getpid()
    is_ready, ready = os.pipe()
    if not (process := os.fork()):
        try:
            logging.disable(logging.CRITICAL)
            asyncio.run(serve())
        finally:
            os._exit(0)
    os.close(ready)
    assert os.read(is_ready, 1), "the server has not started"
    os.close(is_ready)
    return process


class Place(logging.Handler):
    """Runs one cell in this process, writes its result to a file, and exits. As a handler, it collects the log."""

    hang_seconds = 15

    def __init__(self, result_path, location, **options):
        super().__init__()
        self.location = self.direct_location = location
        self.options = {"session_timeout": SESSION_TIMEOUT, **options}
        self._result_path = result_path
        self._cell = None

    def open(self, _cell):
        return copycat.open(self.location, **self.options)

    def start(self, _cell, coroutine):
        return asyncio.ensure_future(coroutine)

    def start_observing(self, coroutine):
        return asyncio.create_task(coroutine, context=contextvars.Context())

    def emit(self, record):
        self._cell.record_log(record)

    def record_failures(self, cell):
        self._cell = cell
        logging.getLogger().handlers = [self]
        warnings.showwarning = lambda message, *_, **__: cell.report(Breach.LEFT, str(message))
        threading.excepthook = lambda failure: cell.report(Breach.LEFT, f"a thread raises {failure.exc_value!r}")

    def exit_after(self, cell, function):
        try:
            function()
        except BaseException:
            cell.report(Breach.BROKEN_CELL, traceback.format_exc())
        self._result_path.write_bytes(pickle.dumps(cell.result))
        os._exit(0)

    def run(self, case, name):
        if case.api == ASYNCIO:
            asyncio.run(self._run_with_asyncio(case, name))
        cls = GeventCell if case.api == GEVENT else ExitCell if case.stop is Stop.EXIT else BlockingCell
        self.record_failures(cell := cls(case, name, self))
        self.exit_after(cell, cell.run)

    async def _run_with_asyncio(self, case, name):
        async def run_cell():
            async with copycat.open(self.direct_location, **self.options) as observer:
                await cell.run(observer)
            await cell.check_tasks(lambda: asyncio.all_tasks() - {main, task})

        self.record_failures(cell := AsyncCell(case, name, self))
        main = asyncio.current_task()
        await asyncio.wait([task := asyncio.create_task(run_cell())])
        self.exit_after(cell, task.result)


class Client(Place):
    """The cell is a client of a member that all cells share."""

    def __init__(self, result_path, port):
        super().__init__(result_path, f"copycat://{LOOPBACK}:{port}")


class RelayedClient(Client):
    """The program reaches the member through a relay, which forwards nothing during the outage."""

    def __init__(self, result_path, port):
        super().__init__(result_path, port)
        self._port = port
        self._listener = socket.create_server((LOOPBACK, 0))
        self._is_open = threading.Event()
        self.location = f"copycat://{LOOPBACK}:{self._listener.getsockname()[1]}"

    def cut(self, _cell):
        self._is_open.clear()

    def heal(self, _cell):
        self._is_open.set()

    def run(self, case, name):
        self._is_open.set()
        threading.Thread(target=self._relay, daemon=True).start()
        super().run(case, name)

    def _relay(self):
        peers = {}
        while True:
            source = select.select([self._listener, *peers], [], [])[0][0]
            self._is_open.wait()
            if source is self._listener:
                near = source.accept()[0]
                far = socket.create_connection((LOOPBACK, self._port))
                peers |= {near: far, far: near}
                continue
            with suppress(OSError):
                if data := source.recv(1 << 16):
                    peers[source].sendall(data)
                    continue
            for end in (source, peers[source]):
                del peers[end]
                end.close()


class SharedDirectory(Place):
    """Another process serves the directory, and is killed just before the stop, so this process has to take over."""

    def __init__(self, result_path):
        # A class of the program's own prevents a keeper.
        super().__init__(result_path, str(result_path.with_suffix(".data")), shared=True, resources=[Bell])
        self._server = fork_server(self.location, shared=True)

    def cut(self, _cell):
        async def open_slowly(replica):
            await asyncio.sleep(TAKEOVER_SECONDS)
            await open_quickly(replica)

        open_quickly, RunningReplica.open = RunningReplica.open, open_slowly  # the process ends with its cell
        engine.TAKEOVER_WAIT_SECONDS = self.hang_seconds  # so that a busy host does not spoil the cell
        os.kill(self._server, signal.SIGKILL)
        os.waitpid(self._server, 0)

"""Runs a command that serves, until a signal or an error ends it.

It tells systemd that it is ready, and that it is still alive, by datagrams to the socket that systemd names.

Source: systemd's sd_notify(3) and sd_watchdog_enabled(3).
"""

import asyncio
import os
import socket
import sys
from typing import Any

from copycat.cli.at_once import SIGNALS, end_at_once


class Service:
    """Subclass, with `begin` and `end`.

    Args:
        until_eof: the end of stdin ends it, too.
    """

    def __init__(self, *, until_eof: bool) -> None:
        self._until_eof = until_eof
        self._task: asyncio.Task[Any] | None = None
        self._is_stopping = False
        self._failure: BaseException | None = None

    async def begin(self) -> None:
        """Start to serve, call `is_listening` as soon as others can connect, and say so when all is done."""
        raise NotImplementedError

    async def end(self) -> None:
        """Close, whatever has come of `begin`."""
        raise NotImplementedError

    def is_listening(self) -> None:
        """Tell systemd to go on, and to watch the loop from now on."""
        notify("READY=1")
        keep_watchdog_quiet(asyncio.get_running_loop())

    async def run(self) -> None:
        """Serve until told to stop. Raises what kept it from starting, or from going on."""
        self._task = asyncio.current_task()
        loop = asyncio.get_running_loop()
        for number in SIGNALS:
            loop.add_signal_handler(number, self._stop)
        if self._until_eof:
            loop.add_reader(sys.stdin.fileno(), self._on_stdin)
        try:
            await self.begin()
            await loop.create_future()  # until `_stop` cancels
        except asyncio.CancelledError:
            if self._task is None or not self._is_stopping:
                raise
            self._task.uncancel()
        finally:
            await self.end()
        if self._failure is not None:
            raise self._failure

    def fail(self, error: BaseException) -> None:
        """End a service that cannot go on: close, and let `run` raise this."""
        self._failure = error
        self._stop()

    def _stop(self) -> None:
        """Close. From now on signals have their usual effect, so that a second one ends the process at once."""
        loop = asyncio.get_running_loop()
        for number in SIGNALS:
            loop.remove_signal_handler(number)
        end_at_once()
        if self._until_eof:
            loop.remove_reader(sys.stdin.fileno())
        if self._task is not None and not self._is_stopping:
            notify("STOPPING=1")
            self._is_stopping = True
            self._task.cancel()

    def _on_stdin(self) -> None:
        if not os.read(sys.stdin.fileno(), 4096):
            self._stop()


SOCKET = "NOTIFY_SOCKET"
WATCHDOG = "WATCHDOG_USEC"
WATCHDOG_PROCESS = "WATCHDOG_PID"


def notify(word: str) -> None:
    """Say "READY=1", "WATCHDOG=1" or "STOPPING=1" to the supervisor that has started this process, if there is one."""
    path = os.environ.get(SOCKET, "")
    if not path:
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as door:
        try:
            door.sendto(word.encode(), "\0" + path[1:] if path.startswith("@") else path)
        except OSError:
            pass  # the supervisor is gone; a service runs on without it


def keep_watchdog_quiet(loop: asyncio.AbstractEventLoop) -> None:
    """Say that this loop turns, twice in the time after which systemd would end the process; if it wants to know."""
    microseconds = os.environ.get(WATCHDOG, "")
    if microseconds.isdigit() and os.environ.get(WATCHDOG_PROCESS, str(os.getpid())) == str(os.getpid()):
        notify("WATCHDOG=1")
        loop.call_later(int(microseconds) / 2e6, keep_watchdog_quiet, loop)

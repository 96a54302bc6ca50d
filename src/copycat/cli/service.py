"""Runs a long-lived command until a signal or an error stops it.

The service reports readiness and liveness to systemd, by sending datagrams to systemd's notification socket.

Source: systemd's sd_notify(3) and sd_watchdog_enabled(3).
"""

import asyncio
import os
import socket
from collections.abc import Callable

from copycat.cli.pid1_signals import STOP_SIGNALS, install_pid1_signal_handlers
from copycat.util import system


class Service:
    """The base class of commands that run until they receive a signal. Subclasses implement `start` and `close`.

    Args:
        until_eof: Whether to also stop at end of file on stdin.
    """

    def __init__(self, *, until_eof: bool) -> None:
        self._stops_on_stdin_eof = until_eof
        self._stop_watching_stdin: Callable[[], object] | None = None
        self._task: asyncio.Task[object] | None = None
        self._is_stopping = False
        self._failure: BaseException | None = None

    async def start(self) -> None:
        """Start serving.

        An implementation calls `notify_ready` as soon as it accepts connections, and prints a message once startup is
        complete.
        """
        raise NotImplementedError

    async def close(self) -> None:
        """Release all resources. This is called even if `start` failed or was cancelled."""
        raise NotImplementedError

    def notify_ready(self) -> None:
        """Notify systemd that the service is ready, and start sending watchdog pings."""
        notify_systemd("READY=1")
        ping_watchdog_periodically(asyncio.get_running_loop())

    async def run(self) -> None:
        """Start the service and run it until it is stopped. Raise the error if it fails during or after startup."""
        self._task = asyncio.current_task()
        loop = asyncio.get_running_loop()
        for number in STOP_SIGNALS:
            system.add_signal_handler(loop, number, self._request_stop)
        if self._stops_on_stdin_eof:
            self._stop_watching_stdin = system.watch_end_of_input(loop, self._request_stop)
        try:
            await self.start()
            await loop.create_future()  # until `_request_stop` cancels this task
        except asyncio.CancelledError:
            if self._task is None or not self._is_stopping:
                raise
            self._task.uncancel()
        finally:
            await self.close()
        if self._failure is not None:
            raise self._failure

    def fail(self, error: BaseException) -> None:
        """Stop the service because of `error`, which `run` raises after closing."""
        self._failure = error
        self._request_stop()

    def _request_stop(self) -> None:
        """Start shutting down, and restore the default signal handling so that a second signal exits immediately."""
        loop = asyncio.get_running_loop()
        for number in STOP_SIGNALS:
            system.remove_signal_handler(loop, number)
        install_pid1_signal_handlers()
        if self._stop_watching_stdin is not None:
            self._stop_watching_stdin()
        if self._task is not None and not self._is_stopping:
            notify_systemd("STOPPING=1")
            self._is_stopping = True
            self._task.cancel()


NOTIFY_SOCKET_VARIABLE = "NOTIFY_SOCKET"
WATCHDOG_USEC_VARIABLE = "WATCHDOG_USEC"
WATCHDOG_PID_VARIABLE = "WATCHDOG_PID"


def notify_systemd(state: str) -> None:
    """Send "READY=1", "WATCHDOG=1" or "STOPPING=1" to systemd, if systemd supervises this process."""
    path = os.environ.get(NOTIFY_SOCKET_VARIABLE, "")
    if not (path and system.HAS_UNIX_SOCKETS):
        return
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        try:
            sock.sendto(state.encode(), "\0" + path[1:] if path.startswith("@") else path)
        except OSError:
            pass  # the supervisor has exited; keep running without it


def ping_watchdog_periodically(loop: asyncio.AbstractEventLoop) -> None:
    """Ping systemd's watchdog from `loop` twice per watchdog interval, if the watchdog is enabled for this process."""
    microseconds = os.environ.get(WATCHDOG_USEC_VARIABLE, "")
    if microseconds.isdigit() and os.environ.get(WATCHDOG_PID_VARIABLE, str(os.getpid())) == str(os.getpid()):
        notify_systemd("WATCHDOG=1")
        loop.call_later(int(microseconds) / 2e6, ping_watchdog_periodically, loop)

"""Starts, signals and terminates the program of `copycat lock`, and shares the terminal with it."""

import asyncio
import errno
import inspect
import os
import signal
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from signal import Signals
from typing import Final

from copycat.util.system import watchdog
from copycat.util.threads import run_in_new_thread

EXIT_SIGNAL_BASE: Final = 128
"""If a signal kills the program, a shell shows this number plus the signal's number as the exit status."""


class ChildProgram:
    """The child process that runs while the lock is held. The constructor starts it.

    The program runs in its own process group, as a child of the `watchdog`, which sends all signals. The terminal
    initially belongs to this process's group, as the shell arranged. When the program uses the terminal, the kernel
    stops it, and this process makes it the foreground group. The program can therefore prompt for a password, and a
    pager at the end of a pipe works as well.

    Create it on an event loop in the main thread.

    Args:
        grace_seconds: The time between SIGTERM and SIGKILL when the program must be terminated.
        on_leftovers: Called with the names of the processes that remain in the group of a program that has exited
            normally, and again whenever these change.

    Attributes:
        fatal_signal: The signal that has ended the program or the wait for its leftovers, or None. `wait` sets it.
        has_missed_ctrl_c: Whether Ctrl-C has killed the program while it had the terminal, so that this process's group
            did not get the signal. `close` sets it.

    Raises:
        OSError: If the program cannot be started.
    """

    def __init__(
        self,
        arguments: list[str],
        environment: Mapping[str, str],
        grace_seconds: float,
        on_leftovers: Callable[[str], object] = lambda _: None,
    ) -> None:
        self.fatal_signal: int | None = None
        self.has_missed_ctrl_c = False
        self._has_forwarded_sigint = False
        self._on_leftovers = on_leftovers
        self._loop = asyncio.get_running_loop()
        self._terminal_fd: int | None = None
        self._is_suspended = False
        # Otherwise changing the terminal's foreground group would stop this process.
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)
        self._watchdog = _Watchdog(grace_seconds)
        for words in ([str(grace_seconds), *arguments], environment.keys(), environment.values()):
            self._watchdog.send("".join(f"{os.fsencode(word).hex()}," for word in words).encode() + b"\n")
        self._pid = int(self._watchdog.reports.readline() or -errno.ECHILD)
        if self._pid <= 0:
            self._watchdog.close()
            raise OSError(-self._pid, os.strerror(-self._pid))
        self._watchdog.arm_fallback(self._pid)
        with suppress(OSError):  # there may be no terminal
            self._terminal_fd = os.open("/dev/tty", os.O_RDWR | os.O_CLOEXEC)
        self._wait_status_future = run_in_new_thread(self._wait_for_exit, "copycat-program")

    @property
    def is_running(self) -> bool:
        """Whether the program has not exited yet, or the watchdog still waits for its descendants."""
        return not self._wait_status_future.done()

    def send_signal(self, number: Signals) -> None:
        """Send a signal to the program's process group, or only to the program for SIGUSR1 and SIGUSR2."""
        if number in (signal.SIGTSTP, signal.SIGCONT):
            self._is_suspended = number == signal.SIGTSTP
        self._has_forwarded_sigint |= number == signal.SIGINT
        self._watchdog.send(bytes([number]))

    def close(self) -> None:
        """Stop the watchdog and take back the terminal, after the program has exited."""
        self._watchdog.close()
        if self._terminal_fd is not None:
            if self._set_foreground_group((self._pid,), os.getpgrp()):
                self.has_missed_ctrl_c = self.fatal_signal == signal.SIGINT and not self._has_forwarded_sigint
            os.close(self._terminal_fd)
            self._terminal_fd = None

    async def wait(self, seconds: float | None = None) -> int | None:
        """Wait for the program and its leftovers to exit.

        Returns:
            The exit status, 128 plus the signal's number if a signal killed the program, or None if the program is
            still running after `seconds`.
        """
        await asyncio.wait([self._wait_status_future], timeout=seconds)
        if not self._wait_status_future.done():
            return None
        status = os.waitstatus_to_exitcode(self._wait_status_future.result())
        if status >= 0:
            return status
        self.fatal_signal = -status
        return EXIT_SIGNAL_BASE - status

    async def terminate(self) -> None:
        """Terminate the program and its descendants with SIGTERM, followed by SIGKILL after the grace period.

        Cancellation is deferred until they have exited.
        """
        self._watchdog.send(bytes([watchdog.END_JOB]))
        cancelled = None
        while self.is_running:
            try:
                await self.wait()
            except asyncio.CancelledError as error:
                cancelled = error
        if cancelled is not None:
            raise cancelled

    def _wait_for_exit(self) -> int:
        """Block until the program exits, and return its wait status.

        This runs on its own thread, and notifies the event loop of leftovers, and of each stop of the program.
        """
        for line in self._watchdog.reports:
            if line.startswith(watchdog.LEFTOVERS_PREFIX):
                names = line.removeprefix(watchdog.LEFTOVERS_PREFIX).decode().strip()
                self._loop.call_soon_threadsafe(self._report_leftovers, names)
            elif os.WIFSTOPPED(status := int(line)):
                self._loop.call_soon_threadsafe(partial(self._on_suspended, os.WSTOPSIG(status)))
            else:
                return status
        watchdog.send(-self._pid, signal.SIGKILL)  # the watchdog was killed, so nothing else would end the program
        return signal.SIGKILL

    def _report_leftovers(self, names: str) -> None:
        # A shell's steps after `&` ignore SIGINT, so Ctrl-C must reach this process again.
        self._set_foreground_group((self._pid,), os.getpgrp())
        self._on_leftovers(names)

    def _on_suspended(self, number: int) -> None:
        """Handle job control after the signal `number` has stopped the program.

        If the program needs the terminal, give it the terminal and resume it. Otherwise stop this process's group, too.
        A program that a user stopped with SIGSTOP is left alone.
        """
        if number in (signal.SIGTTIN, signal.SIGTTOU) and self._set_foreground_group(
            (os.getpgrp(), self._pid), self._pid
        ):
            is_suspended = self._is_suspended
            self.send_signal(signal.SIGCONT)
            # SIGTSTP arrived while the program was already stopped, and SIGCONT has discarded it.
            if is_suspended:
                self.send_signal(signal.SIGTSTP)
        elif number != signal.SIGSTOP and self._terminal_fd is not None:
            # Stop the whole job, as the terminal would. The shell reports that, and can resume the job.
            self._set_foreground_group((self._pid,), os.getpgrp())
            os.killpg(os.getpgrp(), signal.SIGSTOP)

    def _set_foreground_group(self, owners: tuple[int, ...], new_group: int) -> bool:
        """Make `new_group` the terminal's foreground process group, if the current foreground group is in `owners`.

        Returns:
            Whether the terminal was handed over.
        """
        if self._terminal_fd is None:
            return False
        try:
            if os.tcgetpgrp(self._terminal_fd) not in owners:
                return False
            os.tcsetpgrp(self._terminal_fd, new_group)
        except OSError:  # the terminal was closed
            return False
        return True


def _read_watchdog_source() -> str:
    """Return a Python script that runs the watchdog, if possible without any of Copycat's files."""
    try:
        return inspect.getsource(watchdog)
    except OSError:  # only .pyc files are installed
        return f"import runpy; runpy.run_path({os.path.realpath(watchdog.__file__)!r}, run_name='__main__')"


# These are read at import, because a deployment may replace the installation during the wait for the lock.
WATCHDOG_SOURCE: Final = _read_watchdog_source()
PYTHON_PATH: Final = os.path.realpath(getattr(sys, "_base_executable", sys.executable))
PYTHON_HOME: Final = os.pathsep.join(map(os.path.realpath, (sys.base_prefix, sys.base_exec_prefix)))

WATCHDOG_COMMAND: Final = ("/lock-watchdog", "-S", "-P", "-B", "-c", "import os; exec(os.environ['LOCK_WATCHDOG'])")
"""The watchdog's command line, which neither `pkill -f copycat` nor `pkill -f python` matches.

With a relative name, Python would fail to start in a working directory that has been removed.
"""

FALLBACK_SCRIPT: Final = (
    'read -r group && { read -r _; kill -s TERM -- "-$group" || exit; sleep "$1"; kill -s KILL -- "-$group"; }'
)
"""A shell script that reads a process group id from stdin, waits for end of file, and then kills that group."""


class _Watchdog:
    """The process of the module `watchdog`, the pipes to it, and a fallback in case all Python processes are killed.

    The fallback is a shell. It waits for end of file on a pipe that this process and the watchdog keep open.
    """

    def __init__(self, grace_seconds: float) -> None:
        (commands, self._commands_fd), (reports_fd, reports) = os.pipe(), os.pipe()
        fallback_input, self._fallback_fd = os.pipe()
        self.reports = os.fdopen(reports_fd, "rb")
        inherited = (commands, reports, os.dup(self._fallback_fd))
        environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
        try:
            self._fallback_pid = os.posix_spawn(
                "/bin/sh",
                ["sh", "-c", FALLBACK_SCRIPT, "sh", f"{grace_seconds:g}"],
                environment,
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, fallback_input, 0),
                    (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
                    (os.POSIX_SPAWN_DUP2, 1, 2),
                ],
                setpgroup=0,
            )
            for descriptor in inherited:
                os.set_inheritable(descriptor, True)
            self._pid = os.posix_spawn(
                PYTHON_PATH,
                [*WATCHDOG_COMMAND, *map(str, inherited)],
                environment | {"PYTHONHOME": PYTHON_HOME, "LOCK_WATCHDOG": WATCHDOG_SOURCE},
                setpgroup=0,
                setsigmask=signal.valid_signals(),
            )
        finally:
            for descriptor in (fallback_input, *inherited):
                os.close(descriptor)

    def arm_fallback(self, group: int) -> None:
        """Send the fallback the id of the process group to terminate."""
        with suppress(BrokenPipeError):
            os.write(self._fallback_fd, b"%d\n" % group)

    def send(self, data: bytes) -> None:
        """Write to the watchdog, unless it has exited."""
        with suppress(BrokenPipeError):
            while data and not self.reports.closed:
                data = data[os.write(self._commands_fd, data) :]

    def close(self) -> None:
        """Close the pipes, wait for the watchdog to exit, and kill the fallback."""
        os.close(self._commands_fd)
        os.waitpid(self._pid, 0)
        self.reports.close()
        os.kill(self._fallback_pid, signal.SIGKILL)
        os.waitpid(self._fallback_pid, 0)
        os.close(self._fallback_fd)

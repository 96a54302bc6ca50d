"""`copycat lock`: run a program while holding a lock, so that only one host runs it at a time."""

import asyncio
import logging
import os
import signal
import sys
from argparse import Namespace
from collections.abc import Callable, Iterable, Mapping
from contextlib import AsyncExitStack, suppress
from functools import partial
from signal import Signals
from typing import Any, Final

from copycat.cli.command import (
    CLUSTER,
    PREFIX,
    Argument,
    Setting,
    SettingError,
    Subcommand,
    duration,
    positive_duration,
    positive_integer,
    quiet,
)
from copycat.cli.output import write_in_background
from copycat.cli.servers import named, reached
from copycat.cli.shell import GUARD, Shell, entry_at, resource_at
from copycat.coordination import (
    DistributedLeaderElection,
    DistributedLock,
    DistributedReadWriteLock,
    DistributedSemaphore,
)
from copycat.coordination.claims import Grant
from copycat.coordination.scope import HeldScope
from copycat.errors import (
    CopycatError,
    LockLostError,
    LockTimeoutError,
    LostError,
    ResourceTypeError,
    SessionExpiredError,
)
from copycat.raft.protocol.rights import one_line
from copycat.util.loop_thread import on_own_thread
from copycat.util.process import process_name
from copycat.util.waiting import Backoff

SETTINGS = (
    *CLUSTER,
    Setting(
        name="timeout",
        metavar="SECONDS",
        parse=duration,
        help="how long to wait for the lock (no limit); 0: do not wait",
    ),
    Setting(
        name="limit",
        metavar="N",
        parse=positive_integer,
        help="hold one of N permits of a semaphore instead, so that N run at a time",
    ),
    Setting(
        name="session-timeout",
        metavar="SECONDS",
        parse=positive_duration,
        default=30.0,
        help="how long without contact to the cluster until another process may get the lock (30)",
    ),
    Setting(
        name="kill-after",
        metavar="SECONDS",
        parse=positive_duration,
        default=10.0,
        help="seconds from SIGTERM to SIGKILL when the program has to stop (10)",
    ),
)

NOT_FREE, FAILED, NOT_RUNNABLE, NOT_FOUND = 124, 125, 126, 127
"""Exit statuses that are not the program's, as `timeout` and `env` have them."""

SIGNALLED: Final = 128
"""And the number of the signal that ended the program, as shells have it."""

TIMES: Final = 3
"""A session is kept alive three times in its timeout. So without any trouble it is certain for 0.6 of that, and for
twice --kill-after: what is left over is how long a cluster may take to find a new leader."""

EPILOG = """\
example: copycat lock invoices --members 127.0.0.1:5001,127.0.0.1:5002,127.0.0.1:5003 -- ./nightly.sh --all

Waits for the lock, and creates it if there is nothing at NAME. Then runs the program, with the token of the lock in
COPYCAT_TOKEN. Signals are passed on to the program. Once the lock is lost, writes of the program with `copycat put` and
`copycat remove` are refused. Without contact to the cluster, the program and every process that it started are stopped
before another process can get the lock. NAME can also be an election, or a read-write lock, which is held to write.

exit status: 0 the program succeeded; else that of the program, or 128 plus the number of the signal that ended it; 124
the lock was not free in time; 125 it could not be acquired, or was lost: the message says why; 126 the program cannot
be run; 127 it does not exist; 2 wrong usage.
"""


@Subcommand(
    summary="run a program while a lock is held",
    settings=SETTINGS,
    epilog=EPILOG,
    runs_program=True,
    arguments=(Argument("name", metavar="NAME -- PROGRAM ...", help="the path of the lock, and what to run"),),
)
def lock(options: Namespace) -> int:
    """Wait, run the program, and tell how it ended."""
    named(options)
    if options.session_timeout < TIMES * options.kill_after:
        raise SettingError(
            f"--session-timeout {options.session_timeout:g} is too short: {TIMES} times --kill-after at least, so that "
            f"the program has ended when another gets the lock: {TIMES * options.kill_after:g} s"
        )
    if not options.program:
        raise SettingError(f"say what to run, after --: copycat lock {options.name} -- ./nightly.sh")
    write_in_background(logging.Formatter())  # or a full stderr keeps the program running after the lock is lost
    try:
        with quiet():
            return asyncio.run(_Holder(options).run())
    except SettingError:
        raise
    except CopycatError as error:
        print(f"copycat lock: {one_line(str(error))}", file=sys.stderr)
        return NOT_FREE if isinstance(error, LockTimeoutError) else FAILED


ENDING: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT)
"""What ends this process while it waits for the lock."""

TO_ALL: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP, signal.SIGWINCH)
"""What a terminal sends to a whole group; SIGTERM likewise, because a shell that waits does not pass it on."""

TO_IT: Final = (signal.SIGUSR1, signal.SIGUSR2)
"""What means something to some programs, and ends those that do not expect it."""

PASSED_ON: Final = (*TO_ALL, *TO_IT, signal.SIGCONT)

NOTICE_SECONDS: Final = 1.0


class _Holder:
    """Holds the lock while the program runs."""

    def __init__(self, options: Namespace) -> None:
        self._options = options
        self._task: asyncio.Task[Any] | None = None
        self._running: tuple[Program, Grant] | None = None
        self._stopped_by: Signals | None = None

    async def run(self) -> int:
        """The exit status. Raises what kept it from running, or from holding until the end."""
        self._task = asyncio.current_task()
        self._listen(ENDING)
        try:
            return await self._hold()
        except asyncio.CancelledError:
            if self._stopped_by is None or self._task is None:
                raise
            self._task.uncancel()
            return SIGNALLED + self._stopped_by

    async def _hold(self) -> int:
        options, (command, *_) = self._options, self._options.program
        name = process_name(command)
        seconds = options.session_timeout
        async with (
            reached(options) as (members, way),
            Shell(members, name=name, session_timeout=seconds, **way) as shell,
            AsyncExitStack() as stack,
        ):
            held = await self._wait(shell, stack)
            given = {"COPYCAT_TOKEN": f"{held.token}", GUARD.variable(PREFIX): f"{options.name}:{held.token}"}
            self._listen(PASSED_ON)  # before it starts: who is suspended must not leave it running
            try:
                program = Program(options.program, os.environ | given, options.kill_after)
            except OSError as error:
                print(f"copycat lock: {error.filename or command} cannot be run: {error.strerror}", file=sys.stderr)
                return NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE
            self._running = program, held
            try:
                return await self._see_through(program, shell)
            finally:
                if program.is_running:
                    print(f"copycat lock: ending {command}", file=sys.stderr)
                    await program.end()
                self._running = None
                program.close()

    async def _see_through(self, program: "Program", shell: Shell) -> int:
        """Wait for the end of the program. Raises LockLostError when there is just enough time left to end it."""
        patience = self._options.kill_after
        while (certain := shell.certain_for) > patience:
            status = await program.wait(certain - patience)
            if status is not None:
                return status
        when = f"in {certain:.1f} s" if certain else "now"
        raise LockLostError(f"{shell.why_no_contact}; another may have {self._options.name!r} {when}")

    async def _wait(self, shell: Shell, stack: AsyncExitStack) -> Grant:
        """Wait for the grant, which is held until the stack is left. Raises LockTimeoutError when time is up."""
        loop = asyncio.get_running_loop()
        timeout = self._options.timeout
        until = None if timeout is None else loop.time() + timeout
        scope = await self._scopes(shell)
        notice = loop.call_later(NOTICE_SECONDS, self._notice)
        try:
            while True:
                rest = None if until is None else max(0.0, until - loop.time())
                try:
                    return await stack.enter_async_context(scope(timeout=rest))
                except (SessionExpiredError, LostError):  # with it the place in line was lost: the next one waits again
                    continue
        finally:
            notice.cancel()

    async def _scopes(self, shell: Shell) -> Callable[..., HeldScope[Any]]:
        """Return a function that makes a scope for what is at the path; there is a lock or a semaphore afterwards."""
        path = self._options.name
        limit = self._options.limit
        if await entry_at(shell, path) is None:
            await shell.create(path, DistributedLock if limit is None else DistributedSemaphore)
        kind, handle = await resource_at(shell, path)
        if isinstance(handle, DistributedSemaphore) and limit is not None:
            return partial(handle.hold, limit=limit)
        if isinstance(handle, DistributedSemaphore):
            raise ResourceTypeError(f"{path!r} is a semaphore: say how many may hold it at a time, with --limit N")
        if limit is not None:
            raise ResourceTypeError(f"{path!r} is a {kind.name}, and only a semaphore has a --limit")
        if isinstance(handle, DistributedLock):
            return handle.hold
        if isinstance(handle, DistributedLeaderElection):
            return handle.lead
        if isinstance(handle, DistributedReadWriteLock):
            return handle.write
        raise ResourceTypeError(f"{path!r} is a {kind.name}, which cannot be held: choose another name")

    def _notice(self) -> None:
        if sys.stderr.isatty():
            print(f"copycat lock: waiting for {self._options.name!r}", file=sys.stderr)

    def _listen(self, signals: Iterable[Signals]) -> None:
        """Hear these, but for those that are ignored, as `nohup` has it."""
        for number in signals:
            if signal.getsignal(number) is not signal.SIG_IGN:
                asyncio.get_running_loop().add_signal_handler(number, self._hear, number)

    def _hear(self, number: Signals) -> None:
        """Pass it on; without a program, end."""
        if self._running is not None:
            program, held = self._running
            if number != signal.SIGCONT or not held.lost:  # who was suspended for too long does not go on
                program.send(number)
        elif number in ENDING and self._task is not None:
            self._stopped_by = number
            self._task.cancel()


DEFAULTS: Final = (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGTTOU)
"""What Python ignores, and this module; a program that is started would, too."""


class Program:
    """The program that runs while the lock is held, from the start on.

    The program and all that it starts are one process group, so that all of it can be ended. The terminal belongs to
    the group of this process, as the shell set it. When the program uses the terminal, the kernel stops it, and this
    process hands the terminal over. So the program may ask for a password, and a pager behind a pipe works as well.

    Made on an event loop of the main thread. Raises OSError when it cannot be started.

    Args:
        patience: seconds from SIGTERM to SIGKILL, when it has to end.
    """

    def __init__(self, arguments: list[str], environment: Mapping[str, str], patience: float) -> None:
        self._patience = patience
        self._loop = asyncio.get_running_loop()
        self._terminal: int | None = None
        self._is_suspended = False
        signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # else handing the terminal over would stop this process
        self._guard = _Guard(patience)
        try:
            self._pid = os.posix_spawnp(arguments[0], arguments, environment, setpgroup=0, setsigdef=DEFAULTS)
        except OSError:
            self._guard.dismiss()
            raise
        self._guard.begin(self._pid)
        with suppress(OSError):  # without a terminal
            self._terminal = os.open("/dev/tty", os.O_RDWR | os.O_CLOEXEC)
        self._ended = on_own_thread(self._see_through, "copycat-program")

    @property
    def is_running(self) -> bool:
        """Whether it has not ended yet."""
        return not self._ended.done()

    def send(self, number: Signals) -> None:
        """Pass a signal on."""
        if number in (signal.SIGTSTP, signal.SIGCONT):
            self._is_suspended = number == signal.SIGTSTP
        try:
            if number in TO_IT:
                os.kill(self._pid, number)
            else:
                os.killpg(self._pid, number)
        except ProcessLookupError:
            pass

    def close(self) -> None:
        """Close a program that has ended. The terminal is this process's again, if the program had it."""
        self._guard.dismiss()
        if self._terminal is not None:
            self._pass_terminal((self._pid,), os.getpgrp())
            os.close(self._terminal)
            self._terminal = None

    async def wait(self, seconds: float | None = None) -> int | None:
        """Wait until it has ended: its exit status, or 128 and the number of the signal that ended it.

        None: it has not within so many seconds.
        """
        await asyncio.wait([self._ended], timeout=seconds)
        if not self._ended.done():
            return None
        status = os.waitstatus_to_exitcode(self._ended.result())
        return status if status >= 0 else SIGNALLED - status

    async def end(self) -> None:
        """Have it end with all that it started: by SIGTERM, and when its time is up by SIGKILL.

        A caller that is cancelled meanwhile waits all the same.
        """
        self.send(signal.SIGTERM)
        self.send(signal.SIGCONT)  # it may be stopped
        until = self._loop.time() + self._patience
        is_killed = False
        cancelled = None
        pauses = Backoff(0.05)
        while not (self._ended.done() and (is_killed or not self._is_there())):
            if self._loop.time() >= until:
                self.send(signal.SIGKILL)
                is_killed = True
            try:
                await pauses.pause()
            except asyncio.CancelledError as error:
                cancelled = error
        if cancelled is not None:
            raise cancelled

    def _is_there(self) -> bool:
        """Whether any of the group is left."""
        try:
            os.killpg(self._pid, 0)
        except ProcessLookupError:
            return False
        except PermissionError:  # macOS says so of those that have ended
            pass
        return True

    def _see_through(self) -> int:
        """On a thread: how it ended."""
        while True:
            _, status = os.waitpid(self._pid, os.WUNTRACED)
            if not os.WIFSTOPPED(status):
                return status
            self._loop.call_soon_threadsafe(partial(self._stopped, os.WSTOPSIG(status)))

    def _stopped(self, number: int) -> None:
        """The terminal has stopped it. Who was stopped by a person, with SIGSTOP, is left alone."""
        if number in (signal.SIGTTIN, signal.SIGTTOU) and self._pass_terminal((os.getpgrp(), self._pid), self._pid):
            is_suspended = self._is_suspended
            self.send(signal.SIGCONT)
            if is_suspended:  # while it was stopped already; SIGCONT has taken that back
                self.send(signal.SIGTSTP)
        elif number != signal.SIGSTOP and self._terminal is not None:
            # As the terminal stops a whole job; the shell tells, and continues it.
            self._pass_terminal((self._pid,), os.getpgrp())
            os.killpg(os.getpgrp(), signal.SIGSTOP)

    def _pass_terminal(self, owners: tuple[int, ...], heir: int) -> bool:
        """Give a group the terminal, if it is one of the owners' now. Whether it was."""
        if self._terminal is None:
            return False
        try:
            if os.tcgetpgrp(self._terminal) not in owners:
                return False
            os.tcsetpgrp(self._terminal, heir)
        except OSError:  # it was closed
            return False
        return True


WATCHMAN: Final = 'read -r group && { read -r _; kill -s TERM -- "-$group"; sleep "$1"; kill -s KILL -- "-$group"; }'
"""Reads which group it is, then waits for the end of the pipe."""


class _Guard:
    """Ends a group of processes when this process is killed: a small shell waits at the other end of a pipe."""

    def __init__(self, patience: float) -> None:
        end, self._mine = os.pipe()
        try:
            self._pid = os.posix_spawn(
                "/bin/sh",
                ["sh", "-c", WATCHMAN, "sh", f"{patience:g}"],
                os.environ,
                file_actions=[
                    (os.POSIX_SPAWN_DUP2, end, 0),
                    (os.POSIX_SPAWN_OPEN, 1, os.devnull, os.O_WRONLY, 0),
                    (os.POSIX_SPAWN_DUP2, 1, 2),
                ],
                setpgroup=0,
                setsigdef=DEFAULTS,
            )
        finally:
            os.close(end)

    def begin(self, group: int) -> None:
        """From now on it guards this group."""
        os.write(self._mine, b"%d\n" % group)

    def dismiss(self) -> None:
        """There is nothing left to guard."""
        os.kill(self._pid, signal.SIGKILL)
        os.waitpid(self._pid, 0)
        os.close(self._mine)

"""Starts Python subprocesses quickly, by forking a template process that has already imported Copycat.

Use `Popen` and `run` like those of `subprocess`. From the second start on, they fork the template, which takes a
hundredth of a second of CPU instead of half a second. The child gets the requested arguments, environment, working
directory and standard streams. Other programs, interpreter flags and systems other than Linux use `subprocess`.

A forked child differs in four ways: its parent is the template, `ps` shows the template's arguments, all children share
one hash seed, and `sys.modules` has more entries. A test that depends on any of these must use `subprocess`.
"""

import atexit
import gc
import io
import os
import pickle
import runpy
import select
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any, Final

ROOT: Final = Path(__file__).parents[2]
REQUEST_BYTES_MAX: Final = 1 << 17
NUMBER_BYTES: Final = 4
SUPPORTED_OPTIONS: Final = {"stdin", "stdout", "stderr", "text", "env", "cwd", "start_new_session"}
"""The options of `subprocess.Popen` that a forked child supports."""
STARTUP_VARIABLE_PREFIXES: Final = ("PYTHON", "LC_", "LANG", "TZ")
"""Prefixes of the variables that Python reads at startup. Each combination of values needs its own template."""
Settings = tuple[tuple[str, str], ...]

PRELOADED_MODULES: Final = (
    "copycat.blocking",
    "copycat.client",
    "copycat.replica",
    "copycat.cli.main",
    *(f"copycat.cli.{name}" for name in ("server", "status", "member", "get", "put", "lock", "locks", "export")),
)
"""The modules that the template imports, if its release has them."""

_seen_settings: set[Settings] = set()


def Popen(command: Sequence[str], **options: Any) -> "subprocess.Popen[Any]":  # noqa: N802  # replaces `subprocess.Popen`
    """Start a program, by forking the template if possible."""
    settings = _startup_settings(options.get("env") or os.environ)
    can_fork = (
        sys.platform == "linux"
        and command[0] == sys.executable
        and (command[1] in ("-m", "-c") or not command[1].startswith("-"))
        and options.keys() <= SUPPORTED_OPTIONS
    )
    if can_fork and settings in _seen_settings:
        return _ForkedProcess(command, **options)
    _seen_settings.add(settings)
    return subprocess.Popen(command, **options)


def run(
    command: Sequence[str], *, input: Any = None, timeout: float | None = None, check: bool = False, **options: Any
) -> "subprocess.CompletedProcess[Any]":
    """Run a program and wait for it to exit, like `subprocess.run`."""
    if options.pop("capture_output", False):
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    if input is not None:
        options["stdin"] = subprocess.PIPE
    with Popen(command, **options) as process:
        try:
            output, errors = process.communicate(input, timeout)
        except BaseException:
            process.kill()
            raise
    done = subprocess.CompletedProcess(command, process.returncode, output, errors)
    if check:
        done.check_returncode()
    return done


def _startup_settings(environment: Mapping[str, str]) -> Settings:
    return tuple(sorted(each for each in environment.items() if each[0].startswith(STARTUP_VARIABLE_PREFIXES)))


class _ForkedProcess(subprocess.Popen[Any]):
    """A `Popen` that asks the template to start the process and to report its exit status."""

    def _execute_child(self, args: Sequence[str], *more: Any) -> None:
        _, _, _, _, cwd, env, _, _, _, p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite, *_, session, _ = more
        environment = dict(env or os.environ)
        request = args[1:], environment, cwd or os.getcwd(), session
        files = [given if given != -1 else standard for standard, given in enumerate((p2cread, c2pwrite, errwrite))]
        self._reports, reports = os.pipe()  # the template writes the child's pid here, and later its exit status
        try:
            socket.send_fds(
                _template(_startup_settings(environment)).requests, [pickle.dumps(request)], [*files, reports]
            )
        finally:
            os.close(reports)
            self._close_pipe_fds(p2cread, p2cwrite, c2pread, c2pwrite, errread, errwrite)
        self.pid = self._read_report()
        self._child_created = True

    def _read_report(self) -> int:
        report = os.read(self._reports, NUMBER_BYTES)
        if not report:
            raise ChildProcessError("the template of processes has ended")
        return int.from_bytes(report, "little")

    def _try_wait(self, wait_flags: int) -> tuple[int, int]:
        poll = select.poll()
        poll.register(self._reports, select.POLLIN)
        if not poll.poll(0 if wait_flags & os.WNOHANG else None):
            return 0, 0
        status = self._read_report()
        os.close(self._reports)
        return self.pid, status

    def _internal_poll(self, _deadstate: int | None = None, *_: Any) -> int | None:
        if self.returncode is None and self._waitpid_lock.acquire(False):
            try:
                if self.returncode is None:
                    ended, status = self._try_wait(os.WNOHANG)
                    if ended:
                        self._handle_exitstatus(status)
            finally:
                self._waitpid_lock.release()
        return self.returncode


class _Template:
    """A process that forks on request, until the test process exits."""

    def __init__(self, settings: Settings) -> None:
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith(STARTUP_VARIABLE_PREFIXES)
        }
        self.requests, other = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with other:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.forked", str(other.fileno())],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                cwd=ROOT,
                env=inherited | dict(settings),
                pass_fds=[other.fileno()],
                start_new_session=True,
            )
        atexit.register(self._stop)

    def _stop(self) -> None:
        self.requests.close()
        self._process.wait()


_template = cache(_Template)


# -- in the template ---------------------------------------------------------------------------------------------------


def _serve_fork_requests(requests: socket.socket) -> tuple[list[str], dict[str, str], str, bool]:
    """Fork for each request. Only the children return, each with its request."""
    # SIGCHLD announces the exits, because portable builds of Python, such as conda-forge's, lack `os.pidfd_open`.
    wakeup_reader, wakeup_writer = os.pipe2(os.O_NONBLOCK)
    signal.set_wakeup_fd(wakeup_writer)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    poll = select.poll()
    poll.register(requests, select.POLLIN)
    poll.register(wakeup_reader, select.POLLIN)
    running: dict[int, int] = {}  # the report pipes, by pid
    while True:
        for ready, _ in poll.poll():
            if ready == wakeup_reader:
                os.read(wakeup_reader, select.PIPE_BUF)
                _report_exits(running)
                continue
            data, files, _, _ = socket.recv_fds(requests, REQUEST_BYTES_MAX, 4)
            if not data:
                os._exit(0)
            *streams, reports = files
            process = os.fork()
            if not process:
                signal.set_wakeup_fd(-1)
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                for file in (wakeup_reader, wakeup_writer, reports, *running.values()):
                    os.close(file)
                for number, file in enumerate(streams):
                    os.dup2(file, number)
                    os.close(file)
                return pickle.loads(data)
            for file in streams:
                os.close(file)
            _write_report(reports, process)
            running[process] = reports


def _report_exits(running: dict[int, int]) -> None:
    """Report the status of each child that has exited, and remove it from `running`. Exits may share one signal."""
    for process in [*running]:
        has_exited, status = os.waitpid(process, os.WNOHANG)
        if has_exited:
            reports = running.pop(process)
            _write_report(reports, status)
            os.close(reports)


def _write_report(reports: int, number: int) -> None:
    with suppress(BrokenPipeError):  # the test no longer waits for this child
        os.write(reports, number.to_bytes(NUMBER_BYTES, "little"))


def _main() -> None:
    with socket.socket(fileno=int(sys.argv[1])) as requests:
        arguments, environment, folder, starts_new_session = _serve_fork_requests(requests)
    if starts_new_session:
        os.setsid()
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(folder)
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        file = _open_standard_stream(number, getattr(sys, name))
        setattr(sys, name, file)
        setattr(sys, f"__{name}__", file)
    try:
        _execute(arguments)
    except SystemExit as end:
        if end.code is not None and not isinstance(end.code, int):
            raise
        _exit_without_teardown(end.code or 0)
    _exit_without_teardown(0)


def _open_standard_stream(number: int, original: io.TextIOWrapper) -> io.TextIOWrapper:
    """Open a standard stream with the settings that Python uses at startup."""
    file = open(number, "rb" if number == 0 else "wb", closefd=False)  # noqa: SIM115  # stays open until the exit
    is_stderr = number == 2
    is_line_buffered = is_stderr or os.isatty(number)
    return io.TextIOWrapper(
        file, original.encoding, original.errors, line_buffering=is_line_buffered, write_through=is_stderr
    )


def _execute(arguments: list[str]) -> None:
    """Run a module, a command or a script, as `python` would with these arguments."""
    first, *rest = arguments
    sys.modules["__main__"] = main = ModuleType("__main__")
    if first == "-m":
        sys.path[0] = os.getcwd()
        sys.argv = rest
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        sys.path[0] = ""
        sys.argv = ["-c", *rest[1:]]
        exec(compile(rest[0], "<string>", "exec"), main.__dict__)
    else:
        sys.path[0] = str(Path(first).resolve().parent)
        sys.argv = arguments
        main.__file__ = first
        exec(compile(Path(first).read_bytes(), first, "exec"), main.__dict__)


def _exit_without_teardown(status: int) -> None:
    """Exit as Python does, but skip the teardown of modules, which would copy most of the template's memory."""
    threading._shutdown()
    atexit._run_exitfuncs()
    gc.collect()  # so that finalizers emit their warnings
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


if __name__ == "__main__":
    for module in PRELOADED_MODULES:
        with suppress(ImportError):
            import_module(module)
    gc.collect()
    gc.freeze()
    _main()

"""The real server processes of a chaos run, their proxies, and the faults that are injected from outside.

Each server's member list contains its own real address, and a proxy address for every other member. There is thus a
separate proxy for each ordered pair of members, and for each pair of client and server.
"""

import asyncio
import os
import shutil
import signal
import struct
import subprocess
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import permutations
from pathlib import Path
from random import Random
from threading import Timer
from typing import TYPE_CHECKING

from copycat.errors import CopycatError
from copycat.raft.protocol.members import Member
from copycat.raft.server.storage.disk import EXIT_STATUS, HALTED_EXIT_STATUS
from copycat.testing.processes import LOOPBACK, LocalCluster, clean_environment, free_ports
from copycat.util.address import Address
from copycat.util.system.commands import HAS_LD_PRELOAD, limit_file_size
from copycat_trials.chaos.proxy import Link

if TYPE_CHECKING:
    from copycat.raft.protocol.status import StatusView

LEDGER_MACHINE_IMPORT_PATH = "copycat_trials.workload.ledger:LedgerMachine"
WAIT_UNTIL_BUSY_POLL_SECONDS, WAIT_UNTIL_BUSY_POLLS_MAX = 0.001, 300


class ChaosServers(LocalCluster):
    """A LocalCluster whose connections go through fault-injecting proxies.

    Call `open` before use. `close` stops all processes and proxies.

    Args:
        clients: The number of clients that get their own proxies. They are named "client-0" and so on.
        clock_library: The library from `build_clock_library`, or None if wall clocks are never shifted.
    """

    def __init__(
        self,
        directory: Path,
        size: int,
        clients: int,
        *,
        random: Random,
        clock_library: Path | None = None,
        options: Sequence[str] = (),
    ) -> None:
        super().__init__(directory, size)
        self._clock_library = clock_library
        self._options = options
        self._pids_with_file_size_limit: set[int] = set()
        self._strace_processes: dict[str, subprocess.Popen[str]] = {}
        self.disk_fault_counts: Counter[str] = Counter()  # active disk faults, by member
        self._disk_faulted_pids: set[int] = set()
        self.unexpected_exits: list[str] = []
        self.disk_fault_exit_count = 0  # servers that exited, correctly, because of a disk fault
        pairs = [
            *permutations(self.members, 2),
            *((client_name(n), name) for n in range(clients) for name in self.members),
        ]
        self.links = {
            (source, target): Link(
                f"{source}→{target}", port, Address(LOOPBACK, self.members[target].port), random=random
            )
            for (source, target), port in zip(pairs, free_ports(len(pairs)), strict=True)
        }

    # -- lifecycle ---------------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Start the proxies and all servers."""
        await self.bring_up(self.members)

    async def close(self) -> None:
        """Stop all tracers, servers and proxies."""
        for name in list(self._strace_processes):
            self.untrace(name)
        self.kill()
        for link in self.links.values():
            await link.close()

    def proxied_member_list_for(self, source: str) -> str:
        """Return the member list for the member or client `source`, with the addresses of its own proxies."""
        return ",".join(
            str(member if name == source else Member(name, LOOPBACK, self.links[source, name].address.port))
            for name, member in self.members.items()
        )

    def command(self, name: str) -> list[str]:
        command = super().command(name)
        command[command.index("--members") + 1] = self.proxied_member_list_for(name)
        return [*command, "--resources", LEDGER_MACHINE_IMPORT_PATH, *self._options]

    def environment(self, name: str) -> dict[str, str]:
        environment = clean_environment()
        if self._clock_library is not None:
            file = self._clock_file(name)
            if not file.exists():
                set_clock_shift(file, 0)
            environment |= clock_environment(self._clock_library, file)
        return environment

    # -- process faults ----------------------------------------------------------------------------------------------

    def is_up(self, name: str) -> bool:
        """Return whether the named server was started and not killed since. It may have exited by itself."""
        return name in self._processes

    async def bring_up(self, names: Iterable[str]) -> None:
        """Start the named servers and the proxies that lead to them, unless they are already up."""
        for name in names:
            if not self.is_up(name):
                for link in self.links_to(name):
                    await link.start()
                self.start([name])

    def take_down(self, names: Iterable[str]) -> None:
        """Send SIGKILL to the named servers if they are up, and make their proxies refuse connections."""
        alive = [name for name in names if self.is_up(name)]
        for name in alive:
            self.untrace(name)
        self.kill(alive)
        for name in alive:
            for link in self.links_to(name):
                link.refuse()

    def pause(self, name: str) -> None:
        """Send SIGSTOP to the named server if it is up."""
        self._signal(name, signal.SIGSTOP)

    async def wait_until_busy(self, name: str) -> None:
        """Wait briefly until the named server's process is not sleeping. This can be detected only on Linux.

        Pausing a busy server is a harder test than pausing an idle one. On resuming, an idle server first checks the
        clock, and notices the pause. A busy server first handles the messages that arrived during the pause.
        """
        for _ in range(WAIT_UNTIL_BUSY_POLLS_MAX):
            if self._is_busy(name):
                return
            await asyncio.sleep(WAIT_UNTIL_BUSY_POLL_SECONDS)

    def _is_busy(self, name: str) -> bool:
        """Return whether the server's process is not sleeping, or True if its state is unknown."""
        try:
            state = Path(f"/proc/{self.process_id(name)}/stat").read_text()
        except KeyError, OSError:
            return True
        return state.rpartition(")")[2].split()[0] != "S"

    def resume(self, name: str) -> None:
        """Send SIGCONT to the named server if it is up."""
        self._signal(name, signal.SIGCONT)

    def _signal(self, name: str, number: signal.Signals) -> None:
        if self.is_up(name) and self._processes[name].poll() is None:
            self._processes[name].send_signal(number)

    def allow_exit_from_disk_fault(self, name: str, *, is_over: bool = False) -> None:
        """Record the start or end of a disk fault, which permits the server to exit.

        The permission outlasts the fault, because a paused or slow server may notice the disk error late.

        Args:
            is_over: True at the end of the fault, and False at its start.
        """
        self.disk_fault_counts[name] += -1 if is_over else 1
        if name in self._processes:
            self._disk_faulted_pids.add(self.process_id(name))

    def reap_exited(self) -> list[str]:
        """Clean up the servers that have exited by themselves, and return their names.

        Exits that no disk fault explains are added to `unexpected_exits`.
        """
        dead = {name: process for name, process in self._processes.items() if process.poll() is not None}
        names = list(dead)
        for name, process in dead.items():
            # A disk failure during startup produces the same exit status as any other startup error.
            is_starting = process.returncode in (1, HALTED_EXIT_STATUS) and self.disk_fault_counts[name] > 0
            if is_starting or (process.returncode == EXIT_STATUS and process.pid in self._disk_faulted_pids):
                self.disk_fault_exit_count += 1
            else:
                lines = self.log_file(name).read_text(errors="replace").strip().splitlines()
                words = lines[-1] if lines else "nothing was logged"
                self.unexpected_exits.append(f"{name} ended by itself with exit status {process.returncode}: {words}")
        self.take_down(names)
        return names

    # -- links -------------------------------------------------------------------------------------------------------

    def links_to(self, name: str) -> list[Link]:
        """Return the proxies that lead to the named server."""
        return [link for (_, target), link in self.links.items() if target == name]

    def links_between(self, some: Iterable[str], others: Iterable[str]) -> Iterator[Link]:
        """Yield the proxies from the hosts in `some` to the hosts in `others`. No proxy leads to a client."""
        others = list(others)
        for one in some:
            for other in others:
                if (one, other) in self.links:
                    yield self.links[one, other]

    # -- disk and clock faults ---------------------------------------------------------------------------------------

    def limit_file_size(self, name: str, size: int | None) -> None:
        """Simulate a full disk by limiting a server's files to `size` bytes. None removes the limit.

        This sets the process's RLIMIT_FSIZE, so that its writes fail with EFBIG.
        """
        if not self.is_up(name) or self._processes[name].poll() is not None:
            return
        process = self.process_id(name)
        if size is None and process not in self._pids_with_file_size_limit:
            return
        self._pids_with_file_size_limit.add(process)
        try:
            limit_file_size(process, size)
        except ProcessLookupError:
            pass  # the process has just exited

    async def trace(self, name: str, injection: str) -> None:
        """Inject a fault into a server's system calls with strace, until `untrace` is called.

        Raises:
            TracingError: If strace cannot attach.
        """
        if self.is_up(name) and self._processes[name].poll() is None and name not in self._strace_processes:
            self._strace_processes[name] = await asyncio.to_thread(attach_strace, self.process_id(name), injection)

    def untrace(self, name: str) -> None:
        """Detach strace from the named server, if it is attached."""
        tracer = self._strace_processes.pop(name, None)
        if tracer is not None:
            detach_strace(tracer)

    def shift_clock(self, name: str, seconds: int) -> None:
        """Offset the named server's wall clock by `seconds`. The offset persists across restarts."""
        set_clock_shift(self._clock_file(name), seconds)

    def _clock_file(self, name: str) -> Path:
        return self.directory / f"{name}.clock"

    # -- status ------------------------------------------------------------------------------------------------------

    async def statuses(self) -> "Mapping[str, StatusView]":
        """Return the status of each server that responds, by member id."""
        return {name: answer for name, answer in (await self.query_statuses()).items() if "role" in answer}


def client_name(slot: int) -> str:
    """Return the host name of the client in `slot`."""
    return f"client-{slot}"


# -- clocks ------------------------------------------------------------------------------------------------------------

CLOCK_SHIFT_FILE_VARIABLE = "CHAOS_CLOCK_FILE"  # names the file that contains the clock offset in seconds
_CLOCK_SHIFT_STRUCT = struct.Struct("=q")

CLOCK_LIBRARY_SOURCE = f"""\
#define _GNU_SOURCE
#include <dlfcn.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

static volatile int64_t *shift;
static int (*real_clock_gettime)(clockid_t, struct timespec *);

__attribute__((constructor)) static void attach(void)
{{
    const char *path = getenv("{CLOCK_SHIFT_FILE_VARIABLE}");
    int file = path ? open(path, O_RDONLY | O_CLOEXEC) : -1;
    real_clock_gettime = (int (*)(clockid_t, struct timespec *))dlsym(RTLD_NEXT, "clock_gettime");
    if (file < 0)
        return;
    void *found = mmap(NULL, sizeof *shift, PROT_READ, MAP_SHARED, file, 0);
    close(file);
    if (found != MAP_FAILED)
        shift = found;
}}

int clock_gettime(clockid_t clock, struct timespec *now)
{{
    if (!real_clock_gettime)
        attach();
    int failed = real_clock_gettime(clock, now);
    if (!failed && shift && (clock == CLOCK_REALTIME || clock == CLOCK_REALTIME_COARSE))
        now->tv_sec += *shift;
    return failed;
}}

int gettimeofday(struct timeval *now, void *zone)
{{
    struct timespec found;
    (void)zone;
    clock_gettime(CLOCK_REALTIME, &found);
    now->tv_sec = found.tv_sec;
    now->tv_usec = found.tv_nsec / 1000;
    return 0;
}}

time_t time(time_t *now)
{{
    struct timespec found;
    clock_gettime(CLOCK_REALTIME, &found);
    if (now)
        *now = found.tv_sec;
    return found.tv_sec;
}}
"""


class ClockError(CopycatError):
    """Wall clocks cannot be shifted on this machine."""


def build_clock_library(directory: Path) -> Path:
    """Compile a preload library that shifts a process's wall clock, and return its path in `directory`.

    The library changes only CLOCK_REALTIME. Timers, waits and the other clocks are unaffected. (libfaketime changes
    those too, which breaks the waits between Python's threads, and made servers 10 to 80 times slower.)

    Raises:
        ClockError: If the library cannot be built on this machine.
    """
    if not HAS_LD_PRELOAD:
        raise ClockError("the wall clock of a single process can be shifted on Linux only")
    compiler = shutil.which("cc")
    if compiler is None:
        raise ClockError("there is no C compiler (cc), which is needed to build the library that shifts a wall clock")
    source = directory / "clock.c"
    library = directory / "clock.so"
    source.write_text(CLOCK_LIBRARY_SOURCE)
    command = [compiler, "-shared", "-fPIC", "-O1", "-o", str(library), str(source), "-ldl"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise ClockError(f"the library that shifts a wall clock cannot be built: {done.stderr.strip()}")
    return library


def set_clock_shift(file: Path, seconds: int) -> None:
    """Set the wall clock offset of the process that was started with `file`. It takes effect immediately."""
    with file.open("r+b" if file.exists() else "wb") as target:  # in place: processes have it mapped
        target.write(_CLOCK_SHIFT_STRUCT.pack(seconds))


def clock_environment(library: Path, file: Path) -> dict[str, str]:
    """Return the environment variables that preload the clock library. `file` must already exist."""
    return {"LD_PRELOAD": str(library), CLOCK_SHIFT_FILE_VARIABLE: str(file)}


# -- system calls that fail --------------------------------------------------------------------------------------------


class TracingError(CopycatError):
    """strace did not attach."""


def strace_unavailable_reason() -> str | None:
    """Return the reason why strace cannot inject faults on this machine, or None if it can.

    Like a real injection, the probe attaches to a running process that is not a child of strace.
    """
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as waiting:
        try:
            detach_strace(attach_strace(waiting.pid, "fdatasync:error=EIO:when=1"))
        except TracingError as error:
            return str(error)
    return None


ATTACH_SECONDS_MAX = 10.0
PTRACE_DENIED_MESSAGE = "Operation not permitted"
PTRACE_PERMISSION_HINT = (
    "run this as root, in a container with --cap-add=SYS_PTRACE; or let every process attach, until the next boot, "
    "with `sudo sysctl kernel.yama.ptrace_scope=0`"
)


def attach_strace(process_id: int, injection: str) -> subprocess.Popen[str]:
    """Attach strace to a process to make system calls fail or stall, and return once it has attached.

    Attaching needs more privileges than starting a program under strace. With Yama's ptrace_scope 1, which is Ubuntu's
    default, only a process's ancestors may trace it, and containers may forbid tracing entirely. Call `detach_strace`
    to end the injection.

    Args:
        injection: An expression for `-e inject`; see strace(1).

    Raises:
        TracingError: If strace cannot attach. The message includes strace's output and a suggested fix.
    """
    calls = injection.partition(":")[0]
    command = ["strace", "-f", "-o", os.devnull, "-p", str(process_id)]
    try:
        tracer = subprocess.Popen(
            [*command, "-e", f"trace={calls}", "-e", f"inject={injection}"],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            errors="replace",
            start_new_session=True,
        )
    except FileNotFoundError:
        raise TracingError("strace is not installed") from None
    timeout_timer = Timer(ATTACH_SECONDS_MAX, tracer.kill)
    timeout_timer.start()
    stderr_lines = []
    try:
        for line in tracer.stderr or ():
            if " attached" in line:
                return tracer
            stderr_lines.append(line.strip())
    finally:
        timeout_timer.cancel()
    detach_strace(tracer)
    reason = "; ".join(stderr_lines) or f"it ended with status {tracer.returncode} and printed nothing"
    raise TracingError(
        f"strace cannot attach to a process: {reason}"
        + (f": {PTRACE_PERMISSION_HINT}" if PTRACE_DENIED_MESSAGE in reason else "")
    )


def detach_strace(tracer: subprocess.Popen[str]) -> None:
    """Terminate strace. The traced process keeps running."""
    tracer.terminate()
    tracer.wait()
    if tracer.stderr is not None:
        tracer.stderr.close()

"""The servers of a chaos run: real processes behind proxies, and the faults that hit them from outside.

The members list of each server has its own real address, and for each other member that of a proxy. So every link
between two members has its own proxy, in each direction, and so has every client for each server.
"""

import asyncio
import os
import resource
import shutil
import signal
import struct
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import permutations
from pathlib import Path
from random import Random
from threading import Timer
from typing import Any

from copycat.errors import CopycatError
from copycat.raft.protocol.members import Member
from copycat.raft.server.disk import EXIT_STATUS, HALTED_STATUS
from copycat.testing.processes import LOOPBACK, LocalCluster, clean_environment, free_ports
from copycat.util.address import Address
from copycat_trials.chaos.proxy import Link

RESOURCES = "copycat_trials.workload.ledger:LedgerMachine"
GLANCE_SECONDS, GLANCES_MAX = 0.001, 300  # at a process, until it is seen at work


class ChaosServers(LocalCluster):
    """A LocalCluster behind proxies. `open` before use; `close` ends every process and proxy.

    Args:
        clients: how many have proxies of their own, named "client-0" and so on.
        clock_library: what makes wall clocks jump, from `build_library`; None: nothing does.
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
        self._limited: set[int] = set()  # processes
        self._tracers: dict[str, subprocess.Popen[str]] = {}
        self.failing: Counter[str] = Counter()  # by member: the faults in force of its disk
        self._failed: set[int] = set()  # processes whose disk has had any
        self.ended: list[str] = []  # what ended by itself and should not have
        self.stopped_by_disk = 0  # members that ended as they must when a disk fails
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

    # -- life --------------------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Start the proxies and all servers."""
        await self.bring_up(self.members)

    async def close(self) -> None:
        """End all."""
        for name in list(self._tracers):
            self.untrace(name)
        self.kill()
        for link in self.links.values():
            await link.close()

    def view_of(self, source: str) -> str:
        """The member list as `source`, a member or a client, is to dial it."""
        return ",".join(
            str(member if name == source else Member(name, LOOPBACK, self.links[source, name].address.port))
            for name, member in self.members.items()
        )

    def command(self, name: str) -> list[str]:
        command = super().command(name)
        command[command.index("--members") + 1] = self.view_of(name)
        return [*command, "--resources", RESOURCES, *self._options]

    def environment(self, name: str) -> dict[str, str]:
        environment = clean_environment()
        if self._clock_library is not None:
            file = self._clock_file(name)
            if not file.exists():
                set_shift(file, 0)
            environment |= clock_environment(self._clock_library, file)
        return environment

    # -- what is done to processes -----------------------------------------------------------------------------------

    def is_up(self, name: str) -> bool:
        """Whether it was started, and not killed since. It may have ended by itself."""
        return name in self._processes

    async def bring_up(self, names: Iterable[str]) -> None:
        """Start those that are not up."""
        for name in names:
            if not self.is_up(name):
                for link in self.links_to(name):
                    await link.start()
                self.start([name])

    def take_down(self, names: Iterable[str]) -> None:
        """`kill -9` those that are up."""
        alive = [name for name in names if self.is_up(name)]
        for name in alive:
            self.untrace(name)
        self.kill(alive)
        for name in alive:
            for link in self.links_to(name):
                link.refuse()

    def pause(self, name: str) -> None:
        """SIGSTOP, if it is up."""
        self._signal(name, signal.SIGSTOP)

    async def wait_for_work(self, name: str) -> None:
        """Wait until this member does something, if that can be seen (Linux) and does not take long.

        Who is stopped while it waits for something to happen looks at the clock first when it goes on. Who is stopped
        in the midst of its work first finds what has come since.
        """
        for _ in range(GLANCES_MAX):
            if self._is_at_work(name):
                return
            await asyncio.sleep(GLANCE_SECONDS)

    def _is_at_work(self, name: str) -> bool:
        """Whether it does not sleep; also where that is not known."""
        try:
            state = Path(f"/proc/{self.process_id(name)}/stat").read_text()
        except (KeyError, OSError):
            return True
        return state.rpartition(")")[2].split()[0] != "S"

    def resume(self, name: str) -> None:
        """SIGCONT, if it is up."""
        self._signal(name, signal.SIGCONT)

    def _signal(self, name: str, number: signal.Signals) -> None:
        if self.is_up(name) and self._processes[name].poll() is None:
            self._processes[name].send_signal(number)

    def expect_end(self, name: str, *, is_over: bool = False) -> None:
        """From now on this member may end itself as a failing disk makes it; `is_over`: one reason less for that.

        It may do so later, too: it may have been stopped in the midst of it, or the machine be busy.
        """
        self.failing[name] += -1 if is_over else 1
        if name in self._processes:
            self._failed.add(self.process_id(name))

    def bury(self) -> list[str]:
        """Take down those that have ended by themselves, and return them; who should not have is in `ended`."""
        dead = {name: process for name, process in self._processes.items() if process.poll() is not None}
        names = list(dead)
        for name, process in dead.items():
            # A disk that fails before the member serves is reported like any error that keeps it from starting.
            is_starting = process.returncode in (1, HALTED_STATUS) and self.failing[name] > 0
            if is_starting or (process.returncode == EXIT_STATUS and process.pid in self._failed):
                self.stopped_by_disk += 1
            else:
                lines = self.log_file(name).read_text(errors="replace").strip().splitlines()
                words = lines[-1] if lines else "nothing was logged"
                self.ended.append(f"{name} ended by itself with exit status {process.returncode}: {words}")
        self.take_down(names)
        return names

    # -- what is done to links ---------------------------------------------------------------------------------------

    def links_to(self, name: str) -> list[Link]:
        """The links that lead to a member."""
        return [link for (_, target), link in self.links.items() if target == name]

    def links_between(self, some: Iterable[str], others: Iterable[str]) -> Iterator[Link]:
        """The links from some to others; there is none between two clients, or to one."""
        others = list(others)
        for one in some:
            for other in others:
                if (one, other) in self.links:
                    yield self.links[one, other]

    # -- what is done to disks and clocks ----------------------------------------------------------------------------

    def limit_files(self, name: str, size: int | None) -> None:
        """Let this member write nothing beyond `size` bytes of any file, as if its disk were full; None: it may.

        From outside, by the process's RLIMIT_FSIZE: its writes fail with EFBIG.
        """
        if not self.is_up(name) or self._processes[name].poll() is not None:
            return
        process = self.process_id(name)
        if size is None and process not in self._limited:
            return
        self._limited.add(process)
        try:
            _, hard = resource.prlimit(process, resource.RLIMIT_FSIZE)
            resource.prlimit(process, resource.RLIMIT_FSIZE, (hard if size is None else size, hard))
        except ProcessLookupError:
            pass  # it ended just now

    async def trace(self, name: str, injection: str) -> None:
        """Have strace inject this into the system calls of a member, until `untrace`; see `attach`.

        Raises TracingError when it cannot.
        """
        if self.is_up(name) and self._processes[name].poll() is None and name not in self._tracers:
            self._tracers[name] = await asyncio.to_thread(attach, self.process_id(name), injection)

    def untrace(self, name: str) -> None:
        """Let strace go."""
        tracer = self._tracers.pop(name, None)
        if tracer is not None:
            let_go(tracer)

    def shift_clock(self, name: str, seconds: int) -> None:
        """Let its wall clock be off by so many seconds, now and after every start."""
        set_shift(self._clock_file(name), seconds)

    def _clock_file(self, name: str) -> Path:
        return self.directory / f"{name}.clock"

    # -- what is known of them ---------------------------------------------------------------------------------------

    async def statuses(self) -> Mapping[str, Mapping[str, Any]]:
        """Ask all members that are up about themselves; returns the answers by id, without those that do not answer."""
        return {name: answer for name, answer in (await self.answers()).items() if "role" in answer}


def client_name(slot: int) -> str:
    """The name of a client's end of a link."""
    return f"client-{slot}"


# -- clocks ------------------------------------------------------------------------------------------------------------

SHIFT_FILE = "CHAOS_CLOCK_FILE"  # in the environment: where the library finds how many seconds to add
_SHIFT = struct.Struct("=q")

SOURCE = f"""\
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
    const char *path = getenv("{SHIFT_FILE}");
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


def build_library(directory: Path) -> Path:
    """Compile the library that makes a wall clock jump into `directory`. Raises ClockError that says why not.

    It is loaded into the process, and changes the answers of CLOCK_REALTIME. Timers, waits and the other clocks are the
    system's own. (libfaketime changes those, too, so that Python's threads wait wrongly for each other: servers under
    it were ten to eighty times slower.)
    """
    if sys.platform != "linux":
        raise ClockError("the wall clock of a single process can be shifted on Linux only")
    compiler = shutil.which("cc")
    if compiler is None:
        raise ClockError("there is no C compiler (cc), with which the library that shifts a wall clock is made")
    source = directory / "clock.c"
    library = directory / "clock.so"
    source.write_text(SOURCE)
    command = [compiler, "-shared", "-fPIC", "-O1", "-o", str(library), str(source), "-ldl"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise ClockError(f"the library that shifts a wall clock cannot be made: {done.stderr.strip()}")
    return library


def set_shift(file: Path, seconds: int) -> None:
    """Let the clock of the process that was started with this file be off by so many seconds, at once."""
    with file.open("r+b" if file.exists() else "wb") as target:  # in place: processes have it mapped
        target.write(_SHIFT.pack(seconds))


def clock_environment(library: Path, file: Path) -> dict[str, str]:
    """Return what a process needs in its environment; `file` exists."""
    return {"LD_PRELOAD": str(library), SHIFT_FILE: str(file)}


# -- system calls that fail --------------------------------------------------------------------------------------------


class TracingError(CopycatError):
    """strace did not attach."""


def why_no_strace() -> str | None:
    """Return why system calls of a running process cannot be made to fail here; None: they can.

    It is tried as it will be done, with a process that waits and is no child of strace.
    """
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as waiting:
        try:
            let_go(attach(waiting.pid, "fdatasync:error=EIO:when=1"))
        except TracingError as error:
            return str(error)
    return None


ATTACH_SECONDS_MAX = 10.0
REFUSED = "Operation not permitted"
WAY_OUT = (
    "run this as root, in a container with --cap-add=SYS_PTRACE; or let every process attach, until the next boot, "
    "with `sudo sysctl kernel.yama.ptrace_scope=0`"
)


def attach(process_id: int, injection: str) -> subprocess.Popen[str]:
    """Have strace inject this into the system calls of a process, see strace(1), `-e inject`; returns when it does.

    They fail then, or take long. Attaching needs more rights than starting a program under strace. With Yama's
    ptrace_scope 1, Ubuntu's default, only the processes that started a program may trace it, and containers may forbid
    it to all.

    `let_go` ends that. Raises TracingError with what strace said, and what to do.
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
    patience = Timer(ATTACH_SECONDS_MAX, tracer.kill)
    patience.start()
    said = []
    try:
        for line in tracer.stderr or ():
            if " attached" in line:
                return tracer
            said.append(line.strip())
    finally:
        patience.cancel()
    let_go(tracer)
    reason = "; ".join(said) or f"it ended with status {tracer.returncode} and said nothing"
    raise TracingError(f"strace cannot attach to a process: {reason}" + (f": {WAY_OUT}" if REFUSED in reason else ""))


def let_go(tracer: subprocess.Popen[str]) -> None:
    """End this strace; the process goes on by itself."""
    tracer.terminate()
    tracer.wait()
    if tracer.stderr is not None:
        tracer.stderr.close()

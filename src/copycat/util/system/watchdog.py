"""The parent process of the program of `copycat lock`. It ends the job even if `copycat lock` is killed.

The *job* is the program with all its descendants. On Linux, the watchdog adopts orphaned descendants, so the job has
ended exactly when the watchdog has no children. On other systems, the job is the program's process group.

The watchdog reads three lines of hexadecimal words from one pipe: the grace period and the arguments, the names of the
environment variables, and their values. Each further byte is a signal to forward. To another pipe, the watchdog writes
lines: the program's process id or a negated errno, each wait status of a stop, the names of the leftovers whenever they
change, and the final wait status.
It starts as a script with all signals blocked, and imports only the standard library.

The watchdog also forwards the signals that it gets itself, as from `kill $PPID`. After a normal exit of the program, it
waits for the *leftovers*, which are the live processes of the program's group. Descendants in other sessions are then
daemons, and no longer belong to the job. A terminating signal during that wait counts as the program's death by that
signal. If the job ends abnormally, the watchdog waits as follows, and then sends the rest of the job SIGTERM, and after
the grace period SIGKILL:

    How the job ends                    The watchdog first waits
    ----------------------------------  --------------------------------------------------------------------------
    END_JOB, also during a wait below   Not at all, because the lock is about to be lost
    Exit; both processes got SIGTERM    Without limit: a service manager stops all processes, with its own limit
    Exit; only the watchdog got it      FORWARDING_SECONDS from that signal, in case `copycat lock` got it too
    Exit after SIGINT, HUP or QUIT      As in the last row, and while the program's group handles that signal: up
                                        to the grace period from the signal, or until a further SIGINT or SIGTERM
    Any other abnormal exit             SERVICE_STOP_SECONDS from the exit, in case a manager's SIGTERM follows

Source: prctl(2), proc(5).
"""

import getopt
import os
import select
import signal
import sys
import time
from contextlib import suppress

END_JOB = 0
"""The byte that tells the watchdog to terminate the job. The end of the pipe has the same effect."""

LEFTOVERS_PREFIX = b"leftovers "
"""The start of a report that names the leftovers."""

LEFTOVERS_REPORT_SECONDS = 0.5
"""How long after the program's exit its leftovers are first reported. A `tee`, or a starting daemon, leaves sooner."""

SERVICE_STOP_SECONDS = 0.5
"""How long after the program's exit the SIGTERM of a service manager may reach the watchdog."""

FORWARDING_SECONDS = 2.0
"""How long `copycat lock` may take, on a busy host, to pass on a signal that was sent to both processes."""

SURVIVABLE_SIGNALS = [each for each in signal.Signals if each.name in ("SIGINT", "SIGHUP", "SIGQUIT")]
"""The signals after which a program may clean up or continue. Windows imports this module, and lacks two of them."""

NAMED_PROCESSES_MAX = 20
"""How many processes are named. The line must fit into one atomic write to a pipe."""

STDERR_TIMEOUT_SECONDS = 0.1
TIMEOUT_SHORT_OPTIONS = "fk:ps:v"
TIMEOUT_LONG_OPTIONS = ["foreground", "kill-after=", "preserve-status", "signal=", "verbose"]

POLL_SECONDS = 0.02
LEFTOVERS_POLL_SECONDS = 0.5  # leftovers may run for hours, and each poll reads all of /proc
PR_SET_DUMPABLE, PR_SET_NAME, PR_SET_CHILD_SUBREAPER = 4, 15, 36
PROCESS_NAME = "lock-watchdog"


def become_subreaper() -> bool:
    """Adopt orphaned descendants from now on, and return whether that and `find_descendants` work here."""
    with suppress(ImportError, OSError):
        # The /proc of another PID namespace has the ids of unrelated processes.
        if sys.platform == "linux" and os.readlink("/proc/self") == str(os.getpid()):
            import ctypes

            prctl = ctypes.CDLL(None).prctl
            prctl(PR_SET_NAME, PROCESS_NAME.encode())  # so that `killall -9 python` leaves it to end the job
            return not prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    return False


def die_of_signal(number: int, *, includes_group: bool) -> None:
    """End this process with a signal, without a core dump. `copycat lock` calls this to end as its program has."""
    import resource

    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with suppress(ImportError, OSError):
        if sys.platform == "linux":  # which ignores the limit if it pipes core dumps to a program
            import ctypes

            ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, ctypes.c_ulong(0))
    with suppress(OSError):  # the action of SIGKILL cannot be set
        signal.signal(number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [number])
    os.kill(0 if includes_group else os.getpid(), number)


class Process:
    """The state of a process, from /proc. The constructor raises OSError or ValueError if the process is gone."""

    def __init__(self, pid: int) -> None:
        with open(f"/proc/{pid}/stat", "rb") as file:
            name, rest = file.read().partition(b"(")[2].rsplit(b")", 1)
        fields = rest.split()
        self.pid = pid
        self.name = name.decode(errors="replace")
        # A process whose main thread has ended shows this state, too, while its other threads still run.
        self.is_zombie = fields[0] == b"Z" and int(fields[17]) <= 1
        self.parent = int(fields[1])
        self.group = int(fields[2])
        self.session = int(fields[3])
        self.is_in_inner_job = self.name == PROCESS_NAME  # whether a nested `copycat lock` signals this process
        self._ignored_mask = int(fields[30])

    def ignores(self, number: int) -> bool:
        """Return whether the process ignores a signal. A shell's steps after `&` ignore SIGINT."""
        return bool(self._ignored_mask & (1 << (number - 1)))


def find_descendants() -> list[Process]:
    """Return the descendants of this process."""
    children: dict[int, list[Process]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, ValueError):
            process = Process(int(name))
            children.setdefault(process.parent, []).append(process)
    found = children.pop(os.getpid(), [])
    for process in found:  # the loop also visits what it appends
        for child in children.pop(process.pid, []):
            child.is_in_inner_job |= process.is_in_inner_job
            found.append(child)
    return found


def signals_own_group(leader: int) -> bool:
    """Return whether the leader of a process group is `timeout`, which passes SIGTERM on to that whole group."""
    with suppress(OSError, getopt.GetoptError), open(f"/proc/{leader}/cmdline", "rb") as file:
        name, *arguments = os.fsdecode(file.read()).split("\0")
        if os.path.basename(name) == "timeout":
            # Like `timeout`, this stops at the duration. Later options belong to the step.
            options, _ = getopt.getopt(arguments, TIMEOUT_SHORT_OPTIONS, TIMEOUT_LONG_OPTIONS)
            return {"--foreground", "-f"}.isdisjoint(dict(options))
    return False


class Job:
    """A program and its descendants. The constructor starts the program in a new process group, or raises OSError."""

    def __init__(self, reports: int, arguments: list[bytes], environment: dict[bytes, bytes], grace: float) -> None:
        self._reports = reports
        self._grace_seconds = grace
        self._is_subreaper = become_subreaper()
        self._status: int | None = None
        self._exited_at = 0.0
        self._spares_daemons = False  # from the start of the wait for leftovers on
        self._reported_leftovers = ""
        self._interrupted_at: dict[int, float] = {}  # when each process got one of SURVIVABLE_SIGNALS
        self.ended_names: dict[int, str] = {}  # of the descendants that `_terminate` has signalled, by process id
        # When each signal was last sent to the program, to `copycat lock`, and to the watchdog.
        self._forwarded_at: dict[int, float] = {}
        self._command_signalled_at: dict[int, float] = {}
        self._watchdog_signalled_at: dict[int, float] = {}
        ignored = (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGTTOU)  # by Python, or by `copycat lock`
        self._pid = os.posix_spawnp(arguments[0], arguments, environment, setpgroup=0, setsigdef=ignored, setsigmask=())
        report(reports, self._pid)

    def run(self, commands: int, own_signals: int) -> None:
        """Forward signals until the program and its leftovers have exited, or else terminate the rest of the job."""
        poller = select.poll()
        for descriptor in (commands, own_signals):
            poller.register(descriptor, select.POLLIN)
        while self._has_processes() or self._find_leftovers():
            seconds = (
                LEFTOVERS_POLL_SECONDS if self._reported_leftovers and self._has_ended_normally() else POLL_SECONDS
            )
            ready = dict(poller.poll(None if self._status is None else seconds * 1000))
            if commands in ready:
                if (number := int.from_bytes(os.read(commands, 1))) == END_JOB:
                    break
                self._forward(number, self._command_signalled_at, self._watchdog_signalled_at)
                continue
            for number in os.read(own_signals, 4096) if ready else ():
                if number != signal.SIGCHLD:
                    self._forward(number, self._watchdog_signalled_at, self._command_signalled_at)
            if leftovers := self._find_leftovers():
                self._spares_daemons = True
                self._report_leftovers(leftovers)
            elif self._status is not None and not (self._may_service_be_stopping() or self._is_group_cleaning_up()):
                break
        if not self._has_ended_normally() or self._find_leftovers():
            self._terminate()
        report(self._reports, self._status or 0)

    def _has_processes(self) -> bool:
        """Collect the children that have exited, and return whether the job still has a descendant."""
        return self._reap() and (not self._spares_daemons or any(not each.is_zombie for each in self._processes()))

    def _processes(self) -> list[Process]:
        """Return the descendants that belong to the job."""
        descendants = find_descendants() if self._is_subreaper else []
        return [each for each in descendants if not self._spares_daemons or each.session == os.getsid(0)]

    def _find_leftovers(self) -> dict[int, str]:
        """Return the names of the leftovers by process id, without the short-lived steps that they start."""
        if not (self._has_ended_normally() and send(-self._pid, 0)):
            return {}
        if not self._is_subreaper:
            return {self._pid: "group"}
        # A process may fork and exit between the listing of /proc and the reading of its state, so look twice.
        for _ in range(2):
            if group := {
                each.pid: each for each in self._processes() if each.group == self._pid and not each.is_zombie
            }:
                return {pid: each.name for pid, each in group.items() if each.parent not in group}
        return {}

    def _report_leftovers(self, leftovers: dict[int, str]) -> None:
        names = format_names(leftovers)
        if names != self._reported_leftovers and time.monotonic() >= self._exited_at + LEFTOVERS_REPORT_SECONDS:
            self._reported_leftovers = names
            with suppress(BrokenPipeError):
                os.write(self._reports, LEFTOVERS_PREFIX + names.encode() + b"\n")

    def _forward(self, number: int, receiver_times: dict[int, float], other_times: dict[int, float]) -> None:
        """Record that one of the two processes got a signal. Forward it, unless the other process has just got it."""
        ends_leftovers = number in (signal.SIGTERM, *SURVIVABLE_SIGNALS) and bool(self._find_leftovers())
        now = receiver_times[number] = time.monotonic()
        if ends_leftovers:
            self._status = number
            self._exited_at = now
        is_duplicate = number in other_times and now < other_times[number] + FORWARDING_SECONDS
        if ends_leftovers or (self._status is None and not is_duplicate):
            if number in SURVIVABLE_SIGNALS and self._is_subreaper:
                # Look before sending: a handler may ignore further signals, and a later step has nothing to clean up.
                for process in find_descendants():
                    if process.group == self._pid and not process.ignores(number):
                        self._interrupted_at[process.pid] = now
            if number == signal.SIGTERM and number not in self._forwarded_at:
                self._send_sigterm(self._pid)
            else:
                # SIGUSR1 and SIGUSR2 would kill any subprocess that has no handler for them.
                send(self._pid if number in (signal.SIGUSR1, signal.SIGUSR2) else -self._pid, number)
            self._forwarded_at[number] = now

    def _send_sigterm(self, group: int) -> None:
        """Send SIGTERM to a group of the job only once, because many programs skip their clean-up at a second one."""
        send(group if self._is_subreaper and signals_own_group(group) else -group, signal.SIGTERM)

    def _may_service_be_stopping(self) -> bool:
        """Return whether both processes have got SIGTERM, or may yet get it. The program must have exited."""
        now = time.monotonic()
        if (signalled_at := self._watchdog_signalled_at.get(signal.SIGTERM)) is not None:
            return signal.SIGTERM in self._command_signalled_at or now < signalled_at + FORWARDING_SECONDS
        return not self._has_ended_normally() and now < self._exited_at + SERVICE_STOP_SECONDS

    def _is_group_cleaning_up(self) -> bool:
        """Return whether the exited program's group still handles a signal like SIGINT. SIGTERM would interrupt it."""
        received = self._watchdog_signalled_at | self._command_signalled_at
        is_interrupted_again = received.get(signal.SIGINT, 0) > self._exited_at
        if signal.SIGTERM in received or is_interrupted_again:
            return False
        now = time.monotonic()
        awaited = {pid for pid, at in self._interrupted_at.items() if now < at + self._grace_seconds}
        return bool(awaited) and any(each.pid in awaited and not each.is_zombie for each in find_descendants())

    def _has_ended_normally(self) -> bool:
        if self._status is None or signal.SIGTERM in self._command_signalled_at | self._watchdog_signalled_at:
            return False
        if os.WIFSIGNALED(self._status) and os.WTERMSIG(self._status) != signal.SIGPIPE:  # as after `| head`
            return False
        # A program may survive these signals, for example to reload its settings, and succeed much later.
        if times := [at for number, at in self._forwarded_at.items() if number in SURVIVABLE_SIGNALS]:
            return self._status == 0 and self._exited_at > max(times) + self._grace_seconds
        return os.WEXITSTATUS(self._status) != 128 + signal.SIGINT  # Ctrl-C goes directly to the terminal's owner

    def _terminate(self) -> None:
        deadline = time.monotonic() + self._grace_seconds
        is_group_stopping = self._status is not None and signal.SIGTERM in self._forwarded_at
        for target, processes in self._targets().items():
            # A nested `copycat lock` forwards its SIGTERM, and a second SIGTERM would abort its job's clean-up.
            is_inner_job = bool(processes) and all(each.is_in_inner_job for each in processes)
            if not is_inner_job and (target != -self._pid or not is_group_stopping):
                self._record_names(processes)
                if target > 0:
                    send(target, signal.SIGTERM)
                else:
                    self._send_sigterm(-target)
            send(target, signal.SIGCONT)  # it may be stopped
        is_killed = False
        while self._has_processes() or (not self._is_subreaper and not is_killed and send(-self._pid, 0)):
            if is_killed := time.monotonic() >= deadline:
                for target, processes in self._targets().items():
                    self._record_names(processes)
                    send(target, signal.SIGKILL)
            # What survives SIGKILL, such as another user's process, may run for hours.
            time.sleep(POLL_SECONDS if time.monotonic() < deadline + 1 else 1)

    def _targets(self) -> dict[int, list[Process]]:
        """Return the descendants by the target that signals them: their group's negated id, or else their own id."""
        if not self._is_subreaper:
            return {-self._pid: []}
        targets: dict[int, list[Process]] = {}
        if self._status is None:  # otherwise anyone may reuse the id of an empty group
            targets[-self._pid] = []
        descendants = self._processes()
        # A descendant may have joined a stranger's group, so a group counts only if its leader is a descendant.
        own_pids = {self._pid, *(each.pid for each in descendants)}
        for process in descendants:
            target = -process.group if process.group in own_pids else process.pid
            targets.setdefault(target, []).append(process)
        return targets

    def _record_names(self, processes: list[Process]) -> None:
        for process in processes:
            if process.pid != self._pid and not process.is_zombie:
                with suppress(OSError):
                    os.kill(process.pid, 0)  # fails for another user's process, which the watchdog cannot end
                    self.ended_names[process.pid] = process.name

    def _reap(self) -> bool:
        """Collect the children that have exited, report stops of the program, and return whether children remain."""
        with suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
                if pid == 0:
                    return True
                if pid == self._pid and os.WIFSTOPPED(status):
                    report(self._reports, status)
                elif pid == self._pid:
                    self._status = status
                    self._exited_at = time.monotonic()
        return False


def send(target: int, number: int) -> bool:
    """Signal a process, or a group if `target` is negative. Return False if there is none."""
    with suppress(ProcessLookupError):
        with suppress(PermissionError):  # another user's process can only be awaited
            os.kill(target, number)
        return True
    return False


def report(descriptor: int, number: int) -> None:
    """Send a number to `copycat lock`, unless it was killed."""
    with suppress(BrokenPipeError):
        os.write(descriptor, b"%d\n" % number)


def format_names(names: dict[int, str]) -> str:
    """Return one line that names some processes, which are given by their ids."""
    listed = ", ".join(f"{name}[{pid}]" for pid, name in list(names.items())[:NAMED_PROCESSES_MAX])
    if len(names) > NAMED_PROCESSES_MAX:
        listed += f" and {len(names) - NAMED_PROCESSES_MAX} more"
    return "".join(each if each.isprintable() else "?" for each in listed)


def print_ended(names: dict[int, str]) -> None:
    """Name the ended descendants on stderr, unless it is blocked. Call this last, because it may end the process."""
    with suppress(OSError):
        if select.select([], [2], [], 0)[1]:
            # The write can still block, as when another process fills the pipe first. Other processes share the mode
            # of stderr, so it cannot be made non-blocking. Instead, SIGALRM ends the watchdog.
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
            signal.setitimer(signal.ITIMER_REAL, STDERR_TIMEOUT_SECONDS)
            os.write(2, f"copycat lock: ended the job's remaining processes: {format_names(names)}\n".encode())


def receive_signals() -> int:
    """Unblock SIGCHLD and the signals to forward, and return a pipe that gets the number of each signal as a byte."""
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    forwarded = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
    # An ignored signal, as under `nohup`, must stay ignored, so that the program inherits that setting.
    numbers = [signal.SIGCHLD, *(each for each in forwarded if signal.getsignal(each) is not signal.SIG_IGN)]
    for number in numbers:
        signal.signal(number, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)
    return reader


def main(commands: int, reports: int, fallback: int) -> None:
    """Start and supervise one job. The arguments are the descriptors of pipes. `fallback` is only kept open."""
    for descriptor in (commands, reports, fallback):
        os.set_inheritable(descriptor, False)
    own_signals = receive_signals()
    with open(commands, encoding="ascii") as pipe:
        (grace, *arguments), names, values = ([*map(bytes.fromhex, next(pipe).split(",")[:-1])] for _ in range(3))
        try:
            job = Job(reports, arguments, dict(zip(names, values, strict=True)), float(grace))
        except OSError as error:
            report(reports, -(error.errno or 0))
        else:
            job.run(commands, own_signals)
            if job.ended_names:
                print_ended(job.ended_names)


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

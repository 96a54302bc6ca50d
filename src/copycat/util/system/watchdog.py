"""The parent process of the program of `copycat lock`. It ends the job even if `copycat lock` is killed.

The *job* is the program with all its descendants. On Linux, the watchdog adopts orphaned descendants, so the job has
ended exactly when the watchdog has no children. On other systems, the job is the program's process group.

The watchdog reads three lines of hexadecimal words from one pipe: the grace period and the arguments, the names of the
environment variables, and their values. Each further byte is a signal to forward. To another pipe, the watchdog writes
lines: the program's process id or a negated errno, each wait status of a stop, and the final wait status.
It starts as a script with all signals blocked, and imports only the standard library.

The watchdog also forwards the signals that it gets itself, as from `kill $PPID`. If both it and `copycat lock` get
SIGTERM, a service manager is stopping all processes. The manager has its own time limit, so the watchdog then only
waits for the job, as long as the lock is held.

Source: prctl(2), proc(5).
"""

import os
import select
import signal
import sys
import time
from contextlib import suppress

END_JOB = 0
"""The byte that tells the watchdog to terminate the job. The end of the pipe has the same effect."""

SERVICE_STOP_SECONDS = 0.5
"""How long after the program's exit the SIGTERM of a service manager may reach the watchdog."""

FORWARDING_SECONDS = 2.0
"""How long `copycat lock` may take, on a busy host, to pass on a signal that was sent to both processes."""

SURVIVABLE_SIGNALS = [each for each in signal.Signals if each.name in ("SIGINT", "SIGHUP", "SIGQUIT")]

POLL_SECONDS = 0.02
PR_SET_NAME, PR_SET_CHILD_SUBREAPER = 15, 36


def become_subreaper() -> bool:
    """Adopt orphaned descendants from now on, and return whether that and `find_descendants` work here."""
    with suppress(ImportError, OSError):
        # The /proc of another PID namespace has the ids of unrelated processes.
        if sys.platform == "linux" and os.readlink("/proc/self") == str(os.getpid()):
            import ctypes

            prctl = ctypes.CDLL(None).prctl
            prctl(PR_SET_NAME, b"lock-watchdog")  # so that `killall -9 python` leaves it to end the job
            return not prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1))
    return False


def find_descendants() -> dict[int, int]:
    """Return the process group of each descendant of this process, by process id."""
    children: dict[int, list[tuple[int, int]]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError, ValueError), open(f"/proc/{name}/stat", "rb") as file:
            _, parent, group, *_ = file.read().rpartition(b")")[2].split()
            children.setdefault(int(parent), []).append((int(name), int(group)))
    found = children.pop(os.getpid(), [])
    for pid, _group in found:  # the loop also visits what it appends
        found += children.pop(pid, [])
    return dict(found)


def signals_own_group(leader: int) -> bool:
    """Return whether the leader of a process group is `timeout`, which passes SIGTERM on to that whole group."""
    with suppress(OSError), open(f"/proc/{leader}/cmdline", "rb") as file:
        name, *arguments = file.read().split(b"\0")
        return os.path.basename(name) == b"timeout" and {b"--foreground", b"-f"}.isdisjoint(arguments)
    return False


def heeds(pid: int, number: int) -> bool:
    """Return whether a process exists and does not ignore a signal. A shell's steps after `&` ignore SIGINT."""
    with suppress(OSError, IndexError), open(f"/proc/{pid}/stat", "rb") as file:
        ignored_mask = int(file.read().rpartition(b")")[2].split()[30])
        return not ignored_mask & (1 << (number - 1))
    return False


class Job:
    """A program and its descendants. The constructor starts the program in a new process group, or raises OSError."""

    def __init__(self, reports: int, arguments: list[bytes], environment: dict[bytes, bytes], grace: float) -> None:
        self._reports = reports
        self._grace_seconds = grace
        self._is_subreaper = become_subreaper()
        self._status: int | None = None
        self._exited_at = 0.0
        # When each signal was last sent to the program, to `copycat lock`, and to the watchdog.
        self._forwarded_at: dict[int, float] = {}
        self._command_signalled_at: dict[int, float] = {}
        self._watchdog_signalled_at: dict[int, float] = {}
        ignored = (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGTTOU)  # by Python, or by `copycat lock`
        self._pid = os.posix_spawnp(arguments[0], arguments, environment, setpgroup=0, setsigdef=ignored, setsigmask=())
        report(reports, self._pid)

    def run(self, commands: int, own_signals: int) -> None:
        """Forward signals until the program exits. Unless it ends normally, terminate the rest of the job."""
        poller = select.poll()
        for descriptor in (commands, own_signals):
            poller.register(descriptor, select.POLLIN)
        while self._reap():
            ready = dict(poller.poll(None if self._status is None else POLL_SECONDS * 1000))
            if commands in ready:
                if (number := int.from_bytes(os.read(commands, 1))) == END_JOB:
                    break
                self._forward(number, self._command_signalled_at, self._watchdog_signalled_at)
                continue
            for number in os.read(own_signals, 4096) if ready else ():
                if number != signal.SIGCHLD:
                    self._forward(number, self._watchdog_signalled_at, self._command_signalled_at)
            if self._status is not None and not (self._may_service_be_stopping() or self._is_group_cleaning_up()):
                break
        if not self._has_ended_normally():
            self._terminate()
        report(self._reports, self._status or 0)

    def _forward(self, number: int, receiver_times: dict[int, float], other_times: dict[int, float]) -> None:
        """Record that one of the two processes got a signal. Forward it, unless the other process has just got it."""
        now = receiver_times[number] = time.monotonic()
        is_duplicate = number in other_times and now < other_times[number] + FORWARDING_SECONDS
        if self._status is None and not is_duplicate:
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
        if not self._is_subreaper or signal.SIGTERM in received or received.get(signal.SIGINT, 0) > self._exited_at:
            return False
        since = time.monotonic() - self._grace_seconds
        return any(
            group == self._pid and heeds(pid, number)
            for number in SURVIVABLE_SIGNALS
            if self._forwarded_at.get(number, since) > since
            for pid, group in find_descendants().items()
        )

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
        for target in self._targets():
            if target > 0:
                send(target, signal.SIGTERM)
            elif target != -self._pid or not is_group_stopping:
                self._send_sigterm(-target)
            send(target, signal.SIGCONT)  # it may be stopped
        is_killed = False
        while self._reap() or (not self._is_subreaper and not is_killed and send(-self._pid, 0)):
            if is_killed := time.monotonic() >= deadline:
                for target in self._targets():
                    send(target, signal.SIGKILL)
            # What survives SIGKILL, such as another user's process, may run for hours.
            time.sleep(POLL_SECONDS if time.monotonic() < deadline + 1 else 1)

    def _targets(self) -> list[int]:
        """Return the negated ids of the job's own process groups, and the ids of the descendants outside them."""
        if not self._is_subreaper:
            return [-self._pid]
        groups = find_descendants()
        # A descendant may have joined a stranger's group, so a group counts only if its leader is a descendant.
        own_groups = {group for group in groups.values() if group in groups or group == self._pid}
        if self._status is None:  # otherwise anyone may reuse the id of an empty group
            own_groups.add(self._pid)
        return [-group for group in own_groups] + [pid for pid, group in groups.items() if group not in own_groups]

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


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))

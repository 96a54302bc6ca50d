"""Starts, pauses and kills the client processes of a chaos run, and collects their histories."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

from copycat.testing.history import FAIL, INFO, INVOKE, OK, Event, History, read
from copycat.testing.processes import clean_environment
from copycat_trials.chaos.clients import REST, RESTING, Job
from copycat_trials.chaos.servers import ChaosServers, client_name

OK_LINE = b'"type": "ok"'


@dataclass(slots=True)
class Life:
    """One client process of a chaos run.

    Attributes:
        killed_at: When the process was killed, in nanoseconds on the monotonic clock, or None if it was not.
    """

    job: Job
    process: asyncio.subprocess.Process
    killed_at: int | None = None

    @property
    def name(self) -> str:
        return f"{client_name(self.job.slot)} (process {self.process.pid})"


class ClientProcesses:
    """Manages `count` concurrent client processes, which write their histories and logs to `directory`.

    Each process occupies a numbered slot, which its replacement inherits if it is killed.

    Args:
        job: The template for each process's job. `members`, `slot`, `start_number` and `file` are filled in.
        now: A function that returns the monotonic time in nanoseconds.
    """

    def __init__(self, directory: Path, servers: ChaosServers, count: int, job: Job, now: Callable[[], int]) -> None:
        self._directory = directory
        self._servers = servers
        self._job = job
        self._now = now
        self.count = count
        self.lives: list[Life] = []
        self._current: dict[int, Life] = {}

    # -- control -----------------------------------------------------------------------------------------------------

    async def start(self, slot: int) -> None:
        """Start a client process in an empty slot."""
        life = len(self.lives)
        view = self._servers.view_of(client_name(slot))
        file = self._directory / f"{life}.jsonl"
        job = replace(self._job, members=view, slot=slot, life=life, file=str(file))
        with (self._directory / f"{life}.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "copycat_trials.chaos.clients", job.as_text()),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=clean_environment(),
                start_new_session=True,
            )
        self._current[slot] = Life(job, process)
        self.lives.append(self._current[slot])

    async def restart(self, slot: int) -> None:
        """Start a replacement if the client in `slot` was killed."""
        if self._current[slot].killed_at is not None:
            await self.start(slot)

    def kill(self, slot: int) -> None:
        """Send SIGKILL to the client in `slot`, and record the time."""
        life = self._current[slot]
        if life.killed_at is None and life.process.returncode is None:
            life.process.kill()
            life.killed_at = self._now()

    def pause(self, slot: int) -> None:
        self._signal(slot, signal.SIGSTOP)

    def resume(self, slot: int) -> None:
        self._signal(slot, signal.SIGCONT)

    def _signal(self, slot: int, number: signal.Signals) -> None:
        process = self._current[slot].process
        if process.returncode is None:
            process.send_signal(number)

    async def heal(self) -> None:
        """Resume the paused clients, and replace the killed clients."""
        for slot in range(self.count):
            self.resume(slot)
            await self.restart(slot)

    async def close(self) -> None:
        """Kill all client processes, and wait for them to exit."""
        for life in self.lives:
            if life.process.returncode is None:
                life.process.kill()
            await life.process.wait()

    # -- status and results ------------------------------------------------------------------------------------------

    def acknowledged(self) -> list[int]:
        """Return the number of acknowledged operations of each current client process, by slot."""
        files = [Path(life.job.file) for life in self._all()]
        return [file.read_bytes().count(OK_LINE) if file.exists() else 0 for file in files]

    def failures(self) -> list[str]:
        """Return a message for each client process that exited with an error without being killed."""
        return [
            f"{life.name} ended with exit status {life.process.returncode}: {self._last_words(life)}"
            for life in self.lives
            if life.killed_at is None and life.process.returncode not in (None, 0)
        ]

    async def rest(self) -> None:
        """Make all clients stop sending requests, and wait until their pending requests have completed."""
        await asyncio.gather(*(self._rest(life) for life in self._all()))

    async def _rest(self, life: Life) -> None:
        if life.process.stdin is None or life.process.stdout is None:
            return
        life.process.stdin.write(f"{REST}\n".encode())
        while (line := await life.process.stdout.readline()) and line.decode().strip() != RESTING:
            pass

    async def wait(self) -> None:
        """Wait until all clients have received their remaining events and exited."""
        await asyncio.gather(*(life.process.wait() for life in self._all()))

    def _all(self) -> list[Life]:
        return [self._current[slot] for slot in range(self.count)]

    def _last_words(self, life: Life) -> str:
        lines = (self._directory / f"{life.job.life}.log").read_text(errors="replace").strip().splitlines()
        return lines[-1] if lines else "nothing was logged"

    def histories(self) -> list[History]:
        """Read the history of each client process. The listeners of a killed process count as closed."""
        found = []
        for life in self.lives:
            if Path(life.job.file).exists():
                history = read(life.job.file)
                found.append(history if life.killed_at is None else cut_short(history, life.killed_at))
        return found


def cut_short(history: History, at: int) -> History:
    """Return a killed process's history with its listeners closed at the time of the kill, `at`, in nanoseconds."""
    at = max([at, *(event.time for event in history.events[-1:])])
    latest: dict[int | str, Event] = {}  # the latest event of each process that has listened
    for event in history.events:
        if event.f == "listen" or event.process in latest:
            latest[event.process] = event
    ends = []
    for process, event in latest.items():
        if event.type == INVOKE:  # killed during an operation, which never completes
            if event.f != "close":
                ends.append(replace(event, time=at, type=INFO, value=None, error="killed"))
        elif event.type in (OK, FAIL):
            ends.append(Event(time=at, process=process, type=INVOKE, f="close", resource=event.resource))
    return History((*history.events, *ends), history.facts)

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
from copycat_trials.chaos.clients import STOP_COMMAND, STOPPED_REPLY, ChaosClientJob
from copycat_trials.chaos.servers import ChaosServers, client_name

OK_EVENT_JSON_FRAGMENT = b'"type": "ok"'


@dataclass(slots=True)
class ClientProcess:
    """One client process of a chaos run.

    Attributes:
        killed_at: When the process was killed, in nanoseconds on the monotonic clock, or None if it was not.
    """

    job: ChaosClientJob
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

    def __init__(
        self, directory: Path, servers: ChaosServers, count: int, job: ChaosClientJob, now: Callable[[], int]
    ) -> None:
        self._directory = directory
        self._servers = servers
        self._job_template = job
        self._now = now
        self.count = count
        self.all_processes: list[ClientProcess] = []
        self._process_by_slot: dict[int, ClientProcess] = {}

    # -- control -----------------------------------------------------------------------------------------------------

    async def start(self, slot: int) -> None:
        """Start a client process in an empty slot."""
        start_number = len(self.all_processes)
        view = self._servers.proxied_member_list_for(client_name(slot))
        file = self._directory / f"{start_number}.jsonl"
        job = replace(self._job_template, members=view, slot=slot, start_number=start_number, file=str(file))
        with (self._directory / f"{start_number}.log").open("ab") as log:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "copycat_trials.chaos.clients", job.to_json()),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=clean_environment(),
                start_new_session=True,
            )
        self._process_by_slot[slot] = ClientProcess(job, process)
        self.all_processes.append(self._process_by_slot[slot])

    async def restart(self, slot: int) -> None:
        """Start a replacement if the client in `slot` was killed."""
        if self._process_by_slot[slot].killed_at is not None:
            await self.start(slot)

    def kill(self, slot: int) -> None:
        """Send SIGKILL to the client in `slot`, and record the time."""
        client = self._process_by_slot[slot]
        if client.killed_at is None and client.process.returncode is None:
            client.process.kill()
            client.killed_at = self._now()

    def pause(self, slot: int) -> None:
        self._signal(slot, signal.SIGSTOP)

    def resume(self, slot: int) -> None:
        self._signal(slot, signal.SIGCONT)

    def _signal(self, slot: int, number: signal.Signals) -> None:
        process = self._process_by_slot[slot].process
        if process.returncode is None:
            process.send_signal(number)

    async def heal(self) -> None:
        """Resume the paused clients, and replace the killed clients."""
        for slot in range(self.count):
            self.resume(slot)
            await self.restart(slot)

    async def close(self) -> None:
        """Kill all client processes, and wait for them to exit."""
        for client in self.all_processes:
            if client.process.returncode is None:
                client.process.kill()
            await client.process.wait()

    # -- status and results ------------------------------------------------------------------------------------------

    def acknowledged_operation_counts(self) -> list[int]:
        """Return the number of acknowledged operations of each current client process, by slot."""
        files = [Path(life.job.file) for life in self._current_processes()]
        return [file.read_bytes().count(OK_EVENT_JSON_FRAGMENT) if file.exists() else 0 for file in files]

    def failures(self) -> list[str]:
        """Return a message for each client process that exited with an error without being killed."""
        return [
            f"{life.name} ended with exit status {life.process.returncode}: {self._last_log_line(life)}"
            for life in self.all_processes
            if life.killed_at is None and life.process.returncode not in (None, 0)
        ]

    async def stop_requests(self) -> None:
        """Make all clients stop sending requests, and wait until their pending requests have completed."""
        await asyncio.gather(*(self._stop_client_requests(life) for life in self._current_processes()))

    async def _stop_client_requests(self, client: ClientProcess) -> None:
        if client.process.stdin is None or client.process.stdout is None:
            return
        client.process.stdin.write(f"{STOP_COMMAND}\n".encode())
        while (line := await client.process.stdout.readline()) and line.decode().strip() != STOPPED_REPLY:
            pass

    async def wait(self) -> None:
        """Wait until all clients have received their remaining events and exited."""
        await asyncio.gather(*(life.process.wait() for life in self._current_processes()))

    def _current_processes(self) -> list[ClientProcess]:
        return [self._process_by_slot[slot] for slot in range(self.count)]

    def _last_log_line(self, client: ClientProcess) -> str:
        lines = (self._directory / f"{client.job.start_number}.log").read_text(errors="replace").strip().splitlines()
        return lines[-1] if lines else "nothing was logged"

    def histories(self) -> list[History]:
        """Read the history of each client process. A killed process's subscriptions end at the time of the kill."""
        found = []
        for client in self.all_processes:
            if Path(client.job.file).exists():
                history = read(client.job.file)
                found.append(history if client.killed_at is None else close_killed_listeners(history, client.killed_at))
        return found


def close_killed_listeners(history: History, at: int) -> History:
    """Return a killed client's history, with added events that end each of its subscriptions.

    Without these events, the checkers would report the messages that the client missed after it was killed.

    Args:
        at: The time of the kill, in nanoseconds.
    """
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

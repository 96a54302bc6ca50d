"""Runs a chaos test from start to verdict.

Faults are injected first. Then the cluster is healed, and must recover within a time limit: all members follow one
leader, every client is served, every call completes, and every event arrives. Finally all servers are killed once more,
and their data is read back and compared.
"""

import asyncio
import json
from collections.abc import Awaitable, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from random import Random
from typing import TYPE_CHECKING, Any

from copycat.errors import ConfigurationError, CopycatError
from copycat.raft.inquiry import summary
from copycat.testing.history import History, join, read
from copycat.testing.recorder import Recorder
from copycat.util import system
from copycat.util.clock import SystemClock
from copycat.util.tasks import TaskOwner
from copycat_trials.chaos.clients import (
    CHAOS_WORKLOADS,
    PROCESS_NUMBER_STEP,
    ChaosClientJob,
    ProcessEnvironment,
    create_client,
    create_workload_context,
)
from copycat_trials.chaos.faults import ProcessFaultTarget, find_unsupported_faults
from copycat_trials.chaos.judge import check_history, compare_members, longest_write_outage, max_read_staleness
from copycat_trials.chaos.processes import ClientProcesses
from copycat_trials.chaos.servers import ChaosServers, ClockError, build_clock_library
from copycat_trials.chaos.timeline import render
from copycat_trials.workload.work import CheckResult
from copycat_trials.workload.workload import WorkloadRunner

if TYPE_CHECKING:
    from copycat.util.typedefs import JsonObject

RECOVERY_STEP_TIMEOUT_SECONDS = 60.0  # the time limit for each step of the recovery
OPERATIONS_AFTER_HEALING_MIN = 20  # operations that each client must complete after the faults
POLL_SECONDS = 0.25
ACKNOWLEDGED_FRACTION_MIN = 0.5  # a run with fewer acknowledged operations proves little
# The first history process number of the client that reads the final state.
FINAL_READER_PROCESS_NUMBER = PROCESS_NUMBER_STEP - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """The settings of a chaos run.

    Attributes:
        seconds: How long faults are injected.
        kinds: The fault categories to inject, as keys of `faults.FAULTS_BY_CATEGORY`.
        era: How long clients use the same keys and resources, in seconds.
        pace: The mean interval between two calls of each workload, in seconds.
        session: The clients' session timeout, in seconds.
    """

    seconds: float
    kinds: tuple[str, ...]
    members: int
    clients: int
    seed: int
    era: float = 3.0
    pace: float = 0.1
    session: float = 4.0


@dataclass(slots=True, kw_only=True)
class Verdict:
    """The result of a chaos run.

    Attributes:
        problems: The failures other than violations in `checks`.
        impossible: The faults that this machine cannot inject, with the reasons.
        faults: How often each fault was injected.
        oldest_answer_seconds: The greatest staleness of a SERIALIZABLE read.
        ended_by_their_disk: How many servers exited, correctly, because of a disk fault.
    """

    settings: dict[str, Any]
    problems: list[str] = field(default_factory=list)
    checks: list[CheckResult] = field(default_factory=list)
    impossible: dict[str, str] = field(default_factory=dict)
    faults: dict[str, int] = field(default_factory=dict)
    operations: dict[str, int] = field(default_factory=dict)
    leader_changes: int = 0
    longest_stop_seconds: float = 0.0
    oldest_answer_seconds: float = 0.0
    ended_by_their_disk: int = 0
    clients_started: int = 0

    @property
    def is_good(self) -> bool:
        return not self.problems and all(check.has_passed for check in self.checks)

    def as_dict(self) -> "JsonObject":
        """Return the verdict as JSON-compatible values."""
        facts = {name: getattr(self, name) for name in self.__dataclass_fields__}
        return {"ok": self.is_good, **facts, "checks": [check.as_dict() for check in self.checks]}


async def run(directory: Path, settings: Settings) -> Verdict:
    """Run a chaos test. No child process is left running when this returns or raises.

    Args:
        directory: An existing, empty directory. It receives `history.jsonl`, `verdict.json`, `timeline.html`, and the
            files of the servers and clients.

    Raises:
        ConfigurationError: On Windows.
    """
    if reason := why_unavailable():
        raise ConfigurationError(reason)
    chaos = _ChaosRun(directory, settings)
    try:
        await chaos.execute()
    finally:
        await chaos.close()
    return chaos.write_verdict()


def why_unavailable() -> str:
    """Return a sentence that says why this system cannot run a chaos test, or "" if it can."""
    if system.HAS_PROCESS_GROUPS:
        return ""
    return f"copycat chaos does not work on {system.SYSTEM_NAME}: use copycat simulate instead, or run it in WSL"


class _ChaosRun:
    def __init__(self, directory: Path, settings: Settings) -> None:
        self._directory = directory
        self._settings = settings
        for name in ("servers", "clients"):
            (directory / name).mkdir()
        library, self._clock_unavailable_reason = _try_build_clock_library(directory, settings)
        self._clock = SystemClock()
        self._tasks = TaskOwner("chaos")
        self._recorder = Recorder(
            directory / "clients" / "nemesis.jsonl",
            first=FINAL_READER_PROCESS_NUMBER,
            step=PROCESS_NUMBER_STEP,
            seed=settings.seed,
            seconds=settings.seconds,
            members=settings.members,
            clients=settings.clients,
        )
        self._servers = ChaosServers(
            directory / "servers",
            settings.members,
            settings.clients,
            random=Random(f"{settings.seed}/links"),
            clock_library=library,
        )
        self._client_job_template = ChaosClientJob(
            members="",
            slot=0,
            start_number=0,
            seed=settings.seed,
            file="",
            run_started_at=self._clock.monotonic(),
            era=settings.era,
            pace=settings.pace,
            session=settings.session,
        )
        self._clients = ClientProcesses(
            directory / "clients", self._servers, settings.clients, self._client_job_template, self._now
        )
        self._leader: str | None = None
        self._leaders_by_term: list[tuple[int, str]] = []
        self._healed_at = 0
        self._converged_index = 0
        self.verdict = Verdict(settings=asdict(settings))
        self._fault_target = ProcessFaultTarget(self._servers, self._clients, self._recorder, lambda: self._leader)

    def _now(self) -> int:
        return round(self._clock.monotonic() * 1e9)

    # -- the run -----------------------------------------------------------------------------------------------------

    async def execute(self) -> None:
        """Start the cluster, inject the faults, recover, and wait until all members have applied the same log.

        Failures are recorded in `verdict.problems` instead of being raised.
        """
        settings = self._settings
        self.verdict.impossible = find_unsupported_faults(settings.kinds, self._clock_unavailable_reason)
        try:
            await self._servers.open()
            await self._servers.wait_for_leader()
            self._tasks.start(self._track_leader(), name="watch")
            for slot in range(settings.clients):
                await self._clients.start(slot)
            await self._wait_with_timeout(
                "the clients to begin", self._wait_for_client_progress([0] * settings.clients)
            )
            await self._fault_target.inject_faults(
                settings.seed, settings.seconds, settings.kinds, self.verdict.impossible
            )
            await self._recover()
            await self._read_final_state_after_restart()
        except (CopycatError, OSError) as error:
            self.verdict.problems.append(str(error))
        finally:
            self._healed_at = self._healed_at or self._now()
            await self._tasks.close()
            self.verdict.problems += [*self._servers.unexpected_exits, *self._clients.failures()]

    async def _recover(self) -> None:
        """Heal all faults, and check that the cluster makes progress again (invariant 34)."""
        await self._fault_target.heal()
        await self._clients.heal()
        self._healed_at = self._now()
        await self._servers.wait_for_leader()
        before = self._clients.acknowledged_operation_counts()
        await self._wait_with_timeout("every client to be served again", self._wait_for_client_progress(before))

    async def _read_final_state_after_restart(self) -> None:
        """Wait for pending calls and events, then kill and restart all servers, and read the final state."""
        await self._wait_with_timeout("the pending calls to complete", self._clients.stop_requests())
        workload = WorkloadRunner(
            create_workload_context(
                self._client_job_template, ProcessEnvironment(self._client_job_template), self._recorder
            ),
            CHAOS_WORKLOADS,
        )
        async with create_client(self._servers.addresses, session_timeout=30.0) as client:
            await workload.send_final_messages(client)
            await self._wait_with_timeout("all events to be received", self._clients.wait())
            self._servers.take_down(self._servers.members)
            self._recorder.fault("kill all, once more")
            await self._servers.bring_up(self._servers.members)
            await self._servers.wait_for_leader()
            # Invariants 25 and 26: the final reads are recorded in the history, and checked with the other operations.
            await workload.read_final_state(client)
        await self._wait_with_timeout("all members to apply the same index", self._wait_for_convergence())

    async def _wait_with_timeout(self, what: str, work: Awaitable[object]) -> None:
        try:
            async with asyncio.timeout(RECOVERY_STEP_TIMEOUT_SECONDS):
                await work
        except TimeoutError:
            raise CopycatError(f"timed out after {RECOVERY_STEP_TIMEOUT_SECONDS:g} s of waiting for {what}") from None

    async def _wait_for_client_progress(self, before: Sequence[int]) -> None:
        while any(
            now < then + OPERATIONS_AFTER_HEALING_MIN
            for now, then in zip(self._clients.acknowledged_operation_counts(), before, strict=True)
        ):
            failures = self._clients.failures()
            if failures:
                raise CopycatError("; ".join(failures))
            await asyncio.sleep(POLL_SECONDS)

    async def _track_leader(self) -> None:
        """Poll the servers forever, and record each change of leader."""
        while True:
            cluster = summary(await self._servers.query_statuses())
            if cluster["leader"] != self._leader:
                self._leader = cluster["leader"]
                self._recorder.fault("leader", {"leader": self._leader, "term": cluster["term"]})
                if self._leader is not None and self._leaders_by_term[-1:] != [(cluster["term"], self._leader)]:
                    self._leaders_by_term.append((cluster["term"], self._leader))
            await asyncio.sleep(POLL_SECONDS)

    async def _wait_for_convergence(self) -> None:
        """Wait until all members have the same last index, and have applied their whole log."""
        names = list(self._servers.members)
        while True:
            statuses = await self._servers.statuses()
            facts = {(each["applied_index"], each["last_index"]) for each in statuses.values()}
            if len(statuses) == len(names) and len(facts) == 1 and len(set(*facts)) == 1:
                self._converged_index = facts.pop()[0]
                return
            await asyncio.sleep(POLL_SECONDS)

    async def close(self) -> None:
        """Kill all server and client processes."""
        await self._clients.close()
        await self._servers.close()
        self._recorder.close()

    # -- the verdict -------------------------------------------------------------------------------------------------

    def write_verdict(self) -> Verdict:
        """Run the checks, write the history, verdict and timeline files, and return the verdict."""
        verdict = self.verdict
        settings = self._settings
        history = join(*self._clients.histories(), read(self._directory / "clients" / "nemesis.jsonl"))
        history = History(history.events, {name: fact for name, fact in history.facts.items() if name != "slot"})
        history.write(self._directory / "history.jsonl")
        verdict.checks = check_history(history)
        if self._converged_index:
            places = {name: self._directory / "servers" / name for name in self._servers.members}
            verdict.checks.append(compare_members(places, self._converged_index))
        verdict.impossible |= self._fault_target.failed_injections
        verdict.faults = dict(sorted(self._fault_target.fault_counts.items()))
        verdict.operations = history.counts()
        verdict.leader_changes = max(0, len(self._leaders_by_term) - 1)
        verdict.longest_stop_seconds = round(longest_write_outage(history, self._healed_at), 3)
        verdict.oldest_answer_seconds = round(max_read_staleness(history), 3)
        verdict.ended_by_their_disk = self._servers.disk_fault_exit_count
        verdict.clients_started = len(self._clients.all_processes)
        verdict.problems += find_coverage_problems(verdict, settings)
        text = json.dumps(verdict.as_dict(), indent=2)
        (self._directory / "verdict.json").write_text(text + "\n", encoding="utf-8")
        slots = {life.job.start_number: life.job.slot for life in self._clients.all_processes}
        page = render(history, slots=slots, members=list(self._servers.members), verdict=verdict.as_dict())
        (self._directory / "timeline.html").write_text(page, encoding="utf-8")
        return verdict


def find_coverage_problems(verdict: Verdict, settings: Settings) -> list[str]:
    """Return the reasons why a chaos run tested too little to count as a pass.

    Either too few operations were acknowledged, or a requested category of faults was never injected.
    """
    counts = verdict.operations
    every = sum(counts.values())
    ok = counts.get("ok", 0)
    found = []
    if ok < ACKNOWLEDGED_FRACTION_MIN * every:
        found.append(f"only {ok} of {every} operations were acknowledged, too few for a meaningful check")
    came = {name.partition(":")[0] for name in verdict.faults}
    had_time = settings.seconds >= 5.0 * len(settings.kinds)
    missing = [kind for kind in settings.kinds if kind not in came and kind not in verdict.impossible]
    if had_time and missing:
        found.append(f"no fault of the kind {', '.join(missing)} was injected, although the run was long enough")
    return found


def _try_build_clock_library(directory: Path, settings: Settings) -> tuple[Path | None, str | None]:
    """Build the clock-shifting library if the run includes clock faults.

    Returns:
        `(path, None)` if the library was built, and otherwise `(None, reason)`.
    """
    if "clock" not in settings.kinds:
        return None, "it was not requested"
    try:
        return build_clock_library(directory / "servers"), None
    except ClockError as error:
        return None, str(error)

"""The phases of a soak run: fill a cluster, apply load and kill members, then verify the cluster and its backup."""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import cycle
from pathlib import Path
from random import Random

from copycat.raft.inquiry import change_members, given_or_temporary_transport
from copycat.raft.protocol.members import Change, ChangeRequest
from copycat.testing.history import read
from copycat.testing.recorder import Recorder
from copycat.util.clock import SystemClock
from copycat_trials.chaos.clients import ChaosClientJob, ProcessEnvironment, create_workload_context
from copycat_trials.chaos.judge import compare_members
from copycat_trials.chaos.servers import LEDGER_MACHINE_IMPORT_PATH
from copycat_trials.workload.work import CheckResult
from copycat_trials.workload.workload import WorkloadRunner, run_checkers
from tools.soak.bank import Bank
from tools.soak.checks import RequiredEvent, SoakError, missing_events
from tools.soak.cluster import (
    BANK_IMPORT_PATH,
    POLL_SECONDS,
    SPARE_MEMBER,
    STEP_TIMEOUT_SECONDS,
    Certificates,
    SoakCluster,
)
from tools.soak.load import APP_USER, Load
from tools.soak.plan import Plan
from tools.soak.traffic import Traffic

_log = logging.getLogger(__name__)

CHAOS_WORKLOADS = ("map", "value", "lock", "ledger", "topic")
"""The chaos workloads that run alongside the load. Their histories are checked for linearizability and event order."""

PROGRESS_SECONDS = 60.0
CHILD_POLL_SECONDS = 0.01
KILLS = (RequiredEvent.FOLLOWER_KILLS, RequiredEvent.CLUSTER_KILLS, RequiredEvent.LEADER_KILLS)


@dataclass(slots=True)
class Report:
    """The outcome of a run. It has passed if there are no failures."""

    failures: list[str] = field(default_factory=list)
    counts: dict[RequiredEvent, int] = field(default_factory=dict)
    transient_errors: dict[str, int] = field(default_factory=dict)
    checks: list[CheckResult] = field(default_factory=list)
    peak_mib: dict[str, int] = field(default_factory=dict)
    seconds: float = 0.0
    cpu_seconds: float = 0.0


class Soak:
    """One run of the soak test. The members' data and logs are written to `directory`, which must be empty."""

    def __init__(self, directory: Path, plan: Plan) -> None:
        self._directory = directory
        self._plan = plan
        self._clock = SystemClock()
        self._random = Random(plan.seed)
        self._certificates = Certificates(directory / "certificates")
        self._cluster = SoakCluster(directory / "members", 3, plan, self._certificates)
        self._restored_cluster = SoakCluster(directory / "restored", 1, plan, self._certificates)
        self._load = Load(self._cluster, plan)
        self._traffic = Traffic(self._cluster, plan, self._load)
        self._counts = self._load.counts
        self._report = Report()
        self._is_past_planned_duration = False
        self._stopping = asyncio.Event()
        self._fault_lock = asyncio.Lock()  # one fault at a time, so that the cluster recovers between two
        self._kill_types = cycle(KILLS)
        self._checked_index = 0
        self._follower_snapshots: dict[str, int] = {}

    async def run(self) -> Report:
        """Run until the end or the first failure. All server processes are stopped on return and on cancellation."""
        report = self._report
        began = self._clock.monotonic()
        cpu_before = _cpu_seconds()
        try:
            async with asyncio.TaskGroup() as group:
                monitor = group.create_task(self._inspect_members())
                await self._run_phases()
                monitor.cancel()
        except* Exception as errors:
            report.failures += _describe_errors(errors)
        finally:
            await self._cluster.close()
            await self._restored_cluster.close()
        report.counts = dict(self._counts)
        report.transient_errors = dict(self._load.transient_errors)
        report.peak_mib = self._cluster.peak_mib
        report.seconds = self._clock.monotonic() - began
        report.cpu_seconds = _cpu_seconds() - cpu_before
        return report

    async def _run_phases(self) -> None:
        plan = self._plan
        history = self._directory / "history.jsonl"
        backup = self._directory / "final.backup"
        async with AsyncExitStack() as clients:
            clients.push_async_callback(self._load.close)
            _log.info("filling the cluster with %d entries in %d maps", plan.entries, plan.maps + 1)
            async with _deadline("the cluster to start"):
                await self._cluster.open()
                await self._cluster.wait_until_ready()
            async with _deadline("the cluster to be filled", self._bulk_timeout_seconds):
                await self._load.prepare()
                await self._traffic.prepare()
                workload = await self._start_workload(clients, history)

            _log.info("applying load for %g s", plan.seconds)
            await self._apply_load()
            for ingredient, required in missing_events(plan, self._counts).items():
                self._report.failures.append(f"too few {ingredient}: {self._counts[ingredient]} of {required}")

            _log.info("verifying the cluster")
            async with _deadline("the chaos workload to end"):
                await self._end_workload(workload)
            async with _deadline("the cluster to be read", self._bulk_timeout_seconds):
                await self._load.verify(self._cluster)
                await self._load.final_backup(backup)
            async with _deadline("a last state check"):
                await self._wait_for_last_check()
        async with _deadline("all members to apply the same log"):
            index = await self._wait_for_same_index()
        self._cluster.crash(self._cluster.started)
        self._cluster.check_members()

        _log.info("restoring the last backup")
        async with _deadline("the backup to be restored and read", self._bulk_timeout_seconds):
            await self._verify_backup(backup)

        _log.info("comparing the members' directories, and checking the history")
        directories = {name: self._cluster.directory / name for name in self._cluster.members}
        self._report.checks = [
            compare_members(directories, index, [Bank]),
            *run_checkers(read(history), CHAOS_WORKLOADS),
        ]
        for check in self._report.checks:
            if not check.has_passed:
                self._report.failures.append(f"{check.name}: {'; '.join(check.breaches) or 'nothing was checked'}")

    @property
    def _bulk_timeout_seconds(self) -> float:
        """The time limit for writing or reading all data."""
        return STEP_TIMEOUT_SECONDS * (1 + 2 * self._plan.scale)

    # -- load --------------------------------------------------------------------------------------------------------

    async def _apply_load(self) -> None:
        plan = self._plan
        load = self._load
        steps: list[tuple[str, float, Callable[[], Awaitable[None]]]] = [
            ("a map write", 0.1, load.increment_map),
            ("a state machine write", 0.1, load.increment_bank),
            ("an etcd write", 0.25, load.increment_etcd),
            ("a large write", 0.25, load.grow_log),
            ("a write under a quota", 0.5, load.exceed_quota),
            ("a backup", plan.backup_interval, partial(load.back_up, self._directory / "periodic.backup")),
            ("a mass expiry of a map", plan.expiry_interval, load.expire_map),
            ("a mass expiry of a queue", plan.expiry_interval, self._expire_queue),
            ("a burst of calls", plan.burst_interval, self._burst),
            ("the recovery from a kill", plan.kill_interval, self._kill_next),
            ("the members' statuses", plan.check_interval / 3, self._read_statuses),
            *(
                (f"a probe of {name}", plan.probe_interval, partial(load.probe_access, name))
                for name in self._cluster.members
            ),
        ]
        async with asyncio.TaskGroup() as group:
            for what, interval, step in steps:
                group.create_task(self._repeat(what, interval, step))
            group.create_task(self._repeat("a progress line", PROGRESS_SECONDS, self._log_progress))
            group.create_task(self._traffic.run())
            group.create_task(self._replace_member())
            group.create_task(self._kill_children())
            await asyncio.sleep(plan.seconds)
            # On a busy host, a short run may need extra time for its required events. Any event that is still missing
            # afterwards fails the run.
            self._is_past_planned_duration = True
            with suppress(TimeoutError):
                async with asyncio.timeout(STEP_TIMEOUT_SECONDS):
                    while missing_events(plan, self._counts):
                        await asyncio.sleep(POLL_SECONDS)
            self._stopping.set()
            async with self._fault_lock:
                await self._traffic.wait_until_drained()
            self._traffic.stop()

    async def _repeat(self, what: str, interval: float, step: Callable[[], Awaitable[None]]) -> None:
        """Run `step` about once per `interval` until the load stops. Runs of the same step never overlap."""
        pause = self._random.uniform(0, interval)
        while not await self._stops_within(pause):
            began = self._clock.monotonic()
            async with _deadline(what, 2 * STEP_TIMEOUT_SECONDS):  # a step may first wait for a fault to end
                with self._load.suppress_transient_errors():
                    await step()
            pause = max(interval / 4, began + interval - self._clock.monotonic())

    async def _stops_within(self, seconds: float) -> bool:
        with suppress(TimeoutError):
            await asyncio.wait_for(self._stopping.wait(), seconds)
        return self._stopping.is_set()

    async def _expire_queue(self) -> None:
        """Run a mass expiry of the queue, and then restart the leader from the snapshot that it took meanwhile.

        The next state check compares the restored state with the other members' states.
        """
        async with self._fault_lock:
            if self._should_inject(RequiredEvent.QUEUE_EXPIRIES):
                await self._load.expire_queue(self._directory / "expiry.backup")
                await self._kill(RequiredEvent.LEADER_KILLS)

    async def _burst(self) -> None:
        """Run a burst of open-loop calls between two faults, so that only the burst can cost the lock."""
        async with self._fault_lock:
            if self._should_inject(RequiredEvent.BURSTS):
                await self._traffic.burst()
                self._counts[RequiredEvent.BURSTS] += 1

    async def _log_progress(self) -> None:
        writes = (RequiredEvent.MAP_WRITES, RequiredEvent.BANK_WRITES, RequiredEvent.ETCD_WRITES)
        _log.info(
            "%d writes, %d backups, %d state checks, %d kills; peak memory %d MiB",
            sum(self._counts[each] for each in writes),
            self._counts[RequiredEvent.BACKUPS],
            self._counts[RequiredEvent.STATE_CHECKS],
            sum(self._counts[each] for each in KILLS),
            max(self._cluster.peak_mib.values(), default=0),
        )

    async def _start_workload(self, clients: AsyncExitStack, history: Path) -> WorkloadRunner:
        options = self._cluster.client_options(APP_USER)
        job = ChaosClientJob(
            members=options["members"],
            slot=0,
            start_number=0,
            seed=self._plan.seed,
            file=str(history),
            run_started_at=self._clock.monotonic(),
            era=60.0,
            pace=self._plan.workload_pace,
            session=options["session_timeout"],
        )
        recorder = clients.enter_context(Recorder(history, seed=job.seed))
        ground = ProcessEnvironment(job)
        clients.push_async_callback(ground.close)
        workload = WorkloadRunner(create_workload_context(job, ground, recorder), CHAOS_WORKLOADS)
        for name in ("first", "second"):
            await self._load.retry(partial(workload.start_client, name, **options))
        return workload

    async def _end_workload(self, workload: WorkloadRunner) -> None:
        workload.stop()
        while workload.active_clients:
            await asyncio.sleep(POLL_SECONDS)
        if workload.environment.problems:
            raise SoakError("; ".join(workload.environment.problems))
        # The last entry must be written exactly once, so this client waits for results without a timeout, instead of
        # retrying.
        async with self._cluster.client(APP_USER, timeout=None) as client:
            await workload.send_final_messages(client)
            while not workload.have_all_events_arrived():
                await asyncio.sleep(POLL_SECONDS)
            await self._load.retry(partial(workload.read_final_state, client))

    # -- faults ------------------------------------------------------------------------------------------------------

    async def _kill_next(self) -> None:
        async with self._fault_lock:
            kind = next(self._kill_types)
            if self._should_inject(kind):
                await self._kill(kind)

    def _should_inject(self, fault: RequiredEvent) -> bool:
        """Return whether to inject a fault now. After the planned duration, only faults that are still required are."""
        if self._stopping.is_set():
            return False
        return not self._is_past_planned_duration or fault in missing_events(self._plan, self._counts)

    async def _kill(self, kind: RequiredEvent) -> None:
        """Kill members, start them again, and wait until the cluster has recovered."""
        cluster = self._cluster
        leader = await cluster.wait_until_ready()
        if kind is RequiredEvent.LEADER_KILLS:
            victims = [leader]
        elif kind is RequiredEvent.FOLLOWER_KILLS:
            victims = [self._random.choice([name for name in cluster.members if name != leader])]
        else:
            victims = list(cluster.members)
        _log.debug("killing %s", ", ".join(victims))
        cluster.crash(victims)
        await asyncio.sleep(self._random.uniform(0, self._plan.kill_interval / 10))
        await cluster.bring_up(victims)
        await cluster.wait_until_ready()
        self._counts[kind] += 1

    async def _kill_children(self) -> None:
        """Kill some of the processes in which the members encode their state, and check that no others fail."""
        cluster = self._cluster
        seen = set[int]()
        killed = set[int]()
        next_kill = 0.0
        while not await self._stops_within(CHILD_POLL_SECONDS):
            running = cluster.children() - killed
            self._counts[RequiredEvent.CHILDREN] += len(seen - running - killed)
            seen = running
            # A signal counts only once the member has noticed it, because the child may already have sent everything.
            self._counts[RequiredEvent.CHILD_KILLS] = cluster.failed_children
            if cluster.failed_children > len(killed):
                raise SoakError("a child process has failed although it was not killed")
            is_due = self._clock.monotonic() >= next_kill and self._should_inject(RequiredEvent.CHILD_KILLS)
            if running and is_due and self._random.random() < 0.5:  # so that the age of the victim varies
                killed.add(victim := min(running))
                with suppress(ProcessLookupError):
                    os.kill(victim, signal.SIGKILL)
                next_kill = self._clock.monotonic() + self._plan.kill_interval

    async def _replace_member(self) -> None:
        """Add a member after a third of the run, wait until it votes, and then kill and remove the leader."""
        cluster = self._cluster
        await asyncio.sleep(self._plan.seconds / 3)
        async with self._fault_lock, _deadline("a member to be replaced"):
            await cluster.add_spare()
            async with asyncio.TaskGroup() as group:
                joined = group.create_task(cluster.wait_until_ready())
                while not joined.done():  # a member that catches up does not know the permissions yet
                    await self._load.probe_access(SPARE_MEMBER)
                    await asyncio.sleep(POLL_SECONDS)
            old = joined.result() if joined.result() != SPARE_MEMBER else cluster.started[0]
            cluster.crash([old])
            del cluster.members[old]
            addresses = [member.endpoint for member in cluster.members.values()]
            async with given_or_temporary_transport(None, self._certificates.pem_file("admin")) as transport:
                await change_members(transport, addresses, ChangeRequest(Change.REMOVE, old), None)
            await cluster.wait_until_ready()
        _log.info("replaced member %s with %s", old, SPARE_MEMBER)
        self._counts[RequiredEvent.REPLACEMENTS] += 1
        await self._repeat(
            f"a probe of {SPARE_MEMBER}", self._plan.probe_interval, partial(self._load.probe_access, SPARE_MEMBER)
        )

    # -- observation -------------------------------------------------------------------------------------------------

    async def _inspect_members(self) -> None:
        while True:
            self._cluster.check_members()
            self._restored_cluster.check_members()
            self._counts[RequiredEvent.SNAPSHOTS] = self._cluster.snapshots.total()
            await asyncio.sleep(POLL_SECONDS)

    async def _read_statuses(self) -> None:
        """Count completed state checks and followers' snapshots."""
        statuses = await self._cluster.statuses()
        checked_index = max((status["checked_index"] for status in statuses.values()), default=0)
        if checked_index > self._checked_index:
            self._checked_index = checked_index
            self._counts[RequiredEvent.STATE_CHECKS] += 1
        for name, status in statuses.items():
            before = self._follower_snapshots.pop(name, None)
            if status["role"] == "follower":
                self._follower_snapshots[name] = status["snapshot_index"]
                if before is not None and status["snapshot_index"] > before:
                    self._counts[RequiredEvent.FOLLOWER_SNAPSHOTS] += 1

    async def _wait_for_last_check(self) -> None:
        """Wait until state checks have covered the writes of the load on every member."""
        written = await self._wait_for_same_index()
        while True:
            statuses = (await self._cluster.statuses()).values()
            if sum(status["checked_index"] >= written for status in statuses) == len(self._cluster.members):
                return
            # A busy member may skip a check, and the leader starts another only after a write.
            await self._load.retry(self._load.grow_log)
            await asyncio.sleep(POLL_SECONDS)

    async def _wait_for_same_index(self) -> int:
        """Wait until all members have applied the same index, and return it."""
        while True:
            statuses = (await self._cluster.statuses()).values()
            applied = {status["applied_index"] for status in statuses}
            if len(statuses) == len(self._cluster.members) and len(applied) == 1:
                return int(applied.pop())
            await asyncio.sleep(POLL_SECONDS)

    async def _verify_backup(self, backup: Path) -> None:
        """Restore a backup as an operator would, and verify the new cluster."""
        restored = self._restored_cluster
        (name,) = restored.members
        process = await asyncio.create_subprocess_exec(
            *(
                sys.executable,
                "-m",
                "copycat",
                "restore",
                backup,
                "--resources",
                LEDGER_MACHINE_IMPORT_PATH,
                "--resources",
                BANK_IMPORT_PATH,
            ),
            *("--id", name, "--members", restored.addresses, "--data", restored.directory / name),
            env=restored.environment(name),
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        try:
            output, _ = await process.communicate()
        finally:
            if process.returncode is None:
                process.kill()
                await process.wait()
        if process.returncode:
            raise SoakError(f"the last backup cannot be restored: {output.decode(errors='replace').strip()}")
        await restored.open()
        await restored.wait_until_ready()
        try:
            await self._load.verify(restored)
        except SoakError as error:
            raise SoakError(f"in the restored backup: {error}") from error
        restored.crash([name])


@asynccontextmanager
async def _deadline(what: str, seconds: float = STEP_TIMEOUT_SECONDS) -> AsyncIterator[None]:
    """Raise SoakError if the body takes longer than `seconds`."""
    timeout = asyncio.timeout(seconds)
    try:
        async with timeout:
            yield
    except TimeoutError:
        if not timeout.expired():
            raise
        raise SoakError(f"timed out after {seconds:g} s of waiting for {what}") from None


def _describe_errors(error: BaseException) -> Iterator[str]:
    """Yield a line for each error in an exception group, and log the tracebacks of unexpected errors."""
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _describe_errors(each)
    elif isinstance(error, SoakError):
        yield str(error)
    else:
        _log.error("unexpected error", exc_info=error)
        yield f"unexpected {type(error).__name__}: {error}"


def _cpu_seconds() -> float:
    """Return the CPU time of this process and of its child processes that have exited."""
    return sum(os.times()[:4])

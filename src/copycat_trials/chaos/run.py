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
from typing import Any

from copycat.errors import CopycatError
from copycat.raft.inquiry import summary
from copycat.testing.history import History, join, read
from copycat.testing.recorder import Recorder
from copycat.util.clock import SystemClock
from copycat.util.tasks import TaskOwner
from copycat_trials.chaos.clients import NUMBERS_STEP, WORKS, Job, ProcessGround, client_of, site_of
from copycat_trials.chaos.faults import Processes, impossible
from copycat_trials.chaos.judge import compare_members, judge, longest_stop, oldest_answer
from copycat_trials.chaos.processes import ClientProcesses
from copycat_trials.chaos.servers import ChaosServers, ClockError, build_library
from copycat_trials.chaos.timeline import render
from copycat_trials.workload.work import Check
from copycat_trials.workload.workload import Workload

RECOVERY_SECONDS = 60.0  # the time limit for each step of the recovery
ENOUGH = 20  # operations that each client must complete after the faults
LOOK_SECONDS = 0.25
ENOUGH_OK = 0.5  # a run with fewer acknowledged operations proves little
JUDGE = NUMBERS_STEP - 1  # the first history process number of the client that reads the final state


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
    checks: list[Check] = field(default_factory=list)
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
        return not self.problems and all(check.is_kept for check in self.checks)

    def as_dict(self) -> dict[str, Any]:
        """Return the verdict as JSON-compatible values."""
        facts = {name: getattr(self, name) for name in self.__dataclass_fields__}
        return {"ok": self.is_good, **facts, "checks": [check.as_dict() for check in self.checks]}


async def run(directory: Path, settings: Settings) -> Verdict:
    """Run a chaos test. No child process is left running when this returns or raises.

    Args:
        directory: An existing, empty directory. It receives `history.jsonl`, `verdict.json`, `timeline.html`, and the
            files of the servers and clients.
    """
    chaos = _Run(directory, settings)
    try:
        await chaos.play()
    finally:
        await chaos.close()
    return chaos.conclude()


class _Run:
    def __init__(self, directory: Path, settings: Settings) -> None:
        self._directory = directory
        self._settings = settings
        for name in ("servers", "clients"):
            (directory / name).mkdir()
        library, self._why_no_clock = _clock_library(directory, settings)
        self._clock = SystemClock()
        self._tasks = TaskOwner("chaos")
        self._recorder = Recorder(
            directory / "clients" / "nemesis.jsonl",
            first=JUDGE,
            step=NUMBERS_STEP,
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
        self._job = Job(
            members="",
            slot=0,
            life=0,
            seed=settings.seed,
            file="",
            began=self._clock.monotonic(),
            era=settings.era,
            pace=settings.pace,
            session=settings.session,
        )
        self._clients = ClientProcesses(directory / "clients", self._servers, settings.clients, self._job, self._now)
        self._leader: str | None = None
        self._terms: list[tuple[int, str]] = []
        self._healed_at = 0
        self._level_at = 0
        self.verdict = Verdict(settings=asdict(settings))
        self._processes = Processes(self._servers, self._clients, self._recorder, lambda: self._leader)

    def _now(self) -> int:
        return round(self._clock.monotonic() * 1e9)

    # -- the run -----------------------------------------------------------------------------------------------------

    async def play(self) -> None:
        """Run the test until the members are ready to be compared. Record any failure in `verdict.problems`."""
        settings = self._settings
        self.verdict.impossible = impossible(settings.kinds, self._why_no_clock)
        try:
            await self._servers.open()
            await self._servers.wait_for_leader()
            self._tasks.start(self._watch(), name="watch")
            for slot in range(settings.clients):
                await self._clients.start(slot)
            await self._within("the clients to begin", self._served([0] * settings.clients))
            await self._processes.suffer(settings.seed, settings.seconds, settings.kinds, self.verdict.impossible)
            await self._recover()
            await self._settle()
        except (CopycatError, OSError) as error:
            self.verdict.problems.append(str(error))
        finally:
            self._healed_at = self._healed_at or self._now()
            await self._tasks.close()
            self.verdict.problems += [*self._servers.ended, *self._clients.failures()]

    async def _recover(self) -> None:
        """Heal all faults, and check that the cluster makes progress again (invariant 34)."""
        await self._processes.heal()
        await self._clients.heal()
        self._healed_at = self._now()
        await self._servers.wait_for_leader()
        before = self._clients.acknowledged()
        await self._within("every client to be served again", self._served(before))

    async def _settle(self) -> None:
        """Wait for pending calls and events, then kill and restart all servers, and read the final state."""
        await self._within("the pending calls to complete", self._clients.rest())
        workload = Workload(site_of(self._job, ProcessGround(self._job), self._recorder), WORKS)
        async with client_of(self._servers.addresses, session_timeout=30.0) as client:
            await workload.say_last(client)
            await self._within("all events to be received", self._clients.wait())
            self._servers.take_down(self._servers.members)
            self._recorder.fault("kill all, once more")
            await self._servers.bring_up(self._servers.members)
            await self._servers.wait_for_leader()
            # Invariants 25 and 26: the final reads are recorded in the history, and checked with the other operations.
            await workload.conclude(client)
        await self._within("all members to apply the same index", self._level())

    async def _within(self, what: str, work: Awaitable[Any]) -> None:
        try:
            async with asyncio.timeout(RECOVERY_SECONDS):
                await work
        except TimeoutError:
            raise CopycatError(f"timed out after {RECOVERY_SECONDS:g} s of waiting for {what}") from None

    async def _served(self, before: Sequence[int]) -> None:
        while any(now < then + ENOUGH for now, then in zip(self._clients.acknowledged(), before, strict=True)):
            failures = self._clients.failures()
            if failures:
                raise CopycatError("; ".join(failures))
            await asyncio.sleep(LOOK_SECONDS)

    async def _watch(self) -> None:
        """Poll the servers forever, and record each change of leader."""
        while True:
            cluster = summary(await self._servers.answers())
            if cluster["leader"] != self._leader:
                self._leader = cluster["leader"]
                self._recorder.fault("leader", {"leader": self._leader, "term": cluster["term"]})
                if self._leader is not None and self._terms[-1:] != [(cluster["term"], self._leader)]:
                    self._terms.append((cluster["term"], self._leader))
            await asyncio.sleep(LOOK_SECONDS)

    async def _level(self) -> None:
        """Wait until all members have the same last index, and have applied their whole log."""
        names = list(self._servers.members)
        while True:
            statuses = await self._servers.statuses()
            facts = {(each["applied_index"], each["last_index"]) for each in statuses.values()}
            if len(statuses) == len(names) and len(facts) == 1 and len(set(*facts)) == 1:
                self._level_at = facts.pop()[0]
                return
            await asyncio.sleep(LOOK_SECONDS)

    async def close(self) -> None:
        """Kill all server and client processes."""
        await self._clients.close()
        await self._servers.close()
        self._recorder.close()

    # -- the verdict -------------------------------------------------------------------------------------------------

    def conclude(self) -> Verdict:
        """Run the checks, write the history, verdict and timeline files, and return the verdict."""
        verdict = self.verdict
        settings = self._settings
        history = join(*self._clients.histories(), read(self._directory / "clients" / "nemesis.jsonl"))
        history = History(history.events, {name: fact for name, fact in history.facts.items() if name != "slot"})
        history.write(self._directory / "history.jsonl")
        verdict.checks = judge(history)
        if self._level_at:
            places = {name: self._directory / "servers" / name for name in self._servers.members}
            verdict.checks.append(compare_members(places, self._level_at))
        verdict.impossible |= self._processes.undone
        verdict.faults = dict(sorted(self._processes.done.items()))
        verdict.operations = history.counts()
        verdict.leader_changes = max(0, len(self._terms) - 1)
        verdict.longest_stop_seconds = round(longest_stop(history, self._healed_at), 3)
        verdict.oldest_answer_seconds = round(oldest_answer(history), 3)
        verdict.ended_by_their_disk = self._servers.stopped_by_disk
        verdict.clients_started = len(self._clients.lives)
        verdict.problems += too_little(verdict, settings)
        text = json.dumps(verdict.as_dict(), indent=2)
        (self._directory / "verdict.json").write_text(text + "\n", encoding="utf-8")
        slots = {life.job.life: life.job.slot for life in self._clients.lives}
        page = render(history, slots=slots, members=list(self._servers.members), verdict=verdict.as_dict())
        (self._directory / "timeline.html").write_text(page, encoding="utf-8")
        return verdict


def too_little(verdict: Verdict, settings: Settings) -> list[str]:
    """Return the reasons why a run proves little: too few acknowledged operations, or a fault category never ran."""
    counts = verdict.operations
    every = sum(counts.values())
    ok = counts.get("ok", 0)
    found = []
    if ok < ENOUGH_OK * every:
        found.append(f"only {ok} of {every} operations were acknowledged, which says little")
    came = {name.partition(":")[0] for name in verdict.faults}
    room = settings.seconds >= 5.0 * len(settings.kinds)
    missing = [kind for kind in settings.kinds if kind not in came and kind not in verdict.impossible]
    if room and missing:
        found.append(f"no fault of the kind {', '.join(missing)} came, though there was time")
    return found


def _clock_library(directory: Path, settings: Settings) -> tuple[Path | None, str | None]:
    """Build the clock-shifting library if it is needed, and return (path, None), or else (None, reason)."""
    if "clock" not in settings.kinds:
        return None, "it was not asked for"
    try:
        return build_library(directory / "servers"), None
    except ClockError as error:
        return None, str(error)

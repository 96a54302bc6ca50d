"""Simulates seeds: each draws a cluster, a workload and a mix of faults, and is judged in the end.

First come the faults. Meanwhile nothing acknowledged may be lost, nothing may happen twice, and no invariant may break.
Then everything is repaired, and within a time limit the cluster must work fully: it has a leader, every pending call
has ended, and all members have one state.

    report = run_seed(7)
    assert not report.problems, report

Source: reliability §3.
"""

import asyncio
import gc
import time
from collections import Counter
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import repeat
from typing import Any

from copycat.collections import DistributedMap
from copycat.errors import CopycatError
from copycat.raft.core.leader import Leader
from copycat.raft.protocol.levels import Level
from copycat.testing.recorder import Recorder
from copycat.testing.simulator.cluster import NAMES, SimulatedCluster, SimulationError, judge_ends_of_sessions, simulate
from copycat.testing.simulator.hindrance import Hindrance
from copycat.testing.simulator.loop import SimulatedClock
from copycat.testing.simulator.network import LinkRule
from copycat.testing.simulator.releases import Release
from copycat.util.lazy_import import paused_collector
from copycat_trials.faults import DRIFT_MAX, FAULTS
from copycat_trials.nemesis import Action, Nemesis, at_random
from copycat_trials.seeds.backups import start_backups
from copycat_trials.seeds.knobs import knobs_set
from copycat_trials.seeds.settings import Settings
from copycat_trials.workload.reads import STALENESS, staleness_seconds
from copycat_trials.workload.work import JUDGE, Site
from copycat_trials.workload.workload import MACHINES, NEXT_MACHINES, RUSH, Workload

__all__ = ["Report", "Settings", "run_seed"]

SECONDS = 60.0
"""How long faults go on."""

LIVENESS_SECONDS = 60.0
"""Within this, once nothing hinders it, the cluster must be as good as new."""

FORMING = ("kill", "stop", "renew")
"""What happens before the last member has come for the first time, so that there can be no cluster."""

LAST_SECONDS = 8.0  # before the end of the faults: what lasts until the verdict
UPGRADE_PAUSES = 8  # between two upgrades, while there are faults

CHECK_SECONDS = 0.25
"""How often it is looked, while there are faults, whether something has gone wrong by now."""

EARLIER = Release.of(*MACHINES, level=Level.FIRST)

COUNTERS = ("checked", "marks", "messages", "faults")
"""What a report counts by name."""


@dataclass(slots=True, kw_only=True)
class Report:
    """The report of a seed. `problems` are what must not be; empty: all is well.

    Attributes:
        seconds: simulated.
        events: deliveries, jobs of disks and faults, of which `trace` is the hash.
        elections: terms that had a leader.
        checked: what the judges looked at.
        marks: which of MARKS were reached, how often.
        messages: that members received of one another.
        faults: by kind, what was done and what came of it.
        actions: the faults that were begun, within `fault_seconds`.
        outages: of a schedule in which leaders are lost, for how long there was no leader each time.
    """

    seed: int
    settings: Settings
    fault_seconds: float = SECONDS
    actions: list[Action] = field(default_factory=list, repr=False)
    problems: list[str] = field(default_factory=list)
    seconds: float = 0.0
    events: int = 0
    steps: int = 0
    elections: int = 0
    invoked: int = 0
    ok: int = 0
    fail: int = 0
    unknown: int = 0
    states_compared: int = 0
    snapshots_compared: int = 0
    cpu_seconds: float = 0.0
    outages: list[float] = field(default_factory=list)
    marks: Counter[str] = field(default_factory=Counter)
    messages: Counter[str] = field(default_factory=Counter)
    checked: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    trace: str = ""

    def as_dict(self) -> dict[str, Any]:
        """The same as plain values, but for the actions."""
        counters = {name: dict(sorted(getattr(self, name).items())) for name in COUNTERS}
        known = {**asdict(self), **counters}
        del known["actions"]
        return known


def run_seed(
    seed: int,
    *,
    seconds: float = SECONDS,
    settings: Settings | None = None,
    actions: Sequence[Action] | None = None,
    options: Mapping[str, Any] | None = None,
) -> Report:
    """Simulate the cluster, work and faults of a seed. Always returns: what went wrong is in the report.

    settings and actions are given instead of drawn, for example from a `script`.

    Args:
        options: more of each RaftServer.
    """
    report = Report(seed=seed, settings=settings or Settings.of_seed(seed), fault_seconds=seconds)

    async def play(cluster: SimulatedCluster, workload: Workload) -> None:
        nemesis = Nemesis(cluster, FAULTS)
        report.actions = nemesis.actions
        await _run(cluster, workload, nemesis, report, actions)

    return simulated(report, play, options)


async def _run(
    cluster: SimulatedCluster,
    workload: Workload,
    nemesis: Nemesis,
    report: Report,
    actions: Sequence[Action] | None,
) -> None:
    settings = report.settings
    seconds = report.fault_seconds
    if settings.forming:
        await _form(cluster, nemesis, settings, actions)
    if settings.former:
        await cluster.membership.outlive(settings.former)
    for number in range(1, settings.clients + 1):
        beside = f"client-{number - 2}" if number > 2 else None  # they share their connections
        await workload.begin(f"client-{number}", beside=beside, session_timeout=settings.session_timeout)
        judge_ends_of_sessions(cluster, f"client-{number}")
    end = cluster.loop.now + seconds
    if actions is None:
        chooser = cluster.streams["faults"]
        length = settings.fault_length
        last = max(end - LAST_SECONDS, cluster.loop.now + seconds / 2) if settings.last else end
        nemesis.draw(
            chooser, at_random(chooser, settings.faults), pause=settings.fault_pause, length=length, before=last
        )
        nemesis.draw_in_order(chooser, settings.last, at=last, length=length)
        if settings.upgrade:
            _draw_upgrades(cluster, nemesis, settings, seconds)
    else:
        nemesis.follow([action for action in actions if action.at >= settings.forming])
    backups = start_backups(cluster, settings.backup_interval) if settings.backup_interval else None
    try:
        await cluster.until(lambda: cluster.loop.now >= end, 2 * seconds, "the end of the faults", every=CHECK_SECONDS)
    finally:
        nemesis.stop()
        if backups is not None:
            backups.cancel()
    if cluster.hindrances.members:
        await mend(cluster)
        await endure(cluster)
        cluster.hindrances.end()
    report.problems += await conclude(cluster, workload, settings)


async def _form(
    cluster: SimulatedCluster, nemesis: Nemesis, settings: Settings, actions: Sequence[Action] | None
) -> None:
    """Members come, go and lose what they have not begun with, until the last one comes; then there is a cluster."""
    if actions is None:
        chooser = cluster.streams["forming"]
        length = settings.forming / 2
        # What happens in the last second might be on its way still when the last one comes.
        nemesis.draw(
            chooser, at_random(chooser, FORMING), pause=settings.forming / 5, length=length, before=settings.forming - 1
        )
    else:
        nemesis.follow([action for action in actions if action.at < settings.forming])
    await cluster.until(lambda: cluster.loop.now >= settings.forming, 2 * settings.forming, "the last member to come")
    cluster.start(*settings.latecomers)
    await cluster.until(lambda: all(node.is_up for node in cluster.nodes.values()), LIVENESS_SECONDS, "all members")
    await cluster.elected(LIVENESS_SECONDS)


def _draw_upgrades(cluster: SimulatedCluster, nemesis: Nemesis, settings: Settings, seconds: float) -> None:
    """A member loses its vote, and one after another is upgraded: all but one, or all, or who has held levels back once
    more."""
    chooser = cluster.streams["upgrade"]
    length = settings.fault_length
    times = chooser.randint(settings.members - 1, settings.members + 1)
    if settings.members > 1:
        nemesis.draw(chooser, repeat("change-vote"), pause=seconds / UPGRADE_PAUSES, length=length, times=1)
    nemesis.draw(chooser, repeat("upgrade"), pause=seconds / UPGRADE_PAUSES, length=length, times=times)


# -- in a cluster -----------------------------------------------------------------------------------------------------

Play = Callable[[SimulatedCluster, Workload], Coroutine[Any, Any, None]]


def simulated(report: Report, play: Play, options: Mapping[str, Any] | None = None) -> Report:
    """Let `play` happen in a cluster with the report's settings, and return the report, with all that came of it and
    all that went wrong.

    Args:
        options: more of each RaftServer.
    """
    settings = report.settings
    began = time.process_time()  # for the report; nothing depends on it

    async def scenario(cluster: SimulatedCluster) -> None:
        cluster.invariants.replays_snapshots = bool(settings.knobs)
        staleness = staleness_seconds(cluster.config) / (1 - DRIFT_MAX)
        clock = SimulatedClock(lambda: cluster.now)
        facts: dict[str, Any] = {"seed": report.seed, STALENESS: staleness}
        recorder = Recorder(clock=clock, **facts)
        workload = Workload(Site(cluster, recorder, pace=settings.pace), (*settings.work, RUSH))
        try:
            await play(cluster, workload)
        except SimulationError as error:
            report.problems.append(str(error))
        finally:
            _gather(cluster, workload, report)

    upgraded = {
        "releases": dict.fromkeys(NAMES[: settings.members], EARLIER),
        "quiet_ms": round(1000 * settings.upgrade),
    }
    try:
        # The collector would cost a sixth of the time, and a seed needs a few dozen megabytes.
        with paused_collector(), knobs_set(settings.knobs):
            simulate(
                scenario,
                settings.members,
                seed=report.seed,
                resources=NEXT_MACHINES if settings.upgrade else MACHINES,
                **(upgraded if settings.upgrade else {}),
                config=settings.config(),
                configs=settings.configs(),
                rule=LinkRule(latency=settings.latency, bytes_per_second=settings.bandwidth or None),
                late=settings.latecomers,
                storage={
                    "snapshot_log_size": settings.snapshot_log_size,
                    "snapshot_interval": settings.snapshot_interval,
                },
                options={"check_interval": settings.check_interval, **(options or {})},
                step_seconds=settings.step_seconds,
            )
    except Exception as error:
        if not report.problems:
            report.problems.append(f"{type(error).__name__}: {error}")
    if gc.isenabled():
        gc.collect(0)  # all that has been made meanwhile is of the youngest generation
    report.cpu_seconds = time.process_time() - began
    return report


def _gather(cluster: SimulatedCluster, workload: Workload, report: Report) -> None:
    known = "; ".join(report.problems)
    report.problems += [problem for problem in cluster.problems if problem not in known]
    report.seconds = cluster.loop.now
    report.events = cluster.trace.events
    report.trace = cluster.trace.digest
    report.steps = cluster.invariants.steps
    report.elections = len(cluster.invariants.leaders)
    report.states_compared = cluster.invariants.states_compared
    report.snapshots_compared = cluster.invariants.snapshots_compared
    report.faults = Counter(cluster.faults)
    report.marks = cluster.invariants.marks.reached
    report.messages = cluster.invariants.marks.messages
    counts = workload.counts
    report.invoked = counts.invoked
    report.ok = counts.ok
    report.fail = counts.fail
    report.unknown = counts.unknown
    report.checked = workload.figures


# -- what a cluster must do in the end (reliability §1, 34) ------------------------------------------------------------


async def mend(cluster: SimulatedCluster) -> None:
    """Mend all but what lasts, start all members that are of use, and wait until leader and members are certain."""
    cluster.heal()
    for name, node in cluster.nodes.items():
        if node.may_start:
            cluster.start(name)
    if removed := [name for name, node in cluster.nodes.items() if node.is_up and cluster.membership.has_left(name)]:
        await asyncio.sleep(PAUSE_SECONDS)  # until they have read whom they know
    # With an empty directory one does not know that it was let in before, and keeps asking.
    for name in (*cluster.forsaken(), *(name for name in removed if cluster.nodes[name].is_lost)):
        cluster.crash(name)
        cluster.nodes[name].has_left = True
    await cluster.elected(LIVENESS_SECONDS)
    await cluster.until(lambda: not cluster.membership.is_changing, LIVENESS_SECONDS, "members that are certain")


async def recover(cluster: SimulatedCluster, workload: Workload, settings: Settings) -> None:
    """34: nothing hinders it any more, so the cluster makes progress, and its leader stays."""
    await mend(cluster)
    for name in cluster.stranded():
        cluster.crash(name)
    if len(workload.living) < min(2, settings.clients):  # one that is left of several makes too few calls to judge
        await workload.begin("client-anew", session_timeout=settings.session_timeout)
    if settings.upgrade:
        await _finish_upgrade(cluster, settings)
    hosts = [node.host for node in cluster.nodes.values() if node.host is not None]
    await cluster.until(lambda: all(each.is_running or each.is_dead for each in hosts), LIVENESS_SECONDS, "all to wake")
    await asyncio.sleep(settings.election_timeout_ms / 500)
    await cluster.elected(LIVENESS_SECONDS)  # who led when all was mended may have given up at that moment
    term = max(map(cluster.term, cluster.nodes))
    calm = cluster.loop.now + settings.calm_seconds
    before, calls = workload.counts.ok, 5 * len(settings.work)
    await cluster.until(lambda: workload.counts.ok > before + calls, LIVENESS_SECONDS, "calls to be answered")
    await answer_all(cluster, LIVENESS_SECONDS)
    await cluster.until(lambda: cluster.loop.now >= calm, LIVENESS_SECONDS, "some calm")
    if elections := max(map(cluster.term, cluster.nodes)) - term:
        raise SimulationError(f"34: nothing hindered anybody, and there were {elections} elections")


async def _finish_upgrade(cluster: SimulatedCluster, settings: Settings) -> None:
    """No level rises before its time, however quiet it is. 34: once all members run one release and none holds them
    back, levels do, if no member is missing."""
    if cluster.releases.behind:
        await asyncio.sleep(2 * settings.upgrade + 1)
    for name in cluster.releases.behind:
        cluster.releases.upgrade(name)
        # Its leader is to notice before the next one goes, as a person waits who upgrades a cluster.
        await asyncio.sleep(settings.election_timeout_ms / 500)
        await cluster.elected(LIVENESS_SECONDS)
    if all(cluster.nodes[member.id].may_start for member in cluster.membership.members):
        await cluster.until(cluster.releases.are_level, LIVENESS_SECONDS, "levels to rise")


async def conclude(cluster: SimulatedCluster, workload: Workload, settings: Settings) -> list[str]:
    """Mend all, let the cluster recover and the workload end. Returns every breach of what clients rely on; raises
    SimulationError when some of that does not come to pass."""
    await recover(cluster, workload, settings)
    workload.stop()
    await cluster.until(lambda: not workload.living, LIVENESS_SECONDS, "pending calls to end")
    await _look(cluster, workload)
    await cluster.until(workload.is_settled, LIVENESS_SECONDS, "all events to be heard")
    await cluster.level()
    return workload.verdicts()


async def _look(cluster: SimulatedCluster, workload: Workload) -> None:
    """A client that knows nothing looks at what there is."""
    client = await cluster.client(JUDGE)
    try:
        await cluster.run_on(JUDGE, workload.say_last(client))
        await cluster.run_on(JUDGE, workload.conclude(client))
    except CopycatError as error:
        raise SimulationError(f"what there is cannot be read in the end: {error}") from error


WRITER = "writer"  # the client that measures
WRITES = 20
WRITES_MORE = 30  # while a member's disk is full: then it shows whether anything grows
WRITE_BYTES = 8000
PAUSE_SECONDS = 0.2
ANSWER_SECONDS = 12.0
"""For a write: several elections, or a few megabytes on a slow link, and far less than the rest of a client's life."""

KEPT_TIMES = 3
KEPT_BYTES = 64 << 10
"""A leader may keep so many times as much of the log as a member that is well, and this: for who is catching up."""


async def endure(cluster: SimulatedCluster) -> None:
    """34: a minority that is hindered for good costs the others nothing but its help. Raises SimulationError.

    They have a leader, and answer each write within a bound. And no member keeps more and more for those who do not
    come: neither entries of the log nor bytes on the way.
    """
    client = await cluster.client(WRITER, session_timeout=ANSWER_SECONDS)
    hindered = cluster.hindrances.members
    why = ", ".join(f"{name} is {hindrance} for good" for name, hindrance in hindered.items())
    writes = WRITES + (WRITES_MORE if Hindrance.FULL in hindered.values() else 0)

    async def write() -> None:
        values = await client.create(WRITER, DistributedMap[int, str])
        for number in range(writes):
            await values.put(number % 2, f"{number} ".ljust(WRITE_BYTES, "."), timeout=ANSWER_SECONDS)
            await asyncio.sleep(PAUSE_SECONDS)

    try:
        await cluster.run_on(WRITER, write())
    except CopycatError as error:
        raise SimulationError(f"34: {why}, and the others did not answer a write: {error}") from error
    # Who is slow takes what it is sent, in the end: until then it is kept.
    is_awaited = Hindrance.SLOW in hindered.values()
    for growth in () if is_awaited else growths(cluster):
        raise SimulationError(f"34: {why}, and {growth}")
    cluster.invariants.marks.reach("the others got along without a minority")


async def answer_all(cluster: SimulatedCluster, seconds: float) -> None:
    """34: every living client is answered. Raises SimulationError."""

    async def call(name: str) -> None:
        while True:
            try:
                values = await cluster.clients[name].create("answered", DistributedMap[str, float])
                await values.put(name, cluster.loop.now, timeout=ANSWER_SECONDS)
                return
            except CopycatError:
                await asyncio.sleep(PAUSE_SECONDS)  # it may have to begin another session

    calls = {name: cluster.run_on(name, call(name)) for name in cluster.clients if not cluster.hosts[name].is_dead}
    await asyncio.wait(calls.values(), timeout=seconds)
    if waiting := [name for name, task in calls.items() if not task.done()]:
        raise SimulationError(f"34: nothing hinders anybody, and {', '.join(waiting)} got no answer in {seconds:g} s")


def growths(cluster: SimulatedCluster) -> Iterator[str]:
    """Yield what the leader keeps for members that do not take it."""
    name = cluster.leader()
    rafts = {
        name: node.server.driver.raft
        for name, node in cluster.nodes.items()
        if node.server is not None and node.server.driver is not None and name not in cluster.hindrances.members
    }
    role = rafts[name].role if name in rafts else None
    if not isinstance(role, Leader):
        return
    kept = {name: raft.log.size_after(raft.log.base_index) for name, raft in rafts.items()}
    well = [size for other, size in kept.items() if other != name]
    if well and kept[name] > KEPT_TIMES * max(well) + KEPT_BYTES:
        yield f"{name}, which leads, keeps {kept[name]} bytes of its log, the others {max(well)} at most"
    config = rafts[name].config
    for member, progress in role.members.items():
        if progress.inflight_bytes > config.inflight_bytes_max + max(config.append_bytes_max, KEPT_BYTES):
            yield f"{progress.inflight_bytes} bytes are on the way to {member}"

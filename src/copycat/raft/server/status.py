"""The status of a server, for people and programs, and those parts of it that only a server can work out.

They are the list of problems, how much was written in the last hour, and whether the host's clock is right.
"""

import logging
from collections import deque
from collections.abc import Container
from dataclasses import replace
from math import inf
from typing import Any, Final

from msgspec import Struct, field, to_builtins

from copycat.raft.core.member_lists import majority
from copycat.raft.protocol.health import Problem
from copycat.raft.protocol.levels import OWN, Level
from copycat.raft.protocol.rights import one_line
from copycat.raft.server.connections import Peers
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity
from copycat.raft.server.memory import MemoryWatch
from copycat.util.clock import Clock
from copycat.util.data_struct import DataStruct
from copycat.util.release import RELEASE
from copycat.util.statistics import Histogram, Latencies

OVER = "_over"
"""Added to the name of a problem: its end."""

OTHERS = ("started", "leader_changed", "members_changed", "by_hand")
"""Events that are no problems."""


class Incident(Struct, frozen=True):
    """Something that has happened.

    Attributes:
        time_ms: since 1970.
        name: that of a problem, which began, or with OVER after it, which ended; or one of OTHERS.
    """

    time_ms: int
    name: str
    text: str
    member: str


PUBLIC = ("id", "role", "term", "leader")
"""What a client sees that has no right to administer, where the cluster has permissions."""


class Status(DataStruct, frozen=True, kw_only=True):
    """One server's view, which may differ from another's for a moment.

    Attributes:
        release: of Copycat, that this member runs.
        role: "forming" (waits to hear every listed member once, or to be let in), "follower", "candidate", "leader",
            "passive" (has no vote, or its log is being refilled), or "halted".
        leader: the id of the leader this server can reach; None while there is none.
        why_no_leader: what is missing, for people; None while there is a leader.
        members: id to address.
        passive: ids of those without a vote.
        unreachable: id to the reason its last dial failed.
        removed: the latest ids that have left, which do not return.
        commit_index: the log as far as it is committed, applied, written, and flushed here.
        applied_index: the log as far as it is committed, applied, written, and flushed here.
        last_index: the log as far as it is committed, applied, written, and flushed here.
        durable_index: the log as far as it is committed, applied, written, and flushed here.
        first_index: where the log begins here, and the last index that this member's newest snapshot covers, 0 without
            one.
        snapshot_index: where the log begins here, and the last index that this member's newest snapshot covers, 0
            without one.
        snapshot_problem: why the last one was not taken, or one that it needs cannot come; None once one has been
            again.
        snapshot_ms: when the entry at `snapshot_index` was written, in ms since 1970.
        free_bytes: the room on this member's disk; None where it is not measured.
        space_problem: why it takes no commands as a leader, or no entries as a follower, because there is not enough
            room; None while there is enough.
        memory_bytes: what the process takes; None without a limit.
        memory_problem: why, as a leader, it takes only commands that free memory; None while there is enough.
        checked_index: up to where this member's state is known to be that of the majority; 0 while nothing is.
        check_problem: states differ, and it is not known yet whose is right; None otherwise.
        levels: those in force, by name.
        levels_known: how far this member can go.
        level_max: beyond which it wants none to be raised, 0 for as far as all can go.
        sessions: open sessions of the cluster; clients connected to this server.
        clients: open sessions of the cluster; clients connected to this server.
        flushes: how long the flushes of the log took since the start.
        protocol_errors: connections closed since then because they sent what is not Copycat's.
        certificate_until: the last day of this member's certificate, None without TLS.
        certificate_problem: what to do when that is near; None before.
        connections_unnamed: connections, both ways, whose other end has shown no certificate, while TLS is optional.
        failure: why a halted member has halted.
        why_not_ready: why clients had better ask another member; None when reads and writes find the cluster here.
        problems: what is wrong, the worst first.
        incidents: what has happened lately, the newest last.
    """

    id: str
    release: str = RELEASE
    role: str
    term: int
    leader: str | None
    why_no_leader: str | None
    cluster_id: str
    members: dict[str, str]
    passive: list[str]
    unreachable: dict[str, str]
    removed: list[str] = field(default_factory=list)
    commit_index: int
    applied_index: int
    last_index: int
    durable_index: int
    first_index: int
    snapshot_index: int
    snapshot_ms: int = 0
    snapshot_problem: str | None
    free_bytes: int | None
    space_problem: str | None
    memory_bytes: int | None = None
    memory_problem: str | None = None
    checked_index: int
    check_problem: str | None
    levels: dict[str, int] = field(default_factory=dict)
    levels_known: dict[str, int] = field(default_factory=dict)
    level_max: int = 0
    sessions: int
    clients: int
    flushes: Latencies
    protocol_errors: int
    certificate_until: str | None = None
    certificate_problem: str | None = None
    connections_unnamed: int = 0
    failure: str | None
    why_not_ready: str | None = None
    problems: list[Problem] = field(default_factory=list)
    incidents: list[Incident] = field(default_factory=list)

    def as_dict(self) -> dict[str, Any]:
        """The same as plain values."""
        found: dict[str, Any] = to_builtins(self)
        return found


def describe(
    identity: Identity,
    driver: Driver | None,
    peers: Peers,
    memory: MemoryWatch,
    failure: BaseException | None,
    protocol_errors: int,
    problems: "ProblemList",
) -> Status:
    """The status of a server from its parts, those that exist already."""
    raft = driver.raft if driver is not None else None
    why = why_no_leader(identity, driver, peers, failure)
    leader = driver.requests.known_leader if driver is not None and why is None else None
    role = "forming" if raft is None else raft.role.name
    if role == "follower" and raft is not None and not raft.is_voter:
        role = "passive"
    return Status(
        id=identity.member.id,
        role="halted" if failure is not None else role,
        term=raft.term if raft is not None else 0,
        leader=leader,
        why_no_leader=why,
        cluster_id=identity.cluster_id.hex(),
        members={member.id: member.address for member in identity.members},
        passive=sorted(identity.passive),
        removed=list(identity.removed),
        unreachable=dict(sorted(peers.failures.items())),
        commit_index=raft.commit_index if raft is not None else 0,
        applied_index=driver.executor.applied_index if driver is not None else 0,
        last_index=raft.log.last_index if raft is not None else 0,
        durable_index=raft.durable_index if raft is not None else 0,
        first_index=raft.log.base_index + 1 if raft is not None else 1,
        snapshot_index=raft.snapshot.index if raft is not None and raft.snapshot is not None else 0,
        snapshot_ms=driver.snapshots.taker.newest_ms if driver is not None else 0,
        snapshot_problem=driver.snapshots.problem if driver is not None else None,
        free_bytes=driver.snapshots.space.free_bytes if driver is not None else None,
        space_problem=driver.snapshots.space.problem if driver is not None else None,
        memory_bytes=memory.used_bytes,
        memory_problem=memory.problem,
        checked_index=driver.requests.checks.checked_index if driver is not None else 0,
        check_problem=driver.requests.checks.problem if driver is not None else None,
        levels={OWN: Level.FIRST.value, **identity.in_force},
        levels_known={OWN: Level.FIRST.value, **identity.levels},
        level_max=identity.level_max,
        sessions=len(driver.executor.sessions) if driver is not None else 0,
        clients=driver.requests.client_count if driver is not None else 0,
        flushes=(driver.flusher.durations if driver is not None else Histogram()).snapshot(),
        protocol_errors=protocol_errors,
        failure=str(failure) if failure is not None else None,
        why_not_ready=why if why is not None or driver is None else driver.requests.why_not_ready(),
        problems=problems.current,
        incidents=list(problems.incidents),
    )


def why_no_leader(identity: Identity, driver: Driver | None, peers: Peers, failure: BaseException | None) -> str | None:
    """Return what is missing for this member to reach a leader, for people; None if it reaches one."""
    if failure is not None:
        return f"{identity.member.id} has halted: {failure}"
    if driver is not None and driver.requests.known_leader is not None:
        return None
    unreachable = dict(sorted(peers.failures.items()))
    reached = sorted([identity.member.id, *peers.up])
    missing = "; ".join(f"{member}: {reason}" for member, reason in unreachable.items())
    if identity.joins:
        return f"{identity.member.id} has not been let into the cluster yet: {identity.delay or 'it has just asked'}"
    if driver is None:
        return (
            f"the cluster has not formed: all {len(identity.members)} members must be heard once; "
            f"heard {', '.join(reached)}" + (f"; not {missing}" if missing else "")
        )
    needed = majority(len(identity.voters))
    if len([name for name in reached if name not in identity.passive]) < needed:
        others = missing or "the others"
        return f"{needed} of {len(identity.voters)} members are needed; reached {', '.join(reached)}; not {others}"
    if identity.member.id in identity.passive:
        return (
            f"{identity.member.id}, which has no vote yet, knows no leader; reached {', '.join(reached)}. The "
            f"others call it at {identity.member.address}: see that this is its address"
        )
    if driver.raft.role.name == "passive":
        return f"{identity.member.id} has lost a part of its log, and may not vote until a leader has sent it" + (
            f"; one of these is needed: {missing}" if missing else ""
        )
    return f"an election is under way among {', '.join(reached)}" + (f"; not reached: {missing}" if missing else "")


_log = logging.getLogger(__name__)

QUIET_S = 10.0


class ProblemKind(Struct, frozen=True, kw_only=True):
    """A kind of problem: when one begins and ends, and what is said then.

    Attributes:
        todo: what to do.
        begins_after: seconds for which it must be so, and not be so any more.
        ends_after: seconds for which it must be so, and not be so any more.
        over: the line at its end, followed by the time it took.
        level: of the line at its beginning, which is its text; None: the part that found it has logged it at once.
        needs_leader: without a leader it cannot be seen whether it is over.
    """

    todo: str
    over: str
    begins_after: float = 0.0
    ends_after: float = QUIET_S
    level: int | None = logging.WARNING
    needs_leader: bool = False


KINDS = {
    "halted": ProblemKind(
        todo="Follow its message, then start the member again. The others keep working without it.",
        over="",  # only with another process
        level=None,
    ),
    "no_leader": ProblemKind(
        todo="Start the members that are missing. One that runs may hang, be suspended, or be cut off. Delete nothing.",
        over="leader back",
        begins_after=2.0,
        ends_after=0.0,
        level=logging.ERROR,
    ),
    "low_space": ProblemKind(
        todo="Free some space on the disk that is named, or lower what is kept free, --free-space-min. Writes then "
        "continue.",
        over="room on the disk again",
    ),
    "low_memory": ProblemKind(
        todo="Give the members more memory, one after another. Commands that remove something still work; take a "
        "backup first.",
        over="memory again",
    ),
    "states_differ": ProblemKind(
        todo="Start the members that have not answered, and keep all directories as they are.",
        over="states agree again",
        level=logging.ERROR,
    ),
    "no_spare": ProblemKind(
        todo="Start the member that is missing, or another one in its place. If it runs, see whether it hangs, is "
        "suspended, or is cut off.",
        over="one member may be lost again",
        begins_after=QUIET_S,
        needs_leader=True,
    ),
    "not_replaced": ProblemKind(
        todo="Start another member in its place; or remove one more, if there are to be fewer.",
        over="the number of members is odd again",
        begins_after=600.0,  # which a person needs to replace one
        needs_leader=True,
    ),
    "left_behind": ProblemKind(
        todo="Look at that member's disk and processor, and at the network to it.",
        over="no member is left behind any more",
        begins_after=30.0,
        needs_leader=True,
    ),
    "far_apart": ProblemKind(
        todo="Start all members again with that --election-timeout, one after another.",
        over="members are near enough again",
        begins_after=30.0,
        needs_leader=True,
    ),
    "etcd_open": ProblemKind(
        todo="Grant its users rights at the path etcd. If every client may use it, say so: copycat access open-etcd.",
        over="etcd closed, or open on purpose",
        ends_after=0.0,
    ),
    "certificate_ends": ProblemKind(
        todo="Renew it where ca.key is: copycat certificates --members NAME --renew. The member takes up the new file "
        "while it runs.",
        over="certificate renewed",
        ends_after=0.0,
    ),
    "wrong_clock": ProblemKind(
        todo="See whether that host still gets the time: timedatectl, or chronyc tracking.",
        over="clock right again",
        begins_after=2.0,
    ),
    "slow_disk": ProblemKind(
        todo="See what else uses the disk, and whether it fails. Every write waits for it.",
        over="disk fast again",
        needs_leader=True,  # for it to be written to
    ),
    "slow_loop": ProblemKind(
        todo="Give the process more of the processor, and move blocking work of the program to threads.",
        over="event loop free again",
    ),
    "unsteady": ProblemKind(
        todo="Look for a slow disk, a busy host or a poor network at the members that led.",
        over="leaders stay again",
        needs_leader=True,
    ),
    "sessions_lost": ProblemKind(
        todo="Look at these clients and the network to them. What they held is free for others.",
        over="sessions stay again",
        needs_leader=True,  # who makes them expire
    ),
    "no_snapshot": ProblemKind(
        todo="Mend what the message names. Until then the log keeps growing.",
        over="snapshots again",
    ),
    "over_quota": ProblemKind(
        todo="Have that team remove something or call less often, or give it more: copycat quota.",
        over="all teams within their quotas again",
        needs_leader=True,
    ),
    "no_backup": ProblemKind(
        todo="See why the last backup failed, and whether there is room where it goes.",
        over="a backup again",
        ends_after=0.0,
    ),
}
"""The worst first."""


class _Case(Struct):
    """A kind of problem, as far as it is known. Times are those of the monotonic clock."""

    text: str | None = None  # as reported last
    over: str = ""
    since: float = 0.0
    gone_at: float = inf  # since when it is not so any more
    ended_at: float = -inf
    quiet: float = 0.0  # for so long it has to be gone


UNSEEN = ""
"""Reported in place of what is wrong: from here it cannot be seen whether something is."""

RUNBOOKS = "docs/how-to/runbooks.md"
LOOK_AGAIN = "Look again in a moment."
"""What to do about a problem that seems to be over."""

QUIET_S_MAX = 300.0
RETURNS_WITHIN_S = 600.0
INCIDENTS_KEPT = 100


class ProblemList:
    """The one list of what is wrong with a member, and what happened lately. Log, metrics, health and console show it.

    The parts of a server report facts as often as they like. The list decides when a problem begins and ends, so that
    each is logged once. A problem that soon returns has to stay away for twice as long the next time. So a link that
    comes and goes all day makes only a few lines.

    Used on the member's loop only.
    """

    def __init__(self, member: str, clock: Clock) -> None:
        self._member = member
        self._clock = clock
        self._cases = {name: _Case() for name in KINDS}
        self._current: dict[str, Problem] = {}
        self.incidents: deque[Incident] = deque(maxlen=INCIDENTS_KEPT)
        self.counts = dict.fromkeys([*KINDS, *(name + OVER for name in KINDS), *OTHERS], 0)

    @property
    def current(self) -> list[Problem]:
        """Return what is wrong now, the worst first."""
        return [self._current[name] for name in KINDS if name in self._current]

    def report(self, name: str, text: str | None, *, over: str = "") -> None:
        """Report how it is now, and until the next report.

        Args:
            text: what is wrong, for people; None: nothing; or UNSEEN.
            over: what to say at its end instead of the usual.
        """
        case = self._cases[name]
        if text == UNSEEN:
            self._lose_sight(name)
            return
        if text is not None and case.text is None and name not in self._current:
            case.since = self._clock.monotonic()
            case.over = over
        case.text = text and one_line(text)

    def judge(self) -> None:
        """Begin and end what is due. Call it a few times a second."""
        now = self._clock.monotonic()
        without_leader = self._cases["no_leader"].text is not None
        for name, case in self._cases.items():
            problem = self._current.get(name)
            if case.text is not None:
                case.gone_at = inf
                if problem is not None:
                    if problem.text != case.text:
                        self._current[name] = replace(problem, text=case.text, todo=KINDS[name].todo, seems_over=False)
                elif now - case.since >= KINDS[name].begins_after:
                    self._begin(name, case, case.text, now)
            elif without_leader and KINDS[name].needs_leader:
                if "no_leader" in self._current:  # otherwise it may be back at once
                    self._lose_sight(name)
            elif problem is not None:
                if case.gone_at == inf:
                    case.gone_at = now
                    self._current[name] = replace(
                        problem, text=_in_doubt(problem.text), todo=LOOK_AGAIN, seems_over=True
                    )
                if now - case.gone_at >= case.quiet:
                    self._end(name, case, now)

    def halt(self, text: str) -> None:
        """The member has halted. Its other problems no longer matter."""
        if "halted" not in self._current:
            self._current.clear()
            self._begin("halted", self._cases["halted"], text, self._clock.monotonic())

    def _begin(self, name: str, case: _Case, text: str, now: float) -> None:
        kind = KINDS[name]
        is_back = now - case.ended_at < RETURNS_WITHIN_S
        case.quiet = min(QUIET_S_MAX, max(QUIET_S, 2 * case.quiet)) if is_back else kind.ends_after
        self._current[name] = Problem(
            name=name,
            member=self._member,
            text=text,
            todo=kind.todo,
            runbook=f"{RUNBOOKS}#{name}",
            since_ms=self._clock.wall_ms() - round((now - case.since) * 1000),
        )
        self.note(name, text, kind.level)

    def _lose_sight(self, name: str) -> None:
        """Take a problem off the list, though no part says that all is well: a worse problem came, or another member
        looks now."""
        case = self._cases[name]
        case.text = None
        case.gone_at = inf
        if self._current.pop(name, None) is not None:
            case.ended_at = self._clock.monotonic()

    def _end(self, name: str, case: _Case, now: float) -> None:
        del self._current[name]
        case.ended_at = now
        over = case.over or KINDS[name].over
        self.note(name + OVER, f"{over} after {case.gone_at - case.since:.1f} s", logging.WARNING)

    def note(self, name: str, text: str, level: int | None = logging.INFO) -> None:
        """Something has happened: count it, keep it for the console, and log it at this level; None: not."""
        text = one_line(text)
        self.counts[name] += 1
        self.incidents.append(Incident(self._clock.wall_ms(), name, text, self._member))
        if level is not None:
            _log.log(level, "%s", text, extra={"event": name, "member": self._member})


def _in_doubt(text: str) -> str:
    """Return what is said of a problem that is gone, and may return at once."""
    label, colon, rest = text.partition(": ")
    return f"{label}: it seems to be over; before: {rest}" if colon else f"it seems to be over; before: {text}"


SAMPLE_S = 10.0
SAMPLES_MAX = 360
BITS = range(10, 40)
"""Of the nanoseconds that count: from a microsecond to some minutes."""

Sample = tuple[int, float, float | None]
"""When, in ms since 1970; entries a second since the sample before; and the ms within which 99 of 100 blocks were safe
and applied, which only the leader knows."""


class LastHour:
    """The last hour of one server: how much was written, and how long that took, as samples in memory.

    Call `look` more often than every ten seconds, on the server's loop.

    Attributes:
        written: entries of clients since the start, while this member was level with the others. What it reads from its
            log or is sent later was written before.
    """

    def __init__(self, clock: Clock) -> None:
        self.samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)
        self._clock = clock
        self.written = 0
        self._seen = 0  # by the state, at the last look
        self._was_level = False
        self._at: float | None = None
        self._before = 0  # written before this sample
        self._counts = [0] * len(BITS)

    def look(self, driver: Driver) -> None:
        """Count, and take a sample if it is time."""
        seen = driver.executor.written
        is_level = driver.requests.why_not_ready() is None
        if is_level and self._was_level:
            self.written += seen - self._seen
        self._seen = seen
        self._was_level = is_level
        now = self._clock.monotonic()
        passed = 0.0 if self._at is None else now - self._at
        if self._at is not None and passed < SAMPLE_S:
            return
        counts = driver.commits.durations.counts_up_to(BITS)
        if self._at is not None:
            new = [after - before for after, before in zip(counts, self._counts, strict=True)]
            writes = (self.written - self._before) / passed
            self.samples.append((self._clock.wall_ms(), writes, quantile_ms(new, 0.99)))
        self._at, self._before, self._counts = now, self.written, counts


def quantile_ms(counts: list[int], q: float) -> float | None:
    """Return what a share `q` of durations did not exceed, about.

    Args:
        counts: how many were within each of BITS. None: of none.
    """
    if not counts[-1]:
        return None
    wanted = q * counts[-1]
    before = 0
    for bits, count in zip(BITS, counts, strict=True):
        if count >= wanted:
            low, high = (1 << bits - 1, 1 << bits) if bits > BITS.start else (0, 1 << bits)
            return (low + (high - low) * (wanted - before) / (count - before)) / 1e6
        before = count
    return (1 << BITS.stop - 1) / 1e6


APART_MS: Final = 60_000
"""More than a slow connection makes of it, and less than a wrong time zone."""


class ClockComparison:
    """The comparison of one member's clock with those of others: whether its host shows the time that they show.

    Nothing that must be right depends on it. But certificates begin and end by it, and people compare the times that
    members tell. A member says in its hello what time it is. So the others know what its clock shows later, too, unless
    it is set: then that member says hello again. Each member judges only itself, for most of the others are right.

    Used on the member's loop.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._began: dict[str, int] = {}  # when, by each member's wall clock, our clock that is never set was at 0
        self._told = self._own()

    def _own(self) -> int:
        return self._clock.wall_ms() - self._clock.boottime_ms()

    def heard(self, member: str, wall_ms: int) -> None:
        """A member has just said what time it is; 0: it is of a release that does not."""
        if wall_ms:
            self._began[member] = wall_ms - self._clock.boottime_ms()

    def was_set(self) -> bool:
        """Whether this clock was set since the last call that said so. Then let the others know."""
        now = self._own()
        if abs(now - self._told) <= APART_MS:
            return False
        self._told = now
        return True

    def why_wrong(self, members: Container[str]) -> str | None:
        """Return how far it is from the clocks of most of these members, for people; None if it is not."""
        own = self._own()
        ahead = {name: own - began for name, began in self._began.items() if name in members}
        apart = {name: by for name, by in ahead.items() if abs(by) > APART_MS}
        if 2 * len(apart) <= len(ahead):
            return None
        by = min(apart.values(), key=abs)
        return f"it is {_length(abs(by))} {'ahead of' if by > 0 else 'behind'} {' and '.join(sorted(apart))}"


def _length(milliseconds: int) -> str:
    minutes = milliseconds / 60_000
    if minutes < 120:
        return f"{minutes:.0f} min"
    return f"{minutes / 60:.0f} h" if minutes < 48 * 60 else f"{minutes / 60 / 24:,.0f} days"

"""The status report of a server, and the trackers that supply parts of it.

The trackers maintain the list of current problems, the write statistics of the last hour, and the skew between the
members' clocks.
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
"""The suffix that turns a problem's name into the name of the incident that reports its resolution."""

OTHERS = ("started", "leader_changed", "members_changed", "by_hand")
"""The names of the incidents that are not problems."""


class Incident(Struct, frozen=True):
    """A notable event in the life of a member, such as a leader change or the start or end of a problem.

    Attributes:
        time_ms: When the event occurred, in milliseconds since 1970.
        name: The name of a problem that started, that name plus "_over" if it was resolved, or one of
            `INFORMATIONAL_EVENTS`.
        text: A human-readable description.
        member: The id of the member that reports the event.
    """

    time_ms: int
    name: str
    text: str
    member: str


PUBLIC = ("id", "role", "term", "leader")
"""The status fields that a client without the right to administer may see, if the cluster uses permissions."""


class Status(DataStruct, frozen=True, kw_only=True):
    """One server's view of itself and of the cluster, which may briefly differ from another server's view.

    Attributes:
        id: This member's id.
        release: The Copycat release that this member runs.
        role: One of "forming" (waiting for all listed members, or to be added to the cluster), "follower", "candidate",
            "leader", "passive" (a learner, or a member that is recovering lost entries), or "halted".
        term: The current Raft term.
        leader: The id of the leader, or None if this server cannot reach one.
        why_no_leader: A human-readable reason why there is no leader, or None if there is one.
        cluster_id: The cluster's id in hexadecimal, or "" before the cluster has formed.
        members: The address of each member, by id.
        passive: The ids of the learners, which are the members without a vote.
        unreachable: The reason why the last connection attempt failed, for each unreachable member.
        removed: The ids of the most recently removed members. These ids cannot be reused.
        commit_index: The highest log index that this member knows to be committed.
        applied_index: The highest log index that this member has applied.
        last_index: The last index in this member's log.
        durable_index: The highest log index that this member has flushed to disk.
        first_index: The first index in this member's log.
        snapshot_index: The last index that this member's newest snapshot covers, or 0 if there is no snapshot.
        snapshot_ms: When the entry at `snapshot_index` was written, in milliseconds since 1970.
        snapshot_problem: Why the last attempt to take or receive a snapshot failed, or None once an attempt has
            succeeded.
        free_bytes: The free space on this member's disk, or None if it is not measured.
        space_problem: Why a lack of disk space makes this member refuse commands as a leader, or entries as a follower.
            It is None while there is enough space.
        memory_bytes: The memory usage of the process, or None if it has no memory limit.
        memory_problem: Why this member, as a leader, accepts only commands that free memory. It is None while there is
            enough memory.
        checked_index: The highest index at which this member's state is known to match the majority's, or 0 if there is
            none.
        check_problem: A message while the members' states differ and it is not yet known which is correct, or else
            None.
        levels: The active feature levels, by name.
        levels_known: The highest feature levels that this member supports, by name.
        level_max: The highest feature level that this member allows. 0 means no limit.
        sessions: The number of open sessions in the cluster.
        clients: The number of clients that are connected to this server.
        flushes: The latencies of the log flushes since the server started.
        protocol_errors: The number of connections closed since the server started because they sent invalid data.
        certificate_until: The last day on which this member's certificate is valid, or None without TLS.
        certificate_problem: Advice on renewing the certificate if it expires soon, or else None.
        connections_unnamed: The number of inbound and outbound connections whose peer has presented no certificate,
            while TLS is optional.
        failure: Why the member has halted, or None if it has not.
        why_not_ready: Why clients should use another member, or None if this member can serve reads and writes.
        problems: The current problems, most severe first.
        incidents: The recent notable events, oldest first.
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
        """Return the status as a dict of plain, JSON-compatible values."""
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
    """Build a server's `Status` from its components. `driver` is None until the cluster has formed."""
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
    """Return a human-readable reason why this member has no leader, or None if it can reach one."""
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
    """The definition of one type of health problem: its messages, and its delays for reporting and resolving.

    Attributes:
        advice: What the operator should do about the problem.
        resolved_message: The log message when the problem is resolved. The duration is appended to it.
        report_after_seconds: How long the condition must last before the problem is reported.
        resolve_after_seconds: How long the condition must be absent before the problem is resolved.
        log_level: The level at which the start of the problem is logged. None means that the component that detected
            the problem has already logged it.
        needs_leader: Whether a leader is needed to tell that the problem is resolved.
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
        over="",  # never resolved within this process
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
        begins_after=600.0,  # the time that an operator needs to replace a member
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
        needs_leader=True,  # nothing is flushed without a leader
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
        needs_leader=True,  # only a leader expires sessions
    ),
    "no_snapshot": ProblemKind(
        todo="Fix the cause that the message names. Until then the log keeps growing.",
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
"""The definitions of all health problems by name, most severe first."""


class _Case(Struct):
    """The tracking state of one type of problem. Times come from the monotonic clock."""

    text: str | None = None  # the latest report; None if the condition is absent
    over: str = ""
    since: float = 0.0
    gone_at: float = inf  # inf while the condition is present
    ended_at: float = -inf
    quiet: float = 0.0  # grows if the problem recurs


UNSEEN = ""
"""The result of a health check that cannot be evaluated on this member, for example because it is a follower."""

RUNBOOKS = "docs/how-to/runbooks.md"
LOOK_AGAIN = "Look again in a moment."
"""The advice that is shown for a problem that appears to be resolved."""

QUIET_S_MAX = 300.0
RETURNS_WITHIN_S = 600.0
INCIDENTS_KEPT = 100


class ProblemList:
    """Tracks a member's current problems and recent incidents, for the log, metrics, health checks and console.

    Components report conditions as often as they like. This class decides when a problem starts and when it is
    resolved, so that each transition is logged once. If a problem recurs soon, it must stay absent twice as long before
    it is resolved again. A link that flaps all day thus produces only a few log lines.

    Use this class only on the member's event loop.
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
        """The current problems, most severe first."""
        return [self._current[name] for name in KINDS if name in self._current]

    def report(self, name: str, text: str | None, *, over: str = "") -> None:
        """Report the current condition for the problem `name`. It holds until the next report.

        Args:
            text: A human-readable description of the problem, None if the problem is absent, or `NOT_OBSERVABLE`.
            resolved_message: Overrides the message that is logged when the problem is resolved.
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
        """Report the problems that have lasted long enough, and clear those that are over. Call this regularly."""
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
                if "no_leader" in self._current:  # otherwise the leader may return at any moment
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
        """Replace all current problems with the "halted" problem, because the others no longer matter."""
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
        """Remove a problem without logging it as resolved, because this member can no longer observe it.

        Either a more severe problem hides it, or another member is now responsible for checking it.
        """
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
        """Count an incident, store it for the console, and log it at `level` unless that is None."""
        text = one_line(text)
        self.counts[name] += 1
        self.incidents.append(Incident(self._clock.wall_ms(), name, text, self._member))
        if level is not None:
            _log.log(level, "%s", text, extra={"event": name, "member": self._member})


def _in_doubt(text: str) -> str:
    """Rewrite a problem's text to say that the problem appears to be resolved, although it may still recur."""
    label, colon, rest = text.partition(": ")
    return f"{label}: it seems to be over; before: {rest}" if colon else f"it seems to be over; before: {text}"


SAMPLE_S = 10.0
SAMPLES_MAX = 360
BITS = range(10, 40)
"""The bounds of the latency buckets, as powers of two in nanoseconds: from a microsecond to several minutes."""

Sample = tuple[int, float, float | None]
"""One sample of the write history: (time in ms since 1970, entries per second, p99 commit latency in ms).

The rate covers the time since the previous sample. The latency runs until a block is committed and applied. Only the
leader measures it, so it is None on other members.
"""


class LastHour:
    """Keeps in-memory samples of a server's write rate and commit latency for the last hour.

    Call `update` on the server's event loop, more often than every ten seconds.

    Attributes:
        entries_written: The number of client entries that this member has applied while it was caught up. Entries that
            it replays from its log or receives while catching up are excluded, because they were written earlier.
    """

    def __init__(self, clock: Clock) -> None:
        self.samples: deque[Sample] = deque(maxlen=SAMPLES_MAX)
        self._clock = clock
        self.written = 0
        self._seen = 0  # `executor.written` at the last update
        self._was_level = False
        self._at: float | None = None
        self._before = 0
        self._counts = [0] * len(BITS)

    def look(self, driver: Driver) -> None:
        """Count the newly applied entries, and record a sample if the sampling interval has passed."""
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
    """Estimate the `q` quantile of a latency histogram in milliseconds, or return None if it is empty.

    Args:
        counts: The cumulative number of samples up to each bound in `LATENCY_BUCKET_BITS`.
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
"""The clock difference above which a member's clock is reported as wrong.

It is more than the delay of a slow connection, and less than the error of a wrong time zone.
"""


class ClockComparison:
    """Detects whether this member's wall clock differs from the clocks of the other members.

    Correctness does not depend on the wall clock. But certificate validity does, and operators compare timestamps
    between members. Each member sends its wall-clock time in its hello. Its peers can extrapolate from that until the
    clock is set, and then the member sends a new hello. Each member assesses only its own clock, on the assumption that
    most of the others are correct.

    Use this class only on the member's event loop.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # Each member's wall-clock time minus the local boot-time clock, which is never set.
        self._began: dict[str, int] = {}
        self._told = self._own()

    def _own(self) -> int:
        return self._clock.wall_ms() - self._clock.boottime_ms()

    def heard(self, member: str, wall_ms: int) -> None:
        """Record the wall-clock time that `member` has just sent. 0 means that its release does not send the time."""
        if wall_ms:
            self._began[member] = wall_ms - self._clock.boottime_ms()

    def was_set(self) -> bool:
        """Return whether the local wall clock has jumped since this method last returned true.

        If so, the caller must send the new time to the other members.
        """
        now = self._own()
        if abs(now - self._told) <= APART_MS:
            return False
        self._told = now
        return True

    def why_wrong(self, members: Container[str]) -> str | None:
        """Describe how far the local clock is from the clocks of most `members`, or return None if it is close."""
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

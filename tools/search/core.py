"""Fault search on the Raft core alone, with in-memory disks and links, and with every step numbered.

A step is one event at one member: a message arrives, a write completes, or a timer fires. There is no randomness, so
all runs are identical up to their first fault. A run takes a few milliseconds.

The simulated client sends its requests to every member that believes it is the leader. It thereby stands for many
clients on different sides of a partition.
"""

import heapq
import random
from array import array
from collections import deque
from collections.abc import Callable
from enum import Enum
from typing import Any, Final

from copycat.errors import CopycatError
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.effects import ReadReady
from copycat.raft.core.events import ChangeProposed, Event, Reachable, ReadRequested, Received, Unreachable
from copycat.raft.core.leader import ROUNDS_PER_TERM, Leader
from copycat.testing.simulator.cluster import SimulationError
from tools.search.cores import CoreCluster, CoreNode, encode_configuration
from tools.search.plan import Plan, PlanError, PlannedFault, PlanOutcome

WRITE: Final = b""
WORKLOADS: Final[dict[str, tuple[str, tuple[bytes, ...]]]] = {
    "writes": ("abc", (WRITE, WRITE)),
    "change": ("abc", (WRITE, encode_configuration("abcd"), encode_configuration("abd"), WRITE)),
    "growth": (
        "a",
        (
            encode_configuration("a", "b"),
            encode_configuration("ab"),
            encode_configuration("ab", "c"),
            encode_configuration("abc"),
            WRITE,
        ),
    ),
}
"""For each workload, the initial members and the client's requests. A request is a write or a new configuration."""

MESSAGE_FAULTS = ("drop", "late")
FAULT_DURATIONS_MS = {"crash": 5, "away": 600, "stall": 700, "cut": 1_200, "refuse": 600}
"""The duration of each type of fault.

- crash: The process is killed, and restarts almost immediately.
- away: The process stays down, and its peers' connections are refused.
- stall: The process is paused.
- cut: All links of the member drop messages.
- refuse: All links of the member refuse connections.

The longest fault gives a leader time to step down, and the other members time to elect a new leader.
"""
MESSAGE_DELAY_MS = 250

CLIENT_POLL_INTERVAL_MS = 150
RESEND_AFTER_POLLS = 4  # client polls before a request is sent again
WORKLOAD_MS_MAX = 15_000
STEPS_MAX = 5_000
RECOVERY_TIMEOUT_MS = 6_500
"""The time after the workload within which all members must apply a new command.

The last fault may still be active during part of this time.
"""


class MinimumRandom(random.Random):
    """A fake random generator that always returns its minimum, so that each step depends only on the current state."""

    def random(self) -> float:
        return 0.0

    def randint(self, a: int, b: int) -> int:
        return a


class SteppedCores(CoreCluster):
    """A cluster of Raft cores with a simulated client. It runs one event at a time, so faults can go in between."""

    START_TIME_MS = 10**10
    """The initial clock value, which lets `fingerprint` distinguish times from other integers.

    It is larger than any log index, and smaller than any heartbeat round number.
    """

    def __init__(self, workload: str) -> None:
        members, self.requests = WORKLOADS[workload]
        super().__init__(len(members), config=RaftConfig(notice_ms=0, heartbeat_ms=200, lease_ms=450))
        self.random = MinimumRandom()
        self.join(
            *sorted({name for wanted in self.requests for name in wanted.decode() if name.isalpha()} - {*members})
        )
        self.steps = 0
        self.completed_requests = 0  # the number of requests that have been committed
        self.polls_since_request = 0  # client polls since the current request started
        self.idle_polls = 0  # client polls since the last request was committed
        self.last_faulted_states: dict[str, Any] = {}  # each member's state when faults were last tried on it
        self.schedule_global(300, "client")

    def election_rng(self, name: str) -> Callable[[], float]:
        """Return a constant random source, which gives each member its own fixed election timeout."""
        share = 0.1 + 0.3 * self.names.index(name)
        return lambda: share

    # -- steps -------------------------------------------------------------------------------------------------------

    def schedule_global(self, delay: int, event: object) -> None:
        """Schedule an event that belongs to no member: a client poll, or the end of a fault."""
        self.event_count += 1
        heapq.heappush(self.queue, (self.now + delay, self.event_count, "", 0, event))

    def is_event_current(self, name: str, start_count: int, event: Any) -> bool:
        return not name or super().is_event_current(name, start_count, event)

    def peek_next_step(self) -> tuple[str, Any]:
        """Return the member and event of the next step without running it, and advance the clock to its time."""
        while True:
            self.now, _, name, start_count, event = self.queue[0]
            if self.is_event_current(name, start_count, event):
                return name, event
            heapq.heappop(self.queue)

    def advance(self) -> None:
        name, event = self.peek_next_step()
        heapq.heappop(self.queue)
        self.steps += 1
        if self.steps > STEPS_MAX:
            raise SimulationError(f"message storm: the run took more than {STEPS_MAX} steps")
        if name:
            self.deliver_event(name, event)
        elif event == "client":
            self.poll_client()
        else:
            self.end_member_fault(*event)

    # -- the client --------------------------------------------------------------------------------------------------

    def poll_client(self) -> None:
        """Run the client once: send requests to every member that believes it is the leader.

        The client moves on to the next request if the current request is committed, and resends the current request
        every `RESEND_AFTER_POLLS` polls. It also requests a read on every poll.
        """
        if self.completed_requests < len(self.requests) and self.is_committed(self.requests[self.completed_requests]):
            self.completed_requests = self.completed_requests + 1
            self.polls_since_request = 0
        self.idle_polls += self.completed_requests == len(self.requests)
        known = max(self.cluster_checker.committed_indices, default=0)
        for name, node in self.nodes.items():
            if node.raft is None or not node.raft.is_ready_leader or node.paused_events is not None:
                continue
            if self.completed_requests < len(self.requests) and self.polls_since_request % RESEND_AFTER_POLLS == 0:
                if self.requests[self.completed_requests] == WRITE:
                    self.propose(name, f"{self.completed_requests}{name}".encode())
                else:
                    self.step(name, [ChangeProposed(self.requests[self.completed_requests])])
            self.step(name, [ReadRequested(known)])
        self.polls_since_request += 1
        self.schedule_global(CLIENT_POLL_INTERVAL_MS, "client")

    def is_committed(self, request: bytes) -> bool:
        if request == WRITE:
            number = str(self.completed_requests).encode()
            return any(body[:1] == number for node in self.nodes.values() for body in node.applied_bodies)
        rafts = [node.raft for node in self.nodes.values() if node.raft is not None]
        return any(raft.memberships.at(raft.commit_index).body == request for raft in rafts)

    def perform_effect(self, node: CoreNode, effect: Any) -> None:
        if isinstance(effect, ReadReady):
            latest = max(known for known in effect.tokens if isinstance(known, int))
            if effect.index < latest:
                raise SimulationError(
                    f"11: a read at {node.name} has read index {effect.index}, but {latest} was committed"
                )
        else:
            super().perform_effect(node, effect)

    # -- faults --------------------------------------------------------------------------------------------------------

    def possible_faults(self) -> list[str]:
        """Return the types of fault that can be injected before the next step."""
        name, event = self.peek_next_step()
        if not name or self.nodes[name].paused_events is not None:
            return []
        raft = self.nodes[name].raft
        return [
            *(MESSAGE_FAULTS if isinstance(event, Received) else ()),
            *FAULT_DURATIONS_MS,
            *(("fire",) if raft is not None and raft.role.name == "follower" else ()),
        ]

    def inject_fault(self, kind: str) -> None:
        """Inject a fault of type `kind` before the next step, at the member that would take that step."""
        name, event = self.peek_next_step()
        raft = self.nodes[name].raft
        if kind in MESSAGE_FAULTS:
            heapq.heappop(self.queue)
            if kind == "late":
                self.schedule(MESSAGE_DELAY_MS, name, event)
        elif kind == "fire" and raft is not None:
            raft.role.deadline_ms = self.now
            self.step(name, [])
        else:
            self.start_member_fault(kind, name)
            self.schedule_global(FAULT_DURATIONS_MS[kind], (kind, name))

    def start_member_fault(self, kind: str, name: str) -> None:
        if kind == "stall":
            self.pause(name)
        elif kind in ("cut", "refuse"):
            self.isolate(name)
        else:
            self.kill(name)
        if kind in ("away", "refuse"):
            self.notify_both_ends(
                name,
                lambda other: [
                    Unreachable(other, is_connection_refused=False),
                    Unreachable(other, is_connection_refused=True),
                ],
            )

    def end_member_fault(self, kind: str, name: str) -> None:
        node = self.nodes[name]
        if kind == "stall":
            if node.paused_events is not None:
                self.resume(name)
        elif kind in ("cut", "refuse"):
            self.cut_links = {pair for pair in self.cut_links if name not in pair}
        elif node.raft is None:
            self.start(name)
        if kind in ("away", "refuse"):
            self.notify_both_ends(name, lambda other: [Reachable(other)])

    def notify_both_ends(self, name: str, events_about: Callable[[str], list[Event]]) -> None:
        """Deliver connection events to both ends of each link between the member `name` and its peers."""
        for other in self.names:
            if other != name:
                self.step(other, events_about(name))
                self.step(name, events_about(other))

    def state_summary(self, name: str) -> Any:
        """Summarize a member's term, vote, log, role and replication progress. Return None if the member is down.

        If a step does not change this summary, a fault before that step is equivalent to a fault before the next step.
        """
        node = self.nodes[name]
        raft = node.raft
        if raft is None:
            return None
        role = raft.role
        log = raft.log
        members = role.members.values() if isinstance(role, Leader) else ()
        return (
            (raft.term, raft.vote, raft.persisted_term, raft.persisted_vote, raft.commit_index, raft.leader),
            (log.last_index, log.last_checksum, node.durable_block_count),
            (type(role), getattr(role, "is_pre_vote", None), len(getattr(role, "granted", ()))),
            ([progress.match_index for progress in members], len(getattr(role, "unconfirmed_reads", ()))),
        )

    # -- liveness ------------------------------------------------------------------------------------------------------

    def check_recovery(self) -> None:
        """Run without new faults until there is exactly one leader and all voters have applied a new command.

        Raises:
            SimulationError: If that takes longer than `RECOVERY_TIMEOUT_MS`.
        """
        end = self.now + RECOVERY_TIMEOUT_MS
        asked = None
        body = b"!"
        while self.now < end:
            leader = self.leader()
            raft = None if leader is None else self.nodes[leader].raft
            if leader is not None and raft is not None:
                if asked != (leader, raft.term):  # a proposal to an earlier leader may have been lost
                    asked = (leader, raft.term)
                    self.propose(leader, body)
                leading = [name for name, node in self.nodes.items() if node.raft is not None and node.raft.is_leader]
                if leading == [leader] and all(body in self.nodes[n].applied_bodies for n in raft.membership.voters):
                    return
            self.advance()
        roles = ", ".join(f"{name} {node.raft.role.name if node.raft else 'down'}" for name, node in self.nodes.items())
        raise SimulationError(f"34: waited {RECOVERY_TIMEOUT_MS / 1000} s for one leader and a new command: {roles}")

    # -- equal states ------------------------------------------------------------------------------------------------

    def is_quiescent(self) -> bool:
        """Return whether no message or disk write is in flight. Only such states are compared between runs."""
        return all(not name or event == "wake" for _, _, name, _, event in self.queue)

    def fingerprint(self) -> int:
        """Return a hash of the cluster's state that is equal for states with the same future behaviour."""
        last = max(self.cluster_checker.committed_indices, default=0)
        nodes = [
            (
                node.metadata,
                node.durable_block_count,
                node.faulty,
                self.normalize(node.paused_events),
                self.normalize(node.raft),
            )
            for node in self.nodes.values()
        ]
        queue = [(at - self.now, event) for at, _, name, _, event in sorted(self.queue) if not name]
        client = (
            self.completed_requests,
            self.polls_since_request % RESEND_AFTER_POLLS,
            self.idle_polls,
            last,
            self.cluster_checker.term_and_checksum_by_index.get(last),
        )
        return hash(repr((nodes, queue, sorted(self.cut_links), client)))

    def normalize(self, value: Any) -> Any:
        """Convert `value` to built-in types, with times relative to now and round numbers relative to their term."""
        kind = type(value)
        if kind is int:
            if abs(value) < self.START_TIME_MS // 2:
                return value
            return (
                value % ROUNDS_PER_TERM
                if value >= ROUNDS_PER_TERM
                else max(abs(value) - self.now, -TIMESTAMP_AGE_MS_MAX)
            )
        if value is None or kind in (str, bytes, bool, float) or isinstance(value, Enum):
            return value
        if kind in (list, deque, array) or isinstance(value, tuple):
            return [self.normalize(each) for each in value]
        if isinstance(value, dict):
            return [(key, self.normalize(value[key])) for key in sorted(value)]
        if isinstance(value, set | frozenset):
            return sorted(value)
        return kind.__name__, [self.normalize(getattr(value, name)) for name in _fingerprint_fields(kind)]


TIMESTAMP_AGE_MS_MAX = 501
"""An age just above the election timeout. Older timestamps no longer affect behaviour, so they compare as equal."""
IGNORED_FIELDS = {
    "stall_ended_ms", "config", "defer_to_newer_logs_until_ms", "effects", "flow", "log_time", "now", "random",
    "read_membership", "size", "time", "log_time_updated_ms", "leader_commit_index", "stall_grace_began_ms",
    "apply_backlog_ms", "backlog_paused_until_ms",
}  # fmt: skip
"""The fields that `fingerprint` ignores because they barely affect behaviour, such as estimates of link speed."""
_FIELDS_BY_CLASS: dict[type, list[str]] = {}


def _fingerprint_fields(cls: type) -> list[str]:
    names = _FIELDS_BY_CLASS.get(cls)
    if names is None:
        slots = getattr(cls, "__struct_fields__", None) or [
            slot for each in cls.__mro__ for slot in getattr(each, "__slots__", ())
        ]
        names = _FIELDS_BY_CLASS[cls] = [slot for slot in slots if slot not in IGNORED_FIELDS]
    return names


def run_plan(plan: Plan, faults_left: int, seen: dict[int, int] | None) -> PlanOutcome:
    """Run a plan's workload with its faults on a cluster of Raft cores. `plan.PlanRunner` describes the arguments."""
    outcome = PlanOutcome()
    try:
        cores = SteppedCores(plan.workload)
        for fault in plan.faults:
            _advance_to_fault(cores, fault)
            cores.inject_fault(fault.kind)
        _finish_run(cores, faults_left, seen, outcome)
        outcome.steps = cores.steps
    except PlanError:
        raise
    except (CopycatError, SimulationError) as error:
        outcome.problem = str(error)
    return outcome


def _advance_to_fault(cores: SteppedCores, fault: PlannedFault) -> None:
    """Advance to the step at which `fault` is planned, or to the next later step with the same member and event."""
    while cores.steps < fault.step or _step_label(*cores.peek_next_step()) != (fault.member, fault.event):
        if cores.steps > STEPS_MAX // 2:
            raise PlanError(f"no {fault.event} comes to {fault.member} after step {fault.step}")
        cores.advance()
    if fault.kind not in cores.possible_faults():
        raise PlanError(
            f"before step {cores.steps} there can be no {fault.kind!r}, only {', '.join(cores.possible_faults())}"
        )


def _finish_run(cores: SteppedCores, faults_left: int, seen: dict[int, int] | None, outcome: PlanOutcome) -> None:
    """Run the rest of the workload, and add each possible next fault to `outcome.next_faults`.

    Stop early at a state that was already explored with at least `faults_left` further faults.
    """
    end = cores.START_TIME_MS + WORKLOAD_MS_MAX
    while cores.idle_polls < 3 and cores.now < end:
        if seen is not None and cores.is_quiescent():
            state = cores.fingerprint()
            if seen.get(state, -1) >= faults_left:
                outcome.is_merged = True
                return
            seen[state] = faults_left
        kinds, (name, event) = cores.possible_faults() if faults_left else [], cores.peek_next_step()
        step = cores.steps
        before = cores.state_summary(name) if kinds else None
        cores.advance()
        if not kinds:
            continue
        changes = cores.state_summary(name) != before
        is_new = cores.last_faulted_states.get(name) != before
        cores.last_faulted_states[name] = before
        outcome.next_faults += [
            PlannedFault(step, kind, *_step_label(name, event))
            for kind in kinds
            if (changes if kind in MESSAGE_FAULTS else is_new)
        ]
    cores.check_recovery()


def _step_label(name: str, event: Any) -> tuple[str, str]:
    """Return the member name and the event name that identify a step in a plan."""
    return name, event if isinstance(event, str) else type(getattr(event, "message", event)).__name__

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
from copycat.raft.core.leader import ROUNDS, Leader
from copycat.testing.simulator.cluster import SimulationError
from tools.search.cores import CoreCluster, CoreNode, list_of
from tools.search.plan import Mishap, Plan, PlanError, PlanOutcome

WRITE: Final = b""
WORKLOADS: Final[dict[str, tuple[str, tuple[bytes, ...]]]] = {
    "writes": ("abc", (WRITE, WRITE)),
    "change": ("abc", (WRITE, list_of("abcd"), list_of("abd"), WRITE)),
    "growth": ("a", (list_of("a", "b"), list_of("ab"), list_of("ab", "c"), list_of("abc"), WRITE)),
}
"""For each workload, the initial members and the client's requests. A request is a write or a new configuration."""

MESSAGE_KINDS = ("drop", "late")
LASTS_MS = {"crash": 5, "away": 600, "stall": 700, "cut": 1_200, "refuse": 600}
"""The duration of each type of fault.

- crash: The process is killed, and restarts almost immediately.
- away: The process stays down, and its peers' connections are refused.
- stall: The process is paused.
- cut: All links of the member drop messages.
- refuse: All links of the member refuse connections.

The longest fault gives a leader time to step down, and the other members time to elect a new leader.
"""
LATE_MS = 250

CLIENT_MS = 150
PATIENCE = 4  # client polls before a request is sent again
ENOUGH_MS = 15_000
STEPS_MAX = 5_000
CALM_MS = 6_500
"""The time after the workload within which all members must apply a new command.

The last fault may still be active during part of this time.
"""


class Steady(random.Random):
    """A fake random generator that always returns its minimum, so that each step depends only on the current state."""

    def random(self) -> float:
        return 0.0

    def randint(self, a: int, b: int) -> int:
        return a


class SteppedCores(CoreCluster):
    """A cluster of Raft cores with a simulated client. It runs one event at a time, so faults can go in between."""

    BEGINNING_MS = 10**10
    """The initial clock value, which lets `fingerprint` distinguish times from other integers.

    It is larger than any log index, and smaller than any heartbeat round number.
    """

    def __init__(self, workload: str) -> None:
        members, self.work = WORKLOADS[workload]
        super().__init__(len(members), config=RaftConfig(notice_ms=0, heartbeat_ms=200, lease_ms=450))
        self.random = Steady()
        self.join(*sorted({name for wanted in self.work for name in wanted.decode() if name.isalpha()} - {*members}))
        self.steps = 0
        self.done = 0  # the number of requests that have been committed
        self.looks = 0  # client polls since the current request started
        self.rest = 0  # client polls since the last request was committed
        self.offered: dict[str, Any] = {}  # each member's state when faults were last tried on it
        self.post_outside(300, "client")

    def chance_of(self, name: str) -> Callable[[], float]:
        """Return a constant random source, which gives each member its own fixed election timeout."""
        share = 0.1 + 0.3 * self.names.index(name)
        return lambda: share

    # -- steps -------------------------------------------------------------------------------------------------------

    def post_outside(self, delay: int, event: object) -> None:
        """Schedule an event that belongs to no member: a client poll, or the end of a fault."""
        self.count += 1
        heapq.heappush(self.queue, (self.now + delay, self.count, "", 0, event))

    def concerns(self, name: str, life: int, event: Any) -> bool:
        return not name or super().concerns(name, life, event)

    def coming(self) -> tuple[str, Any]:
        """Return the member and event of the next step without running it, and advance the clock to its time."""
        while True:
            self.now, _, name, life, event = self.queue[0]
            if self.concerns(name, life, event):
                return name, event
            heapq.heappop(self.queue)

    def advance(self) -> None:
        name, event = self.coming()
        heapq.heappop(self.queue)
        self.steps += 1
        if self.steps > STEPS_MAX:
            raise SimulationError(f"message storm: the run took more than {STEPS_MAX} steps")
        if name:
            self.happen(name, event)
        elif event == "client":
            self.look()
        else:
            self.mend(*event)

    # -- the client --------------------------------------------------------------------------------------------------

    def look(self) -> None:
        """Run the client once: send requests to every member that believes it is the leader.

        The client moves on to the next request if the current request is committed, and resends the current request
        every `RESEND_AFTER_POLLS` polls. It also requests a read on every poll.
        """
        if self.done < len(self.work) and self.has_happened(self.work[self.done]):
            self.done = self.done + 1
            self.looks = 0
        self.rest += self.done == len(self.work)
        known = max(self.cluster.ends, default=0)
        for name, node in self.nodes.items():
            if node.raft is None or not node.raft.is_ready or node.paused is not None:
                continue
            if self.done < len(self.work) and self.looks % PATIENCE == 0:
                if self.work[self.done] == WRITE:
                    self.propose(name, f"{self.done}{name}".encode())
                else:
                    self.step(name, [ChangeProposed(self.work[self.done])])
            self.step(name, [ReadRequested(known)])
        self.looks += 1
        self.post_outside(CLIENT_MS, "client")

    def has_happened(self, wanted: bytes) -> bool:
        if wanted == WRITE:
            number = str(self.done).encode()
            return any(body[:1] == number for node in self.nodes.values() for body in node.acknowledged)
        rafts = [node.raft for node in self.nodes.values() if node.raft is not None]
        return any(raft.memberships.at(raft.commit_index).body == wanted for raft in rafts)

    def perform(self, node: CoreNode, effect: Any) -> None:
        if isinstance(effect, ReadReady):
            latest = max(known for known in effect.tokens if isinstance(known, int))
            if effect.index < latest:
                raise SimulationError(
                    f"11: a read at {node.name} has read index {effect.index}, but {latest} was committed"
                )
        else:
            super().perform(node, effect)

    # -- faults --------------------------------------------------------------------------------------------------------

    def kinds(self) -> list[str]:
        """Return the types of fault that can be injected before the next step."""
        name, event = self.coming()
        if not name or self.nodes[name].paused is not None:
            return []
        raft = self.nodes[name].raft
        return [
            *(MESSAGE_KINDS if isinstance(event, Received) else ()),
            *LASTS_MS,
            *(("fire",) if raft is not None and raft.role.name == "follower" else ()),
        ]

    def disturb(self, kind: str) -> None:
        """Inject a fault of type `kind` before the next step, at the member that would take that step."""
        name, event = self.coming()
        raft = self.nodes[name].raft
        if kind in MESSAGE_KINDS:
            heapq.heappop(self.queue)
            if kind == "late":
                self.post(LATE_MS, name, event)
        elif kind == "fire" and raft is not None:
            raft.role.deadline_ms = self.now
            self.step(name, [])
        else:
            self.begin(kind, name)
            self.post_outside(LASTS_MS[kind], (kind, name))

    def begin(self, kind: str, name: str) -> None:
        if kind == "stall":
            self.pause(name)
        elif kind in ("cut", "refuse"):
            self.isolate(name)
        else:
            self.kill(name)
        if kind in ("away", "refuse"):
            self.tell_both(name, lambda other: [Unreachable(other, refused=False), Unreachable(other, refused=True)])

    def mend(self, kind: str, name: str) -> None:
        node = self.nodes[name]
        if kind == "stall":
            if node.paused is not None:
                self.resume(name)
        elif kind in ("cut", "refuse"):
            self.cut = {pair for pair in self.cut if name not in pair}
        elif node.raft is None:
            self.start(name)
        if kind in ("away", "refuse"):
            self.tell_both(name, lambda other: [Reachable(other)])

    def tell_both(self, name: str, news: Callable[[str], list[Event]]) -> None:
        """Deliver connection events to both ends of each link between the member `name` and its peers."""
        for other in self.names:
            if other != name:
                self.step(other, news(name))
                self.step(name, news(other))

    def outline(self, name: str) -> Any:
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
            (log.last_index, log.last_chain, node.durable),
            (type(role), getattr(role, "polling", None), len(getattr(role, "granted", ()))),
            ([progress.match_index for progress in members], len(getattr(role, "waiting", ()))),
        )

    # -- liveness ------------------------------------------------------------------------------------------------------

    def settle(self) -> None:
        """Run without new faults until there is exactly one leader and all voters have applied a new command.

        Raises:
            SimulationError: If that takes longer than `RECOVERY_TIMEOUT_MS`.
        """
        end = self.now + CALM_MS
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
                if leading == [leader] and all(body in self.nodes[n].acknowledged for n in raft.membership.active):
                    return
            self.advance()
        roles = ", ".join(f"{name} {node.raft.role.name if node.raft else 'down'}" for name, node in self.nodes.items())
        raise SimulationError(f"34: waited {CALM_MS / 1000} s for one leader and a new command: {roles}")

    # -- equal states ------------------------------------------------------------------------------------------------

    def is_quiet(self) -> bool:
        """Return whether no message or disk write is in flight. Only such states are compared between runs."""
        return all(not name or event == "wake" for _, _, name, _, event in self.queue)

    def fingerprint(self) -> int:
        """Return a hash of the cluster's state that is equal for states with the same future behaviour."""
        last = max(self.cluster.ends, default=0)
        nodes = [
            (node.metadata, node.durable, node.faulty, self.plain(node.paused), self.plain(node.raft))
            for node in self.nodes.values()
        ]
        queue = [(at - self.now, event) for at, _, name, _, event in sorted(self.queue) if not name]
        client = (self.done, self.looks % PATIENCE, self.rest, last, self.cluster.committed.get(last))
        return hash(repr((nodes, queue, sorted(self.cut), client)))

    def plain(self, value: Any) -> Any:
        """Convert `value` to built-in types, with times relative to now and round numbers relative to their term."""
        kind = type(value)
        if kind is int:
            if abs(value) < self.BEGINNING_MS // 2:
                return value
            return value % ROUNDS if value >= ROUNDS else max(abs(value) - self.now, -LONG_AGO_MS)
        if value is None or kind in (str, bytes, bool, float) or isinstance(value, Enum):
            return value
        if kind in (list, deque, array) or isinstance(value, tuple):
            return [self.plain(each) for each in value]
        if isinstance(value, dict):
            return [(key, self.plain(value[key])) for key in sorted(value)]
        if isinstance(value, set | frozenset):
            return sorted(value)
        return kind.__name__, [self.plain(getattr(value, name)) for name in _fields_of(kind)]


LONG_AGO_MS = 501
"""An age just above the election timeout. Older timestamps no longer affect behaviour, so they compare as equal."""
PASSED_OVER = {
    "awake_since", "config", "defers_until", "effects", "flow", "log_time", "now", "random", "read_membership", "size",
    "time", "timed_at",
}  # fmt: skip
"""The fields that `fingerprint` ignores because they barely affect behaviour, such as estimates of link speed."""
_FIELDS: dict[type, list[str]] = {}


def _fields_of(kind: type) -> list[str]:
    names = _FIELDS.get(kind)
    if names is None:
        slots = getattr(kind, "__struct_fields__", None) or [
            slot for each in kind.__mro__ for slot in getattr(each, "__slots__", ())
        ]
        names = _FIELDS[kind] = [slot for slot in slots if slot not in PASSED_OVER]
    return names


def play(plan: Plan, left: int, seen: dict[int, int] | None) -> PlanOutcome:
    """Run a plan's workload with its faults on a cluster of Raft cores. `plan.PlanRunner` describes the arguments."""
    outcome = PlanOutcome()
    try:
        cores = SteppedCores(plan.workload)
        for mishap in plan.mishaps:
            _go_to(cores, mishap)
            cores.disturb(mishap.kind)
        _go_on(cores, left, seen, outcome)
        outcome.steps = cores.steps
    except PlanError:
        raise
    except (CopycatError, SimulationError) as error:
        outcome.problem = str(error)
    return outcome


def _go_to(cores: SteppedCores, mishap: Mishap) -> None:
    """Advance to the step at which `fault` is planned, or to the next later step with the same member and event."""
    while cores.steps < mishap.step or _named(*cores.coming()) != (mishap.member, mishap.event):
        if cores.steps > STEPS_MAX // 2:
            raise PlanError(f"no {mishap.event} comes to {mishap.member} after step {mishap.step}")
        cores.advance()
    if mishap.kind not in cores.kinds():
        raise PlanError(f"before step {cores.steps} there can be no {mishap.kind!r}, only {', '.join(cores.kinds())}")


def _go_on(cores: SteppedCores, left: int, seen: dict[int, int] | None, outcome: PlanOutcome) -> None:
    """Run the rest of the workload, and add each possible next fault to `outcome.next_faults`.

    Stop early at a state that was already explored with at least `faults_left` further faults.
    """
    end = cores.BEGINNING_MS + ENOUGH_MS
    while cores.rest < 3 and cores.now < end:
        if seen is not None and cores.is_quiet():
            state = cores.fingerprint()
            if seen.get(state, -1) >= left:
                outcome.is_merged = True
                return
            seen[state] = left
        kinds, (name, event) = cores.kinds() if left else [], cores.coming()
        step = cores.steps
        before = cores.outline(name) if kinds else None
        cores.advance()
        if not kinds:
            continue
        changes = cores.outline(name) != before
        is_new = cores.offered.get(name) != before
        cores.offered[name] = before
        outcome.branches += [
            Mishap(step, kind, *_named(name, event)) for kind in kinds if (changes if kind in MESSAGE_KINDS else is_new)
        ]
    cores.settle()


def _named(name: str, event: Any) -> tuple[str, str]:
    """Return the member name and the event name that identify a step in a plan."""
    return name, event if isinstance(event, str) else type(getattr(event, "message", event)).__name__

"""Duties of a leader, which no client asks for: it ends silent sessions, writes down the time for timers, and so on.

It also writes down the addresses of members that moved, and the types, commands and levels that all members know. A
type can be created only once the log says that every member has it. So no member meets a type that it lacks.

It does that at each heartbeat, which wakes it anyway. One without other members has no heartbeats: it sleeps until
something is due, and until the next beat at most.

Source: protocol §2.4, §3.4, §4.2, §4.3, §7.2, §7.3.
"""

import asyncio
from collections.abc import Callable, Mapping
from math import inf

from copycat.raft.core import full_disks
from copycat.raft.core.events import ChangeProposed, Event
from copycat.raft.core.leader import Leader
from copycat.raft.core.raft import Raft
from copycat.raft.machine.executor import Machines
from copycat.raft.machine.timers import Timers
from copycat.raft.protocol.entries import ItemKind, pack_types
from copycat.raft.protocol.levels import OWN, Level
from copycat.raft.protocol.members import decode_configuration
from copycat.raft.server.admission import Admission
from copycat.raft.server.clients import ClientRequests
from copycat.raft.server.driver import Driver
from copycat.raft.server.identity import Identity
from copycat.util.waiting import call_at_beat

SHIPPED = "copycat."
"""What the names of Copycat's own types begin with."""

QUIET_MS = 600_000
TIME_KEPT_MS = 500
TIME_KEPT_SHARE = 100
"""While a timer waits, the time is written this often, or after a hundredth of what is left. So if all members stop, it
is late by as much, apart from the time for which they were down."""


def propose_moves(raft: Raft, identity: Identity, post: Callable[[Event], None]) -> None:
    """Propose to record the addresses that members have announced, once no other change of members is under way."""
    if raft.membership.index <= raft.commit_index:
        configuration = decode_configuration(raft.membership.body)
        moved = identity.moved(configuration)
        if moved is not configuration:
            post(ChangeProposed(moved.encode()))


def propose_types(admission: Admission, machines: Machines, identity: Identity) -> None:
    """Propose to record which types every member can run, and which commands these have, if that has changed and every
    member has been heard.

    New ones of Copycat's own wait until its newest level is in force: members of the earlier release would halt at what
    is made of them, and could not be started again. A release that brings a type brings a level, too.
    """
    allowed = machines.allowed
    common = identity.common_types(allowed)
    if common is not None and allowed and not admission.knows(identity.levels.get(OWN, Level.FIRST)):
        common = [each for each in common if each in allowed or not each[0].startswith(SHIPPED)]
    if common is not None and common != allowed:
        admission.add(ItemKind.TYPES, blob=pack_types(common))


def tick_due(timers: Timers, log_time: int) -> float:
    """Return when the log is to say the time, by its own time; infinity without a timer. `log_time`: of the latest
    entry."""
    due = timers.next_due()
    return inf if due is None else min(due, log_time + max(TIME_KEPT_MS, (due - log_time) // TIME_KEPT_SHARE))


class LevelRaises:
    """The raises of levels by a leader: once every member can go further, and all seem to stay as they are.

    A level is never lowered, and no earlier release can take part any more. So an upgrade, which goes member by member,
    can be taken back for a while: until, for ten minutes, the same starts of the same members could be reached, and
    said the same. A new cluster, where every member is as it was first started, has nothing to go back to: it has
    everything from the beginning.

    A member that is alone may never run for so long, as a script, or may be one process of many that take over from one
    another. So for it the ten minutes begin with the first start that could do the same, and include later ones.

    `is_up`: whether the link to a member stands. `quiet_ms`: for how long nothing may have changed.

    Source: protocol §7.3.
    """

    def __init__(self, identity: Identity, is_up: Callable[[str], bool], quiet_ms: int = QUIET_MS) -> None:
        self._identity = identity
        self._is_up = is_up
        self._quiet_ms = quiet_ms
        self.begin()

    def begin(self) -> None:
        """This member leads from now on."""
        self._seen: object = None
        self._since_ms = 0
        self._asked: list[tuple[str, int]] = []  # proposed once: it will be applied, or this leadership ends

    def propose(self, admission: Admission, in_force: Mapping[str, int], log_time: int, now_ms: int) -> None:
        """If the time has come, raise the levels that every member can go to: Copycat's own, then those of types. All
        in one turn, so that in a new cluster no client finds a resource that cannot do everything yet."""
        identity = self._identity
        others = [name for name in identity.ids if name != identity.member.id]
        seen = {
            name: (identity.starts.get(name), identity.announced_levels.get(name), self._is_up(name)) for name in others
        }
        if seen != self._seen:
            self._seen = seen
            self._since_ms = now_ms if others else identity.steady_since_ms
        is_new = log_time < self._quiet_ms and identity.starts_max <= 1
        is_early = not is_new and now_ms < self._since_ms + self._quiet_ms
        if is_early or not all(map(self._is_up, others)):
            return
        common = identity.common_levels()
        rising = [(name, level) for name, level in common.items() if level > in_force.get(name, Level.FIRST)]
        rising = [each for each in rising if each not in self._asked]
        self._asked += rising
        for is_own in (True, False):
            if levels := [each for each in rising if (each[0] == OWN) is is_own]:
                admission.raise_levels(levels)


QUIET_HEARTBEATS = 4
"""So long before it ends a session, a leader without other members looks at each heartbeat again: if it stood still
itself, the session's keep-alives may have yet to be read, and to be gathered."""


class Duties:
    """Those of one member, while it leads.

    Attributes:
        due_ms: when they are to be done next.
    """

    def __init__(self, driver: Driver, requests: ClientRequests, identity: Identity, rising: LevelRaises) -> None:
        self.due_ms = 0
        self._done_ms = 0
        self._driver = driver
        self._requests = requests
        self._identity = identity
        self._rising = rising
        self._timer: asyncio.TimerHandle | None = None  # of one without other members

    def begin(self, admission: Admission) -> None:
        """This member leads from now on, and has taken no command yet: what comes first in the log holds for all."""
        self.due_ms = 0
        self._rising.begin()
        self._propose_levels(admission)
        propose_types(admission, self._driver.executor.machines, self._identity)

    def do(self, now: int) -> None:
        """All there is to do now, in a turn of a leader that is ready."""
        driver = self._driver
        raft = driver.raft
        admission = self._requests.admission
        role = raft.role
        heartbeat_ms = raft.config.heartbeat_ms
        if not isinstance(role, Leader):
            return
        if admission is not None and 0 < self.due_ms < now - heartbeat_ms:
            admission.contacts.stood_still(now - self._done_ms - heartbeat_ms, now)
        self._done_ms = now
        self.due_ms = now + heartbeat_ms
        self.close()
        lacking, stops = full_disks.lacking(raft, role)
        driver.snapshots.space.hear_of_others(lacking, stops=stops)
        if admission is not None:
            self._propose(admission, now)
        if not role.members:
            self._sleep(now)

    def _propose(self, admission: Admission, now: int) -> None:
        """Add to the log what no client has asked for."""
        driver = self._driver
        raft = self._driver.raft
        executor = self._driver.executor
        self._requests.checks.propose(admission, now)
        propose_moves(raft, self._identity, driver.post)
        admission.expire_silent(now)
        if admission.quotas is not None:
            admission.quotas.watch()
        admission.tell_refusals()
        self._propose_levels(admission)
        if executor.access.refusals.noted:
            self._requests.administration.tell_refusals()
        if executor.applied_index == raft.log.last_index:  # nothing waits to be applied
            propose_types(admission, executor.machines, self._identity)
            # No other entry carries the time, and a timer is due, or waits while nothing was written for long.
            if not admission.waiting and raft.time_at(now) >= tick_due(executor.context.timers, raft.log_time):
                admission.add(ItemKind.TICK)

    def _propose_levels(self, admission: Admission) -> None:
        context = self._driver.executor.context
        self._rising.propose(admission, context.levels, context.time, self._driver.now_ms())

    def applied(self, now: int) -> None:
        """Look at what was applied, which may have timers that are due before this member would wake."""
        if self._driver.executor.is_late:  # so the next block is to come at once
            self.due_ms = now
            self._driver.wake()
        elif self._timer is not None and now + self._rest_ms(now) < self.due_ms:
            self._sleep(now)

    def _rest_ms(self, now: int) -> float:
        """Return for how long there is nothing to do that cannot wait, if nothing comes meanwhile; a heartbeat at
        least."""
        raft = self._driver.raft
        admission = self._requests.admission
        heartbeat_ms = raft.config.heartbeat_ms
        if admission is None:
            return heartbeat_ms
        due = tick_due(self._driver.executor.context.timers, raft.log_time) - raft.time_at(now)
        return max(heartbeat_ms, min(due, admission.rest_ms(now, QUIET_HEARTBEATS * heartbeat_ms)))

    def _sleep(self, now: int) -> None:
        loop = asyncio.get_running_loop()
        self.close()
        self._timer = call_at_beat(self._ring)
        beat_ms = (self._timer.when() - loop.time()) * 1000
        rest_ms = self._rest_ms(now)
        if rest_ms < beat_ms:
            self.close()
            self._timer = loop.call_later(rest_ms / 1000, self._ring)
        self.due_ms = now + int(min(rest_ms, beat_ms))

    def _ring(self) -> None:
        self._timer = None
        self.due_ms = min(self.due_ms, self._driver.now_ms())
        self._driver.wake()

    def close(self) -> None:
        """Sleep on."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

"""Aims faults at each step of a repair, and checks that the members agree in the end.

A repair takes milliseconds, so randomly timed faults would seldom hit one. These faults go through the nemesis like all
others, so a script can replay them.
"""

import asyncio
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from random import Random
from typing import TYPE_CHECKING, cast

from copycat.raft.core.follower import Follower
from copycat.raft.machine.snapshot import Section
from copycat.raft.protocol.members import Change
from copycat.raft.server.checks import state_checks
from copycat.raft.server.driver import Driver
from copycat.testing.simulator.cluster import SimulatedCluster
from copycat.testing.simulator.invariants import Invariants
from copycat.testing.simulator.marks import REPAIR_FAULT_KINDS, REPAIR_STEPS, repair_fault_mark
from copycat_trials.faults import drift_release
from copycat_trials.nemesis import DECIMAL_PLACES, FaultArgumentPicker, Nemesis
from copycat_trials.workload.drift import BANK_RELEASES, DriftWorkload

if TYPE_CHECKING:
    from copycat.raft.server.clients import ClientRequests

FAULTS_BY_KIND = dict(
    zip(
        REPAIR_FAULT_KINDS,
        (
            ("kill", "cut-power"),
            ("isolate",),
            ("hand-over", "stop"),
            ("join", "remove", "change-vote"),
            ("slow-disk", "fill-disk"),
        ),
        strict=True,
    )
)
IDLE_POLL_SECONDS = 0.004
REPAIR_POLL_SECONDS = 0.001
FAULT_SECONDS_MAX = 2.0
PAUSE_SECONDS_MAX = 4.0  # after a fault, so that some repairs finish undisturbed
AGREEMENT_TIMEOUT_SECONDS = 150.0  # a stalled repair is given up after a minute
SETTLING_CLIENT = "settler"
CHECK_PAUSE_MS = 500  # the real backoff would leave room for only a few repairs in a seed


@contextmanager
def allow_repairs() -> Iterator[None]:
    """Let the members of the simulations in this block differ, and repair each other often."""
    overrides = (
        (Invariants, "allows_repairs", True),
        (state_checks, "EXTRA_CHECK_MS", CHECK_PAUSE_MS),
        (state_checks, "REPAIR_PAUSE_MS_MAX", CHECK_PAUSE_MS),
    )
    with ExitStack() as restore:
        for owner, name, value in overrides:
            restore.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, value)
        yield


class _RepairPicker(FaultArgumentPicker[SimulatedCluster]):
    """Picks one of the two members of a repair."""

    follower = ""

    def member(self) -> str:
        return self.rng.choice((self.follower, self.cluster.leader()))


class RepairDisturber:
    """Repeatedly draws a step of a repair, waits until some follower is in that step, and injects a fault."""

    def __init__(self, cluster: SimulatedCluster, nemesis: Nemesis, rng: Random, until: float) -> None:
        self._cluster = cluster
        self._nemesis = nemesis
        self._rng = rng
        self._until = until
        self._picker = _RepairPicker(cluster, rng, FAULT_SECONDS_MAX)
        self._awaited_step = rng.choice(REPAIR_STEPS)
        self._repair_counts: dict[Driver, int] = {}

    def poll(self) -> None:
        """Inject a fault if its step is reached, and schedule the next poll."""
        cluster = self._cluster
        if cluster.now >= self._until:
            return
        steps = {self._step_of(driver): name for name, driver in _drivers(cluster).items()}
        pause = REPAIR_POLL_SECONDS if any(steps) else IDLE_POLL_SECONDS
        if self._awaited_step in steps:
            self._picker.follower = steps[self._awaited_step]
            kind = self._rng.choice(REPAIR_FAULT_KINDS)
            if self._nemesis.try_inject(self._picker, self._rng.choice(FAULTS_BY_KIND[kind])):
                cluster.invariants.marks.reach(repair_fault_mark(kind, self._awaited_step))
                self._awaited_step = self._rng.choice(REPAIR_STEPS)
                self._repair_counts.clear()
                pause += self._rng.uniform(0, PAUSE_SECONDS_MAX)
        cluster.call_at(round(cluster.now + pause, DECIMAL_PLACES), self.poll)

    def _step_of(self, driver: Driver) -> str:
        """Return the step of REPAIR_STEPS in which a member is, or ""."""
        saving, asking, receiving, loading, installed = REPAIR_STEPS
        repairs = _checks_of(driver).repairs
        has_installed = repairs.count > self._repair_counts.get(driver, repairs.count)
        self._repair_counts[driver] = repairs.count
        role = driver.raft.role
        if not isinstance(role, Follower) or not role.awaits_repair:
            return installed if has_installed else ""
        incoming = role.incoming_snapshot
        if incoming is None:
            return asking if repairs.saved_path else saving
        is_last_chunk = incoming.snapshot.size - incoming.stored_bytes <= driver.raft.config.install_bytes_max
        return loading if is_last_chunk and incoming.is_storing else receiving


def _checks_of(driver: Driver) -> "state_checks.StateChecks":
    return cast("ClientRequests", driver.requests).state_checks


def _drivers(cluster: SimulatedCluster) -> dict[str, Driver]:
    servers = {name: node.server for name, node in cluster.nodes.items()}
    return {name: each.driver for name, each in servers.items() if each is not None and each.driver is not None}


def _remove_lost_voters(cluster: SimulatedCluster) -> None:
    """Remove permanently failed voters from the cluster's configuration, as an operator would.

    If the running members have different states, the leader waits for the state hashes of the absent voters, which
    could give one state a quorum. Only their removal ends that wait.
    """
    for member in cluster.membership.voters:
        if not cluster.nodes[member.id].may_start:
            cluster.membership.request_change_if_safe(Change.REMOVE, member.id)


async def _finish_deployment(cluster: SimulatedCluster) -> None:
    """Give all members one release, because a member with other code may keep other plain objects until then."""
    kind = cluster.streams["last release"].choice([*BANK_RELEASES])
    release = cluster.releases.latest = drift_release(kind)
    for name in [*cluster.nodes]:
        driver = _drivers(cluster).get(name)
        hosts = () if driver is None else driver.executor.context.user_defined_hosts.values()
        if not any(type(each.machine) is BANK_RELEASES[kind] for each in hosts):
            cluster.releases.upgrade(name, release)
            await asyncio.sleep(1)


async def wait_for_agreement(cluster: SimulatedCluster, workload: DriftWorkload) -> None:
    """End the drift in a healed cluster, and wait until a check has found all members equal.

    From then on, the simulator compares the members' real objects, as strictly as in any other run.

    Raises:
        SimulationError: If the members do not agree in time (invariant 34).
    """
    if workload.has_plain_object:
        await _finish_deployment(cluster)
    client = await cluster.client(SETTLING_CLIENT)
    settling = cluster.run_on(SETTLING_CLIENT, workload.settle(client))
    await cluster.until(settling.done, AGREEMENT_TIMEOUT_SECONDS, "the end of the drift")
    await asyncio.sleep(1)  # for the timers that only some members have
    last_index = max(each.raft.log.last_index for each in _drivers(cluster).values())

    def agree() -> bool:
        members = [_checks_of(each) for each in _drivers(cluster).values()]
        if any(each.undecided_index > last_index for each in members):
            _remove_lost_voters(cluster)
        index = min(each.checked_index for each in members)
        # A check skips the sessions while they hold results or events from a snapshot.
        has_sessions = all(each._own_hashes(index).get(Section.SESSIONS) for each in members)
        return len(members) == 1 or (index > last_index and has_sessions)

    await cluster.until(agree, AGREEMENT_TIMEOUT_SECONDS, "all members to agree")
    cluster.invariants.allows_repairs = False

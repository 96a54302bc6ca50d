"""The invariants of a soak run, and the events that must occur for the run to count as a valid test."""

import sys
from collections import Counter
from collections.abc import Iterable, Mapping
from enum import StrEnum

from tools.soak.plan import Plan

FAILURE_LOG_MARKERS = (" CRITICAL ", "is not the majority's", "states differ")
"""Substrings of the log lines in which a member reports that it halts, or that replicas have diverged."""

REQUIRED_FRACTION = 0.2
"""The fraction of an event's planned repetitions that must succeed. Kills and a busy host make some of them fail."""


class SoakError(Exception):
    """The run has failed. The message says why."""


class RequiredEvent(StrEnum):
    """The events that a soak run counts. The run fails if any of them occurs too rarely."""

    MAP_WRITES = "map writes acknowledged"
    BANK_WRITES = "state machine writes acknowledged"
    ETCD_WRITES = "etcd writes acknowledged"
    STEADY_CALLS = "open-loop calls answered"
    BURSTS = "bursts of open-loop calls drained"
    BACKUPS = "backups"
    STATE_CHECKS = "state checks"
    SNAPSHOTS = "snapshots"
    FOLLOWER_SNAPSHOTS = "snapshots seen on followers"
    QUOTA_COUNTS = "byte quota readings"
    QUOTA_REFUSALS = "writes refused by a byte quota"
    MAP_EXPIRIES = "mass expiries of a map"
    QUEUE_EXPIRIES = "mass expiries of a queue"
    QUEUE_ITEMS = "queue items finished"
    REFUSALS = "unauthorized clients refused"
    ETCD_REFUSALS = "unauthorized etcd clients refused"
    LEADER_KILLS = "kills of the leader"
    FOLLOWER_KILLS = "kills of a follower"
    CLUSTER_KILLS = "kills of all members"
    CHILDREN = "child processes left to finish"
    CHILD_KILLS = "kills of a child process"
    REPLACEMENTS = "members replaced"


def missing_events(plan: Plan, counts: Mapping[RequiredEvent, int]) -> dict[RequiredEvent, int]:
    """Return the events that occurred too rarely for the duration of the run, each with its required count."""
    intervals: dict[RequiredEvent, float] = {
        RequiredEvent.MAP_WRITES: 1,
        RequiredEvent.BANK_WRITES: 1,
        RequiredEvent.ETCD_WRITES: 1,
        RequiredEvent.STEADY_CALLS: 1,
        RequiredEvent.BURSTS: plan.burst_interval,
        RequiredEvent.BACKUPS: plan.backup_interval,
        RequiredEvent.STATE_CHECKS: plan.check_interval,
        RequiredEvent.QUOTA_COUNTS: plan.backup_interval,
        RequiredEvent.MAP_EXPIRIES: plan.expiry_interval,
        RequiredEvent.QUEUE_EXPIRIES: plan.expiry_interval,
        RequiredEvent.LEADER_KILLS: 3 * plan.kill_interval,
        RequiredEvent.FOLLOWER_KILLS: 3 * plan.kill_interval,
        RequiredEvent.CLUSTER_KILLS: 3 * plan.kill_interval,
        RequiredEvent.CHILDREN: plan.backup_interval,
        RequiredEvent.CHILD_KILLS: 2 * plan.kill_interval,
    }
    missing = {}
    for event in RequiredEvent:
        if sys.platform != "linux" and event in (RequiredEvent.CHILDREN, RequiredEvent.CHILD_KILLS):
            continue  # members fork only on Linux
        required = max(1, int(REQUIRED_FRACTION * plan.seconds / intervals.get(event, plan.seconds)))
        if counts.get(event, 0) < required:
            missing[event] = required
    return missing


def check_log(member: str, lines: Iterable[str]) -> None:
    """Raise SoakError if a member has logged that it halts, or that states differ."""
    for line in lines:
        if any(alarm in line for alarm in FAILURE_LOG_MARKERS):
            raise SoakError(f"member {member} logged: {line.strip()}")


class CounterBounds:
    """Tracks the lowest and highest possible values of counters that one client increments sequentially.

    A counter must be at least the last acknowledged value, or else a write was lost. It must be at most the number of
    calls that may have been applied, or else a write was applied twice. A call with an unknown outcome may still be
    applied later.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._lowest: Counter[int] = Counter()
        self._highest: Counter[int] = Counter()

    def record_sent(self, key: int) -> None:
        """Record an increment before it is sent."""
        self._highest[key] += 1

    def record_not_applied(self, key: int) -> None:
        """Record that the last increment certainly had no effect."""
        self._highest[key] -= 1

    def record_acknowledged(self, key: int, value: int) -> None:
        """Record the value that the last increment returned.

        Raises:
            SoakError: If the value is outside the possible range.
        """
        self._lowest[key] += 1
        self._check(key, value)
        self._lowest[key] = value

    def verify(self, values: Mapping[int, int]) -> None:
        """Raise `SoakError` if any counter's value is outside its possible range. A missing counter counts as 0."""
        for key in sorted({*self._highest, *values}):
            self._check(key, values.get(key, 0))

    def _check(self, key: int, value: int) -> None:
        if value < self._lowest[key]:
            raise SoakError(
                f"{self._name}: an acknowledged write was lost: key {key} is {value}, not at least {self._lowest[key]}"
            )
        if value > self._highest[key]:
            raise SoakError(
                f"{self._name}: a write was repeated, or applied although it was refused: key {key} is {value}, not at "
                f"most {self._highest[key]}"
            )


class FinishedItems:
    """The queue items whose completion was acknowledged."""

    def __init__(self) -> None:
        self.items: set[int] = set()

    def check_not_finished(self, item: int) -> None:
        """Raise `SoakError` if `item`, which a worker has just taken from the queue, was already finished."""
        if item in self.items:
            raise SoakError(f"queue: item {item} was handed out again after it was finished")

    def verify(self, completions: Mapping[int, int]) -> None:
        """Raise SoakError unless the cluster has recorded exactly one completion of each finished item."""
        for item in sorted(self.items):
            count = completions.get(item, 0)
            if count != 1:
                raise SoakError(f"queue: item {item} was finished {count} times, not once")

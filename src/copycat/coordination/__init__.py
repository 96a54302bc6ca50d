"""Replicated coordination: locks, semaphores, queues, groups, elections and topics."""

from typing import TYPE_CHECKING

from copycat.util.lazy_import import lazy_module_getattr

if TYPE_CHECKING:
    from copycat.coordination.combined_scope import hold_all
    from copycat.coordination.election import DistributedLeaderElection, Term
    from copycat.coordination.items import DeadItem, HeldItem, Retry, TakenItem, WaitingItem
    from copycat.coordination.lock import DistributedLock, HeldLock
    from copycat.coordination.locks import DistributedLocks
    from copycat.coordination.queue import DistributedQueue
    from copycat.coordination.read_write import DistributedReadWriteLock
    from copycat.coordination.scope import HeldScope
    from copycat.coordination.semaphore import DistributedSemaphore, HeldPermits
    from copycat.coordination.topic import DistributedTopic
    from copycat.group import DistributedGroup, Team
    from copycat.periodic import PeriodicRun
# Import each module only when it is first used. Groups and periodic jobs are outside this package because they are
# built on maps and values.
else:
    __getattr__ = lazy_module_getattr(
        __name__,
        {
            "DeadItem": "copycat.coordination.items",
            "DistributedGroup": "copycat.group",
            "DistributedLeaderElection": "copycat.coordination.election",
            "DistributedLock": "copycat.coordination.lock",
            "DistributedLocks": "copycat.coordination.locks",
            "DistributedQueue": "copycat.coordination.queue",
            "DistributedReadWriteLock": "copycat.coordination.read_write",
            "DistributedSemaphore": "copycat.coordination.semaphore",
            "DistributedTopic": "copycat.coordination.topic",
            "HeldItem": "copycat.coordination.items",
            "HeldLock": "copycat.coordination.lock",
            "HeldPermits": "copycat.coordination.semaphore",
            "HeldScope": "copycat.coordination.scope",
            "PeriodicRun": "copycat.periodic",
            "Retry": "copycat.coordination.items",
            "TakenItem": "copycat.coordination.items",
            "Team": "copycat.group",
            "Term": "copycat.coordination.election",
            "WaitingItem": "copycat.coordination.items",
            "hold_all": "copycat.coordination.combined_scope",
        },
    )

__all__ = [
    "DeadItem",
    "DistributedGroup",
    "DistributedLeaderElection",
    "DistributedLock",
    "DistributedLocks",
    "DistributedQueue",
    "DistributedReadWriteLock",
    "DistributedSemaphore",
    "DistributedTopic",
    "HeldItem",
    "HeldLock",
    "HeldPermits",
    "HeldScope",
    "PeriodicRun",
    "Retry",
    "TakenItem",
    "Team",
    "Term",
    "WaitingItem",
    "hold_all",
]


def __dir__() -> list[str]:
    return __all__

"""The replicas of `copycat.testing`, which need no Raft. With two replicas, each block checks that they agree."""

from copycat.testing.local import LocalClient, Replicas, connect, local_client
from copycat.testing.local import ResourceReplica as Replica

__all__ = ["LocalClient", "Replica", "Replicas", "connect", "expiring", "local_client"]


def expiring(replica: Replica) -> int:
    """How many entries go by themselves, each by a timer."""
    waiting, _ = replica.context.timers.capture_pending()
    return sum(timer.method == "_expire" for timer in waiting)

"""Mistakes that let one stalled disk harm clients."""

from tests.canaries.canary import Canary

STALLS = (
    Canary(
        name="A leader proposes nothing while its flush stalls",
        module="copycat.raft.server.driver",
        before="return since is not None and (self._clock.monotonic() - since) * 1000 >= raft.config.heartbeat_ms",
        after="return False",
        danger="no keep-alive is committed, and every client loses its locks",
        judges=("19",),
    ),
    Canary(
        name="A follower that its disk holds back keeps its clients",
        module="copycat.raft.server.driver",
        before="is_stuck = index is not None and index == self._held_back_at_index",
        after="is_stuck = False",
        danger="a client is granted a lock without learning of it, and all others wait behind it",
        judges=("34",),
        simulation="stalls",
    ),
)

"""Mistakes that let one stalled or full disk harm clients."""

from tests.canaries.canary import Canary

NO_RELAY = Canary(
    name="A leader sends no events for a stuck follower",
    module="copycat.raft.server.requests.event_relay",
    before="self.stuck_members = stuck",
    after="",
    danger="a program that embeds the follower wins a lock without learning of it, and all others wait behind it",
    judges=("34",),
    simulation="sick",
)
NO_HAND_OVER = Canary(
    name="A leader without disk space stays the leader",
    module="copycat.raft.server.cluster.room",
    before="driver.post(LeadershipTransferRequested(successor))",
    after="",
    danger="one low disk stops the writes of all clients",
    judges=("34",),
    simulation="sick",
)

STALLS = (
    NO_RELAY,
    NO_HAND_OVER,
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
        module="copycat.raft.server.clients",
        before="is_stuck = index is not None and index == self._held_back_at_index",
        after="is_stuck = False",
        danger="a client is granted a lock without learning of it, and all others wait behind it",
        judges=("34",),
        simulation="stalls",
        also=NO_RELAY,
    ),
)

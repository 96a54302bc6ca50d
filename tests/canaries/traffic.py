"""Mistakes that show only under open-loop load, whose calls arrive whether or not earlier ones were answered."""

from tests.canaries.canary import Canary

TRAFFIC = (
    Canary(
        name="A stale read is repeated alone",
        module="copycat.raft.client.in_flight",
        before="self._repeat_all()",
        after="""
            group.holds_events = True
            self._retry_as_linearizable(group)
        """,
        danger="reads and mirrors fall ever further behind on an idle cluster, without any error",
        judges=("48",),
        simulation="burst of reads",
    ),
    Canary(
        name="A response that an event has overtaken is accepted",
        module="copycat.raft.client.in_flight",
        before="if index < floor or index < events.last_released_index:",
        after="if index < floor:",
        danger="a program that stores both its reads and its events replaces a new value with an old one",
        judges=("13",),
        simulation="burst of reads",
    ),
    Canary(
        name="A weak query overtakes an unanswered stronger one",
        module="copycat.raft.client.in_flight",
        before="group.consistency = self.groups[-1].consistency",
        after="pass",
        danger="followers' clients with a mirror repeat their reads, and keep the leader overloaded after a burst",
        judges=("48",),
        simulation="burst of queries",
    ),
    Canary(
        name="Queries have no budget",
        module="copycat.raft.server.requests.reads",
        before="seconds = monotonic() - began",
        after="seconds = 0.0",
        danger="a burst of slow queries starts elections that never end, and costs quiet clients their locks",
        judges=("49",),
        simulation="burst of queries",
    ),
    Canary(
        name="Relayed responses are queued without a limit",
        module="copycat.raft.server.connections",
        before="return 0 if link is None else self._client_frame_queue.queued_bytes(link)",
        after="return 0",
        danger="large results through a follower abort its link to the leader again and again",
        judges=("49",),
        simulation="burst of responses",
    ),
)

"""Mistakes about members that forget what they acknowledged, or have slept through what others did."""

from tests.canaries.canary import Canary

HASTE = Canary(
    name="A member that has just started elects a shorter log than one that is there",
    module="copycat.raft.core.raft",
    before="return max([own, *self.peer_log_ends.values()]) if self.now < self.defer_to_newer_logs_until_ms else own",
    after="return own",
    danger="a leader that lost its last write elects a member that lacks it, too",
    judges=("5",),
)
"""The second guard against older copies: while it stands, most mistakes in the first have no consequences."""

FORGETTING = (
    Canary(
        name="An older copy of a log counts like the whole",
        module="copycat.raft.core.recovering",
        before='return raft.durable_index < acknowledged.match_index and raft.role.name != "passive"',
        after="return False",
        danger="a member that was put back elects one that lacks acknowledged writes",
        judges=("4", "5", "6", "11", "25", "26"),
        simulation="losses",
        also=HASTE,
    ),
    Canary(
        name="A leader that stood still says alone that a session has ended",
        module="copycat.raft.server.requests.admission",
        before="self._after_leadership_confirmed(origin, partial(_send_session_ended, origin, session_id))",
        after="_send_session_ended(origin, session_id)",
        danger="a client gives up a session that a later leader has let in, and everything that it holds",
        judges=("18",),
        simulation="standstills",
    ),
)

"""Mistakes about members that forget what they acknowledged, or have slept through what others did."""

from tests.canaries.canary import Canary

FORGETTING = (
    Canary(
        name="An older copy of a log counts like the whole",
        module="copycat.raft.core.recovering",
        before='return raft.durable_index < acknowledged.match_index and raft.role.name != "passive"',
        after="return False",
        danger="a member that was put back elects one that lacks acknowledged writes",
        judges=("4", "5", "6", "11", "25", "26"),
        simulation="losses",
    ),
    Canary(
        name="A leader that stood still says alone that a session has ended",
        module="copycat.raft.server.admission",
        before="self._confirm(origin, partial(_tell_end, origin, session_id))",
        after="_tell_end(origin, session_id)",
        danger="a client gives up a session that a later leader has let in, and everything that it holds",
        judges=("18",),
        simulation="standstills",
    ),
)

"""Mistakes in the acknowledgement of keep-alives that wait behind a scan of the state."""

from tests.canaries.canary import Canary

SCANS = (
    Canary(
        name="Keep-alives wait for a scan",
        module="copycat.raft.server.driver",
        before="self.requests.acknowledge_committed_keep_alives()",
        after="pass",
        danger="a snapshot of a large state costs every client its locks",
        judges=("19",),
        simulation="scans",
    ),
    Canary(
        name="A scanning leader acknowledges a keep-alive before its commit",
        module="copycat.raft.server.requests.admission",
        before="while indices and indices[0] <= commit_index:",
        after="while indices:",
        danger="a client of a deposed leader keeps a lock that the next leader passes on",
        judges=("18", "21", "22"),
        simulation="scans",
    ),
    Canary(
        name="A scanning leader forgets that it has proposed an expiry",
        module="copycat.raft.server.requests.admission",
        before="self._proposed_ends[session_id] = max(ack, self._proposed_ends.get(session_id, 0))",
        after="pass",
        danger="a client is told that its session lives, after the followers have passed its locks on",
        judges=("18",),
        simulation="scans",
    ),
    Canary(
        name="A scanning leader forgets that a session is closing",
        module="copycat.raft.server.requests.admission",
        before="self._proposed_ends[session_id] = inf",
        after="pass",
        danger="a client is told that its session lives, after the followers have ended it",
        judges=("18",),
        simulation="scans",
    ),
    Canary(
        name="An overflow ends a session at once",
        module="copycat.raft.machine.executor",
        before="session.evict_after_overflow()",
        after="self._end_session(session.id, index, SessionEndReason.OVERFLOWED, outcomes)",
        danger="a lock passes on while its holder still relies on it",
        judges=("18", "21", "22"),
        simulation="scans",
    ),
)

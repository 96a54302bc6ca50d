"""Mistakes in the repair of a member whose state differs."""

from tests.canaries.canary import Canary

REPAIRS = (
    Canary(
        name="A repair discards the entries after its snapshot",
        module="copycat.raft.core.snapshot_transfer",
        before="raft.effects.append(InstallSnapshot(snapshot, event.state, keeps_log=True))",
        after="raft.effects.append(InstallSnapshot(snapshot, event.state))",
        danger="a follower loses entries that it has acknowledged",
        judges=("7", "a log is never reset to below what is committed"),
        simulation="repairs",
    ),
    Canary(
        name="A repair ignores a snapshot whose entries are committed",
        module="copycat.raft.core.snapshot_transfer",
        before="if snapshot.index <= (raft.applied_index if role.awaits_repair else raft.commit_index):",
        after="if snapshot.index <= raft.commit_index:",
        danger="a member keeps its wrong state, and applies nothing for minutes",
        judges=("34",),
        simulation="repairs",
    ),
    Canary(
        name="A state check ignores the lineages",
        module="copycat.raft.server.checks.state_checks",
        before="if self._may_compare_lineages(known, reports, verdict):",
        after="if False:",
        danger="members keep different plain objects after a deployment",
        judges=("30",),
        simulation="repairs",
    ),
    Canary(
        name="A leader that needs a repair after a transaction evicts no session",
        module="copycat.raft.server.requests.outcome_recorder",
        before="sessions = [each.id for each in executor.sessions if self._uses_affected_resource(each.id)]",
        after="pass",
        danger="a worker waits forever for a job that it already holds",
        judges=("34",),
        simulation="repairs",
    ),
)

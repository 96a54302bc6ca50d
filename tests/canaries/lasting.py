"""Mistakes that cost nothing while all is well in the end: a minority is gone for good, links are long, or work is."""

from tests.canaries.canary import Canary

LASTING = (
    Canary(
        name="Members change although too few are there to agree",
        module="copycat.raft.core.leader",
        before="reason = reason or missing_quorum_reason(raft.membership, proposed, responsive_members(raft, role))",
        after="",
        danger="with one of three dead, removing a living member ends the cluster for good",
        judges=("34",),
    ),
    Canary(
        name="Commands that come together with a wish to hand over are refused",
        module="copycat.raft.core.raft",
        before="""
            if type(raft.role) is leader.Leader and raft.is_ready_leader:
                leader.propose(raft, raft.role, event)
        """,
        after="""
            if type(raft.role) is leader.Leader and raft.is_ready_leader and raft.role.transferee is None:
                leader.propose(raft, raft.role, event)
        """,
        danger="when the successor falls silent their clients are never answered again",
        judges=("34", "the core refuses no proposal while its member admits commands"),
    ),
    Canary(
        name="Only the answer to the latest piece of a snapshot is believed",
        module="copycat.raft.core.snapshot_transfer",
        before="""
            if response.serial == transfer.acknowledged_serial and response.offset <= transfer.offset:
                return  # a duplicate response
        """,
        after="""
            if response.serial != transfer.serial:
                return
        """,
        danger="over a long link no snapshot ever arrives",
        judges=("34",),
    ),
    Canary(
        name="A member that stood still blames the others for their silence",
        module="copycat.raft.core.raft",
        before="self.stall_grace_until_ms = max(self.stall_grace_until_ms, until_ms)",
        after="pass",
        danger="a command that takes longer than an election timeout costs elections",
        judges=("34",),
    ),
    Canary(
        name="A leader checks its quorum during its grace period",
        module="copycat.raft.core.leader",
        before="return max(quorum_activity_ms + raft.config.election_timeout_ms, raft.stall_grace_until_ms)",
        after="return quorum_activity_ms + raft.config.election_timeout_ms",
        danger="slow commands cost elections although no member replays any more",
        judges=("34",),
        simulation="needed replay",
    ),
)

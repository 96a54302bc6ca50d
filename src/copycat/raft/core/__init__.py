"""The Raft algorithm as a pure function: events go in, and effects come out.

The core uses no clock, random number generator, socket or file of its own. Start reading at `raft.py`.

| Mechanism | Definition |
|---|---|
| Pre-vote | `candidate.start_pre_vote`, `votes.on_pre_vote_request` |
| Election | `candidate.start_election`, `votes.on_vote_request` |
| Log replication | `progress.replicate`, `follower.on_append` |
| Quorum | `membership_log.quorum_size`, `membership_log.quorum_value` |
| Commitment | `leader.advance_commit_index` |
| CheckQuorum | `leader.check_quorum_deadline` |
| Read index | `leader.request_read_index` |
| Leader lease | `leader.leader_lease_deadline`, `Raft.extend_vote_lockout` |
| Leadership transfer | `leader.start_leadership_transfer` |
| Transfer after a disk stall | `stalled_disks` |
| Membership change | `leader.propose_membership_change` |
| Learner | `Membership.learners` |
| InstallSnapshot | `snapshot_transfer` |
"""

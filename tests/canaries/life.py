"""Mistakes about snapshots, and about who takes part."""

from tests.canaries.canary import Canary

LIFE = (
    Canary(
        name="Sessions are missing from a snapshot",
        module="copycat.raft.machine.snapshot",
        before="executor.sessions.add(_restored_session(remaining))",
        after="_restored_session(remaining)",
        danger="who goes on from one knows none of the clients: their locks and ephemeral entries stay for ever",
        judges=("6", "27", "30", "and is not open"),
    ),
    Canary(
        name="What was answered is missing from a snapshot",
        module="copycat.raft.machine.snapshot",
        before="session.stored_results.append(Results(session.id, *_read_fields(left, SnapshotRecordKind.RUN)))",
        after="_read_fields(left, SnapshotRecordKind.RUN)",
        danger="a command that is sent again is answered with nothing",
        judges=("6", "15", "27", "30"),
    ),
    Canary(
        name="Timers are missing from a snapshot",
        module="copycat.raft.machine.snapshot",
        before="timers.put(sequence, target, method, arguments, "
        "due, interval_ms, GraceTimer if kind is grace_kind else Timer)",
        after="",
        danger="members that go on from one let nothing expire that the others do",
        judges=("6", "23", "27", "30"),
    ),
    Canary(
        name="Events that wait are missing from a snapshot",
        module="copycat.raft.machine.snapshot",
        before="queue.restore_batch(*_read_fields(left, SnapshotRecordKind.EVENTS))",
        after="_read_fields(left, SnapshotRecordKind.EVENTS)",
        danger="a client whose server started from one misses some events",
        judges=("6", "16", "27", "30"),
    ),
    Canary(
        name="A snapshot holds the state as it is when it is written",
        module="copycat.raft.machine.snapshot",
        before="runs = list(session.stored_results)",
        after="runs = session.stored_results",
        danger="what comes while it is written is in it in part, and comes again from the log",
        judges=("6", "27", "28", "30", "changed size", "mutated during iteration"),
    ),
    Canary(
        name="A change of members that is dropped from the log stays in force",
        module="copycat.raft.core.raft",
        before="if self.memberships.truncate_after(index):",
        after="if False:",
        danger="members count other majorities, so that two of them may lead",
        judges=("9", "lists follow the log"),
    ),
    Canary(
        name="Members without a vote are counted",
        module="copycat.raft.core.raft",
        before="self.voters = membership.voters",
        after="self.voters = membership.members",
        danger="what a majority of the voters does not hold is acknowledged, or nobody can be elected",
        judges=("1", "5", "34", "36"),
    ),
    Canary(
        name="Members change while another change is not certain",
        module="copycat.raft.core.leader",
        before="elif raft.membership.index > raft.commit_index:",
        after="elif False:",
        danger="two majorities need not have a member in common, so that two members may lead",
        judges=("9",),
    ),
    Canary(
        name="Who was removed is not told",
        module="copycat.raft.server.identity",
        before="return self.is_formed and hello.cluster_id == self.cluster_id and hello.member_id in self.removed",
        after="return False",
        danger="a server that was cut off while it was removed waits for a leader for ever",
        judges=("34",),
    ),
    Canary(
        name="A lease goes on while leadership is handed over",
        module="copycat.raft.core.leader",
        before="if role.timeout_now_sent or role.first_lease_round == NEVER:",
        after="if role.first_lease_round == NEVER:",
        danger="the old leader answers reads by its lease while the new one writes",
        judges=("12",),
        simulation="lease transfer",
    ),
)

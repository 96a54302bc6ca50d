"""Mistakes in elections, in replication, and in reads: `copycat.raft.core` and who drives it."""

from tests.canaries.canary import Canary

CONSENSUS = (
    Canary(
        name="A vote leaves before it is on the disk",
        module="copycat.raft.core.raft",
        before='if self.vote not in ("", self.member_id) and self.vote_is_durable:',
        after='if self.vote not in ("", self.member_id):',
        danger="after a power cut the member votes again in the same term, for another: two leaders",
        judges=("1", "2"),
    ),
    Canary(
        name="A vote is cleared when the leader of its term is found",
        module="copycat.raft.core.raft",
        before="""
            if self.leader != member:
                self.leader, self.last_term_with_leader = member, self.term
                self.emit_role_changed()
        """,
        after="""
            if self.leader != member:
                self.leader, self.last_term_with_leader, self.vote = member, self.term, ""
                self.effects.append(Persist(self.term, ""))
                self.emit_role_changed()
        """,
        danger="the member may vote a second time in the term: two leaders",
        judges=("2",),
    ),
    Canary(
        name="A candidate asks for votes before its own is on the disk",
        module="copycat.raft.core.candidate",
        before=(
            "raft.become(Candidate(deadline_ms=raft.now, is_pre_vote=False, "
            "is_leadership_transfer=is_leadership_transfer))"
        ),
        after="""
            role = Candidate(deadline_ms=raft.now, is_pre_vote=False, is_leadership_transfer=is_leadership_transfer)
            raft.become(role)
            for member in raft.peers:
                raft.send(
                    member, VoteRequest(term=raft.term, last_index=raft.log.last_index, last_term=raft.log.last_term)
                )
        """,
        danger="it leads a term that it has forgotten after a power cut, and votes in it for another",
        judges=("2",),
    ),
    Canary(
        name="A majority of an even number is half of it",
        module="copycat.raft.core.membership_log",
        before="return voter_count // 2 + 1",
        after="return (voter_count + 1) // 2",
        danger="in a cluster of four, two halves elect a leader each, and both go on",
        judges=("1", "2", "5", "34"),
    ),
    Canary(
        name="Half of an even number commits",
        module="copycat.raft.core.membership_log",
        before="return ordered[len(ordered) // 2]",
        after="return ordered[(len(ordered) - 1) // 2]",
        danger="an acknowledged write is on two of four members, and the other two elect a leader without it",
        judges=("5",),
    ),
    Canary(
        name="A follower acknowledges entries before they are on its disk",
        module="copycat.raft.core.follower",
        before="match = raft.log.block_end_at_or_below(min(raft.durable_index, role.verified_index))",
        after="match = raft.log.block_end_at_or_below(role.verified_index)",
        danger="a power cut takes acknowledged writes from a majority",
        judges=("5", "7"),
    ),
    Canary(
        name="A leader counts itself before its own disk has the entry",
        module="copycat.raft.core.leader",
        before="index = quorum_value(with_own_value_if_voter(raft, raft.durable_index, match_indices))",
        after="index = quorum_value(with_own_value_if_voter(raft, raft.log.last_index, match_indices))",
        danger="a power cut takes acknowledged writes from a majority",
        judges=("5",),
    ),
    Canary(
        name="A late append cuts off what stands behind its end",
        module="copycat.raft.core.follower",
        before="""
            for position, block in enumerate(request.blocks):
                local_term = log.term_at(block.first_index)
        """,
        after="""
            end = request.blocks[-1].last_index if request.blocks else request.previous_index
            if log.last_index > end:
                raft.truncate(end)
            for position, block in enumerate(request.blocks):
                local_term = log.term_at(block.first_index)
        """,
        danger="a repeated or delayed request takes back entries that were acknowledged",
        judges=(
            "a commit index beyond the log",
            "4",
            "5",
            "7",
            "a leader asked to drop committed entries",
            "truncation must fall between blocks",
        ),
    ),
    Canary(
        name="A commit index may go back",
        module="copycat.raft.core.raft",
        before="if index > self.commit_index:",
        after="if index != self.commit_index:",
        danger="what is committed loses its protection, and reads are answered with an older state",
        judges=("8",),
    ),
    Canary(
        name="A block that was replaced is applied, because it was still at hand",
        module="copycat.raft.server.driver",
        before="self._block_cache.truncate_after(effect.index)",
        after="pass",
        danger="one member applies what was never committed",
        judges=("6", "blocks are applied in order", "no time passed"),
    ),
)

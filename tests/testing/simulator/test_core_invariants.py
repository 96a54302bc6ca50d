"""The watch sees what must never happen. Each case breaks a sound member in one place; numbers are reliability §1's."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace
from tools.search.cores import decode_configuration, encode_configuration

from copycat.errors import InvariantError
from copycat.raft.core.effects import AppendToLog, RoleChanged, Send, Truncate
from copycat.raft.core.log_view import LogView
from copycat.raft.core.raft import Raft
from copycat.raft.protocol.entries import BlockKind
from copycat.raft.protocol.messages import AppendResponse, VoteRequest, VoteResponse
from copycat.testing.simulator.invariants import ClusterChecker, MembershipChecker, StepChecker
from tests.raft.core.member import Member, append_to, blocks_of, propose, ready


def follower() -> Member:
    """Has three durable entries of its leader `b`, two of them committed."""
    blocks = blocks_of(1, 1, 1)
    member = Member(blocks, term=2, vote="b")
    member.follow("b")
    member.receive("b", append_to(blocks, term=2, commit=2))
    return member


def answer(*, match: int = 0, term: int = 2, accepted: bool = True) -> Send:
    return Send("b", AppendResponse(term=term, round=1, accepted=accepted, match_index=match, hint_index=0, sent_ms=0))


def vote(*, term: int, granted: bool = True) -> Send:
    return Send("b", VoteResponse(term=term, granted=granted))


def stored(index: int) -> AppendToLog:
    return AppendToLog(first_index=index, count=1, term=2, kind=2, time=0, chain_before=0, chain=0, body=b"")


def applied_beyond_commit(raft: Raft) -> None:
    raft.applied_index = raft.commit_index + 1


def committed_beyond_log(raft: Raft) -> None:
    raft.commit_index = raft.log.last_index + 1


@pytest.mark.parametrize(
    ("breaks", "message"),
    [
        (lambda raft: setattr(raft, "term", raft.term - 1), "2: a term fell"),
        (lambda raft: setattr(raft, "vote", "c"), "2: a vote changed"),
        (lambda raft: setattr(raft, "vote", ""), "2: a vote changed"),
        (lambda raft: setattr(raft, "commit_index", 1), "8: the commit index decreased"),
        (applied_beyond_commit, "8: the applied, commit and last indices are out of order"),
        (committed_beyond_log, "8: the applied, commit and last indices are out of order"),
        (lambda raft: setattr(raft, "durable_index", 4), "7: the durable index is beyond the end of the log"),
        (lambda raft: setattr(raft, "log_time", raft.log_time - 1), "24: log time fell"),
        (lambda raft: setattr(raft, "persisted_term", 3), "2: a term was persisted before"),
    ],
)
def test_invalid_member_state_raises_invariant_error(breaks: Callable[[Raft], None], message: str) -> None:
    member = follower()
    breaks(member.raft)
    with pytest.raises(InvariantError, match=message):
        member.watch.check(member.raft, [])


def test_checker_detects_a_decreasing_applied_index() -> None:
    member = follower()
    member.raft.applied_index = 2
    member.watch.check(member.raft, [])
    member.raft.applied_index = 1
    with pytest.raises(InvariantError, match="8: the applied index decreased"):
        member.watch.check(member.raft, [])


def test_checker_accepts_a_new_member() -> None:
    watch = StepChecker()
    assert (watch.term, watch.vote, watch.commit_index, watch.applied_index, watch.log_time) == (0, "", 0, 0, 0)
    watch.check(Member().raft, [])


def test_checker_allows_a_new_vote_in_a_new_term() -> None:
    member = follower()
    member.raft.term, member.raft.vote = 3, ""
    member.watch.check(member.raft, [])
    member.raft.vote = "c"
    member.watch.check(member.raft, [])
    assert (member.watch.term, member.watch.vote) == (3, "c")


@pytest.mark.parametrize(
    ("effect", "message"),
    [
        (Truncate(1), "5: a committed entry was truncated"),
        (vote(term=3), "2: a vote was sent before it was durable"),
        (Send("b", VoteRequest(term=3, last_index=1, last_term=1)), "2: a vote was sent before it was durable"),
        (answer(match=4), "7: acknowledged before the flush"),
        (answer(term=3), "2: a response was sent before its term was durable"),
    ],
)
def test_forbidden_effect_raises_invariant_error(effect: Send | Truncate, message: str) -> None:
    member = follower()
    with pytest.raises(InvariantError, match=message):
        member.watch.check(member.raft, [effect])


@pytest.mark.parametrize(
    "effect",
    [Truncate(2), vote(term=2), vote(term=3, granted=False), answer(match=3), answer(term=3, match=9, accepted=False)],
)
def test_checker_accepts_valid_effects(effect: Send | Truncate) -> None:
    member = follower()
    member.watch.check(member.raft, [effect])


def test_checker_detects_a_proposal_by_a_learner() -> None:
    member = Member(term=2, voting=False)
    member.watch.check(member.raft, [])
    with pytest.raises(InvariantError, match="a learner proposed an entry"):
        member.watch.check(member.raft, [stored(1)])
    other = follower()
    other.watch.check(other.raft, [stored(4)])  # proposed as a leader, and stepped down in the same step


def test_checker_detects_a_candidate_voting_for_another_member() -> None:
    member = Member(term=2)
    member.step(after=500)
    member.watch.check(member.raft, [])  # asks first, and may have voted for someone
    candidate = Member(term=2)
    candidate.campaign()
    candidate.raft.vote = candidate.watch.vote = "b"
    with pytest.raises(InvariantError, match="a candidate has not voted for itself"):
        candidate.watch.check(candidate.raft, [])


# -- leaders ---------------------------------------------------------------------------------------------------------


def test_checker_detects_a_leader_that_follows_another_member() -> None:
    member = ready()
    member.raft.leader = "b"
    with pytest.raises(InvariantError, match="a leader names another member as the leader"):
        member.watch.check(member.raft, [])


@pytest.mark.parametrize(
    ("field", "value", "message"),
    [
        ("match_index", 2, "7: a match index decreased"),
        ("next_index", 3, "the next index must stay above the match index"),
        ("next_index", 2, "the next index must stay above the match index"),
    ],
)
def test_checker_detects_invalid_follower_progress(field: str, value: int, message: str) -> None:
    member = ready()
    setattr(member.leading.members["b"], field, value)
    with pytest.raises(InvariantError, match=message):
        member.watch.check(member.raft, [])


def test_checker_detects_a_match_index_beyond_the_log() -> None:
    member = ready()
    progress = member.leading.members["b"]
    progress.match_index, progress.next_index = 4, 5
    with pytest.raises(InvariantError, match="7: a match index is beyond the end of the log"):
        member.watch.check(member.raft, [])


def test_match_index_may_decrease_during_catch_up_and_resets_on_step_down() -> None:
    member = ready()
    member.leading.members["b"].match_index = 1
    member.leading.members["b"].is_recovering = True
    member.watch.check(member.raft, [])
    member = ready()
    member.receive("b", append_to((), term=9))
    assert member.watch.match_indices == {}


@pytest.mark.parametrize(("durable", "matches"), [(3, (3, 3)), (4, (3, 3)), (3, (4, 3))])
def test_checker_detects_a_commit_without_a_durable_quorum(durable: int, matches: tuple[int, int]) -> None:
    member = ready()
    propose(member)
    member.raft.durable_index = durable
    for progress, match in zip(member.leading.members.values(), matches, strict=True):
        progress.match_index = match
    member.raft.commit_index = 4
    with pytest.raises(InvariantError, match="5: committed without a durable majority"):
        member.watch.check(member.raft, [])


@pytest.mark.parametrize(("durable", "matches"), [(4, (4, 3)), (3, (4, 4)), (4, (4, 4))])
def test_checker_accepts_a_commit_with_a_durable_quorum(durable: int, matches: tuple[int, int]) -> None:
    member = ready()
    propose(member)
    member.raft.durable_index = durable
    for progress, match in zip(member.leading.members.values(), matches, strict=True):
        progress.match_index = match
    member.raft.commit_index = 4
    member.watch.check(member.raft, [])


def test_checker_detects_a_direct_commit_of_an_entry_from_an_earlier_term() -> None:
    member = Member(blocks_of(1, 1), term=2)
    member.lead()
    member.raft.commit_index = 2
    with pytest.raises(InvariantError, match="5: a leader committed an entry of an earlier term by counting"):
        member.watch.check(member.raft, [])


# -- a whole cluster -------------------------------------------------------------------------------------------------


def test_checker_detects_two_leaders_in_a_term() -> None:
    watch = ClusterChecker()
    watch.check(ready().raft, [])
    other = ready()
    other.raft.member_id = "b"
    with pytest.raises(InvariantError, match="1: two leaders in a term"):
        watch.check(other.raft, [])


def test_checker_detects_two_votes_in_a_term() -> None:
    watch = ClusterChecker()
    member = follower()
    watch.check(member.raft, [vote(term=2), vote(term=2)])
    watch.check(member.raft, [Send("c", VoteResponse(term=2, granted=False))])
    watch.check(member.raft, [Send("c", VoteResponse(term=3, granted=True))])
    with pytest.raises(InvariantError, match="2: two votes in a term"):
        watch.check(member.raft, [Send("c", VoteResponse(term=2, granted=True))])


def test_checker_detects_members_committing_different_entries() -> None:
    watch = ClusterChecker()
    watch.check(follower().raft, [])
    other = follower()
    other.raft.log = LogView()
    for block in blocks_of(1, 1, 1, body=b"other"):
        other.raft.log.append(block.first_index, block.count, block.term, block.chain, block.size)
    with pytest.raises(InvariantError, match="6: two members committed different entries"):
        watch.check(other.raft, [])


@pytest.mark.parametrize(
    ("terms", "body", "message"),
    [
        ((1,), b"", "5: a leader lacks a committed entry"),
        ((1, 2), b"", "5: a leader lacks a committed entry"),
        ((1, 1), b"other", "4: a leader has a different entry"),
    ],
)
def test_checker_detects_a_leader_missing_committed_entries(terms: tuple[int, ...], body: bytes, message: str) -> None:
    watch = ClusterChecker()
    watch.check(follower().raft, [])
    member = Member(blocks_of(*terms, body=body), term=2)
    member.lead()
    with pytest.raises(InvariantError, match=message):
        watch.check(member.raft, [])


def test_leader_of_an_old_term_may_lack_later_committed_entries() -> None:
    watch = ClusterChecker()
    watch.check(ready().raft, [])
    old = Member(blocks_of(1), term=1)
    old.lead()
    watch.check(old.raft, [])
    assert watch.leaders == {2: "a", 3: "a"}


def test_checker_compares_a_log_again_when_its_commit_index_advances() -> None:
    watch = ClusterChecker()
    member = follower()
    watch.check(member.raft, [])
    other = Member(blocks_of(1, 1, 1, 1), term=2)
    other.raft.commit_index = 3
    watch.check(other.raft, [])
    member.raft.log = LogView()
    for block in blocks_of(1, 1, 1, body=b"other"):
        member.raft.log.append(block.first_index, block.count, block.term, block.chain, block.size)
    watch.check(member.raft, [])  # nothing that is below can have changed, or its Watch has seen it
    member.raft.commit_index = 3
    with pytest.raises(InvariantError, match="6: two members committed different entries"):
        watch.check(member.raft, [])


# -- who takes part ----------------------------------------------------------------------------------------------------


def configure(raft: Raft, names: str) -> AppendToLog:
    """A list of these members, appended behind the log."""
    return replace(
        stored(raft.log.last_index + 1), term=raft.term, kind=BlockKind.CONFIGURE, body=encode_configuration(names)
    )


def test_checker_detects_a_leader_elected_without_a_quorum() -> None:
    cluster = ClusterChecker()
    watch = MembershipChecker(cluster)
    elected = RoleChanged(role="leader", term=2, leader="a")
    cluster.votes["b", 2] = "a"
    watch.check(follower().raft, [elected])
    cluster.votes["b", 2] = "c"
    cluster.votes["z", 2] = "a"  # who has no vote
    with pytest.raises(InvariantError, match="36: elected without a majority of the voters"):
        watch.check(follower().raft, [elected])


def test_checker_detects_a_mismatch_between_the_log_and_the_active_configuration() -> None:
    watch, raft = MembershipChecker(ClusterChecker()), follower().raft
    watch.check(raft, [])
    raft.memberships.append(
        decode_configuration(raft.log.last_index, encode_configuration("ab"))
    )  # another entry stands there
    with pytest.raises(InvariantError, match="9: the current configuration is not in the log"):
        watch.check(raft, [])

    watch, raft = MembershipChecker(ClusterChecker()), follower().raft
    term, chain = raft.log.term_and_checksum_at(3)
    held = replace(configure(raft, "ab"), kind=BlockKind.INITIALIZE, first_index=3, term=term, chain=chain)
    with pytest.raises(InvariantError, match="9: a newer configuration in the log is not in use"):
        watch.check(raft, [held])


@pytest.mark.parametrize("skipped_count", [1, 1000])
def test_checker_does_not_take_a_skip_block_for_a_lost_configuration(skipped_count) -> None:
    watch, raft = MembershipChecker(ClusterChecker()), follower().raft
    log = raft.log
    lost = replace(configure(raft, "ab"), kind=BlockKind.INITIALIZE, chain=log.last_checksum ^ 1)
    log.append(lost.first_index, skipped_count, lost.term, log.last_checksum, 0)

    watch.check(raft, [lost])

    assert [*watch.configurations.values()] == [lost.body]


def test_checker_detects_concurrent_or_premature_membership_changes() -> None:
    watch, raft = MembershipChecker(ClusterChecker()), ready().raft
    for later, names in enumerate(("ab", "a"), 1):
        raft.memberships.append(decode_configuration(raft.log.last_index + later, encode_configuration(names)))
    with pytest.raises(InvariantError, match="9: two membership changes are in progress at once"):
        watch.check(raft, [configure(raft, "a")])

    watch, member = MembershipChecker(ClusterChecker()), Member(blocks_of(1), term=1)
    member.lead()
    with pytest.raises(InvariantError, match="9: a membership change before a commit in the leader's term"):
        watch.check(member.raft, [configure(member.raft, "ab")])

"""Tests of log replication and the commit rules, following the Raft dissertation: §3.5 to §3.8, §10.2.

Each test covers one rule of the dissertation. Details are tested in tests/raft/core. tests/paper/README.md lists all
rules.
"""

import pytest
from tools.search.cores import CoreCluster

from copycat.raft.core.effects import AppendReceivedBlocks, AppendToLog, Committed, Replicate, Truncate
from copycat.raft.core.events import Applied, Flushed, Proposed
from tests.raft.core.member import (
    HISTORY,
    Member,
    answers,
    append_to,
    appends,
    blocks_of,
    committed,
    elected,
    propose,
    ranges,
    ready,
)


def follower(*terms: int) -> Member:
    """A follower of b, which leads term 9, with a log of these terms."""
    member = Member(blocks_of(*terms), term=terms[-1] if terms else 0)
    member.follow("b", term=9)
    return member


# -- §3.5 log replication ----------------------------------------------------------------------------------------------


@pytest.mark.paper("3.5")
def test_leader_appends_command_and_replicates_to_followers_in_parallel() -> None:
    member = ready()
    effects = member.step(Proposed(count=1, body=b"x"))
    assert [effect.body for effect in effects if isinstance(effect, AppendToLog)] == [b"x"]
    assert ranges(effects, "b") == ranges(effects, "c") == [(4, 4)]


@pytest.mark.paper("3.5")
def test_entry_commits_on_majority_without_waiting_for_slow_followers() -> None:
    member = ready(size=5)
    propose(member)
    member.flush()
    assert committed(member.answer("b")) == []
    assert committed(member.answer("c")) == [4]


@pytest.mark.paper("3.5")
def test_followers_advance_to_commit_index_sent_by_leader() -> None:
    member = ready()
    propose(member)
    member.flush()
    assert [effect.commit_index for effect in appends(member.answer("b"), "b")] == [4]
    other = follower(1, 1)
    assert committed(other.receive("b", append_to(blocks_of(1, 1), term=9, commit=2, round=2))) == [2]


@pytest.mark.paper("3.5")
def test_follower_commit_index_is_capped_at_last_entry_of_append_request() -> None:
    member = follower(1, 1, 2)
    assert committed(member.receive("b", append_to(blocks_of(1, 1), term=9, commit=3))) == [2]


@pytest.mark.paper("3.5")
def test_append_request_carries_previous_index_and_term() -> None:
    (append,) = appends(Member(HISTORY, term=2).lead(), "b")
    assert (append.previous_index, append.previous_term) == (2, 2)


@pytest.mark.paper("3.5")
@pytest.mark.parametrize("held", [(1,), (1, 3)], ids=["missing", "of another term"])
def test_follower_rejects_append_if_it_lacks_the_previous_entry(held: tuple[int, ...]) -> None:
    member = follower(*held)
    before = blocks_of(1, 2)
    effects = member.receive("b", append_to(before, blocks_of(9, after=before), term=9))
    assert [answer.accepted for answer in answers(effects)] == [False]
    assert not [effect for effect in effects if isinstance(effect, AppendReceivedBlocks | Truncate)]


@pytest.mark.paper("3.5")
def test_follower_overwrites_entries_that_conflict_with_leader_log() -> None:
    member = follower(1, 1, 2, 2)
    agreed = blocks_of(1, 1)
    theirs = blocks_of(3, 9, after=agreed)
    effects = member.receive("b", append_to(agreed, theirs, term=9))
    assert [effect.index for effect in effects if isinstance(effect, Truncate)] == [2]
    assert [list(effect.blocks) for effect in effects if isinstance(effect, AppendReceivedBlocks)] == [theirs]


@pytest.mark.paper("3.5")
def test_leader_lowers_next_index_until_logs_match() -> None:
    member = elected()
    assert member.leading.members["b"].next_index == 3
    assert ranges(member.refuse("b", 1), "b") == [(2, 3)]
    assert ranges(member.refuse("b", 0), "b") == [(1, 3)]


@pytest.mark.paper("3.5")
def test_rejection_hint_skips_all_entries_of_conflicting_term() -> None:
    member = follower(1, 1, 2, 2, 2, 3, 3, 3)
    theirs = blocks_of(1, 1, 4, 4, 4, 4, 4, 4)
    (answer,) = answers(member.receive("b", append_to(theirs, term=9)))
    assert answer.hint_index == 5


@pytest.mark.paper("3.5")
def test_leader_never_truncates_its_own_log() -> None:
    """This is the Leader Append-Only Property."""
    member = ready()
    propose(member)
    effects = [*member.refuse("b", 0), *member.refuse("c", 99), *member.answer("b", match=1), *member.answer("c")]
    assert not [effect for effect in effects if isinstance(effect, Truncate)]
    assert member.raft.log.last_index == 4


@pytest.mark.paper("3.5")
def test_leader_retries_appends_until_partitioned_follower_catches_up() -> None:
    cluster = CoreCluster(3, seed=4)
    leader = cluster.elect()
    other = next(name for name in cluster.names if name != leader)
    cluster.isolate(other)
    cluster.propose(leader, b"x")
    cluster.run(20_000)
    assert cluster.command_bodies(other) == []
    cluster.heal()
    cluster.run(1_000)
    assert cluster.command_bodies(other) == [b"x"]


# -- §3.6.2 committing entries from previous terms ---------------------------------------------------------------------


@pytest.mark.paper("3.6.2")
def test_leader_does_not_commit_entries_of_earlier_terms_by_counting_replicas() -> None:
    member = elected()
    member.flush()
    assert committed(member.answer("b", match=2)) == []
    assert committed(member.answer("c", match=2)) == []


@pytest.mark.paper("3.6.2")
def test_entries_of_earlier_terms_commit_with_first_entry_of_current_term() -> None:
    member = elected()
    member.flush()
    assert committed(member.answer("b", match=3)) == [3]


# -- §3.7 crashes, §3.8 persisted state --------------------------------------------------------------------------------


@pytest.mark.paper("3.7")
def test_duplicate_append_request_is_idempotent() -> None:
    member = follower()
    request = append_to((), blocks_of(1, 9), term=9, commit=1)
    member.receive("b", request)
    before = (member.raft.log.last_index, member.raft.log.last_checksum, member.raft.commit_index)
    again = member.receive("b", request)
    assert not [effect for effect in again if isinstance(effect, AppendReceivedBlocks | Truncate | Committed)]
    assert (member.raft.log.last_index, member.raft.log.last_checksum, member.raft.commit_index) == before


@pytest.mark.paper("3.7")
def test_crashed_follower_catches_up_after_restart() -> None:
    cluster = CoreCluster(3, seed=5)
    leader = cluster.elect()
    other = next(name for name in cluster.names if name != leader)
    cluster.kill(other)
    cluster.propose(leader, b"x")
    cluster.run(1_000)
    cluster.start(other)
    cluster.report_reachable(other)
    cluster.run(2_000)
    assert cluster.command_bodies(other) == [b"x"]


@pytest.mark.paper("3.8")
def test_follower_acknowledges_entries_only_after_they_are_durable() -> None:
    member = follower()
    effects = member.receive("b", append_to((), blocks_of(9), term=9, confirm=True))
    assert [answer.match_index for answer in answers(effects)] == [0]
    assert [answer.match_index for answer in answers(member.flush())] == [1]


@pytest.mark.paper("3.8")
def test_commit_index_is_relearned_from_leader_after_restart() -> None:
    member = Member(blocks_of(1, 1), term=1)
    assert member.raft.commit_index == 0
    member.follow("b", term=2)
    member.receive("b", append_to(blocks_of(1, 1), term=2, commit=2, round=2))
    assert member.raft.commit_index == 2


# -- §10.2 disks and pipelines -----------------------------------------------------------------------------------------


@pytest.mark.paper("10.2.1")
def test_leader_replicates_entry_in_parallel_with_its_own_disk_write() -> None:
    member = ready()
    assert propose(member) != []
    assert member.raft.durable_index == 3


@pytest.mark.paper("10.2.1")
def test_majority_of_followers_can_commit_entry_before_leader_has_flushed_it() -> None:
    member = ready()
    propose(member)
    assert committed(member.answer("b")) == []
    assert committed(member.answer("c")) == [4]
    assert member.raft.durable_index == 3


@pytest.mark.paper("10.2.1")
def test_leader_counts_itself_towards_quorum_only_after_flushing_entry() -> None:
    member = ready()
    propose(member)
    member.answer("b")
    assert committed(member.step(Flushed(3, 3))) == []
    assert committed(member.flush()) == [4]


@pytest.mark.paper("10.2.2")
def test_leader_pipelines_appends_without_waiting_for_responses() -> None:
    member = ready()
    first, second = propose(member), propose(member)
    assert [(each.first_index, each.last_index) for each in (*first, *second)] == [(4, 4), (4, 4), (5, 5), (5, 5)]


@pytest.mark.paper("10.2.2")
def test_commands_that_arrive_together_are_batched_into_one_append() -> None:
    member = ready()
    effects = member.step(Proposed(count=2, body=b"x"), Proposed(count=3, body=b"y"), Applied(3))
    assert ranges(effects, "b") == [(4, 8)]
    assert len({effect.round for effect in effects if isinstance(effect, Replicate)}) == 1

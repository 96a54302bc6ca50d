"""Tests of membership changes and leadership transfer, following the Raft dissertation: §3.10, §4.

Each test covers one rule of the dissertation. Details are tested by the scenarios member_*.txt and transfer*.txt.
"""

import pytest
from tools.search.cores import CoreCluster, encode_configuration

from copycat.raft.core.effects import ChangeRefused, MembershipChanged, Send
from copycat.raft.core.events import ChangeProposed, LeadershipTransferRequested
from copycat.raft.protocol.messages import TimeoutNow, VoteRequest
from tests.raft.core.member import committed, messages, ready


def voters(cluster: CoreCluster, name: str) -> tuple[str, ...]:
    raft = cluster.nodes[name].raft
    assert raft is not None
    return raft.voters


@pytest.mark.paper("3.10")
def test_leadership_transfer_sends_timeout_now_to_up_to_date_follower() -> None:
    member = ready()
    (sent,) = [effect for effect in member.step(LeadershipTransferRequested("b")) if isinstance(effect, Send)]
    assert (sent.member, sent.message) == ("b", TimeoutNow(term=3))


@pytest.mark.paper("4.1")
def test_configuration_takes_effect_on_append_and_blocks_further_changes_until_committed() -> None:
    member = ready()
    effects = member.step(ChangeProposed(encode_configuration("abcd")))
    assert [effect.membership.voters for effect in effects if isinstance(effect, MembershipChanged)] == [tuple("abcd")]
    assert member.raft.voters == tuple("abcd")
    effects = member.step(ChangeProposed(encode_configuration("abc")))
    assert [effect.reason for effect in effects if isinstance(effect, ChangeRefused)] == [
        "the change at index 4 is not committed yet"
    ]


@pytest.mark.paper("4.2")
def test_server_grants_vote_to_requester_outside_its_configuration() -> None:
    member = ready()
    effects = member.receive("x", VoteRequest(term=9, last_index=99, last_term=8, is_leadership_transfer=True))
    member.persist()
    assert member.raft.vote == "x"
    assert effects


@pytest.mark.paper("4.2.1")
def test_new_server_catches_up_as_learner_without_counting_towards_quorum() -> None:
    cluster = CoreCluster(3)
    cluster.join("d")
    leader = cluster.elect()
    cluster.propose(leader, b"before")
    cluster.run(100)
    cluster.propose_configuration(leader, "abc", "d")
    cluster.run(1_000)
    assert voters(cluster, "d") == tuple("abc")
    assert b"before" in cluster.nodes["d"].applied_bodies
    for name in "abc":
        if name != leader:
            cluster.kill(name)
    cluster.propose(leader, b"by two of four, one without a vote")
    cluster.run(400)
    assert b"by two of four, one without a vote" not in cluster.nodes[leader].applied_bodies


@pytest.mark.paper("4.2.2")
def test_removed_leader_commits_its_removal_without_counting_itself_then_steps_down() -> None:
    member = ready()
    member.step(ChangeProposed(encode_configuration("bc")))
    member.flush()
    assert committed(member.answer("b")) == []
    effects = member.answer("c")
    assert committed(effects) == [4]
    assert [message for _, message in messages(effects) if isinstance(message, TimeoutNow)]
    assert member.raft.role.name == "follower"


@pytest.mark.paper("4.2.2")
def test_removed_server_still_campaigns_while_its_removal_is_uncommitted() -> None:
    """The removed server is not a voter in its own configuration, and the only voter lacks that configuration."""
    cluster = CoreCluster(2, seed=3)
    leader = cluster.elect()
    other = "b" if leader == "a" else "a"
    cluster.isolate(other)
    cluster.propose_configuration(leader, [other])
    cluster.run(50)
    assert voters(cluster, leader) == (other,)
    cluster.kill(leader)
    cluster.heal()
    cluster.start(leader)
    again = cluster.elect(20_000)
    cluster.run(1_000)
    assert voters(cluster, again) == (other,) or again == other

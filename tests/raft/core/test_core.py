"""Tests of a cluster of Raft cores in seeded virtual time: elections, replication, reads, step-down and faults."""

import pytest
from tools.search.cores import CoreCluster

from copycat.raft.core.events import FaultMarkerCleared, LeaseRequested, Received
from copycat.raft.protocol.messages import VoteRequest


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_a_cluster_of_any_size_elects_one_leader_and_commits(size: int) -> None:
    cluster = CoreCluster(size, seed=size)
    leader = cluster.elect()
    cluster.propose(leader, b"one")
    cluster.run(500)
    assert all(cluster.command_bodies(name) == [b"one"] for name in cluster.names)
    assert all(b"one" in node.applied_bodies for node in cluster.nodes.values())


@pytest.mark.parametrize(("size", "tolerated"), [(1, 0), (2, 0), (3, 1), (4, 1), (5, 2)])
def test_cluster_commits_after_a_minority_fails_but_not_after_a_majority_fails(size: int, tolerated: int) -> None:
    cluster = CoreCluster(size, seed=size)
    leader = cluster.elect()
    others = [name for name in cluster.names if name != leader]
    for name in others[:tolerated]:
        cluster.kill(name)
    cluster.propose(leader, b"kept")
    cluster.run(300)
    assert b"kept" in cluster.nodes[leader].applied_bodies
    if size == 1:
        return
    cluster.kill(others[tolerated])
    cluster.propose(leader, b"lost")
    cluster.run(5_000)
    assert b"lost" not in cluster.nodes[leader].applied_bodies
    assert not cluster.nodes[leader].raft.is_leader  # type: ignore[union-attr]  # it is alive, see above


def test_new_leader_keeps_the_committed_entries_of_a_dead_leader() -> None:
    cluster = CoreCluster(3, seed=7)
    first = cluster.elect()
    cluster.propose(first, b"kept")
    cluster.run(300)
    cluster.kill(first)
    second = cluster.elect()
    assert second != first
    assert b"kept" in cluster.command_bodies(second)


def test_an_isolated_leader_steps_down_and_its_uncommitted_tail_is_replaced_on_return() -> None:
    cluster = CoreCluster(3, seed=3)
    old = cluster.elect()
    cluster.isolate(old)
    cluster.propose(old, b"never")
    cluster.run(3_000)
    assert not cluster.nodes[old].raft.is_leader  # type: ignore[union-attr]  # alive
    new = cluster.leader()
    assert new is not None
    cluster.propose(new, b"kept")
    cluster.heal()
    cluster.run(2_000)
    assert cluster.command_bodies(old) == cluster.command_bodies(new) == [b"kept"]


def test_a_member_returning_from_isolation_does_not_depose_the_leader() -> None:
    cluster = CoreCluster(3, seed=11)
    leader = cluster.elect()
    term = cluster.nodes[leader].raft.term  # type: ignore[union-attr]  # alive
    away = next(name for name in cluster.names if name != leader)
    cluster.isolate(away)
    cluster.run(5_000)
    cluster.heal()
    cluster.run(3_000)
    assert cluster.leader() == leader
    assert cluster.nodes[leader].raft.term == term  # type: ignore[union-attr]  # alive


def test_follower_ignores_a_higher_term_vote_request_during_the_leader_lease() -> None:
    cluster = CoreCluster(3, seed=5)
    leader = cluster.elect()
    cluster.step(leader, [LeaseRequested()])
    cluster.run(300)
    follower, other = (name for name in cluster.names if name != leader)
    raft = cluster.nodes[follower].raft
    assert raft is not None
    assert raft.in_vote_lockout
    term = raft.term
    cluster.step(follower, [Received(other, VoteRequest(term=term + 5, last_index=10**6, last_term=term + 4))])
    assert raft.term == term


def test_read_waits_for_a_heartbeat_round_sent_after_it_arrived() -> None:
    cluster = CoreCluster(3, seed=2)
    leader = cluster.elect()
    cluster.read(leader, "r")
    assert cluster.nodes[leader].reads_ready == []
    cluster.run(50)
    assert [token for token, _ in cluster.nodes[leader].reads_ready] == ["r"]


def test_an_isolated_leader_answers_no_linearizable_read() -> None:
    cluster = CoreCluster(3, seed=2)
    leader = cluster.elect()
    cluster.isolate(leader)
    cluster.read(leader, "r")
    cluster.run(3_000)
    assert cluster.nodes[leader].reads_ready == []
    assert cluster.nodes[leader].reads_refused == ["r"]


@pytest.mark.parametrize("seed", range(20))
def test_leader_paused_past_its_timeout_does_not_serve_reads_from_stale_responses(seed: int) -> None:
    cluster = CoreCluster(3, seed=seed)
    old = cluster.elect()
    cluster.read(old, "before")
    cluster.nodes[old].paused_events = []
    cluster.run(2_000)
    ready = list(cluster.nodes[old].reads_ready)
    cluster.resume(old)
    assert cluster.nodes[old].reads_ready == ready
    assert not cluster.nodes[old].raft.is_leader  # type: ignore[union-attr]  # alive


def test_write_is_not_acknowledged_before_a_quorum_has_flushed() -> None:
    cluster = CoreCluster(3, seed=4)
    leader = cluster.elect()
    slow = [leader, next(name for name in cluster.names if name != leader)]
    for name in slow:
        cluster.nodes[name].flush_ms = (300, 300)
    cluster.propose(leader, b"slow")
    cluster.run(290)
    assert b"slow" not in cluster.nodes[leader].applied_bodies
    cluster.run(100)
    assert b"slow" in cluster.nodes[leader].applied_bodies


def test_slow_follower_disk_does_not_delay_commits() -> None:
    cluster = CoreCluster(3, seed=4)
    leader = cluster.elect()
    cluster.nodes[next(name for name in cluster.names if name != leader)].flush_ms = (300, 300)
    cluster.propose(leader, b"fast")
    cluster.run(60)
    assert b"fast" in cluster.nodes[leader].applied_bodies


def test_leader_with_a_hung_disk_commits_via_followers_and_then_transfers_leadership() -> None:
    cluster = CoreCluster(3, seed=9)
    leader = cluster.elect()
    cluster.nodes[leader].flush_ms = (60_000, 60_000)
    cluster.propose(leader, b"on two of three disks")
    cluster.run(1_500)
    assert cluster.leader() == leader
    assert b"on two of three disks" in cluster.nodes[leader].applied_bodies
    cluster.run(10_000)
    assert cluster.leader() not in (leader, None)


@pytest.mark.parametrize("size", [1, 2, 3, 5])
def test_flushes_slower_than_the_election_timeout_cause_no_election(size: int) -> None:
    cluster = CoreCluster(size, seed=size)
    for node in cluster.nodes.values():
        node.flush_ms = (600, 2_000)
    leader = cluster.elect()
    term = cluster.cluster_checker.last_leader_completeness_check[0]
    for number in range(20):
        cluster.propose(leader, b"%d" % number)
        cluster.run(700)
    cluster.run(5_000)
    assert cluster.cluster_checker.last_leader_completeness_check[0] == term
    assert cluster.nodes[leader].applied_bodies[-20:] == [b"%d" % number for number in range(20)]


# -- a log that lost what was durable: protocol §1.2 -----------------------------------------------------------------


def damaged_cluster(seed: int) -> tuple[CoreCluster, str, str, str]:
    """Three members with a history; `hurt` is dead and has lost most of it. Returns (cluster, leader, whole, hurt)."""
    cluster = CoreCluster(3, seed=seed)
    leader = cluster.elect()
    for number in range(5):
        cluster.propose(leader, b"%d" % number)
        cluster.run(20)
    cluster.run(300)
    whole, hurt = (name for name in cluster.names if name != leader)
    cluster.kill(hurt)
    cluster.damage(hurt, kept=2)
    return cluster, leader, whole, hurt


def test_member_that_lost_durable_blocks_catches_up_and_votes_again() -> None:
    cluster, leader, whole, hurt = damaged_cluster(seed=1)
    cluster.start(hurt)
    raft = cluster.nodes[hurt].raft
    assert raft is not None
    assert raft.role.name == "passive"
    cluster.run(2_000)
    assert raft.role.name == "follower"
    assert cluster.command_bodies(hurt) == cluster.command_bodies(leader)
    cluster.kill(leader)
    assert cluster.elect() in (whole, hurt)


def test_member_that_lost_durable_blocks_does_not_vote() -> None:
    cluster, leader, whole, hurt = damaged_cluster(seed=2)
    cluster.kill(leader)
    cluster.start(hurt)
    cluster.run(10_000)
    assert cluster.leader() is None
    assert cluster.nodes[whole].raft.term <= cluster.nodes[leader].metadata[0]  # type: ignore[union-attr]  # alive
    cluster.start(leader)
    cluster.elect()
    cluster.run(2_000)
    assert cluster.command_bodies(hurt) == cluster.command_bodies(whole)


def test_recovering_member_restarts_its_catch_up_with_each_new_leader() -> None:
    cluster, leader, whole, hurt = damaged_cluster(seed=3)
    cluster.kill(whole)
    cluster.start(hurt)
    cluster.nodes[hurt].flush_ms = (5_000, 5_000)  # refilled, but not yet durable, when the leader goes
    cluster.run(400)
    raft = cluster.nodes[hurt].raft
    assert raft is not None
    assert raft.role.name == "passive"
    cluster.kill(leader)
    cluster.nodes[hurt].flush_ms = (1, 3)
    cluster.run(1_000)
    assert raft.role.name == "passive"
    cluster.start(leader)
    cluster.start(whole)
    cluster.elect()
    cluster.run(8_000)
    assert raft.role.name in ("follower", "leader")
    assert cluster.command_bodies(hurt) == cluster.command_bodies(whole)


def test_fault_cleared_event_does_not_affect_a_healthy_leader() -> None:
    cluster = CoreCluster(3, seed=1)
    leader = cluster.elect()
    cluster.step(leader, [FaultMarkerCleared()])
    assert cluster.leader() == leader


# -- connections as evidence: protocol §3.3 --------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(10))
def test_leader_that_refuses_connections_is_replaced_before_the_election_timeout(seed: int) -> None:
    cluster = CoreCluster(3, seed=seed)
    old = cluster.elect()
    cluster.run(1_000)
    cluster.kill(old)
    cluster.report_unreachable(old)
    killed = cluster.now
    new = cluster.elect()
    assert new != old
    assert cluster.now - killed < cluster.config.election_timeout_ms


@pytest.mark.slow
def test_repeated_connection_refusals_rarely_cause_split_votes() -> None:
    terms_needed = []
    for seed in range(40):
        cluster = CoreCluster(3, seed=seed)
        old = cluster.elect()
        cluster.run(1_000)
        term = cluster.nodes[old].raft.term  # type: ignore[union-attr]  # alive
        cluster.kill(old)
        for _ in range(20):
            cluster.report_unreachable(old)
            cluster.run(20)
        new = cluster.elect()
        terms_needed.append(cluster.nodes[new].raft.term - term)  # type: ignore[union-attr]  # alive
    assert sum(needed == 1 for needed in terms_needed) >= 34, terms_needed


@pytest.mark.parametrize("seed", range(10))
def test_flaky_link_of_one_follower_does_not_depose_the_leader(seed: int) -> None:
    cluster = CoreCluster(3, seed=seed)
    leader = cluster.elect()
    witness = next(name for name in cluster.names if name != leader)
    term = cluster.nodes[leader].raft.term  # type: ignore[union-attr]  # alive
    for _ in range(20):
        cluster.report_unreachable(leader, witness)
        cluster.run(cluster.random.randint(10, 400))
        cluster.report_reachable(leader)
    cluster.run(2_000)
    assert cluster.leader() == leader
    assert cluster.nodes[leader].raft.term == term  # type: ignore[union-attr]  # alive


def test_leader_pauses_replication_to_a_disconnected_member_and_resumes_on_reconnect() -> None:
    cluster = CoreCluster(3, seed=6)
    leader = cluster.elect()
    away = next(name for name in cluster.names if name != leader)
    cluster.isolate(away)
    cluster.report_unreachable(away, leader)
    for number in range(20):
        cluster.propose(leader, b"%d" % number)
        cluster.run(30)
    cluster.heal()
    cluster.run(50)
    assert len(cluster.command_bodies(away)) < 20
    cluster.report_reachable(away)
    cluster.run(300)
    assert cluster.command_bodies(away) == cluster.command_bodies(leader)


def test_recovering_member_does_not_campaign_when_the_leader_dies() -> None:
    cluster, leader, _, hurt = damaged_cluster(seed=4)
    cluster.start(hurt)
    cluster.kill(leader)
    cluster.report_unreachable(leader)
    assert cluster.nodes[hurt].raft.role.name == "passive"  # type: ignore[union-attr]  # alive

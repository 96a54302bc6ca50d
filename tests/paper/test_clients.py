"""Tests of client sessions and of reads that bypass the log, following chapter 6 of the Raft dissertation.

Each test covers one rule of the dissertation. Details are tested in tests/raft. tests/paper/README.md lists all rules.
"""

import pytest

from copycat.raft.core.effects import ProposalRefused, ReadReady, ReadRefused
from copycat.raft.core.events import Applied, LeaseRequested, Proposed, ReadRequested
from copycat.raft.core.leader import leader_lease_deadline
from copycat.raft.machine.executor import BatchRefused, Results, SessionTerminated
from copycat.raft.protocol.entries import ItemKind, SessionEndReason
from copycat.raft.protocol.state_machine import Commit, Executor, StateMachine
from copycat.raft.protocol.wire import decode_results
from tests.raft.core.member import Member, append_to, appends, elected, ready
from tests.raft.machine.replica import Replica, commands, internal, keep_alive

INCREMENT = 1


class Counter(StateMachine, name="test.paper"):
    """Counts how often it was told to."""

    def __init__(self) -> None:
        self.count = 0

    def configure(self, executor: Executor) -> None:
        executor.register_command(INCREMENT, self.increment)

    def increment(self, commit: Commit) -> int:
        self.count += 1
        return self.count


@pytest.fixture
def replica() -> Replica:
    return Replica(Counter)


def results(replica: Replica, batch: tuple[int, bytes]) -> list[object]:
    (outcome,) = replica.apply(batch)
    assert isinstance(outcome, Results)
    return decode_results(outcome.data)


def count(replica: Replica) -> int:
    assert isinstance(replica.machine, Counter)
    return replica.machine.count


# -- §6.2 routing requests to the leader -------------------------------------------------------------------------------


@pytest.mark.paper("6.2")
def test_follower_refuses_requests_and_knows_the_leader() -> None:
    member = Member()
    member.receive("b", append_to((), term=1))
    effects = member.step(Proposed(count=1, body=b"x"), ReadRequested("q"))
    assert effects == [ProposalRefused([b"x"]), ReadRefused(["q"])]
    assert member.raft.leader == "b"


# -- §6.3 linearizable semantics ---------------------------------------------------------------------------------------


@pytest.mark.paper("6.3")
def test_duplicate_command_returns_cached_result_without_executing_again(replica: Replica) -> None:
    session = replica.session()
    batch = commands(session.id, 1, [INCREMENT])
    assert results(replica, batch) == results(replica, batch) == [1]
    assert count(replica) == 1


@pytest.mark.paper("6.3")
def test_results_are_cached_until_client_acknowledges_them(replica: Replica) -> None:
    session = replica.session()
    first = commands(session.id, 1, [INCREMENT])
    replica.apply(first)
    replica.apply(keep_alive((session.id, 1)))
    assert replica.apply(first) == [BatchRefused(session.id, 1, known=True)]
    assert count(replica) == 1


@pytest.mark.paper("6.3")
def test_concurrent_commands_of_a_session_are_deduplicated_separately(replica: Replica) -> None:
    session = replica.session()
    first, second = commands(session.id, 1, [INCREMENT]), commands(session.id, 2, [INCREMENT])
    assert [results(replica, batch) for batch in (first, second, first, second)] == [[1], [2], [1], [2]]


@pytest.mark.paper("6.3")
def test_command_of_closed_session_is_not_executed(replica: Replica) -> None:
    session = replica.session()
    replica.apply(internal(ItemKind.UNREGISTER, session.id))
    assert replica.apply(commands(session.id, 1, [INCREMENT])) == [BatchRefused(session.id, 1, known=False)]
    assert count(replica) == 0


@pytest.mark.paper("6.3")
def test_session_expires_only_through_a_log_entry(replica: Replica) -> None:
    session = replica.session()
    replica.apply(internal(ItemKind.TICK), time=10_000_000)  # time alone ends nothing
    assert session.is_open
    assert replica.apply(internal(ItemKind.EXPIRE, session.id, ack=session.last_activity_index)) == [
        SessionTerminated(session.id, SessionEndReason.EXPIRED)
    ]


# -- §6.4 read-only queries --------------------------------------------------------------------------------------------


@pytest.mark.paper("6.4")
def test_leader_serves_no_reads_until_entry_of_its_term_is_committed() -> None:
    member = elected()
    assert ReadRefused(["early"]) in member.step(ReadRequested("early"))
    member.flush()
    member.answer("b")
    member.step(Applied(3))
    assert ReadRefused(["late"]) not in member.step(ReadRequested("late"))


@pytest.mark.paper("6.4")
def test_read_waits_for_heartbeat_round_started_after_its_arrival() -> None:
    member = ready()
    before = member.leading.heartbeat_round
    assert appends(member.step(ReadRequested("q"))) != []
    assert member.answer("b", round=before) == []
    assert ReadReady(["q"], 3) in member.answer("b")


@pytest.mark.paper("6.4")
def test_read_index_is_the_commit_index_when_the_read_arrived() -> None:
    member = ready()
    member.step(Proposed(count=1, body=b"x"))
    member.step(ReadRequested("q"))
    member.flush()
    assert ReadReady(["q"], 3) in member.answer("b")
    assert member.raft.commit_index == 4


@pytest.mark.paper("6.4")
def test_single_heartbeat_round_confirms_many_reads() -> None:
    member = ready()
    before = member.leading.heartbeat_round
    member.step(*(ReadRequested(number) for number in range(100)))
    assert member.leading.heartbeat_round == before + 1
    assert ReadReady(list(range(100)), 3) in member.answer("c")


@pytest.mark.paper("6.4")
def test_deposed_leader_refuses_pending_reads() -> None:
    member = ready()
    member.step(ReadRequested("q"))
    assert ReadRefused(["q"]) in member.receive("b", append_to((), term=9))


@pytest.mark.paper("6.4.1")
def test_leader_lease_starts_at_send_time_of_round_acknowledged_by_quorum() -> None:
    member = ready()
    member.step(LeaseRequested())
    member.step(after=100)
    sent = member.now
    member.answer("b", after=90)
    assert leader_lease_deadline(member.raft, member.leading) == sent + 200


@pytest.mark.paper("6.4.1")
def test_leader_lease_is_shorter_than_follower_vote_lockout_to_allow_for_clock_drift() -> None:
    leader, follower = ready(), Member()
    leader.step(LeaseRequested())
    leader.step(after=100)
    leader.answer("b")
    follower.receive("b", append_to((), term=1, lease_ms=leader.raft.config.lease_ms))
    lease = leader_lease_deadline(leader.raft, leader.leading) - leader.now
    assert lease == 0.8 * (follower.raft.vote_lockout_until_ms - follower.now)

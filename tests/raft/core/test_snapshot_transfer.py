"""Event-by-event tests of snapshot transfer to a follower that needs entries the leader has compacted.

The scenarios snapshot_*.txt show complete exchanges.
"""

from itertools import pairwise

import pytest
from tools.search.cores import CoreCluster, FakeDisk, decode_configuration

from copycat.errors import ConfigurationError, InvariantError
from copycat.raft.core import follower, snapshot_transfer
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.effects import (
    Committed,
    CompactLog,
    Effect,
    InstallSnapshot,
    Persist,
    RoleChanged,
    StoreChunk,
)
from copycat.raft.core.events import (
    Applied,
    ChunkStored,
    Event,
    Persisted,
    Reachable,
    SnapshotReceived,
    SnapshotReceiveFailed,
    SnapshotTaken,
    SnapshotUnreadable,
    Unreachable,
)
from copycat.raft.core.follower import Follower
from copycat.raft.core.log_view import LogView
from copycat.raft.core.raft import Raft
from copycat.raft.core.snapshot_transfer import BACKOFF_MS_MAX, PROGRESS_TIMEOUT_MS
from copycat.raft.protocol.messages import Install, InstallResponse, SnapshotId, VoteResponse
from tests.raft.core.member import HISTORY, Member, answers, append_to, appends, blocks_of, messages, propose
from tests.raft.core.transfers import (
    ABC,
    FAR,
    install_chunk,
    leader_with_applied_log,
    respond,
    sent_chunks,
    snapshot_id_of,
    stored_chunks,
)

PIECES = RaftConfig(notice_ms=0, install_bytes_max=40)


def told(effects: list[Effect]) -> list[tuple[int, int, int]]:
    """Index, serial and offset of each answer to a piece."""
    return [(m.index, m.serial, m.offset) for _, m in messages(effects) if isinstance(m, InstallResponse)]


def discarded(effects: list[Effect]) -> list[int]:
    return [e.index for e in effects if isinstance(e, CompactLog)]


# -- what a leader does ------------------------------------------------------------------------------------------------


def transferring() -> tuple[Member, SnapshotId]:
    """A leader that has begun to send its snapshot to `c`."""
    member = leader_with_applied_log()
    snapshot = snapshot_id_of(member)
    member.step(SnapshotTaken(snapshot, snapshot.index))
    assert sent_chunks(member.refuse("c", 1)) == [("c", 1, 0, 40)]
    return member, snapshot


def test_snapshot_compacts_the_log_up_to_the_applied_index() -> None:
    member = leader_with_applied_log()
    last = member.raft.log.last_index
    propose(member, b"not applied")
    effects = member.step(SnapshotTaken(snapshot_id_of(member), last + 1))
    assert discarded(effects) == [last]
    assert member.raft.log.base_index == last
    assert discarded(member.step(SnapshotTaken(snapshot_id_of(member), last))) == []


def test_compaction_can_retain_entries_before_the_snapshot_index() -> None:
    member = leader_with_applied_log()
    snapshot = snapshot_id_of(member)
    assert discarded(member.step(SnapshotTaken(snapshot, snapshot.index - 2))) == [snapshot.index - 2]


@pytest.mark.paper("5.3")
def test_follower_behind_the_log_start_receives_the_snapshot_in_chunks() -> None:
    member, snapshot = transferring()
    assert sent_chunks(respond(member, 1, 40)) == [("c", 2, 40, 40)]
    assert sent_chunks(respond(member, 2, 80)) == [("c", 3, 80, 20)]
    propose(member, b"behind it")
    effects = respond(member, 3, 100)
    assert sent_chunks(effects) == []
    (append,) = appends(effects, "c")
    assert (append.previous_index, append.last_index) == (snapshot.index, snapshot.index + 1)


def test_stale_or_mismatched_install_responses_are_ignored() -> None:
    member, snapshot = transferring()
    respond(member, 1, 40)
    assert sent_chunks(respond(member, 1, 40)) == []
    assert sent_chunks(respond(member, 2, 80, index=snapshot.index - 1)) == []
    assert sent_chunks(respond(member, 2, 80, term=member.raft.term - 1)) == []
    assert (
        sent_chunks(
            member.receive("b", InstallResponse(term=member.raft.term, index=snapshot.index, serial=2, offset=80))
        )
        == []
    )
    assert sent_chunks(respond(member, 2, 80)) == [("c", 3, 80, 20)]


def test_offset_beyond_the_snapshot_size_raises_invariant_error() -> None:
    member, _ = transferring()
    with pytest.raises(InvariantError, match="more bytes than the snapshot has"):
        respond(member, 1, 101)


def test_leader_asks_for_the_offset_and_resends_after_a_missed_chunk_response() -> None:
    member, _ = transferring()
    effects = member.step(after=PIECES.heartbeat_ms)
    assert sent_chunks(effects) == [("c", 2, 0, 0)]
    assert [append.last_index < append.first_index for append in appends(effects, "c")] == [True]
    assert sent_chunks(respond(member, 2, 0)) == [("c", 3, 0, 40)]


def test_snapshot_transfer_suppresses_entries_and_duplicate_transfers() -> None:
    member, _ = transferring()
    propose(member, b"more")
    assert sent_chunks(member.refuse("c", 1)) == []
    assert [append.last_index < append.first_index for append in appends(member.step(after=100), "c")] == [True]


def test_transfer_is_cancelled_when_the_follower_already_has_the_entries() -> None:
    member, snapshot = transferring()
    propose(member, b"more")
    effects = member.answer("c", match=snapshot.index)
    assert [append.first_index for append in appends(effects, "c")] == [snapshot.index + 1]
    assert sent_chunks(respond(member, 1, 40)) == []


def test_stale_append_response_does_not_end_a_snapshot_transfer() -> None:
    member, _ = transferring()
    member.answer("c", match=1)
    assert sent_chunks(respond(member, 1, 40)) == [("c", 2, 40, 40)]


def test_entries_after_an_in_flight_snapshot_are_not_compacted() -> None:
    member, snapshot = transferring()
    propose(member, b"more")
    member.flush()
    member.answer("b")
    member.step(Applied(member.raft.commit_index))
    later = snapshot_id_of(member)
    assert discarded(member.step(SnapshotTaken(later, later.index))) == []
    member.step(Unreachable("c", is_connection_refused=False))
    assert discarded(member.step(SnapshotTaken(later, later.index))) == [later.index]
    member.step(Reachable("c"))
    assert sent_chunks(member.refuse("c", 1)) == [("c", 1, 0, 40)]
    assert snapshot.index < later.index


def test_snapshot_transfer_resumes_at_its_offset_after_a_reconnect() -> None:
    member, snapshot = transferring()
    respond(member, 1, 40)
    member.step(Unreachable("c", is_connection_refused=False))
    propose(member, b"more")
    member.flush()
    member.answer("b")
    member.step(Applied(member.raft.commit_index))
    later = snapshot_id_of(member)
    assert discarded(member.step(SnapshotTaken(later, later.index))) == []
    member.step(Reachable("c"))
    assert sent_chunks(member.step(after=100)) == [("c", 3, 40, 0)]
    assert sent_chunks(respond(member, 3, 40, index=snapshot.index)) == [("c", 4, 40, 40)]


def test_probe_of_a_compacted_index_moves_to_the_log_start() -> None:
    member = leader_with_applied_log()
    snapshot = snapshot_id_of(member)
    member.step(Reachable("c"))
    member.step(SnapshotTaken(snapshot, snapshot.index))
    assert [append.previous_index for append in appends(member.step(after=100), "c")] == [snapshot.index]
    effects = member.step(Unreachable("c", is_connection_refused=False), Reachable("c"))
    assert [append.previous_index for append in appends(effects, "c")] == [snapshot.index]


def test_transfer_of_an_unreadable_snapshot_stops_until_the_next_rejection() -> None:
    member, snapshot = transferring()
    other = SnapshotId(index=1, term=1, chain=1, time=0, size=1)
    member.step(SnapshotUnreadable(other))
    assert sent_chunks(respond(member, 1, 40)) == [("c", 2, 40, 40)]
    assert sent_chunks(member.step(SnapshotUnreadable(snapshot))) == []
    assert sent_chunks(respond(member, 2, 80)) == []
    assert sent_chunks(member.refuse("c", 1)) == [("c", 1, 0, 40)]


def test_slow_local_snapshot_does_not_replace_a_newer_snapshot() -> None:
    member = leader_with_applied_log()
    newer = snapshot_id_of(member)
    member.step(SnapshotReceived(newer, ABC))
    older = SnapshotId(index=newer.index - 1, term=newer.term, chain=1, time=0, size=50)
    assert discarded(member.step(SnapshotTaken(older, 1))) == [1]
    assert member.raft.snapshot == newer
    member.step(SnapshotTaken(newer, newer.index))
    member.refuse("c", 1)
    transfer = member.leading.members["c"].outgoing_snapshot
    assert transfer is not None
    assert transfer.snapshot == newer


def test_delayed_install_response_still_advances_the_transfer() -> None:
    member, _ = transferring()
    assert [sent_chunks(member.step(after=100)) for _ in range(3)] == [[("c", serial, 0, 0)] for serial in (2, 3, 4)]
    assert sent_chunks(respond(member, 1, 40)) == [("c", 5, 40, 40), ("c", 6, 80, 20)]
    assert [sent_chunks(respond(member, serial, 40)) for serial in (2, 3, 4)] == [[], [], []]  # sent before that piece
    assert sent_chunks(respond(member, 5, 80)) == []


def far_away(snapshot_size: int = 1_000) -> Member:
    """A leader whose `c` is 100 ms away, so that several pieces of its snapshot are on the way there."""
    member = leader_with_applied_log()
    snapshot = snapshot_id_of(member, snapshot_size)
    member.step(SnapshotTaken(snapshot, snapshot.index))
    member.refuse("c", 1)
    wait(member)
    return member


def wait(member: Member) -> None:
    """A round trip to `c`."""
    member.step(after=50)
    member.step(after=50)
    member.answer("b")


def test_chunks_are_pipelined_and_a_lost_chunk_is_resent_once() -> None:
    member = far_away()
    pieces = sent_chunks(respond(member, 1, 40))
    assert [offset for _, _, offset, _ in pieces] == list(range(40, 480, 40))
    first = pieces[0][1]
    wait(member)
    assert [offset for _, _, offset, _ in sent_chunks(respond(member, first, 80))] == [480]
    # The second was lost. The member says so for it, and for each that follows.
    again = sent_chunks(respond(member, first + 2, 80))
    assert [offset for _, _, offset, _ in again] == [80]
    assert [sent_chunks(respond(member, first + number, 80)) for number in range(3, 10)] == [[]] * 7
    assert [offset for _, _, offset, _ in sent_chunks(respond(member, again[0][1], 120))] == [120]


def test_one_install_response_acknowledges_several_chunks() -> None:
    member = far_away()
    pieces = sent_chunks(respond(member, 1, 40))
    wait(member)
    assert [offset for _, _, offset, _ in sent_chunks(respond(member, pieces[4][1], 240))] == list(range(480, 680, 40))


def test_stuck_transfer_retries_with_backoff_and_does_not_block_compaction() -> None:
    member, _ = transferring()
    tries = []
    transfer = member.leading.members["c"].outgoing_snapshot
    assert transfer is not None
    for _ in range(300):
        effects = member.step(after=100)
        tries += [(member.now, length) for _, _, _, length in sent_chunks(effects) if length]
        member.answer("b")
        while transfer.inflight_chunks:
            tries += [
                (member.now, length) for _, _, _, length in sent_chunks(respond(member, transfer.serial, 0)) if length
            ]
    pauses = [later - earlier for (earlier, _), (later, _) in pairwise(tries)]
    assert pauses == sorted(pauses)
    assert pauses[-1] == BACKOFF_MS_MAX
    propose(member, b"more")
    member.flush()
    member.answer("b")
    member.step(Applied(member.raft.commit_index))
    later = snapshot_id_of(member)
    assert discarded(member.step(SnapshotTaken(later, later.index))) == [later.index]
    for _ in range(BACKOFF_MS_MAX // 100 + 1):
        member.step(after=100)
        member.answer("b")
    assert transfer.snapshot == later
    effects = respond(member, transfer.serial, 40, index=later.index)
    assert [offset for _, _, offset, _ in sent_chunks(effects)] == [40, 80]


def test_silent_transfer_stops_blocking_compaction_after_a_timeout() -> None:
    member, _ = transferring()
    respond(member, 1, 40)
    transfer = member.leading.members["c"].outgoing_snapshot
    assert transfer is not None
    assert transfer.retains_log_entries(member.now + PROGRESS_TIMEOUT_MS)
    assert not transfer.retains_log_entries(member.now + PROGRESS_TIMEOUT_MS + 1)


@pytest.mark.slow
@pytest.mark.parametrize("round_trip_ms", [0, 60, 180, 300])
@pytest.mark.parametrize("drops", [False, True], ids=["in order", "one at a time"])
def test_snapshot_transfer_completes_whether_followers_buffer_or_drop_chunks(
    round_trip_ms: int, drops: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if drops:  # as members of the first release do while their disk is busy

        def on_install(raft: Raft, role: Follower, name: str, request: Install) -> None:
            if role.incoming_snapshot is not None and role.incoming_snapshot.is_storing:
                role.incoming_snapshot.serial = max(role.incoming_snapshot.serial, request.serial)
            else:
                snapshot_transfer.on_snapshot_chunk(raft, role, name, request)

        monkeypatch.setitem(follower.HANDLERS, Install, on_install)
    cluster = CoreCluster(3, seed=round_trip_ms, config=RaftConfig(notice_ms=0, install_bytes_max=100))
    leader = cluster.elect()
    behind = next(name for name in cluster.names if name != leader)
    cluster.isolate(behind)
    for number in range(100):
        cluster.propose(leader, b"%d" % number * 10)
        cluster.run(5)
    cluster.run(100)
    cluster.take_snapshot(leader, 0)
    cluster.heal()
    cluster.delay_ms = (round_trip_ms // 2, round_trip_ms // 2 + 1)
    stored = 0
    store = cluster.nodes[behind].store_chunk

    def count(effect: StoreChunk) -> Event:
        nonlocal stored
        stored += len(effect.data)
        return store(effect)

    monkeypatch.setattr(FakeDisk, "store_chunk", lambda disk, effect: count(effect))
    for _ in range(60):
        cluster.run(1_000)
        if cluster.nodes[behind].newest_snapshot is not None:
            break
    newest = cluster.nodes[leader].newest_snapshot
    assert newest is not None
    assert cluster.nodes[behind].state == cluster.nodes[leader].state
    assert stored == newest.size  # nothing twice


def test_leader_answers_an_install_from_an_earlier_term_with_its_own_term() -> None:
    member = leader_with_applied_log()
    effects = member.receive("c", install_chunk(0, term=member.raft.term - 1))
    assert [message.term for _, message in messages(effects) if isinstance(message, InstallResponse)] == [
        member.raft.term
    ]
    with pytest.raises(InvariantError, match="two leaders"):
        member.receive("c", install_chunk(0, term=member.raft.term))


# -- what a member does ------------------------------------------------------------------------------------------------


def following(*, voting: bool = True) -> Member:
    member = Member(HISTORY, term=2, config=PIECES, voting=voting)
    member.follow()
    return member


def test_follower_acknowledges_each_chunk_after_storing_it() -> None:
    member = following()
    effects = member.receive("b", install_chunk(0))
    assert (stored_chunks(effects), told(effects)) == ([(0, 40)], [])
    assert told(member.step(ChunkStored(FAR, 40))) == [(20, 1, 40)]
    assert stored_chunks(member.receive("b", install_chunk(40, serial=2))) == [(40, 40)]
    assert told(member.step(ChunkStored(FAR, 80))) == [(20, 2, 80)]


def test_out_of_order_chunk_is_answered_with_the_expected_offset() -> None:
    member = following()
    assert told(member.receive("b", install_chunk(40))) == [(20, 1, 0)]
    assert told(member.receive("b", install_chunk(0, size=0, serial=2))) == [(20, 2, 0)]
    member.receive("b", install_chunk(0, serial=3))
    member.step(ChunkStored(FAR, 40))
    for request in (install_chunk(0, serial=4), install_chunk(80, serial=5), install_chunk(40, size=0, serial=6)):
        effects = member.receive("b", request)
        assert (told(effects), stored_chunks(effects)) == ([(20, request.serial, 40)], [])


def test_follower_answers_only_the_latest_offset_request_after_a_disk_write() -> None:
    member = following()
    member.receive("b", install_chunk(0))
    effects = member.receive("b", install_chunk(0, size=0, serial=2))
    assert (told(effects), stored_chunks(effects)) == ([], [])
    assert told(member.step(ChunkStored(FAR, 40))) == [(20, 2, 40)]


def test_chunks_received_during_a_disk_write_are_stored_afterwards_in_order() -> None:
    member = following()
    member.receive("b", install_chunk(0))
    for offset, size, serial in ((40, 40, 2), (80, 0, 3), (80, 20, 4), (80, 0, 5)):
        assert stored_chunks(member.receive("b", install_chunk(offset, size=size, serial=serial))) == []
    effects = member.step(ChunkStored(FAR, 40))
    assert (told(effects), stored_chunks(effects)) == ([(20, 1, 40)], [(40, 40)])
    effects = member.step(ChunkStored(FAR, 80))
    assert (told(effects), stored_chunks(effects)) == ([(20, 3, 80)], [(80, 20)])
    assert told(member.step(SnapshotReceived(FAR, ABC, "state"))) == [(20, 5, 100)]


def receive(member: Member, snapshot: SnapshotId = FAR) -> list[Effect]:
    member.receive("b", install_chunk(0, snapshot=snapshot, size=snapshot.size))
    return member.step(SnapshotReceived(snapshot, ABC, "state"))


@pytest.mark.paper("5.3")
def test_complete_snapshot_replaces_log_and_state_atomically() -> None:
    member = following()
    effects = receive(member)
    (installed,) = [effect for effect in effects if isinstance(effect, InstallSnapshot)]
    assert (installed.snapshot, installed.state) == (FAR, "state")
    assert told(effects) == [(20, 1, 100)]
    raft = member.raft
    assert (raft.log.base_index, raft.log.base_term, raft.log.base_checksum) == (20, 2, 200)
    assert (raft.commit_index, raft.applied_index, raft.durable_index) == (20, 20, 20)
    assert raft.log_time == FAR.time
    assert raft.snapshot == FAR
    assert [answer.match_index for answer in answers(effects)] == [20]
    follows = append_to((), blocks_of(2, after=blocks_of(1)), term=2, commit=21)
    follows.previous_index, follows.previous_term, follows.previous_chain = 20, 2, 200
    follows.blocks[0].first_index = 21
    follows.blocks[0].time = FAR.time
    assert [effect.index for effect in member.receive("b", follows) if isinstance(effect, Committed)] == [21]


@pytest.mark.paper("5.3")
def test_snapshot_matching_the_log_only_advances_the_commit_index() -> None:
    member = following()
    last = HISTORY[-1]
    snapshot = SnapshotId(index=last.last_index, term=last.term, chain=last.chain, time=0, size=40)
    effects = receive(member, snapshot)
    assert not [effect for effect in effects if isinstance(effect, InstallSnapshot)]
    assert [effect.index for effect in effects if isinstance(effect, Committed)] == [last.last_index]
    assert member.raft.log.base_index == 0


def test_follower_skips_a_snapshot_that_it_has_already_committed() -> None:
    member = following()
    receive(member)
    older = SnapshotId(index=20, term=2, chain=200, time=2_000, size=90)
    effects = member.receive("b", install_chunk(0, serial=7, snapshot=older))
    assert (stored_chunks(effects), told(effects)) == ([], [(20, 7, 90)])


def test_corrupt_snapshot_restarts_from_zero_on_the_leaders_next_request() -> None:
    member = following()
    member.receive("b", install_chunk(0))
    assert told(member.step(SnapshotReceiveFailed(FAR))) == []
    assert told(member.receive("b", install_chunk(0, size=0, serial=2))) == [(20, 2, 0)]
    assert stored_chunks(member.receive("b", install_chunk(0, serial=3))) == [(0, 40)]


def test_storage_events_for_another_snapshot_are_ignored() -> None:
    member = following()
    other = SnapshotId(index=30, term=2, chain=1, time=0, size=1)
    member.receive("b", install_chunk(0))
    assert told(member.step(ChunkStored(other, 1), SnapshotReceiveFailed(other))) == []
    assert told(member.step(ChunkStored(FAR, 40))) == [(20, 1, 40)]
    assert told(member.step(ChunkStored(FAR, 40))) == []


@pytest.mark.parametrize("then", ["no leader", "another", "another that sends", "an election"])
def test_complete_snapshot_is_installed_even_after_a_leader_change(then: str) -> None:
    """The next leader's snapshot may be older, and a member refuses a snapshot that is older than its own."""
    member = following()
    member.receive("b", install_chunk(0, size=100))
    older = SnapshotId(index=19, term=2, chain=190, time=1_900, size=80)
    if then == "an election":
        member.campaign()
    else:
        member.receive("c", VoteResponse(term=3, granted=False))
    if then.startswith("another"):
        member.receive("c", append_to(HISTORY, (), term=3))
        member.persist()
    if then == "another that sends":
        assert stored_chunks(member.receive("c", install_chunk(0, term=3, snapshot=older))) == [(0, 40)]
    effects = member.step(SnapshotReceived(FAR, ABC, "state"))
    assert [effect.snapshot for effect in effects if isinstance(effect, InstallSnapshot)] == [FAR]
    assert member.raft.commit_index == FAR.index
    member.persist()
    member.receive("c", append_to(HISTORY, (), term=member.raft.term + 1))
    member.persist()
    assert told(member.receive("c", install_chunk(0, term=member.raft.term, serial=9, snapshot=older))) == [(19, 9, 80)]


def test_transfer_restarts_from_zero_under_a_new_leader() -> None:
    member = following()
    member.receive("b", install_chunk(0))
    member.step(ChunkStored(FAR, 40))
    effects = member.receive("c", install_chunk(40, term=3))
    assert (stored_chunks(effects), told(effects)) == ([], [])  # not before the term is durable
    member.persist()
    assert told(member.receive("c", install_chunk(40, term=3))) == [(20, 1, 0)]
    assert stored_chunks(member.receive("c", install_chunk(0, term=3, serial=2))) == [(0, 40)]


def test_follower_does_not_store_chunks_from_an_earlier_term() -> None:
    member = following()
    effects = member.receive("c", install_chunk(0, term=1))
    assert (stored_chunks(effects), told(effects)) == ([], [(20, 1, 0)])


def test_candidate_becomes_follower_on_a_snapshot_chunk_of_its_term() -> None:
    member = Member(HISTORY, term=2, config=PIECES)
    member.campaign()
    assert told(member.receive("b", install_chunk(0, term=2))) == []
    member.persist()
    assert told(member.receive("b", install_chunk(0, term=2))) == [(20, 1, 0)]
    member.receive("b", install_chunk(0, term=3))
    assert (member.raft.role.name, member.raft.leader) == ("follower", "b")


def test_recovering_member_can_catch_up_from_a_snapshot() -> None:
    member = following(voting=False)
    receive(member)
    assert member.raft.log.base_index == 20
    assert isinstance(member.raft.role, Follower)
    assert member.raft.role.name == "passive"
    effects = member.receive("c", install_chunk(0, term=3))
    assert [type(effect) for effect in effects] == [Persist, RoleChanged, RoleChanged]


def test_leader_does_not_install_a_received_snapshot() -> None:
    member = leader_with_applied_log()
    effects = member.step(
        ChunkStored(FAR, 40), SnapshotReceiveFailed(FAR), SnapshotUnreadable(FAR), SnapshotReceived(FAR, ABC)
    )
    assert not [effect for effect in effects if isinstance(effect, InstallSnapshot)]
    assert member.raft.log.base_index == 0


def test_installing_an_already_committed_snapshot_raises_invariant_error() -> None:
    member = following()
    receive(member)
    with pytest.raises(InvariantError, match="must be ahead of the commit index"):
        member.raft.install_snapshot(FAR, ABC, None)


# -- where a member begins ---------------------------------------------------------------------------------------------


def core(log: LogView, snapshot: SnapshotId | None) -> Raft:
    return Raft(
        member_id="a",
        memberships=[ABC],
        read_membership=decode_configuration,
        config=PIECES,
        log=log,
        term=2,
        vote="",
        log_time=0,
        random=lambda: 0.5,
        now_ms=0,
        snapshot=snapshot,
    )


def test_member_starts_with_its_snapshot_index_committed_and_applied() -> None:
    log = LogView(10, 1, 100)
    log.append(11, 10, 2, 200, 40)
    raft = core(log, FAR)
    assert (raft.commit_index, raft.applied_index, raft.snapshot) == (20, 20, FAR)


@pytest.mark.parametrize(("base", "snapshot"), [(10, None), (21, FAR), (10, FAR)])
def test_gap_between_snapshot_and_log_raises_invariant_error(base: int, snapshot: SnapshotId | None) -> None:
    with pytest.raises(InvariantError, match="the snapshot must lie within the log"):
        core(LogView(base, 1, 100), snapshot)


def test_chunk_size_must_be_positive() -> None:
    with pytest.raises(ConfigurationError, match="install_bytes_max must be positive"):
        RaftConfig(install_bytes_max=0)


def test_install_responses_wait_until_the_term_is_persisted() -> None:
    member = following()
    member.receive("c", install_chunk(0, term=3))
    member.step(ChunkStored(FAR, 40))
    member.step(Persisted(3, ""))
    assert told(member.receive("c", install_chunk(0, size=0, term=3, serial=4))) == [(20, 4, 40)]

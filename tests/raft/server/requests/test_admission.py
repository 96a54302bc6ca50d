"""Tests of which client requests the leader admits to the log.

Source: protocol §5.1 to §5.4.
"""

import random
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from copycat.errors import ProtocolError
from copycat.raft.machine.host import ReplicaContext
from copycat.raft.machine.sessions import ServerSession, Sessions
from copycat.raft.protocol.entries import (
    CLIENT_LEVEL,
    ITEM_HEADER_BYTES,
    KEEP_ALIVE,
    REGISTER,
    SESSION_NAME_BYTES_MAX,
    SESSION_WINDOW,
    ItemKind,
    SessionEndReason,
    iterate_items,
)
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, NEWEST_LEVEL, OUTDATED_RELEASE_TEXT, SERVING_LEVEL_MIN, Level
from copycat.raft.protocol.rights import Caller
from copycat.raft.protocol.wire import (
    HEADER_BATCH,
    HEADER_KEEP_ALIVE,
    HEADER_REGISTER,
    HEADER_REGISTER_REFUSED,
    HEADER_REJECTED,
    HEADER_RESULTS,
    HEADER_SESSION_ENDED,
    HEADER_UNREGISTER,
    KEEP_ALIVE_ENTRY,
    Reason,
    Tag,
    encode_operations,
)
from copycat.raft.server.connections import Origin
from copycat.raft.server.memory import MemoryMonitor
from copycat.raft.server.options import ServerLimits
from copycat.raft.server.requests.admission import EXPIRIES_PER_HEARTBEAT_MAX, Admission
from copycat.raft.server.requests.quotas import QuotaRefusal
from copycat.raft.server.storage.disk import DiskSpace
from tests.raft.server.requests.wire import Wire

SECRET = b"s" * 16


def batch(session: int, first: int, count: int = 1, ack: int = 0, blob: bytes | None = None) -> bytes:
    operations: list[Any] = [[0, 0, 1, b"x"]] * count
    blob = encode_operations(operations) if blob is None else blob
    return HEADER_BATCH.pack(Tag.BATCH, session, first, ack, count) + blob


def registration(nonce: bytes, timeout_ms: int = 5000, level: int | None = NEWEST_LEVEL, name: bytes = b"") -> bytes:
    announced = b"" if level is None else CLIENT_LEVEL.pack(level)
    return HEADER_REGISTER.pack(Tag.REGISTER, nonce, timeout_ms) + announced + name


def keep_alive(*sessions: int, secret: bytes = SECRET, stamp: int = 0) -> bytes:
    frames = [KEEP_ALIVE_ENTRY.pack(session, secret, 0, 0, stamp) for session in sessions]
    return HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, len(frames)) + b"".join(frames)


class Room(DiskSpace):
    """A disk with room, until it is said that there is none."""

    def __init__(self) -> None:
        self.problem = None
        self.little = False

    def has_room_for_delete_commands(self) -> bool:
        return self.little


class Memory:
    """Of which nothing is known: a limit is reached when a test says so."""

    keeps_freed_memory = False

    def free_memory(self, used: int) -> None:
        return None

    def used_bytes(self) -> None:
        return None

    def objects(self) -> int:
        return 0

    def release_free_pages(self) -> None:
        pass


class State:
    """What an Admission knows of the state."""

    def __init__(self, sessions: Sessions, level: int) -> None:
        self.sessions = sessions
        self.context = ReplicaContext()
        self.context.levels = {CORE_LEVEL_NAME: level}
        self.access = self.context.access
        self.machines = SimpleNamespace(commands=())

    def batch_frees_memory(self, blob: bytes, _count: int) -> bool:
        return b"remove" in blob

    def batch_use_of_reserve(self, _blob: bytes, _count: int, request) -> tuple[bool, bool]:
        return False, False


class Harness:
    """An Admission with session 5 open and bound to `wire`, at a time that stands still until moved."""

    def __init__(self, limits: ServerLimits | None = None, level: int = SERVING_LEVEL_MIN) -> None:
        self.now = 1000
        self.sessions = Sessions()
        self.session = ServerSession(5, b"n" * 16, SECRET, 5000)
        self.sessions.add(self.session)
        self.wire = Wire()
        self.space = Room()
        self.memory = MemoryMonitor(0, "a", Memory())
        self.admission = Admission(
            executor=State(self.sessions, level),  # type: ignore[arg-type]  # it has what is asked for
            limits=limits or ServerLimits(),
            space=self.space,
            memory=self.memory,
            random=random.Random(1),
            now_ms=lambda: self.now,
            confirm=self.confirm,
        )
        self.is_cut_off = False
        self.admission.keep_alive(self.wire, keep_alive(5))
        self.admission.take_proposals()
        self.admission.pop_keep_alive_timestamps()

    def confirm(self, _origin: Origin, answer: Callable[[], object]) -> None:
        """A majority confirms at once that this member leads, if it can."""
        if not self.is_cut_off:
            answer()

    def items(self) -> list[tuple[int, int, int, int]]:
        """(kind, session, sequence, count) of all that was let in."""
        return [
            (kind, session, sequence, count)
            for proposed in self.admission.take_proposals()
            for kind, session, sequence, _, count, _ in iterate_items(proposed.body)
        ]


def test_consecutive_batches_are_admitted_before_any_is_applied() -> None:
    harness = Harness()
    harness.admission.admit_batch(harness.wire, batch(5, 1, 3))
    harness.admission.admit_batch(harness.wire, batch(5, 4))
    assert harness.items() == [(ItemKind.COMMANDS, 5, 1, 3), (ItemKind.COMMANDS, 5, 4, 1)]
    assert harness.wire.take() == []


def test_batch_after_sequence_gap_is_rejected_with_expected_sequence_number() -> None:
    harness = Harness()
    harness.admission.admit_batch(harness.wire, batch(5, 2))
    harness.admission.admit_batch(harness.wire, batch(5, 3))
    assert [HEADER_REJECTED.unpack_from(frame) for frame in harness.wire.take()] == [
        (Tag.REJECTED, 5, 1, Reason.GAP),
        (Tag.REJECTED, 5, 1, Reason.GAP),
    ]
    assert harness.items() == []


def test_already_executed_batch_gets_cached_results_and_is_not_readmitted() -> None:
    harness = Harness()
    harness.session.store_results(1, 2, 40, b"results")
    harness.admission.admit_batch(harness.wire, batch(5, 1, 2))
    (frame,) = harness.wire.take()
    assert HEADER_RESULTS.unpack_from(frame) == (Tag.RESULTS, 5, 1, 2, 40, 0)
    assert frame.endswith(b"results")
    assert harness.items() == []


def test_batch_in_flight_is_not_admitted_twice() -> None:
    harness = Harness()
    harness.admission.admit_batch(harness.wire, batch(5, 1))
    harness.admission.admit_batch(harness.wire, batch(5, 1))
    assert len(harness.items()) == 1
    assert harness.wire.take() == []


def test_session_accepts_batches_only_from_newest_authenticated_connection() -> None:
    harness = Harness()
    newer = Wire()
    harness.admission.admit_batch(newer, batch(5, 1))
    assert harness.items() == []
    harness.admission.keep_alive(newer, keep_alive(5))
    harness.admission.admit_batch(harness.wire, batch(5, 1))
    assert [kind for kind, *_ in harness.items()] == [ItemKind.KEEP_ALIVE]
    harness.admission.admit_batch(newer, batch(5, 1))
    assert [kind for kind, *_ in harness.items()] == [ItemKind.COMMANDS]


@pytest.mark.parametrize(
    "send",
    [
        lambda admission, wire: admission.keep_alive(wire, keep_alive(5, secret=b"?" * 16)),
        lambda admission, wire: admission.unregister(wire, HEADER_UNREGISTER.pack(Tag.UNREGISTER, 5, b"?" * 16)),
    ],
)
def test_wrong_secret_is_reported_as_unknown_session(send: Any) -> None:
    harness, stranger = Harness(), Wire()
    send(harness.admission, stranger)
    assert [HEADER_SESSION_ENDED.unpack(frame) for frame in stranger.take()] == [
        (Tag.ENDED, 5, SessionEndReason.UNKNOWN)
    ]
    assert harness.items() == []
    assert harness.admission.origin_of_session(5) is harness.wire


def test_batch_for_unknown_session_gets_session_ended_response() -> None:
    harness = Harness()
    harness.admission.admit_batch(harness.wire, batch(6, 1))
    assert [HEADER_SESSION_ENDED.unpack(frame) for frame in harness.wire.take()] == [
        (Tag.ENDED, 6, SessionEndReason.UNKNOWN)
    ]


def refusal_of(harness: Harness, frame: bytes) -> tuple[Reason, str]:
    harness.admission.admit_batch(harness.wire, frame)
    (answer,) = harness.wire.take()
    _, _, sequence, reason = HEADER_REJECTED.unpack_from(answer)
    assert sequence == 1
    assert harness.items() == []
    return Reason(reason), answer[HEADER_REJECTED.size :].decode()


def test_batch_with_wrong_operation_count_is_rejected_as_malformed() -> None:
    assert refusal_of(Harness(), batch(5, 1, 3, blob=encode_operations([[0, 0, 1]])))[0] == Reason.MALFORMED
    assert refusal_of(Harness(), batch(5, 1, 0))[0] == Reason.MALFORMED
    assert refusal_of(Harness(), batch(5, 1, 1, blob=b""))[0] == Reason.MALFORMED
    assert refusal_of(Harness(), batch(5, 1, 1, blob=b"\xc0"))[0] == Reason.MALFORMED


def test_operation_count_is_parsed_from_every_msgpack_array_header_format() -> None:
    for count in (15, 16, 300):
        harness = Harness()
        harness.admission.admit_batch(harness.wire, batch(5, 1, count))
        assert harness.items() == [(ItemKind.COMMANDS, 5, 1, count)]
    harness = Harness()
    blob = b"\xdd\x00\x00\x00\x01" + encode_operations([[0, 0, 1]])[1:]
    harness.admission.admit_batch(harness.wire, batch(5, 1, 1, blob=blob))
    assert harness.items() == [(ItemKind.COMMANDS, 5, 1, 1)]


def test_oversized_batch_is_rejected_with_the_limit_in_the_message() -> None:
    harness = Harness(ServerLimits(max_batch_bytes=100))
    reason, detail = refusal_of(harness, batch(5, 1, blob=encode_operations([[0, 0, 1, b"x" * 100]])))
    assert reason == Reason.TOO_LARGE
    assert "exceeds the limit of 100" in detail


def test_batch_exceeding_session_window_is_rejected_as_overloaded() -> None:
    harness = Harness()
    assert refusal_of(harness, batch(5, 1, SESSION_WINDOW + 1))[0] == Reason.OVERLOADED
    harness.admission.admit_batch(harness.wire, batch(5, 1, SESSION_WINDOW))
    assert len(harness.items()) == 1


def test_batch_is_rejected_as_overloaded_above_max_pending_bytes() -> None:
    harness = Harness(ServerLimits(max_pending_bytes=20))
    harness.admission.admit_batch(harness.wire, batch(5, 1))
    harness.admission.admit_batch(harness.wire, batch(5, 2, 2))
    (answer,) = harness.wire.take()
    assert HEADER_REJECTED.unpack_from(answer) == (Tag.REJECTED, 5, 2, Reason.OVERLOADED)
    assert len(harness.items()) == 1
    harness.admission.admit_batch(harness.wire, batch(5, 2))  # they were handed over: there is room again
    assert len(harness.items()) == 1


def test_full_disk_rejects_each_new_batch_with_its_own_sequence_number() -> None:
    harness = Harness()
    harness.session.store_results(1, 2, 40, b"results")
    harness.admission.admit_batch(harness.wire, batch(5, 3))
    harness.space.problem = "no room"
    for first in (1, 3, 4, 7):  # executed, in flight, next, behind a gap
        harness.admission.admit_batch(harness.wire, batch(5, first, 2 if first == 1 else 1))
    executed, *refused = harness.wire.take()
    assert executed[0] == Tag.RESULTS
    assert [HEADER_REJECTED.unpack_from(frame) for frame in refused] == [
        (Tag.REJECTED, 5, 4, Reason.NO_SPACE),
        (Tag.REJECTED, 5, 7, Reason.NO_SPACE),
    ]
    assert all(frame.endswith(b"no room") for frame in refused)
    assert len(harness.items()) == 1
    harness.space.problem = None
    harness.admission.admit_batch(harness.wire, batch(5, 4))
    assert len(harness.items()) == 1


@pytest.mark.parametrize("lacking", ["disk", "memory", "quota"])
def test_deposed_leader_does_not_refuse_for_lack_of_capacity_after_client_used_new_leader(lacking: str) -> None:
    harness = Harness()
    if lacking == "quota":
        harness.admission._quota_refusals[5] = QuotaRefusal("over quota", is_immediate=True)
    else:
        (harness.space if lacking == "disk" else harness.memory).problem = "no room"

    harness.admission.admit_batch(harness.wire, batch(5, 4, ack=3))

    # The client ignores a rejection of a sequence number whose result it has.
    assert [HEADER_REJECTED.unpack_from(frame) for frame in harness.wire.take()] == [(Tag.REJECTED, 5, 1, Reason.GAP)]
    assert harness.items() == []


def test_low_memory_admits_only_in_order_batches_that_free_memory() -> None:
    harness = Harness()
    harness.memory.problem = "no memory"
    remove = encode_operations([[0, 0, 1, b"remove"]])
    for first, blob in ((1, None), (2, remove), (1, remove), (2, None)):
        harness.admission.admit_batch(harness.wire, batch(5, first, blob=blob))
    refused = harness.wire.take()
    assert [HEADER_REJECTED.unpack_from(frame) for frame in refused] == [
        (Tag.REJECTED, 5, 1, Reason.NO_SPACE),
        (Tag.REJECTED, 5, 2, Reason.NO_SPACE),  # behind a gap: each by its own number, so that none has a copy
        (Tag.REJECTED, 5, 2, Reason.NO_SPACE),
    ]
    assert all(frame.endswith(b"no memory") for frame in refused)
    assert harness.items() == [(ItemKind.COMMANDS, 5, 1, 1)]
    harness.session.level = Level.NO_MEMORY_REFUSALS
    harness.admission.admit_batch(harness.wire, batch(5, 2))
    harness.space.problem = "no room"  # of which a removal takes some, too
    harness.admission.admit_batch(harness.wire, batch(5, 2, blob=remove))
    told, full = harness.wire.take()
    assert HEADER_REJECTED.unpack_from(told) == (Tag.REJECTED, 5, 2, Reason.NO_MEMORY)
    assert HEADER_REJECTED.unpack_from(full) == (Tag.REJECTED, 5, 2, Reason.NO_SPACE)
    assert full.endswith(b"no room")
    harness.space.little = True
    harness.admission.admit_batch(harness.wire, batch(5, 2, blob=remove))
    assert harness.items() == [(ItemKind.COMMANDS, 5, 2, 1)]


def test_full_disk_still_admits_session_items_and_ticks() -> None:
    harness = Harness()
    harness.space.problem = "no room"
    harness.admission.keep_alive(harness.wire, keep_alive(5))
    harness.admission.register(harness.wire, registration(b"r" * 16))
    harness.admission.unregister(harness.wire, HEADER_UNREGISTER.pack(Tag.UNREGISTER, 5, SECRET))
    harness.admission.add(ItemKind.TICK)
    assert sorted(kind for kind, *_ in harness.items()) == [
        ItemKind.REGISTER,
        ItemKind.KEEP_ALIVE,
        ItemKind.UNREGISTER,
        ItemKind.TICK,
    ]


def test_full_disk_refuses_query_that_depends_on_unadmitted_command() -> None:
    harness = Harness()
    harness.admission.admit_batch(harness.wire, batch(5, 1))
    assert harness.admission.why_command_blocked(5, 2) is None
    harness.space.problem = "no room"
    assert [harness.admission.why_command_blocked(5, sequence) for sequence in (0, 1, 2)] == [None, None, "no room"]
    assert harness.admission.why_command_blocked(77, 1) is None  # of a session that is told that it has ended


def test_batch_larger_than_max_pending_bytes_is_admitted_if_nothing_is_pending() -> None:
    harness = Harness(ServerLimits(max_pending_bytes=20))
    harness.admission.admit_batch(harness.wire, batch(5, 1, 100))
    assert harness.wire.take() == []
    assert len(harness.items()) == 1


def test_keep_alives_of_one_loop_iteration_merge_into_one_log_item() -> None:
    harness = Harness()
    harness.sessions.add(ServerSession(9, b"m" * 16, SECRET, 5000))
    harness.admission.keep_alive(harness.wire, keep_alive(5))
    harness.admission.keep_alive(harness.wire, keep_alive(5, 9))
    (proposed,) = harness.admission.take_proposals()
    ((kind, *_, blob),) = iterate_items(proposed.body)
    assert kind == ItemKind.KEEP_ALIVE
    assert [session for session, _, _ in KEEP_ALIVE.iter_unpack(blob)] == [5, 9]


def test_keep_alive_is_dropped_if_session_ends_in_same_loop_iteration() -> None:
    harness = Harness()
    harness.sessions.add(ServerSession(9, b"m" * 16, SECRET, 5000))
    harness.admission.keep_alive(harness.wire, keep_alive(5, 9))
    harness.admission.on_session_ended(9)

    (proposed,) = harness.admission.take_proposals()

    ((*_, blob),) = iterate_items(proposed.body)
    assert [session for session, _, _ in KEEP_ALIVE.iter_unpack(blob)] == [5]


def test_keep_alive_with_wrong_length_raises_protocol_error() -> None:
    harness = Harness()
    for frame in (keep_alive(5)[:-1], HEADER_KEEP_ALIVE.pack(Tag.KEEP_ALIVE, 3), b"\x13"):
        with pytest.raises(ProtocolError):
            harness.admission.keep_alive(harness.wire, frame)


@pytest.mark.parametrize("entries_max", [1, 2, 3, 5])
def test_split_proposals_count_each_registration_with_its_owner(entries_max: int) -> None:
    harness = Harness()
    harness.admission.add_admin_command(b"")  # from now on, the log has the owner of each session
    for number in range(4):
        wire = Wire()
        wire.caller = Caller("user/ann")
        harness.admission.register(wire, registration(bytes([number]) * 16))

    proposals = harness.admission.take_proposals(entries_max)

    assert [each.count for each in proposals] == [len(list(iterate_items(each.body))) for each in proposals]
    assert sum(each.count for each in proposals) == 9


def test_repeated_registration_binds_session_to_latest_connection() -> None:
    harness = Harness()
    first, second = Wire(), Wire()
    for wire in (first, second):
        harness.admission.register(wire, registration(b"q" * 16))
    assert [kind for kind, *_ in harness.items()] == [ItemKind.REGISTER] * 2
    session = ServerSession(77, b"q" * 16, SECRET, 5000)
    harness.sessions.add(session)
    assert harness.admission.on_session_registered(session) is second
    assert harness.admission.origin_of_session(77) is second
    assert harness.admission.on_session_registered(session) is None


@pytest.mark.parametrize("timeout_ms", [0, 99, 4_000_000])
def test_out_of_range_session_timeout_is_refused_with_limits_in_the_message(timeout_ms: int) -> None:
    harness = Harness()
    harness.admission.register(harness.wire, registration(b"q" * 16, timeout_ms))
    (answer,) = harness.wire.take()
    assert HEADER_REGISTER_REFUSED.unpack_from(answer) == (Tag.REGISTER_REFUSED, b"q" * 16, Reason.MALFORMED)
    assert b"100 to 3600000 ms" in answer
    assert harness.items() == []


def test_only_admitted_batch_updates_last_contact_time_of_session() -> None:
    harness = Harness()
    harness.now = 2000
    harness.admission.admit_batch(harness.wire, batch(5, 9))  # a gap: not let in
    assert harness.admission.expiry_tracker.last_contact_ms[5] == 1000
    harness.admission.admit_batch(harness.wire, batch(5, 1))
    assert harness.admission.expiry_tracker.last_contact_ms[5] == 2000


def test_stale_keep_alive_does_not_move_session_to_its_connection() -> None:
    harness, other = Harness(), Wire()
    harness.admission.keep_alive(other, keep_alive(5, stamp=20))
    harness.now = 2000
    harness.admission.keep_alive(harness.wire, keep_alive(5, stamp=19))
    assert harness.admission.origin_of_session(5) is other
    assert harness.admission.expiry_tracker.last_contact_ms[5] == 1000
    harness.admission.keep_alive(harness.wire, keep_alive(5, stamp=20))  # sent twice: the newest connection wins
    assert harness.admission.origin_of_session(5) is harness.wire


def expired(harness: Harness) -> list[int]:
    """The sessions whose end is proposed now."""
    harness.admission.expire_idle_sessions(harness.now)
    return [session for kind, session, *_ in harness.items() if kind == ItemKind.EXPIRE]


def test_expiry_of_silent_session_is_proposed_once_per_timeout() -> None:
    harness = Harness()
    seen = []
    for harness.now in (1000, 6000, 6001, 6002, 11001, 11002):
        seen.append(expired(harness))
    assert seen == [[], [], [5], [], [], [5]]


def test_mass_session_expiry_is_proposed_in_bounded_batches() -> None:
    harness = Harness()
    for number in range(6, 5 + 2 * EXPIRIES_PER_HEARTBEAT_MAX + 10):
        harness.sessions.add(ServerSession(number, b"%d" % number, SECRET, 5000))
        harness.admission.expiry_tracker.last_contact_ms[number] = 1000
    harness.now = 7000
    seen = [expired(harness) for _ in range(4)]
    assert list(map(len, seen)) == [EXPIRIES_PER_HEARTBEAT_MAX, EXPIRIES_PER_HEARTBEAT_MAX, 10, 0]
    assert len({each for some in seen for each in some}) == 2 * EXPIRIES_PER_HEARTBEAT_MAX + 10


def test_client_activity_restarts_the_session_timeout() -> None:
    harness = Harness()
    assert expired(harness) == []
    harness.now = 4000
    harness.admission.admit_batch(harness.wire, batch(5, 1))
    seen = []
    for harness.now in (6001, 9000, 9001):
        seen.append(expired(harness))
    assert seen == [[], [], [5]]


def test_newly_registered_short_session_expires_on_time() -> None:
    harness = Harness()
    assert expired(harness) == []
    harness.now = 1500
    session = ServerSession(77, b"q" * 16, SECRET, 300)
    harness.sessions.add(session)
    harness.admission.on_session_registered(session)
    seen = []
    for harness.now in (1800, 1801):
        seen.append(expired(harness))
    assert seen == [[], [77]]


def test_items_are_split_into_blocks_and_oversized_item_gets_its_own_block() -> None:
    harness = Harness(ServerLimits(max_block_bytes=200))
    for sequence, size in ((1, 10), (2, 10), (3, 500), (4, 10)):
        blob = encode_operations([[0, 0, 1, b"x" * size]])
        harness.admission.admit_batch(harness.wire, batch(5, sequence, blob=blob))
    proposals = harness.admission.take_proposals()
    assert [proposed.count for proposed in proposals] == [2, 1, 1]
    assert not harness.admission.has_pending_items


@pytest.mark.parametrize(("short_of", "counts"), [(0, [3]), (1, [2, 1])])
def test_items_that_exactly_fit_max_block_bytes_share_one_block(short_of: int, counts: list[int]) -> None:
    blob = encode_operations([[0, 0, 1, b"x" * 10]])
    harness = Harness(ServerLimits(max_block_bytes=3 * (ITEM_HEADER_BYTES + len(blob)) - short_of))
    for sequence in (1, 2, 3):
        harness.admission.admit_batch(harness.wire, batch(5, sequence, blob=blob))
    proposals = harness.admission.take_proposals()
    assert [proposed.count for proposed in proposals] == counts
    assert [item[2] for proposed in proposals for item in iterate_items(proposed.body)] == [1, 2, 3]
    assert harness.admission.take_proposals() == []


def test_server_stall_does_not_count_towards_session_timeouts() -> None:
    harness = Harness()
    harness.now = 3000
    assert expired(harness) == []
    harness.now = 60_000  # its last 57 s say nothing
    harness.admission.expiry_tracker.extend_deadlines_after_stall(57_000, harness.now)
    assert expired(harness) == []
    harness.now = 63_000
    assert expired(harness) == []
    harness.now = 63_001
    assert expired(harness) == [5]


@pytest.mark.parametrize(("in_force", "announced", "logged"), [(34, 35, 34), (35, 34, 34), (35, 35, 35), (35, 999, 35)])
@pytest.mark.parametrize("is_raised_now", [False, True])
def test_registration_is_logged_with_its_name_and_the_level_common_to_client_and_cluster(
    in_force: int, announced: int, logged: int, is_raised_now: bool
) -> None:
    harness = Harness(level=Level.FIRST if is_raised_now else in_force)
    if is_raised_now:
        harness.admission.propose_feature_levels([(CORE_LEVEL_NAME, in_force)])
    harness.admission.register(harness.wire, registration(b"r" * 16, level=announced, name=b"billing"))

    (proposed,) = harness.admission.take_proposals()
    *_, (kind, _, _, _, _, blob) = iterate_items(proposed.body)
    assert kind == ItemKind.REGISTER
    assert blob[REGISTER.size :] == CLIENT_LEVEL.pack(logged) + b"billing"


@pytest.mark.parametrize("level", [None, Level.EVENTS_IN_PARTS, SERVING_LEVEL_MIN - 1])
def test_registration_of_client_before_release_0_18_is_refused(level: int | None) -> None:
    harness = Harness()
    harness.admission.register(harness.wire, registration(b"r" * 16, level=level))

    (answer,) = harness.wire.take()
    assert HEADER_REGISTER_REFUSED.unpack_from(answer) == (Tag.REGISTER_REFUSED, b"r" * 16, Reason.MALFORMED)
    assert f"this client {OUTDATED_RELEASE_TEXT}".encode() in answer
    assert harness.items() == []


def test_overlong_session_name_is_refused() -> None:
    harness = Harness(level=Level.SESSION_NAMES)
    said = CLIENT_LEVEL.pack(Level.SESSION_NAMES) + b"n" * (SESSION_NAME_BYTES_MAX + 1)
    harness.admission.register(harness.wire, HEADER_REGISTER.pack(Tag.REGISTER, b"r" * 16, 5000) + said)

    assert harness.admission.take_proposals() == []
    assert b"a session's name of 65 bytes is too long" in harness.wire.frames[-1]


# -- a leader that is cut off, and does not know it yet ----------------------------------------------------------------


@pytest.mark.parametrize(
    "frame",
    [
        batch(9, 1),
        keep_alive(9),
        keep_alive(5, secret=b"?" * 16),
        HEADER_UNREGISTER.pack(Tag.UNREGISTER, 9, SECRET),
        batch(5, 1, blob=b"?"),
        batch(5, 1, blob=encode_operations([[0, 0, 1, b"x" * 200]])),
    ],
    ids=["a batch", "a keep-alive", "a wrong secret", "a farewell", "malformed commands", "too large a batch"],
)
def test_leader_sends_rejections_only_after_quorum_confirms_its_leadership(frame: bytes) -> None:
    harness = Harness(ServerLimits(max_batch_bytes=100))
    harness.is_cut_off = True
    handle = {
        Tag.BATCH: Admission.admit_batch,
        Tag.KEEP_ALIVE: Admission.keep_alive,
        Tag.UNREGISTER: Admission.unregister,
    }
    handle[Tag(frame[0])](harness.admission, harness.wire, frame)
    assert harness.wire.take() == []
    harness.is_cut_off = False
    handle[Tag(frame[0])](harness.admission, harness.wire, frame)
    (answer,) = harness.wire.take()
    assert answer[0] in (Tag.ENDED, Tag.REJECTED)


def test_applied_keep_alive_entry_confirms_only_keep_alives_it_contained() -> None:
    harness = Harness()
    for stamp in (20, 30):
        harness.admission.keep_alive(harness.wire, keep_alive(5, stamp=stamp - 1))
        harness.admission.keep_alive(harness.wire, keep_alive(5, stamp=stamp))
        harness.admission.take_proposals()
    harness.admission.keep_alive(harness.wire, keep_alive(5, stamp=40))  # waits for the disk
    assert [harness.admission.pop_keep_alive_timestamps(), harness.admission.pop_keep_alive_timestamps()] == [
        {5: 20},
        {5: 30},
    ]


def test_keep_alive_is_acknowledged_once_and_not_before_its_commit() -> None:
    harness = Harness()
    harness.admission.keep_alive(harness.wire, keep_alive(5, stamp=20))
    harness.admission.take_proposals()
    assert harness.admission.take_committed_keep_alives(9, 10) == {}
    harness.admission.keep_alive(harness.wire, keep_alive(5, stamp=30))
    harness.admission.take_proposals()
    assert harness.admission.take_committed_keep_alives(10, 11) == {5: 20}
    assert harness.admission.pop_keep_alive_timestamps() == {}
    assert harness.admission.take_committed_keep_alives(10, 11) == {}
    assert harness.admission.pop_keep_alive_timestamps() == {5: 30}


@pytest.mark.parametrize("kind", [ItemKind.EXPIRE, ItemKind.UNREGISTER])
def test_keep_alive_behind_the_end_of_its_session_is_not_acknowledged_at_the_commit(kind: ItemKind) -> None:
    harness = Harness()
    harness.admission.add(kind, 5, harness.session.last_activity_index)
    harness.admission.keep_alive(harness.wire, keep_alive(5, stamp=20))
    harness.admission.take_proposals()
    assert harness.admission.take_committed_keep_alives(10, 10) == {}
    harness.session.last_activity_index += 1  # which voids an expiry
    harness.admission.keep_alive(harness.wire, keep_alive(5, stamp=30))
    harness.admission.take_proposals()
    assert harness.admission.take_committed_keep_alives(11, 11) == ({5: 30} if kind is ItemKind.EXPIRE else {})
    assert harness.admission.pop_keep_alive_timestamps() == {5: 20}


def test_registration_starts_the_timeout_of_an_overflowed_session_but_does_not_renew_it() -> None:
    harness = Harness()
    harness.session.evict_after_overflow()
    contacts = harness.admission.expiry_tracker.last_contact_ms
    contacts[5] = -1
    assert harness.admission.on_session_registered(harness.session) is None
    harness.admission.keep_alive(harness.wire, keep_alive(5, stamp=20))
    assert contacts.pop(5) == -1
    harness.admission.on_session_registered(harness.session)
    assert 5 in contacts

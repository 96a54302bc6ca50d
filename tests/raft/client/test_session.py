"""Tests of a client session from registration to end: the frames that it sends and the results that it delivers."""

from math import inf

import pytest

from copycat.errors import ProtocolError
from copycat.raft.client import session as session_module
from copycat.raft.client.in_flight import KeepAliveConfirmed, RegistrationRefused, ResultsReady, SessionEndReport
from copycat.raft.client.session import SESSION_LOST_AFTER_FRACTION, UNKNOWN_SESSION_MESSAGE, KeepAlive
from copycat.raft.protocol.entries import SESSION_WINDOW, SessionEndReason
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.wire import HEADER_KEEP_ALIVE_ACK, KEEP_ALIVE_ACK_ENTRY, Reason, Tag
from tests.raft.client.frames import (
    answer,
    ended,
    kept,
    leader,
    names,
    query_refused,
    register_refused,
    registered,
    rejected,
    results,
)
from tests.raft.client.sessions import SERIALIZABLE, Client, resolved

# -- the beginning -----------------------------------------------------------------------------------------------------


def test_session_sends_nothing_until_a_leader_is_known() -> None:
    client = Client()
    client.call("a")
    assert client.frames() == []
    client.receive(leader(""))
    assert client.frames() == []
    assert client.session.next_send_at == float("inf")
    client.receive(leader("a"))
    assert [kind for kind, *_ in client.sent()] == ["REGISTER"]


def test_registration_is_resent_with_the_same_nonce_and_timeout() -> None:
    client = Client(timeout_ms=1234)
    client.receive(leader())
    ((kind, nonce, timeout_ms),) = client.sent()
    assert (kind, timeout_ms) == ("REGISTER", 1234)
    assert client.frames() == []
    client.session.suspend()
    client.receive(leader())
    assert client.sent() == [("REGISTER", nonce, 1234)]


def test_commands_called_before_registration_are_sent_after_it() -> None:
    client = Client()
    client.call("a", "b")
    client.receive(leader())
    client.register()
    assert client.sent() == [("BATCH", 1, 0, ["a", "b"])]


def test_granted_timeout_sets_the_keep_alive_interval() -> None:
    client = Client(timeout_ms=9000)
    client.receive(leader())
    client.receive(registered(client.nonce(), timeout_ms=600))
    assert client.session.next_send_at == client.now + 0.2


def test_registration_response_with_another_nonce_is_ignored(client: Client) -> None:
    assert client.receive(registered(b"x" * 16, 99)) == []
    assert client.session.id == 7
    other = Client()
    other.receive(leader())
    assert other.receive(registered(b"x" * 16, 99)) == []
    assert other.session.id == 0
    assert other.receive(register_refused(b"x" * 16, Reason.MALFORMED, "no")) == []


def test_refused_registration_carries_the_servers_message() -> None:
    client = Client()
    client.receive(leader())
    assert client.receive(register_refused(client.nonce(), Reason.MALFORMED, "100 to 200 ms")) == [
        RegistrationRefused("100 to 200 ms")
    ]


def test_registration_refused_as_overloaded_is_retried_with_backoff() -> None:
    client = Client()
    client.receive(leader())
    nonce = client.nonce()
    waited = []
    for _ in range(8):
        assert client.receive(register_refused(nonce, Reason.OVERLOADED)) == []
        assert client.frames() == []
        before = client.now
        client.wait_for_retry()
        waited.append(client.now - before)
        assert client.nonce() == nonce
    assert 0.005 <= waited[0] <= 0.01
    assert waited[-1] >= 0.25


def test_registration_refused_for_lack_of_a_leader_is_resent_to_the_next_leader() -> None:
    client = Client()
    client.receive(leader())
    nonce = client.nonce()
    client.receive(register_refused(nonce, Reason.NO_LEADER))
    assert not client.session.has_leader
    client.receive(leader("b", 2))
    assert client.nonce() == nonce


# -- batches and results -----------------------------------------------------------------------------------------------


def test_pending_commands_are_batched_in_call_order(client: Client) -> None:
    client.call("a", "b")
    client.call("c")
    assert client.sent() == [("BATCH", 1, 0, ["a", "b", "c"])]
    client.call("d")
    assert client.sent() == [("BATCH", 4, 0, ["d"])]
    assert client.frames() == []


def test_results_are_matched_with_their_call_tokens(client: Client) -> None:
    client.call("a", "b")
    client.frames()
    assert client.receive(results(1, "A", "B")) == [resolved("a", "b")]
    assert client.session.highest_seen_index == 2


def test_none_is_a_valid_command_result(client: Client) -> None:
    client.call("a")
    client.frames()
    assert client.receive(results(1, None)) == [resolved("a", values=[None])]


def test_out_of_order_results_are_delivered_in_call_order(client: Client) -> None:
    for word in "abc":
        client.call(word)
        client.frames()
    assert client.receive(results(3, "C"), results(2, "B")) == []
    assert client.session.ack == 0
    assert client.receive(results(1, "A")) == [resolved("a"), resolved("b"), resolved("c")]
    assert (client.session.ack, client.session.highest_seen_index) == (3, 3)


def test_duplicate_results_are_delivered_once(client: Client) -> None:
    client.call("a")
    client.frames()
    client.call("b")
    client.frames()
    assert client.receive(results(1, "A"), results(1, "A")) == [resolved("a")]
    assert client.receive(results(1, "?", session=8), results(9, "?")) == []


def test_acknowledgement_is_piggybacked_on_batches_and_keep_alives(client: Client) -> None:
    client.call("a", "b")
    client.frames()
    client.receive(results(1, "A", "B"))
    client.call("c")
    assert client.sent() == [("BATCH", 3, 2, ["c"])]
    client.receive(results(3, "C"))
    client.now += 1.0
    assert client.sent() == [("KEEP_ALIVE", 7, 3)]


def test_acknowledgement_never_covers_an_undelivered_result(client: Client) -> None:
    for word in "ab":
        client.call(word)
        client.frames()
    client.receive(results(2, "B"))
    client.call("c")
    assert client.sent() == [("BATCH", 3, 0, ["c"])]


# -- limits ------------------------------------------------------------------------------------------------------------


def test_unacknowledged_commands_are_limited_to_the_session_window(client: Client) -> None:
    client.call(*map(str, range(SESSION_WINDOW + 100)))
    batches = client.sent_batches()
    assert [first for first, _ in batches] == [
        1 + sum(len(said) for _, said in batches[:at]) for at in range(len(batches))
    ]
    assert sum(len(said) for _, said in batches) == SESSION_WINDOW
    assert client.frames() == []
    client.receive(results(1, *[None] * len(batches[0][1])))
    assert sum(len(said) for _, said in client.sent_batches()) == min(100, len(batches[0][1]))


def test_in_flight_command_bytes_are_limited(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(session_module, "IN_FLIGHT_BYTES_MAX", 300)
    for word in "abcd":
        client.call(word * 100)
        client.frames()
    assert client.session.unsent_tokens == ["d" * 100]
    client.receive(results(1, "A"))
    assert client.sent_batches() == [(4, ["d" * 100])]


def test_command_batch_is_limited_to_one_mebibyte(client: Client) -> None:
    large = ["x" * 500_000, "y" * 500_000, "z" * 500_000]
    client.call(*large, "small")
    assert client.sent_batches() == [(1, large[:2]), (3, [large[2], "small"])]


def test_command_batch_size_adapts_to_result_size(client: Client) -> None:
    client.call(*map(str, range(40)))
    sizes = [len(said) for _, said in client.sent_batches()]
    assert sizes == [16, 16, 8]
    client.receive(results(1, *[None] * 16))
    client.call(*map(str, range(40)))
    assert [len(said) for _, said in client.sent_batches()] == [32, 8]
    client.receive(results(17, *["x" * 100_000] * 8, *[None] * 8))
    client.call(*map(str, range(12)))
    assert [len(said) for _, said in client.sent_batches()] == [10, 2]


# -- kept alive --------------------------------------------------------------------------------------------------------


def test_idle_session_sends_three_keep_alives_per_timeout(client: Client) -> None:
    for _ in range(3):
        assert client.session.next_send_at == client.now + 1.0
        client.now += 1.0
        assert client.sent() == [("KEEP_ALIVE", 7, 0)]
        assert client.is_waiting()
        assert client.receive(kept(5, 7)) == [KeepAliveConfirmed()]
        assert not client.is_waiting()


def test_answered_command_postpones_the_keep_alive_from_its_send_time(client: Client) -> None:
    client.now += 0.9
    client.call("a")
    client.frames()
    sent_at = client.now
    client.now += 0.05
    client.receive(results(1, "A"))
    assert client.session.next_send_at == sent_at + 1.0


def test_unanswered_command_does_not_postpone_the_keep_alive(client: Client) -> None:
    client.call("a")
    client.frames()
    client.now += 1.0
    assert client.sent() == [("KEEP_ALIVE", 7, 0)]


def test_keep_alive_response_for_other_sessions_is_ignored(client: Client) -> None:
    client.receive(leader("b", 2))
    client.frames()
    assert client.receive(kept(5, 8), kept()) == []
    assert not client.is_bound()
    client.receive(kept(7))
    assert client.is_bound()


def test_session_is_unconfirmed_until_the_new_leader_responds(client: Client) -> None:
    assert client.is_bound()
    client.receive(leader())
    assert client.is_bound()
    client.receive(leader("b", 2))
    assert not client.is_bound()
    client.call("a")
    client.frames()
    client.receive(results(1, "A"))
    assert client.is_bound()
    client.receive(leader("", 3))
    assert not client.is_bound()


# -- whether a server owes something -----------------------------------------------------------------------------------


def test_session_reports_waiting_until_all_requests_are_answered() -> None:
    client = Client()
    assert client.is_waiting()
    client.receive(leader())
    assert client.is_waiting()
    client.register()
    assert not client.is_waiting()
    client.call("a")
    client.ask("q")
    client.frames()
    client.receive(results(1, "A"))
    assert client.is_waiting()
    client.receive(answer(1, 1, "Q"))
    assert not client.is_waiting()
    client.session.suspend()
    assert client.is_waiting()


# -- the end -----------------------------------------------------------------------------------------------------------
#
# How a session ends, and what is then known of each command.


def test_session_end_classifies_commands_as_resolved_sent_or_unsent(client: Client) -> None:
    for word in "abc":
        client.call(word)
        client.frames()
    client.receive(results(1, "A"), results(3, "C"))
    client.session.suspend()
    client.call("d")
    client.receive(leader("b", 2))
    client.receive(rejected(2, Reason.OVERLOADED))  # so that d stays
    assert client.receive(ended(SessionEndReason.EXPIRED)) == [
        resolved("c"),
        SessionEndReport(why="expired", commands_in_doubt=["b"], unapplied_commands=["d"], refused_commands=[]),
    ]


def test_results_delivered_at_session_end_raise_the_minimum_read_index(client: Client) -> None:
    for word in "ab":
        client.call(word)
        client.frames()
    client.receive(results(2, "B", index=50))
    client.receive(ended())
    assert client.session.highest_seen_index == 50


def test_new_session_resets_nonce_and_sequence_but_keeps_the_minimum_read_index(client: Client) -> None:
    first_nonce = Client()
    first_nonce.receive(leader())
    client.call("a")
    client.frames()
    client.receive(results(1, "A", index=30))
    client.call("lost")
    client.frames()
    client.receive(ended())
    assert (client.session.id, client.session.highest_seen_index, client.is_bound()) == (0, 30, False)
    client.call("b")
    nonce = client.nonce()
    assert nonce != first_nonce.nonce()
    client.receive(registered(nonce, 40))
    client.ask("q")
    assert client.sent() == [("BATCH", 1, 0, ["b"]), ("QUERY", 1, 1, 30, SERIALIZABLE, ["q"])]
    assert client.receive(results(1, "?"), rejected(1, Reason.TOO_LARGE), ended()) == []
    assert client.receive(results(1, "B", session=40, index=41)) == [resolved("b")]


def test_session_ended_without_a_leader_registers_again_once_a_leader_is_known(client: Client) -> None:
    client.session.suspend()
    (outcome,) = client.session.end("the test says so")
    assert outcome == SessionEndReport(
        why="the test says so", commands_in_doubt=[], unapplied_commands=[], refused_commands=[]
    )
    assert client.frames() == []
    client.receive(leader())
    client.register(9)
    assert client.session.id == 9


@pytest.mark.parametrize(
    ("frame", "why"),
    [
        (ended(SessionEndReason.UNKNOWN), UNKNOWN_SESSION_MESSAGE),
        (ended(SessionEndReason.UNKNOWN) + b"user/admin ended it", "user/admin ended it"),
        (ended(SessionEndReason.UNREGISTERED), "unregistered"),
        (rejected(1, Reason.UNKNOWN_SESSION, "long gone"), "long gone"),
        (rejected(1, Reason.UNKNOWN_SESSION), UNKNOWN_SESSION_MESSAGE),
    ],
)
def test_session_ends_when_the_server_does_not_recognize_it(client: Client, frame: bytes, why: str) -> None:
    client.call("a")
    client.frames()
    assert client.receive(frame) == [
        SessionEndReport(why=why, commands_in_doubt=["a"], unapplied_commands=[], refused_commands=[])
    ]


def test_query_refused_for_an_unknown_session_is_retried_in_the_next_session(client: Client) -> None:
    client.call("a")
    client.ask("q")
    client.frames()
    assert client.receive(query_refused(9, Reason.UNKNOWN_SESSION)) == []
    assert client.receive(query_refused(1, Reason.UNKNOWN_SESSION, "session 7 has ended")) == [
        SessionEndReport(why="session 7 has ended", commands_in_doubt=["a"], unapplied_commands=[], refused_commands=[])
    ]
    client.register(9)
    assert client.sent() == [("QUERY", 2, 0, 0, SERIALIZABLE, ["q"])]


@pytest.mark.parametrize("reason", [Reason.TOO_LARGE, Reason.MALFORMED])
def test_permanently_rejected_batch_ends_the_session_and_later_commands_count_as_unsent(
    client: Client, reason: Reason
) -> None:
    for word in "abc":
        client.call(word)
        client.frames()
    client.session.suspend()
    client.call("d")
    assert client.receive(rejected(2, reason, "too much")) == [
        SessionEndReport(
            why="too much",
            commands_in_doubt=["a"],
            refused_commands=["b"],
            unapplied_commands=["c", "d"],
            reason=reason,
        )
    ]


def test_leave_unregisters_after_sent_commands_and_sends_no_new_commands(client: Client) -> None:
    client.call("a")
    batch = client.frames()
    client.call("b")
    client.session.start_closing()
    assert client.sent() == [("UNREGISTER", 7)]
    client.receive(leader("b", 2))
    again = client.frames()
    assert names(again) == ["KEEP_ALIVE", "BATCH", "UNREGISTER"]
    assert again[1:2] == batch
    assert client.is_waiting()
    assert client.receive(results(1, "A"), ended(SessionEndReason.UNREGISTERED)) == [
        resolved("a"),
        SessionEndReport(why="unregistered", commands_in_doubt=[], unapplied_commands=["b"], refused_commands=[]),
    ]
    client.receive(leader("c", 3))
    assert client.frames() == []


def test_leave_without_a_leader_sends_unregister_to_the_next_leader(client: Client) -> None:
    client.session.suspend()
    client.session.start_closing()
    assert client.frames() == []
    client.receive(leader("b", 2))
    assert names(client.frames()) == ["KEEP_ALIVE", "UNREGISTER"]


def test_leave_before_registration_sends_nothing() -> None:
    client = Client()
    client.session.start_closing()
    client.receive(leader())
    assert client.frames() == []


def test_withdrawing_unsent_commands_renumbers_the_remaining_commands(client: Client) -> None:
    client.session.suspend()
    client.call("a", "b", "c")
    client.ask("q")
    client.session.withdraw_unsent_commands({"a", "c"}.__contains__)
    assert client.session.unsent_tokens == ["b"]
    client.receive(leader("b", 2))
    assert client.sent()[1:] == [("BATCH", 1, 0, ["b"]), ("QUERY", 1, 1, 0, SERIALIZABLE, ["q"])]


def test_sent_commands_cannot_be_withdrawn(client: Client) -> None:
    client.call("a")
    client.frames()
    client.session.withdraw_unsent_commands({"a"}.__contains__)
    assert list(client.session.sent_tokens()) == [["a"]]
    assert client.receive(results(1, "A")) == [resolved("a")]


# -- results in parts --------------------------------------------------------------------------------------------------
#
# Results of one batch that come in several frames: shown together and in order, whatever is lost on the way.


@pytest.fixture
def halfway() -> Client:
    """A session that waits for the results of four commands in a batch."""
    halfway = Client()
    halfway.receive(leader())
    halfway.register()
    halfway.call("a", "b", "c", "d")
    assert halfway.sent_batches() == [(1, ["a", "b", "c", "d"])]
    return halfway


def test_partial_results_are_delivered_once_the_batch_is_complete(halfway: Client) -> None:
    assert halfway.receive(results(1, "A", index=11), results(2, "B", "C", index=13)) == []

    assert halfway.session.receive(results(4, "D", index=14), halfway.now) == [
        ResultsReady(["a", "b", "c", "d"], ["A", "B", "C", "D"], True, 14)
    ]


def test_partial_results_are_acknowledged_before_the_batch_is_resent(halfway: Client) -> None:
    halfway.receive(results(1, "A", "B"), rejected(3, Reason.OVERLOADED))
    halfway.wait_for_retry()

    assert halfway.sent() == [("KEEP_ALIVE", 7, 2), ("BATCH", 1, 0, ["a", "b", "c", "d"])]
    assert halfway.receive(results(3, "C", "D")) == [resolved("a", "b", "c", "d")]


def test_duplicate_and_out_of_order_partial_results_are_reassembled(halfway: Client) -> None:
    halfway.receive(results(1, "A"), results(4, "D"), results(1, "A"))
    halfway.receive(leader("b", term=2))

    assert ("KEEP_ALIVE", 7, 1) in halfway.sent()
    assert halfway.receive(results(2, "B", "C")) == [resolved("a", "b", "c", "d")]


def test_more_results_than_commands_raises_protocol_error(halfway: Client) -> None:
    with pytest.raises(ProtocolError, match="4 commands were answered with 2 results, starting at command 4"):
        halfway.receive(results(4, "D", "E"))


# -- keep alive --------------------------------------------------------------------------------------------------------
#
# When a session is kept alive, and until when it certainly lives: counted from when the client last spoke.


def test_keep_alive_is_due_a_third_of_the_timeout_after_the_last_activity() -> None:
    times = KeepAlive(3.0)
    times.record_frame_delivered(10.0)
    assert times.next_send_at == 11.0
    times.record_sent(11.0)
    assert times.next_send_at == 12.0
    times.record_frame_delivered(11.5)
    assert times.next_send_at == 12.5


def test_session_is_lost_95_percent_of_a_timeout_after_the_last_confirmed_send() -> None:
    times = KeepAlive(10.0)
    times.record_frame_delivered(100.0)
    stamp = times.record_sent(103.0)
    assert times.session_lost_at == pytest.approx(109.5)
    times.record_response(stamp)
    assert times.session_lost_at == pytest.approx(112.5)
    assert SESSION_LOST_AFTER_FRACTION < 1


def test_unconfirmed_session_counts_as_lost() -> None:
    assert KeepAlive(10.0).session_lost_at == -inf


def test_response_to_an_earlier_keep_alive_confirms_only_its_own_send_time() -> None:
    times = KeepAlive(10.0)
    first = times.record_sent(100.0)
    times.record_sent(103.0)
    times.record_response(first)

    assert times.confirmed_at == pytest.approx(100.0)


@pytest.mark.parametrize("stamp", [0, 2**63])
def test_keep_alive_response_cannot_confirm_a_time_later_than_the_last_send(stamp: int) -> None:
    times = KeepAlive(10.0)
    times.record_frame_delivered(50.0)
    times.record_sent(100.0)
    times.record_response(stamp)

    assert times.confirmed_at == (50.0 if stamp == 0 else 100.0)


def test_out_of_order_confirmation_does_not_move_the_confirmed_time_back() -> None:
    times = KeepAlive(10.0)
    times.record_frame_delivered(100.0)
    times.record_frame_delivered(90.0)

    assert times.confirmed_at == 100.0


def test_keep_alive_timestamp_never_rounds_up() -> None:
    times = KeepAlive(10.0)
    for now in (0.0000019, 1.9999999, 123456.7890129):
        assert times.record_sent(now) / 1e6 <= now


# -- in a session ------------------------------------------------------------------------------------------------------


def test_resent_registration_confirms_the_session_from_its_first_send_time() -> None:
    client = Client(timeout_ms=3000)
    client.receive(leader())
    client.frames()
    client.now += 1
    client.receive(leader("b", 2))  # it is sent again
    client.now += 1
    client.register()

    assert client.session.keep_alive.confirmed_at == 100.0


def test_resent_command_confirms_the_session_from_its_first_send_time() -> None:
    client = Client(timeout_ms=3000)
    client.receive(leader())
    client.register()
    client.now += 0.5
    client.call("a")
    client.frames()
    client.now += 0.25
    client.receive(leader("b", 2))  # it is sent again, behind a keep-alive
    client.frames()
    client.now += 0.1
    client.receive(results(1, "A"))

    assert client.session.keep_alive.confirmed_at == 100.5


def test_unanswered_requests_do_not_extend_the_session_deadline() -> None:
    client = Client(timeout_ms=3000)
    client.receive(leader())
    client.register()
    client.now += 1
    assert [each[0] for each in client.sent()] == ["KEEP_ALIVE"]
    client.call("a")
    client.frames()

    assert client.session.keep_alive.session_lost_at == pytest.approx(100.0 + 3 * SESSION_LOST_AFTER_FRACTION)


def test_session_uses_only_its_own_timestamp_from_a_keep_alive_response() -> None:
    client = Client(timeout_ms=3000)
    client.receive(leader())
    client.register()
    client.now += 1
    client.frames()
    client.now += 0.5
    stamps = [KEEP_ALIVE_ACK_ENTRY.pack(8, 2**63), KEEP_ALIVE_ACK_ENTRY.pack(7, int(101.0 * 1e6))]
    client.receive(HEADER_KEEP_ALIVE_ACK.pack(Tag.KEPT, 2) + b"".join(stamps))

    assert client.session.keep_alive.confirmed_at == pytest.approx(101.0)
    assert not client.session.keep_alive.is_awaiting_response


# -- damaged frames ----------------------------------------------------------------------------------------------------
#
# What no server sends raises ProtocolError, which costs the connection, and leaves the session as it was.


NONCE = b"n" * 16


@pytest.fixture
def waiting() -> Client:
    """A session that waits for one result of two commands, and for the answer to one query."""
    made = Client()
    made.receive(leader())
    made.register()
    made.call("a", "b")
    made.ask("q", ConsistencyLevel.SERIALIZABLE)
    made.frames()
    return made


@pytest.mark.parametrize(
    ("frame", "message"),
    [
        (b"", "tag none, unknown to clients"),
        (b"\xff", "tag ff, unknown to clients"),
        (bytes([Tag.REGISTER]), "tag 10, unknown to clients"),
        (bytes([Tag.STATUS_ANSWER]), "unknown to clients"),
        (bytes([Tag.LEADER]), "a notice of the leader cannot be read"),
        (leader()[:-1], "a notice of the leader cannot be read"),
        (bytes([Tag.LEADER]) + b"\x01", "a notice of the leader cannot be read"),
        (leader("name").replace(b"name", b"n\xffme"), "a notice of the leader cannot be read"),
        (registered(NONCE)[:-1], "a REGISTERED frame needs 45 bytes, but has only 44"),
        (register_refused(NONCE, Reason.OVERLOADED)[:-1], "a REGISTER_REFUSED frame needs"),
        (results(1, "A", "B")[:20], "a RESULTS frame needs"),
        (results(1, "A", "B")[:-1], "a batch of results cannot be read"),
        (results(2, "A", "B"), "2 commands were answered with 2 results, starting at command 2"),
        (results(1, "A", "B", "C"), "2 commands were answered with 3 results, starting at command 1"),
        (rejected(1, Reason.GAP)[:-1], "a REJECTED frame needs"),
        (rejected(1, 99), "refused for reason 99, which is unknown"),
        (kept(7)[:-1], "a list of 1 renewed sessions cannot be 20 bytes"),
        (kept(7) + b"\x00", "a list of 1 renewed sessions cannot be 22 bytes"),
        (HEADER_KEEP_ALIVE_ACK.pack(Tag.KEPT, 2**32 - 1), "a list of 4294967295 renewed sessions"),
        (kept(7)[:3], "a KEPT frame needs"),
        (ended()[:-1], "an? ENDED frame needs"),
        (ended(99), "ended for reason 99, which is unknown"),
        (answer(1, 1)[:-3], "an? ANSWER frame needs"),
        (answer(1, 1, "Q")[:-1], "a batch of results cannot be read"),
        (answer(1, 1), "1 queries were answered with 0 results"),
        (answer(1, 1, "Q", "Q"), "1 queries were answered with 2 results"),
        (query_refused(1, Reason.STALE)[:-1], "a QUERY_REFUSED frame needs"),
        (query_refused(1, 99), "refused for reason 99, which is unknown"),
    ],
)
def test_malformed_frame_raises_protocol_error_and_leaves_the_session_unchanged(
    waiting: Client, frame: bytes, message: str
) -> None:
    with pytest.raises(ProtocolError, match=message):
        waiting.receive(frame)
    waiting.receive(leader())
    assert waiting.sent() == [
        ("KEEP_ALIVE", 7, 0),
        ("BATCH", 1, 0, ["a", "b"]),
        ("QUERY", 2, 2, 0, ConsistencyLevel.SERIALIZABLE, ["q"]),
    ]
    outcomes = waiting.receive(results(1, "A", "B"), answer(2, 2, "Q"))
    assert outcomes == [resolved("a", "b"), ResultsReady(["q"], ["Q"], are_commands=False)]


def test_a_registration_refused_for_an_unknown_reason_raises() -> None:
    waiting = Client()
    waiting.receive(leader())
    with pytest.raises(ProtocolError, match="reason 99"):
        waiting.receive(register_refused(waiting.nonce(), 99))


@pytest.mark.parametrize("length", range(30))
def test_truncated_frames_raise_only_protocol_error(waiting: Client, length: int) -> None:
    for frame in (leader(), registered(NONCE), results(1, "A", "B"), rejected(1, 2), kept(7), ended(), answer(1, 1, 2)):
        try:
            waiting.receive(frame[:length])
        except ProtocolError:
            pass

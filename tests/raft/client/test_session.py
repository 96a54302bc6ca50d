"""Tests of a client session from registration to end: the frames that it sends and the results that it delivers."""

from math import inf

import pytest

from copycat.errors import ProtocolError
from copycat.raft.client import session as session_module
from copycat.raft.client.in_flight import KeptAlive, RegistrationRefused, Resolved, SessionOver
from copycat.raft.client.session import LOST_SHARE, UNKNOWN_SESSION, KeepAlive
from copycat.raft.protocol.entries import SESSION_WINDOW, End
from copycat.raft.protocol.operations import ConsistencyLevel
from copycat.raft.protocol.wire import HEADER_KEPT, KEPT_SESSION, Reason, Tag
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


def test_nothing_leaves_before_a_leader_is_named() -> None:
    client = Client()
    client.call("a")
    assert client.frames() == []
    client.hear(leader(""))
    assert client.frames() == []
    assert client.session.due == float("inf")
    client.hear(leader("a"))
    assert [kind for kind, *_ in client.sent()] == ["REGISTER"]


def test_a_registration_asks_for_the_timeout_and_is_repeated_with_the_same_nonce() -> None:
    client = Client(timeout_ms=1234)
    client.hear(leader())
    ((kind, nonce, timeout_ms),) = client.sent()
    assert (kind, timeout_ms) == ("REGISTER", 1234)
    assert client.frames() == []
    client.session.suspend()
    client.hear(leader())
    assert client.sent() == [("REGISTER", nonce, 1234)]


def test_commands_called_before_the_session_began_leave_when_it_has() -> None:
    client = Client()
    client.call("a", "b")
    client.hear(leader())
    client.register()
    assert client.sent() == [("BATCH", 1, 0, ["a", "b"])]


def test_the_timeout_the_servers_granted_decides_how_often_the_session_is_kept_alive() -> None:
    client = Client(timeout_ms=9000)
    client.hear(leader())
    client.hear(registered(client.nonce(), timeout_ms=600))
    assert client.session.due == client.now + 0.2


def test_a_second_answer_to_the_registration_and_one_to_anothers_are_ignored(client: Client) -> None:
    assert client.hear(registered(b"x" * 16, 99)) == []
    assert client.session.id == 7
    other = Client()
    other.hear(leader())
    assert other.hear(registered(b"x" * 16, 99)) == []
    assert other.session.id == 0
    assert other.hear(register_refused(b"x" * 16, Reason.MALFORMED, "no")) == []


def test_a_refused_registration_is_told_with_the_servers_words() -> None:
    client = Client()
    client.hear(leader())
    assert client.hear(register_refused(client.nonce(), Reason.MALFORMED, "100 to 200 ms")) == [
        RegistrationRefused("100 to 200 ms")
    ]


def test_an_overloaded_server_is_asked_for_a_session_again_a_little_later_and_then_more_rarely() -> None:
    client = Client()
    client.hear(leader())
    nonce = client.nonce()
    waited = []
    for _ in range(8):
        assert client.hear(register_refused(nonce, Reason.OVERLOADED)) == []
        assert client.frames() == []
        before = client.now
        client.wait_for_retry()
        waited.append(client.now - before)
        assert client.nonce() == nonce
    assert 0.005 <= waited[0] <= 0.01
    assert waited[-1] >= 0.25


def test_a_registration_refused_for_want_of_a_leader_waits_for_one() -> None:
    client = Client()
    client.hear(leader())
    nonce = client.nonce()
    client.hear(register_refused(nonce, Reason.NO_LEADER))
    assert not client.session.is_ready
    client.hear(leader("b", 2))
    assert client.nonce() == nonce


# -- batches and results -----------------------------------------------------------------------------------------------


def test_what_was_called_leaves_together_in_the_order_of_calls(client: Client) -> None:
    client.call("a", "b")
    client.call("c")
    assert client.sent() == [("BATCH", 1, 0, ["a", "b", "c"])]
    client.call("d")
    assert client.sent() == [("BATCH", 4, 0, ["d"])]
    assert client.frames() == []


def test_results_come_back_with_their_tokens(client: Client) -> None:
    client.call("a", "b")
    client.frames()
    assert client.hear(results(1, "A", "B")) == [resolved("a", "b")]
    assert client.session.floor == 2


def test_a_result_of_none_is_a_result(client: Client) -> None:
    client.call("a")
    client.frames()
    assert client.hear(results(1, None)) == [resolved("a", values=[None])]


def test_results_are_shown_in_order_though_an_earlier_answer_comes_later(client: Client) -> None:
    for word in "abc":
        client.call(word)
        client.frames()
    assert client.hear(results(3, "C"), results(2, "B")) == []
    assert client.session.ack == 0
    assert client.hear(results(1, "A")) == [resolved("a"), resolved("b"), resolved("c")]
    assert (client.session.ack, client.session.floor) == (3, 3)


def test_an_answer_that_comes_twice_is_shown_once(client: Client) -> None:
    client.call("a")
    client.frames()
    client.call("b")
    client.frames()
    assert client.hear(results(1, "A"), results(1, "A")) == [resolved("a")]
    assert client.hear(results(1, "?", session=8), results(9, "?")) == []


def test_the_acknowledgement_rides_on_batches_and_on_keep_alives(client: Client) -> None:
    client.call("a", "b")
    client.frames()
    client.hear(results(1, "A", "B"))
    client.call("c")
    assert client.sent() == [("BATCH", 3, 2, ["c"])]
    client.hear(results(3, "C"))
    client.now += 1.0
    assert client.sent() == [("KEEP_ALIVE", 7, 3)]


def test_an_acknowledgement_never_covers_a_result_that_was_not_shown(client: Client) -> None:
    for word in "ab":
        client.call(word)
        client.frames()
    client.hear(results(2, "B"))
    client.call("c")
    assert client.sent() == [("BATCH", 3, 0, ["c"])]


# -- limits ------------------------------------------------------------------------------------------------------------


def test_no_more_than_the_window_is_unacknowledged(client: Client) -> None:
    client.call(*map(str, range(SESSION_WINDOW + 100)))
    batches = client.sent_batches()
    assert [first for first, _ in batches] == [
        1 + sum(len(said) for _, said in batches[:at]) for at in range(len(batches))
    ]
    assert sum(len(said) for _, said in batches) == SESSION_WINDOW
    assert client.frames() == []
    client.hear(results(1, *[None] * len(batches[0][1])))
    assert sum(len(said) for _, said in client.sent_batches()) == min(100, len(batches[0][1]))


def test_bytes_in_flight_are_limited_until_earlier_ones_are_answered(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(session_module, "IN_FLIGHT_BYTES_MAX", 300)
    for word in "abcd":
        client.call(word * 100)
        client.frames()
    assert client.session.unsent == ["d" * 100]
    client.hear(results(1, "A"))
    assert client.sent_batches() == [(4, ["d" * 100])]


def test_a_batch_holds_at_most_one_mebibyte_but_a_larger_command_goes_alone(client: Client) -> None:
    large = ["x" * 500_000, "y" * 500_000, "z" * 500_000]
    client.call(*large, "small")
    assert client.sent_batches() == [(1, large[:2]), (3, [large[2], "small"])]


def test_batches_hold_more_after_small_results_and_fewer_after_large_ones(client: Client) -> None:
    client.call(*map(str, range(40)))
    sizes = [len(said) for _, said in client.sent_batches()]
    assert sizes == [16, 16, 8]
    client.hear(results(1, *[None] * 16))
    client.call(*map(str, range(40)))
    assert [len(said) for _, said in client.sent_batches()] == [32, 8]
    client.hear(results(17, *["x" * 100_000] * 8, *[None] * 8))
    client.call(*map(str, range(12)))
    assert [len(said) for _, said in client.sent_batches()] == [10, 2]


# -- kept alive --------------------------------------------------------------------------------------------------------


def test_an_idle_session_is_kept_alive_three_times_a_timeout(client: Client) -> None:
    for _ in range(3):
        assert client.session.due == client.now + 1.0
        client.now += 1.0
        assert client.sent() == [("KEEP_ALIVE", 7, 0)]
        assert client.is_waiting()
        assert client.hear(kept(5, 7)) == [KeptAlive()]
        assert not client.is_waiting()


def test_answered_commands_spare_the_keep_alive_counted_from_when_they_were_sent(client: Client) -> None:
    client.now += 0.9
    client.call("a")
    client.frames()
    sent_at = client.now
    client.now += 0.05
    client.hear(results(1, "A"))
    assert client.session.due == sent_at + 1.0


def test_commands_that_stay_unanswered_do_not_spare_it(client: Client) -> None:
    client.call("a")
    client.frames()
    client.now += 1.0
    assert client.sent() == [("KEEP_ALIVE", 7, 0)]


def test_a_list_of_kept_sessions_without_ours_says_nothing(client: Client) -> None:
    client.hear(leader("b", 2))
    client.frames()
    assert client.hear(kept(5, 8), kept()) == []
    assert not client.is_bound()
    client.hear(kept(7))
    assert client.is_bound()


def test_the_session_is_in_doubt_from_a_new_leader_until_it_answers(client: Client) -> None:
    assert client.is_bound()
    client.hear(leader())
    assert client.is_bound()
    client.hear(leader("b", 2))
    assert not client.is_bound()
    client.call("a")
    client.frames()
    client.hear(results(1, "A"))
    assert client.is_bound()
    client.hear(leader("", 3))
    assert not client.is_bound()


# -- whether a server owes something -----------------------------------------------------------------------------------


def test_a_client_waits_until_everything_it_asked_is_answered() -> None:
    client = Client()
    assert client.is_waiting()
    client.hear(leader())
    assert client.is_waiting()
    client.register()
    assert not client.is_waiting()
    client.call("a")
    client.ask("q")
    client.frames()
    client.hear(results(1, "A"))
    assert client.is_waiting()
    client.hear(answer(1, 1, "Q"))
    assert not client.is_waiting()
    client.session.suspend()
    assert client.is_waiting()


# -- the end -----------------------------------------------------------------------------------------------------------
#
# How a session ends, and what is then known of each command.


def test_when_the_session_has_ended_it_is_said_of_each_command_what_is_known(client: Client) -> None:
    for word in "abc":
        client.call(word)
        client.frames()
    client.hear(results(1, "A"), results(3, "C"))
    client.session.suspend()
    client.call("d")
    client.hear(leader("b", 2))
    client.hear(rejected(2, Reason.OVERLOADED))  # so that d stays
    assert client.hear(ended(End.EXPIRED)) == [
        resolved("c"),
        SessionOver(why="expired", sent=["b"], unsent=["d"], refused=[]),
    ]


def test_results_shown_at_the_end_raise_the_floor_like_any_other(client: Client) -> None:
    for word in "ab":
        client.call(word)
        client.frames()
    client.hear(results(2, "B", index=50))
    client.hear(ended())
    assert client.session.floor == 50


def test_a_new_session_begins_with_another_nonce_and_with_sequence_one_and_keeps_the_floor(client: Client) -> None:
    first_nonce = Client()
    first_nonce.hear(leader())
    client.call("a")
    client.frames()
    client.hear(results(1, "A", index=30))
    client.call("lost")
    client.frames()
    client.hear(ended())
    assert (client.session.id, client.session.floor, client.is_bound()) == (0, 30, False)
    client.call("b")
    nonce = client.nonce()
    assert nonce != first_nonce.nonce()
    client.hear(registered(nonce, 40))
    client.ask("q")
    assert client.sent() == [("BATCH", 1, 0, ["b"]), ("QUERY", 1, 1, 30, SERIALIZABLE, ["q"])]
    assert client.hear(results(1, "?"), rejected(1, Reason.TOO_LARGE), ended()) == []
    assert client.hear(results(1, "B", session=40, index=41)) == [resolved("b")]


def test_an_end_while_no_leader_is_known_registers_when_one_is(client: Client) -> None:
    client.session.suspend()
    (outcome,) = client.session.end("the test says so")
    assert outcome == SessionOver(why="the test says so", sent=[], unsent=[], refused=[])
    assert client.frames() == []
    client.hear(leader())
    client.register(9)
    assert client.session.id == 9


@pytest.mark.parametrize(
    ("frame", "why"),
    [
        (ended(End.UNKNOWN), UNKNOWN_SESSION),
        (ended(End.UNKNOWN) + b"user/admin ended it", "user/admin ended it"),
        (ended(End.UNREGISTERED), "unregistered"),
        (rejected(1, Reason.UNKNOWN_SESSION, "long gone"), "long gone"),
        (rejected(1, Reason.UNKNOWN_SESSION), UNKNOWN_SESSION),
    ],
)
def test_a_session_the_servers_do_not_know_has_ended(client: Client, frame: bytes, why: str) -> None:
    client.call("a")
    client.frames()
    assert client.hear(frame) == [SessionOver(why=why, sent=["a"], unsent=[], refused=[])]


def test_a_query_refused_because_the_session_has_ended_tells_so_and_is_asked_in_the_next_one(client: Client) -> None:
    client.call("a")
    client.ask("q")
    client.frames()
    assert client.hear(query_refused(9, Reason.UNKNOWN_SESSION)) == []
    assert client.hear(query_refused(1, Reason.UNKNOWN_SESSION, "session 7 has ended")) == [
        SessionOver(why="session 7 has ended", sent=["a"], unsent=[], refused=[])
    ]
    client.register(9)
    assert client.sent() == [("QUERY", 2, 0, 0, SERIALIZABLE, ["q"])]


@pytest.mark.parametrize("reason", [Reason.TOO_LARGE, Reason.MALFORMED])
def test_a_batch_that_will_never_be_taken_ends_the_session_and_the_later_ones_never_happened(
    client: Client, reason: Reason
) -> None:
    for word in "abc":
        client.call(word)
        client.frames()
    client.session.suspend()
    client.call("d")
    assert client.hear(rejected(2, reason, "too much")) == [
        SessionOver(why="too much", sent=["a"], refused=["b"], unsent=["c", "d"], reason=reason)
    ]


def test_leaving_ends_the_session_behind_what_was_sent_and_sends_nothing_new(client: Client) -> None:
    client.call("a")
    batch = client.frames()
    client.call("b")
    client.session.leave()
    assert client.sent() == [("UNREGISTER", 7)]
    client.hear(leader("b", 2))
    again = client.frames()
    assert names(again) == ["KEEP_ALIVE", "BATCH", "UNREGISTER"]
    assert again[1:2] == batch
    assert client.is_waiting()
    assert client.hear(results(1, "A"), ended(End.UNREGISTERED)) == [
        resolved("a"),
        SessionOver(why="unregistered", sent=[], unsent=["b"], refused=[]),
    ]
    client.hear(leader("c", 3))
    assert client.frames() == []


def test_leaving_while_no_leader_is_known_says_so_to_the_next_one(client: Client) -> None:
    client.session.suspend()
    client.session.leave()
    assert client.frames() == []
    client.hear(leader("b", 2))
    assert names(client.frames()) == ["KEEP_ALIVE", "UNREGISTER"]


def test_leaving_before_there_is_a_session_sends_nothing() -> None:
    client = Client()
    client.session.leave()
    client.hear(leader())
    assert client.frames() == []


def test_unsent_commands_can_be_taken_back_and_the_others_close_up(client: Client) -> None:
    client.session.suspend()
    client.call("a", "b", "c")
    client.ask("q")
    client.session.withdraw({"a", "c"}.__contains__)
    assert client.session.unsent == ["b"]
    client.hear(leader("b", 2))
    assert client.sent()[1:] == [("BATCH", 1, 0, ["b"]), ("QUERY", 1, 1, 0, SERIALIZABLE, ["q"])]


def test_what_was_sent_cannot_be_taken_back(client: Client) -> None:
    client.call("a")
    client.frames()
    client.session.withdraw({"a"}.__contains__)
    assert list(client.session.sent()) == [["a"]]
    assert client.hear(results(1, "A")) == [resolved("a")]


# -- results in parts --------------------------------------------------------------------------------------------------
#
# Results of one batch that come in several frames: shown together and in order, whatever is lost on the way.


@pytest.fixture
def halfway() -> Client:
    """A session that waits for the results of four commands in a batch."""
    halfway = Client()
    halfway.hear(leader())
    halfway.register()
    halfway.call("a", "b", "c", "d")
    assert halfway.sent_batches() == [(1, ["a", "b", "c", "d"])]
    return halfway


def test_they_are_shown_when_all_have_come(halfway: Client) -> None:
    assert halfway.hear(results(1, "A", index=11), results(2, "B", "C", index=13)) == []

    assert halfway.session.receive(results(4, "D", index=14), halfway.now) == [
        Resolved(["a", "b", "c", "d"], ["A", "B", "C", "D"], True, 14)
    ]


def test_what_has_come_is_acknowledged_before_the_rest_is_asked_for_again(halfway: Client) -> None:
    halfway.hear(results(1, "A", "B"), rejected(3, Reason.OVERLOADED))
    halfway.wait_for_retry()

    assert halfway.sent() == [("KEEP_ALIVE", 7, 2), ("BATCH", 1, 0, ["a", "b", "c", "d"])]
    assert halfway.hear(results(3, "C", "D")) == [resolved("a", "b", "c", "d")]


def test_what_comes_twice_or_behind_a_gap_is_put_in_its_place(halfway: Client) -> None:
    halfway.hear(results(1, "A"), results(4, "D"), results(1, "A"))
    halfway.hear(leader("b", term=2))

    assert ("KEEP_ALIVE", 7, 1) in halfway.sent()
    assert halfway.hear(results(2, "B", "C")) == [resolved("a", "b", "c", "d")]


def test_more_than_were_asked_for_is_an_offence(halfway: Client) -> None:
    with pytest.raises(ProtocolError, match="4 commands were answered with 2 results from 4 on"):
        halfway.hear(results(4, "D", "E"))


# -- keep alive --------------------------------------------------------------------------------------------------------
#
# When a session is kept alive, and until when it certainly lives: counted from when the client last spoke.


def test_a_session_is_kept_alive_a_third_of_its_timeout_after_it_was_heard_of() -> None:
    times = KeepAlive(3.0)
    times.confirm(10.0)
    assert times.due == 11.0
    times.sent(11.0)
    assert times.due == 12.0
    times.confirm(11.5)
    assert times.due == 12.5


def test_a_session_is_lost_a_timeout_less_a_twentieth_after_what_was_answered_was_sent() -> None:
    times = KeepAlive(10.0)
    times.confirm(100.0)
    stamp = times.sent(103.0)
    assert times.lost_at == pytest.approx(109.5)
    times.kept(stamp)
    assert times.lost_at == pytest.approx(112.5)
    assert LOST_SHARE < 1


def test_a_session_nobody_confirmed_counts_as_lost() -> None:
    assert KeepAlive(10.0).lost_at == -inf


def test_the_answer_to_an_earlier_keep_alive_confirms_that_one_only() -> None:
    times = KeepAlive(10.0)
    first = times.sent(100.0)
    times.sent(103.0)
    times.kept(first)

    assert times.confirmed_at == pytest.approx(100.0)


@pytest.mark.parametrize("stamp", [0, 2**63])
def test_an_answer_confirms_nothing_that_was_not_sent(stamp: int) -> None:
    times = KeepAlive(10.0)
    times.confirm(50.0)
    times.sent(100.0)
    times.kept(stamp)

    assert times.confirmed_at == (50.0 if stamp == 0 else 100.0)


def test_confirmations_that_come_in_another_order_take_nothing_back() -> None:
    times = KeepAlive(10.0)
    times.confirm(100.0)
    times.confirm(90.0)

    assert times.confirmed_at == 100.0


def test_a_stamp_never_speaks_of_a_later_time_than_it_was_made() -> None:
    times = KeepAlive(10.0)
    for now in (0.0000019, 1.9999999, 123456.7890129):
        assert times.sent(now) / 1e6 <= now


# -- in a session ------------------------------------------------------------------------------------------------------


def test_a_registration_counts_from_when_it_was_sent_first() -> None:
    client = Client(timeout_ms=3000)
    client.hear(leader())
    client.frames()
    client.now += 1
    client.hear(leader("b", 2))  # it is sent again
    client.now += 1
    client.register()

    assert client.session.keep_alive.confirmed_at == 100.0


def test_a_command_confirms_from_when_it_was_sent_first() -> None:
    client = Client(timeout_ms=3000)
    client.hear(leader())
    client.register()
    client.now += 0.5
    client.call("a")
    client.frames()
    client.now += 0.25
    client.hear(leader("b", 2))  # it is sent again, behind a keep-alive
    client.frames()
    client.now += 0.1
    client.hear(results(1, "A"))

    assert client.session.keep_alive.confirmed_at == 100.5


def test_an_answer_that_never_came_confirms_nothing() -> None:
    client = Client(timeout_ms=3000)
    client.hear(leader())
    client.register()
    client.now += 1
    assert [each[0] for each in client.sent()] == ["KEEP_ALIVE"]
    client.call("a")
    client.frames()

    assert client.session.keep_alive.lost_at == pytest.approx(100.0 + 3 * LOST_SHARE)


def test_a_kept_frame_repeats_the_stamp_of_the_session_it_is_about() -> None:
    client = Client(timeout_ms=3000)
    client.hear(leader())
    client.register()
    client.now += 1
    client.frames()
    client.now += 0.5
    stamps = [KEPT_SESSION.pack(8, 2**63), KEPT_SESSION.pack(7, int(101.0 * 1e6))]
    client.hear(HEADER_KEPT.pack(Tag.KEPT, 2) + b"".join(stamps))

    assert client.session.keep_alive.confirmed_at == pytest.approx(101.0)
    assert not client.session.keep_alive.is_waiting


# -- damaged frames ----------------------------------------------------------------------------------------------------
#
# What no server sends raises ProtocolError, which costs the connection, and leaves the session as it was.


NONCE = b"n" * 16


@pytest.fixture
def waiting() -> Client:
    """A session that waits for one result of two commands, and for the answer to one query."""
    made = Client()
    made.hear(leader())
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
        (registered(NONCE)[:-1], "a REGISTERED frame needs 45 bytes, 44 came"),
        (register_refused(NONCE, Reason.OVERLOADED)[:-1], "a REGISTER_REFUSED frame needs"),
        (results(1, "A", "B")[:20], "a RESULTS frame needs"),
        (results(1, "A", "B")[:-1], "a batch of results cannot be read"),
        (results(2, "A", "B"), "2 commands were answered with 2 results from 2 on"),
        (results(1, "A", "B", "C"), "2 commands were answered with 3 results from 1 on"),
        (rejected(1, Reason.GAP)[:-1], "a REJECTED frame needs"),
        (rejected(1, 99), "refused for reason 99, which is unknown"),
        (kept(7)[:-1], "a list of 1 kept sessions does not fit 20 bytes"),
        (kept(7) + b"\x00", "a list of 1 kept sessions does not fit 22 bytes"),
        (HEADER_KEPT.pack(Tag.KEPT, 2**32 - 1), "a list of 4294967295 kept sessions"),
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
def test_a_damaged_frame_raises_and_changes_nothing(waiting: Client, frame: bytes, message: str) -> None:
    with pytest.raises(ProtocolError, match=message):
        waiting.hear(frame)
    waiting.hear(leader())
    assert waiting.sent() == [
        ("KEEP_ALIVE", 7, 0),
        ("BATCH", 1, 0, ["a", "b"]),
        ("QUERY", 2, 2, 0, ConsistencyLevel.SERIALIZABLE, ["q"]),
    ]
    outcomes = waiting.hear(results(1, "A", "B"), answer(2, 2, "Q"))
    assert outcomes == [resolved("a", "b"), Resolved(["q"], ["Q"], are_commands=False)]


def test_a_registration_refused_for_an_unknown_reason_raises() -> None:
    waiting = Client()
    waiting.hear(leader())
    with pytest.raises(ProtocolError, match="reason 99"):
        waiting.hear(register_refused(waiting.nonce(), 99))


@pytest.mark.parametrize("length", range(30))
def test_every_prefix_of_every_frame_is_read_or_refused_and_nothing_else(waiting: Client, length: int) -> None:
    for frame in (leader(), registered(NONCE), results(1, "A", "B"), rejected(1, 2), kept(7), ended(), answer(1, 1, 2)):
        try:
            waiting.hear(frame[:length])
        except ProtocolError:
            pass

"""Tests of how a session resends lost batches unchanged and in order, and retries rejected batches."""

import pytest

from copycat.raft.client.in_flight import CommandsRefused
from copycat.raft.protocol.wire import HEADER_BATCH, Reason, decode_operations
from tests.raft.client.frames import (
    leader,
    read,
    rejected,
    results,
)
from tests.raft.client.model import NOTHING
from tests.raft.client.sessions import Client, resolved


def refusal_in(reports: list[object]) -> tuple[list[object], str]:
    """The tokens and the reason of the one report, which says that commands were refused."""
    (report,) = reports
    assert isinstance(report, CommandsRefused)
    return report.tokens, report.detail


def test_leader_notice_resends_identical_batches_after_a_keep_alive(client: Client) -> None:
    client.call("a")
    first = client.frames()
    client.call("b", "c")
    second = client.frames()
    for notice in (leader(), leader("b", 2), leader("b", 2)):
        client.receive(notice)
        again = client.frames()
        assert read(again[0]) == ("KEEP_ALIVE", 7, 0)
        assert again[1:] == first + second
    client.session.suspend()
    assert client.frames() == []
    client.receive(leader("c", 3))
    assert client.frames()[1:] == first + second


def test_only_unanswered_batches_are_resent_with_their_original_boundaries(client: Client) -> None:
    for said in ("a", "bc", "d"):
        client.call(*said)
        client.frames()
    client.receive(results(1, "A"), results(4, "D"))
    client.receive(leader())
    assert client.sent() == [("KEEP_ALIVE", 7, 1), ("BATCH", 2, 0, ["b", "c"])]


def test_commands_called_while_suspended_are_sent_after_the_resent_batches(client: Client) -> None:
    client.call("a")
    client.frames()
    client.session.suspend()
    client.call("b")
    assert client.frames() == []
    client.receive(leader("b", 2))
    assert client.sent_batches() == [(1, ["a"]), (2, ["b"])]


def test_repeated_gap_rejections_cause_a_single_immediate_resend(client: Client) -> None:
    for word in "abc":
        client.call(word)
        client.frames()
    for _ in "bc":
        client.receive(rejected(1, Reason.GAP))
    assert client.sent_batches() == [(1, ["a"]), (2, ["b"]), (3, ["c"])]
    assert client.frames() == []


def test_keep_alive_precedes_the_resend_when_a_gap_coincides_with_a_new_leader(client: Client) -> None:
    """The new leader rejects a session's batches until a keep-alive has bound the session to the connection."""
    client.call("a")
    client.frames()
    client.receive(leader("b", 2), rejected(1, Reason.GAP))
    assert client.sent() == [("KEEP_ALIVE", 7, 0), ("BATCH", 1, 0, ["a"])]


def test_gap_is_filled_before_the_session_unregisters(client: Client) -> None:
    client.call("a")
    client.frames()
    client.session.start_closing()
    client.receive(rejected(1, Reason.GAP))
    assert client.sent() == [("BATCH", 1, 0, ["a"]), ("UNREGISTER", 7)]


def test_persistent_gap_is_resent_after_a_backoff(client: Client) -> None:
    client.call("a")
    client.frames()
    client.receive(rejected(1, Reason.GAP))
    client.frames()
    client.receive(rejected(1, Reason.GAP))
    assert client.frames() == []
    client.wait_for_retry()
    assert client.sent_batches() == [(1, ["a"])]


def test_overload_rejection_resends_all_batches_from_the_rejected_batch_after_a_backoff(client: Client) -> None:
    for word in "ab":
        client.call(word)
        client.frames()
    client.receive(rejected(1, Reason.OVERLOADED), rejected(1, Reason.GAP))
    client.call("c")
    assert client.frames() == []
    client.wait_for_retry()
    assert client.sent_batches() == [(1, ["a"]), (2, ["b"]), (3, ["c"])]


def test_rejected_batch_is_resent_while_an_earlier_batch_is_unanswered(client: Client) -> None:
    for word in "ab":
        client.call(word)
        client.frames()
    client.receive(rejected(2, Reason.OVERLOADED))
    client.wait_for_retry()
    assert (2, ["b"]) in client.sent_batches()


def test_overload_backoff_grows_and_resets_after_a_result(client: Client) -> None:
    client.call("a")
    client.frames()

    def pause(sequence: int) -> float:
        client.receive(rejected(sequence, Reason.OVERLOADED))
        before = client.now
        client.wait_for_retry()
        assert client.frames()
        return client.now - before

    waited = [pause(1) for _ in range(6)]
    assert waited[0] <= 0.01
    assert waited[-1] >= 0.16
    client.receive(results(1, "A"))
    client.call("b")
    client.frames()
    assert pause(2) <= 0.01


def test_batch_answered_during_backoff_is_not_resent(client: Client) -> None:
    client.call("a")
    client.frames()
    client.receive(rejected(1, Reason.OVERLOADED))
    client.receive(results(1, "A"))
    client.wait_for_retry()
    assert client.frames() == []


def test_leader_notice_ends_the_backoff(client: Client) -> None:
    client.call("a")
    client.frames()
    client.receive(rejected(1, Reason.OVERLOADED))
    client.receive(leader("b", 2))
    client.call("b")
    assert client.sent_batches() == [(1, ["a"]), (2, ["b"])]


def test_batch_rejected_for_lack_of_a_leader_is_resent_to_the_next_leader(client: Client) -> None:
    client.call("a")
    client.frames()
    assert client.receive(rejected(1, Reason.NO_LEADER)) == []
    assert (client.session.has_leader, client.is_bound()) == (False, False)
    client.receive(leader("b", 2))
    assert client.sent_batches() == [(1, ["a"])]


def test_rejections_of_answered_batches_and_other_sessions_are_ignored(client: Client) -> None:
    client.call("a")
    client.frames()
    client.receive(results(1, "A"))
    client.call("b")
    client.frames()
    assert client.receive(rejected(1, Reason.TOO_LARGE), rejected(2, Reason.TOO_LARGE, session=8)) == []
    assert client.receive(results(2, "B")) == [resolved("b")]


# -- for want of room --------------------------------------------------------------------------------------------------


def refused(sequence: int) -> bytes:
    return rejected(sequence, Reason.NO_SPACE, "no room")


def test_batch_sent_once_and_refused_for_disk_space_returns_to_the_unsent_queue(client: Client) -> None:
    client.call("a", "b")
    client.frames()
    client.receive(refused(1))
    assert client.session.unsent_tokens == ["a", "b"]
    assert not list(client.session.sent_tokens())
    client.call("c")
    assert client.frames() == []
    client.wait_for_retry()
    assert client.sent_batches() == [(1, ["a"])]  # one finds out whether there is room now
    client.receive(refused(1))
    client.session.withdraw_unsent_commands({"a"}.__contains__)
    client.wait_for_retry()
    assert client.sent_batches() == [(1, ["b"])]
    client.receive(results(1, "B"))
    assert client.session.refusal_reason == ""
    assert client.sent_batches() == [(2, ["c"])]


def test_batches_return_to_the_unsent_queue_only_after_all_are_refused(client: Client) -> None:
    for word in "abc":
        client.call(word)
        client.frames()
    client.receive(refused(1), refused(2))
    assert client.session.unsent_tokens == []
    client.receive(refused(3))
    assert client.session.unsent_tokens == ["a", "b", "c"]
    client.wait_for_retry()
    assert client.sent_batches() == [(1, ["a"])]


def test_accepted_batch_stays_in_flight_when_later_batches_are_refused(client: Client) -> None:
    for word in "abc":
        client.call(word)
        client.frames()
    client.receive(refused(2), refused(3))
    assert (list(client.session.sent_tokens()), client.session.unsent_tokens) == ([["a"]], ["b", "c"])
    assert client.receive(results(1, "A")) == [resolved("a")]
    client.wait_for_retry()
    assert client.sent_batches() == [(2, ["b", "c"])]


def test_no_ops_replace_a_refused_batch_that_was_sent_twice(client: Client) -> None:
    client.call("a")
    client.frames()
    client.receive(leader("b", 2))
    assert client.sent_batches() == [(1, ["a"])]
    client.receive(refused(1))
    assert (list(client.session.sent_tokens()), client.session.unsent_tokens) == ([["a"]], [])
    client.call("b")
    client.wait_for_retry()
    assert client.sent_batches() == [(1, [""])]
    assert client.receive(results(1, "A")) == [resolved("a")]  # the other copy was executed first
    assert client.sent_batches() == [(2, ["b"])]


def test_gap_rejection_after_a_disk_full_refusal_triggers_an_immediate_resend(client: Client) -> None:
    for word in "ab":
        client.call(word)
        client.frames()
    client.receive(refused(1), rejected(1, Reason.GAP))
    assert client.sent_batches() == [(1, ["a"]), (2, ["b"])]
    assert client.receive(results(1, "A"), results(2, "B")) == [resolved("a"), resolved("b")]


def test_query_is_resent_when_the_command_before_it_is_withdrawn(client: Client) -> None:
    client.call("a")
    client.ask("q")
    assert client.sent()[-1][0] == "QUERY"
    client.receive(refused(1))
    assert client.session.queries.is_awaiting_response  # for the command, if there will be room
    client.session.withdraw_unsent_commands({"a"}.__contains__)
    (asked,) = [each for each in client.sent() if each[0] == "QUERY"]
    assert asked[2] == 0  # it waits for no command any more


# -- for want of memory ------------------------------------------------------------------------------------------------


def forgone(sequence: int) -> bytes:
    return rejected(sequence, Reason.NO_MEMORY, "no memory")


def test_command_refused_for_memory_fails_immediately_and_the_next_command_is_sent(client: Client) -> None:
    client.call("put")
    client.frames()
    client.call("remove", "put again")
    client.ask("q")
    assert refusal_in(client.receive(forgone(1))) == (["put"], "no memory")
    assert client.session.refusal_reason == "no memory"
    assert client.sent_batches() == [(1, ["remove"])]
    assert client.receive(results(1, "REMOVE")) == [resolved("remove")]
    assert client.sent_batches() == [(2, ["put again"])]


def serve_with_refusals(client: Client, commands: list[str], reason: Reason) -> tuple[int, int]:
    """Act as a leader that refuses every batch with a put. Return the numbers of round trips and of commands sent."""
    client.session.should_stop_waiting_for_space = lambda _: True
    client.call(*commands)
    start = client.session.ack + 1
    executed, completed = [], []
    round_trips = sent = 0
    while batches := client.sent_batches():
        round_trips += 1
        for first, said in batches:
            sent += len(said)
            if first == start + len(executed) and not any(each.startswith("put") for each in said):
                executed += said
                reports = client.receive(results(first, *said))
            else:
                reports = client.receive(rejected(first, reason, "full"))
            completed += [token for report in reports for token in report.tokens]
    assert executed == [each for each in commands if not each.startswith("put")]
    assert completed == commands
    return round_trips, sent


@pytest.mark.parametrize("reason", [Reason.NO_MEMORY, Reason.NO_SPACE])
@pytest.mark.parametrize("position", [0, 1, 63, 500, 999])
def test_one_refused_command_costs_a_long_backlog_few_round_trips(
    client: Client, position: int, reason: Reason
) -> None:
    commands = [f"remove {number}" for number in range(1000)]
    serve_with_refusals(client, commands, reason)  # a new session starts with small batches
    commands[position] = "put"

    round_trips, _ = serve_with_refusals(client, commands, reason)

    assert round_trips < 70


@pytest.mark.parametrize("interval", [1, 2, 10])
def test_many_refused_commands_do_not_each_resend_the_backlog(client: Client, interval: int) -> None:
    commands = [f"remove {number}" if number % interval else f"put {number}" for number in range(1000)]

    _, sent = serve_with_refusals(client, commands, Reason.NO_MEMORY)

    assert sent < 4 * len(commands)


def test_refusal_does_not_limit_the_commands_after_its_backlog(client: Client) -> None:
    serve_with_refusals(client, ["put", "remove"], Reason.NO_MEMORY)

    client.call(*"abcdefgh")

    assert client.sent_batches() == [(2, [*"abcdefgh"])]


def test_batch_refused_for_memory_is_retried_one_command_at_a_time(client: Client) -> None:
    client.call("a", "remove")
    client.frames()
    client.call("b")
    client.frames()
    assert client.receive(forgone(1), forgone(3)) == []
    assert client.sent_batches() == [(1, ["a"])]
    assert refusal_in(client.receive(forgone(1))) == (["a"], "no memory")
    assert client.sent_batches() == [(1, ["remove"])]
    client.receive(results(1, "REMOVE"))
    assert client.sent_batches() == [(2, ["b"])]


def give_up_after_another_leader(client: Client) -> None:
    """Of "a" and "remove" a copy may be on its way to the leader before, so they are not taken back."""
    client.call("a", "remove")
    client.frames()
    client.receive(leader("b", 2))
    client.frames()
    client.call("c")
    assert client.receive(forgone(1)) == []
    client.wait_for_retry()
    (frame,) = client.frames()
    _, _, first, _, count = HEADER_BATCH.unpack_from(frame)
    assert (first, count) == (1, 2)
    assert decode_operations(frame[HEADER_BATCH.size :]) == [[1 << 62, 0, 0]] * 2


def test_no_ops_replace_a_batch_that_was_sent_twice_and_refused_for_memory(
    client: Client,
) -> None:
    give_up_after_another_leader(client)
    assert client.receive(results(1, NOTHING, NOTHING)) == []
    assert client.sent_batches() == [(3, ["a"])]
    assert refusal_in(client.receive(forgone(3))) == (["a"], "no memory")
    assert client.sent_batches() == [(3, ["remove"])]


def test_skipped_command_fails_if_a_later_command_was_already_executed(client: Client) -> None:
    client.call("a", "b")
    client.frames()
    client.call("remove")
    client.frames()
    client.receive(leader("b", 2))
    client.frames()
    client.receive(forgone(1), forgone(3))
    client.wait_for_retry()
    sent = [decode_operations(frame[HEADER_BATCH.size :]) for frame in client.frames()]
    assert sent == [[[1 << 62, 0, 0]] * 2, [[1 << 62, 0, 0]]]
    assert client.receive(results(1, NOTHING, NOTHING)) == []
    refusal, result = client.receive(results(3, "REMOVE"))
    assert refusal_in([refusal]) == (["a", "b"], "no memory")
    assert result == resolved("remove")


def test_single_command_sent_twice_and_refused_for_memory_is_not_retried(client: Client) -> None:
    client.call("a")
    client.frames()
    client.receive(leader("b", 2))
    client.frames()
    client.receive(forgone(1))
    client.wait_for_retry()
    client.frames()

    assert refusal_in(client.receive(results(1, NOTHING))) == (["a"], "no memory")
    assert client.sent_batches() == []


def test_results_of_an_earlier_copy_are_used_if_it_executed_before_the_no_ops(client: Client) -> None:
    give_up_after_another_leader(client)
    assert client.receive(results(1, "A", "REMOVE")) == [resolved("a", "remove")]
    assert client.sent_batches() == [(3, ["c"])]

"""Tests of operation outcomes: a result, or an error that says whether the operation was applied and what to do."""

import asyncio
import gc
import logging
from asyncio import Future
from collections.abc import Callable
from typing import Any

import pytest

from copycat.errors import (
    ApplicationError,
    CommandTimeoutError,
    ConfigurationError,
    ConnectError,
    CopycatError,
    DecodeError,
    IndeterminateError,
    InvariantError,
    NoLeaderError,
    NotYetSupportedError,
    Outcome,
    OverloadedError,
    ProtocolError,
    QueryTimeoutError,
    RegistrationError,
    ResourceTypeError,
    SerializationError,
    SessionExpiredError,
    TooLargeError,
    UnknownResourceError,
    UnknownResourceTypeError,
    UsageError,
)
from copycat.raft.client.client import RaftClient
from copycat.raft.client.in_flight import INITIAL_BATCH_OPERATIONS_MAX, RefusedError
from copycat.raft.client.submitter import CALL_OVERHEAD_BYTES, EARLY_SEND_CALL_COUNT, CopycatFuture
from copycat.raft.protocol.entries import SESSION_WINDOW
from copycat.raft.protocol.operations import RESULT_TOO_LARGE, ConsistencyLevel, OperationFailure
from copycat.raft.protocol.wire import Reason, Tag
from tests.raft.client.frames import answer, query_refused, read, rejected, results
from tests.raft.client.loops import ModelCluster, ask, say
from tests.raft.client.model import HUGE, ODD
from tests.support.virtual_time import now, virtual
from tests.support.waiting import turns


async def mute(cluster: ModelCluster, client: RaftClient) -> None:
    """From now on the servers take what is sent and say nothing."""
    for host in cluster.hosts.values():
        host.is_mute = True
    await turns()


# -- one turn, one frame -----------------------------------------------------------------------------------------------


@virtual
async def test_calls_in_one_loop_iteration_are_batched_into_one_frame_per_type() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.frames.clear()
        calls = [say(client, "a"), ask(client, "q"), say(client, "b"), ask(client, "r")]
        assert [await each for each in calls] == [2, 2, 3, 2]
        sent = [read(frame) for frame in cluster.a.frames]
        assert sent == [
            ("BATCH", 1, 0, ["a", "b"]),
            ("QUERY", 1, 2, 0, ConsistencyLevel.LINEARIZABLE, ["q", "r"]),
        ]


@virtual
async def test_long_burst_of_calls_is_flushed_before_the_loop_iteration_ends() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        connection = client._engine.connector.connection.shared.connection  # type: ignore[union-attr]  # it is open
        called: list[str] = []
        flushed: list[int] = []
        flush = connection.flush

        def note_flush() -> None:
            flushed.append(len(called))
            flush()

        connection.flush = note_flush  # type: ignore[method-assign]  # watched

        def call(start: Callable[[RaftClient, str], Future[Any]], what: str) -> Future[Any]:
            called.append(what)
            return start(client, what)

        cluster.a.frames.clear()
        calls = [call(say, str(number)) for number in range(EARLY_SEND_CALL_COUNT + 44)]
        calls += [call(ask, "q") for _ in range(EARLY_SEND_CALL_COUNT)]
        assert flushed == [EARLY_SEND_CALL_COUNT, 2 * EARLY_SEND_CALL_COUNT]

        assert await asyncio.gather(*calls[:300]) == list(range(2, 302))
        assert len(await asyncio.gather(*calls[300:])) == EARLY_SEND_CALL_COUNT
        sent = [(kind, len(operations)) for kind, *_, operations in map(read, cluster.a.frames)]
        assert max(count for _, count in sent) == INITIAL_BATCH_OPERATIONS_MAX  # until results were seen
        assert [kind for kind, _ in sent] == sorted(kind for kind, _ in sent)  # batches, then queries
        assert sum(count for _, count in sent) == len(calls)


@virtual
async def test_arguments_are_serialized_at_call_time() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        words = ["before"]
        called: Future[int] = client.command(0, 0, 1, words)
        words[0] = "after"
        await called
        assert list(cluster.model.executed) == ["before"]


# -- deadlines ---------------------------------------------------------------------------------------------------------


@virtual
async def test_timed_out_command_has_unknown_outcome_and_can_still_be_awaited() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        await mute(cluster, client)
        started = now()
        called = say(client, "a", timeout=1.5)
        with pytest.raises(
            CommandTimeoutError, match=r"^say 'a' was sent, but no answer came in time; .+\. It may or may"
        ) as caught:
            await called
        assert 1.5 <= now() - started < 1.6
        assert "await error.operation" in str(caught.value)
        assert caught.value.outcome is Outcome.UNKNOWN
        assert isinstance(caught.value, TimeoutError)
        cluster.a.is_mute = False
        cluster.a.announce()
        assert await caught.value.operation == cluster.model.executed["a"]


@pytest.mark.long
@virtual
async def test_handled_command_timeout_is_not_logged_as_unawaited(caplog: pytest.LogCaptureFixture) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        await mute(cluster, client)
        with pytest.raises(CommandTimeoutError):
            await say(client, "a", timeout=1)
        await client.close()
    gc.collect()
    assert not [record for record in caplog.records if "nobody awaited" in record.getMessage()]


@virtual
async def test_command_refused_after_its_timeout_fails_without_blocking_queries() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        await mute(cluster, client)
        with pytest.raises(CommandTimeoutError) as caught:
            await say(client, "a", timeout=0.2)
        cluster.a.is_mute, cluster.model.is_full = False, True
        cluster.a.tell(rejected(1, Reason.NO_SPACE, "the disk is full", session=client.session_id))

        async with asyncio.timeout(1):
            assert await ask(client, "q") == 0
            with pytest.raises(OverloadedError, match="certainly not applied: the disk is full"):
                await caught.value.operation


@virtual
async def test_timeout_fails_only_the_overdue_command_of_a_batch() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(timeout=None)
        await mute(cluster, client)
        patient, hurried, calm = say(client, "a"), say(client, "b", timeout=0.5), say(client, "c", timeout=60)
        with pytest.raises(CommandTimeoutError) as caught:
            await hurried
        assert not patient.done()
        cluster.a.is_mute = False
        cluster.a.announce()
        assert [await patient, await caught.value.operation, await calm] == [2, 3, 4]


@virtual
async def test_timed_out_query_is_safe_to_retry_and_does_not_block_later_queries() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.drop = lambda frame: frame[0] == Tag.ANSWER
        overdue = ask(client, "q", timeout=0.5)
        await turns()
        cluster.a.drop = lambda frame: False
        behind = ask(client, "r", timeout=None)
        with pytest.raises(QueryTimeoutError, match=r"^ask 'q': no answer in time, safe to repeat; connected to a"):
            await overdue
        started = now()
        assert await behind == 0
        assert now() == started


@virtual
async def test_unsent_command_is_withdrawn_at_its_deadline_and_never_executed() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.model.leader = ""
        cluster.a.announce()
        await turns()
        with pytest.raises(NoLeaderError) as caught:
            await say(client, "a", timeout=1)
        assert str(caught.value) == (
            "say 'a': not sent: no leader answered. a (a:1): has no leader. "
            "Check the addresses, or run: copycat status a:1"
        )
        assert caught.value.outcome is Outcome.NOT_APPLIED
        cluster.model.leader = "a"
        cluster.a.announce()
        await say(client, "b")
        assert list(cluster.model.executed) == ["b"]


@virtual
async def test_error_of_an_unsent_command_explains_why_servers_are_unreachable() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        for host in cluster.hosts.values():
            await host.close()
        await turns()
        with pytest.raises(NoLeaderError, match=r"connection refused\..*, or run: copycat status a:1,b:1"):
            await say(client, "a", timeout=1)


@virtual
async def test_command_raises_connect_error_if_no_server_ever_responded() -> None:
    async with ModelCluster("") as cluster:
        client = cluster.new_client(["x:1"])
        client._start()
        with pytest.raises(ConnectError, match=r"'a': not sent: no server answered\. x:1: connection refu") as caught:
            await say(client, "a", timeout=1)
        assert caught.value.outcome is Outcome.NOT_APPLIED
        assert caught.value.tried == {"x:1": "connection refused"}


@pytest.mark.parametrize("call", [say, ask])
@virtual
async def test_cancelled_calls_are_dropped_from_the_queue_at_their_deadline(call: Callable[..., Any]) -> None:
    async with ModelCluster("") as cluster:
        client = cluster.new_client(["x:1"])
        client._start()
        calls = [call(client, "a", timeout=5) for _ in range(10)]
        for each in calls[1:]:
            each.cancel()
        await asyncio.sleep(4)
        session: Any = client._engine.session  # type: ignore[union-attr]  # it is open
        assert len(list(session.waiting_operations())) == 10
        calls[0].cancel()
        await asyncio.sleep(1.1)
        assert list(session.waiting_operations()) == []


@pytest.mark.parametrize("call", [say, ask])
@virtual
async def test_calls_raise_overloaded_error_when_the_offline_queue_is_full(
    call: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("copycat.raft.client.submitter.WAITING_BYTES_MAX", 100 * CALL_OVERHEAD_BYTES)
    async with ModelCluster("") as cluster:
        client = cluster.new_client(["x:1"])
        client._start()
        first: list[Future[Any]] = []
        while not (refused := call(client, "a", timeout=5)).done():
            first.append(refused)
        assert 80 < len(first) <= 100
        with pytest.raises(OverloadedError, match="too many calls are already waiting for a server; ") as caught:
            await refused
        assert caught.value.outcome is Outcome.NOT_APPLIED
        outcomes = await asyncio.gather(*first, return_exceptions=True)
        assert not any(isinstance(each, OverloadedError) for each in outcomes)
        with pytest.raises((ConnectError, QueryTimeoutError)):
            await call(client, "b", timeout=5)


@pytest.mark.long
@virtual
async def test_command_beyond_the_session_window_raises_overloaded_error_at_its_deadline() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(timeout=None)
        await mute(cluster, client)
        sent = [say(client, f"a{number}") for number in range(SESSION_WINDOW)]
        with pytest.raises(OverloadedError, match="'b': not sent: 8192 earlier commands are unanswered") as caught:
            await say(client, "b", timeout=1)
        assert caught.value.outcome is Outcome.NOT_APPLIED
        cluster.a.is_mute = False
        cluster.a.announce()
        await asyncio.gather(*sent)
        await say(client, "c")
        assert "b" not in cluster.model.executed
        assert len(cluster.model.executed) == SESSION_WINDOW + 1


@virtual
async def test_error_of_a_command_awaiting_registration_names_the_silent_leader() -> None:
    async with ModelCluster() as cluster:
        cluster.model.is_overloaded = True
        client = cluster.new_client()
        client._start()
        missing = r"say 'a': not sent: no leader answered\. a \(a:1\): names a as leader, which has not answered yet"
        with pytest.raises(NoLeaderError, match=missing):
            await say(client, "a", timeout=1)


@virtual
async def test_operation_without_a_timeout_waits_indefinitely() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        await mute(cluster, client)
        called, asked = say(client, "a", timeout=None), ask(client, timeout=None)
        await asyncio.sleep(100)
        assert not called.done()
        cluster.a.is_mute = False
        cluster.a.announce()
        assert [await called, await asked]


@pytest.mark.parametrize("timeout", [0, -1, float("nan")])
@virtual
async def test_non_positive_timeout_is_rejected_immediately(timeout: float) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        for call in (say, ask):
            with pytest.raises(ConfigurationError, match="a positive number of seconds, or None for no limit, not"):
                call(client, "a", timeout=timeout)
        await turns()
        assert cluster.model.executed == {}


# -- results that are errors -------------------------------------------------------------------------------------------


class Answering(ModelCluster):
    """Its one server answers everything with `result`."""

    def __init__(self, result: Any) -> None:
        super().__init__()
        self.a.drop = self._replace
        self._result = result

    def _replace(self, frame: bytes) -> bool:
        if frame[0] == Tag.RESULTS:
            self.a.tell(results(1, self._result, session=self.clients[0].session_id))
        elif frame[0] == Tag.ANSWER:
            self.a.tell(answer(1, 9, self._result))
        return frame[0] in (Tag.RESULTS, Tag.ANSWER)


@virtual
async def test_state_machine_exception_is_raised_as_application_error() -> None:
    for call in (say, ask):
        async with Answering(OperationFailure("ValueError", "cannot add -1")) as cluster:
            client = await cluster.client()
            with pytest.raises(ApplicationError, match=r"^cannot add -1$") as caught:
                await call(client, "a")
            assert (caught.value.kind, caught.value.outcome) == ("ValueError", Outcome.APPLIED)


@pytest.mark.parametrize(
    "error",
    [
        ConfigurationError,
        ResourceTypeError,
        SerializationError,
        TooLargeError,
        UnknownResourceError,
        UnknownResourceTypeError,
        UsageError,
    ],
)
@virtual
async def test_failure_with_a_copycat_error_name_is_mapped_according_to_its_outcome(
    error: type[CopycatError],
) -> None:
    for outcome, of_command, of_query in (
        (Outcome.NOT_APPLIED, (error, Outcome.NOT_APPLIED), (error, Outcome.NOT_APPLIED)),
        (Outcome.APPLIED, (ApplicationError, Outcome.APPLIED), (ApplicationError, Outcome.APPLIED)),
        (Outcome.UNKNOWN, (error, Outcome.UNKNOWN), (error, Outcome.NOT_APPLIED)),  # of an earlier release
    ):
        async with Answering(OperationFailure(error.__name__, "the words", outcome)) as cluster:
            client = await cluster.client()
            for call, expected in ((say, of_command), (ask, of_query)):
                with pytest.raises(CopycatError, match=r"^(\w+ 'a': )?the words$") as caught:
                    await call(client, "a")
                assert str(caught.value).startswith("the") is (expected[0] is not UnknownResourceError)
                assert (type(caught.value), caught.value.outcome) == expected
                assert getattr(caught.value, "kind", error.__name__) == error.__name__


@pytest.mark.parametrize(
    ("outcome", "error", "words"),
    [
        (Outcome.NOT_APPLIED, NotYetSupportedError, "for this call in the version that the cluster runs, and nothing"),
        (Outcome.UNKNOWN, NotYetSupportedError, "for this call in the version that the cluster runs: start every"),
        (Outcome.APPLIED, ApplicationError, "no command 7$"),
    ],
)
@virtual
async def test_unknown_operation_is_distinguished_from_a_user_exception_of_the_same_name(
    outcome: Outcome, error: type[CopycatError], words: str
) -> None:
    async with Answering(OperationFailure("UnknownOperation", "no command 7", outcome)) as cluster:
        client = await cluster.client()
        with pytest.raises(CopycatError, match=words) as caught:
            await say(client, "a")
        assert (type(caught.value), caught.value.outcome) == (error, outcome)


@virtual
async def test_too_large_error_reports_whether_the_operation_was_applied() -> None:
    for call, outcome in ((say, Outcome.APPLIED), (ask, Outcome.NOT_APPLIED)):
        async with Answering(OperationFailure(RESULT_TOO_LARGE, "20 MB")) as cluster:
            client = await cluster.client()
            with pytest.raises(TooLargeError, match="too large to be sent: 20 MB") as caught:
                await call(client, "a")
            assert caught.value.outcome is outcome


def raise_decode_error(_value: Any) -> Any:
    raise RegistrationError("type 7 is not registered")


@virtual
async def test_decode_error_reports_whether_the_operation_was_applied() -> None:
    for call, outcome in ((say, Outcome.APPLIED), (ask, Outcome.NOT_APPLIED)):
        async with ModelCluster() as cluster:
            client = await cluster.client()
            with pytest.raises(DecodeError, match=r"(say|ask) 'a': the result cannot be decoded: ZeroD") as caught:
                await call(client, "a", decode=lambda value: 1 // 0)
            assert caught.value.outcome is outcome
            assert isinstance(caught.value.__cause__, ZeroDivisionError)
            with pytest.raises(RegistrationError, match="type 7") as told:
                await call(client, "b", decode=raise_decode_error)
            assert told.value.outcome is outcome
            assert await call(client, "c", decode=str) in ("4", "0")


def refuse(_value: Any) -> Any:
    raise RefusedError(OverloadedError("full"))


@virtual
async def test_refusal_raised_by_the_decoder_keeps_its_not_applied_outcome() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        with pytest.raises(OverloadedError, match="full") as caught:
            await say(client, "a", decode=refuse)
        assert caught.value.outcome is Outcome.NOT_APPLIED


@virtual
async def test_decoder_can_read_the_log_index_of_its_result() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()

        def decode(value: int) -> tuple[int, int]:
            return value, client.result_index

        wrong, *right = say(client, "a", decode=refuse), *(say(client, word, decode=decode) for word in "bcd")
        assert await asyncio.gather(*right) == [(3, 3), (4, 4), (5, 5)]
        with pytest.raises(OverloadedError):
            await wrong
        with pytest.raises(InvariantError):
            client.result_index  # noqa: B018  # reading it raises


@virtual
async def test_decode_failure_does_not_affect_other_calls() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        wrong, right = say(client, "a", decode=lambda value: 1 // 0), say(client, "b")
        assert await right == 3
        with pytest.raises(DecodeError):
            await wrong


@pytest.mark.parametrize("fails", [True, False])
@virtual
async def test_cancelling_a_call_during_decoding_does_not_affect_other_calls(fails: bool) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()

        def decode(value: int) -> int:
            cancelled.cancel()
            return value // 0 if fails else value

        cancelled, right = say(client, "a", decode=decode), say(client, "b")
        assert await right == 3
        assert cancelled.cancelled()
        assert await say(client, "c") == 4


# -- refused, and the end of the session -------------------------------------------------------------------------------


@pytest.mark.parametrize(("kind", "error"), [(HUGE, TooLargeError), (ODD, ProtocolError)])
@virtual
async def test_rejected_command_is_not_applied_and_a_new_session_starts(kind: str, error: type[CopycatError]) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.drop = lambda frame: frame[0] == Tag.RESULTS
        before = say(client, "before")
        await turns()
        refused = say(client, kind)
        with pytest.raises(error, match=f"say '{kind}': the servers refuse it: ") as caught:
            await refused
        assert caught.value.outcome is Outcome.NOT_APPLIED
        with pytest.raises(IndeterminateError, match=r"^say 'before': sent, but the session ended \(") as unknown:
            await before
        assert unknown.value.outcome is Outcome.UNKNOWN
        cluster.a.drop = lambda frame: False
        await say(client, "after")
        assert list(cluster.model.executed) == ["before", "after"]


@virtual
async def test_refused_query_fails_with_the_servers_message_and_later_queries_work() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        for reason, error in ((Reason.MALFORMED, ProtocolError), (Reason.TOO_LARGE, TooLargeError)):
            cluster.a.is_mute = True
            asked = ask(client, "q")
            await turns()
            request = read(cluster.a.frames[-1])[1]
            cluster.a.is_mute = False
            cluster.a.tell(query_refused(request, reason, "not this one"))
            with pytest.raises(error, match=r"^ask 'q': the servers refuse it: not this one$"):
                await asked
            assert await ask(client) == 0


@virtual
async def test_session_end_makes_sent_commands_indeterminate_and_retries_queries() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.drop = lambda frame: frame[0] == Tag.RESULTS
        sent = say(client, "sent")
        cancelled = say(client, "cancelled")
        await turns()
        cluster.model.leader = ""
        cluster.a.announce()
        await turns()
        unsent, asked = say(client, "unsent"), ask(client)
        cancelled.cancel()
        cluster.a.tell(cluster.model.end(client.session_id))
        with pytest.raises(IndeterminateError, match=r"^say 'sent': sent, but the session ended \(expired\) bef"):
            await sent
        with pytest.raises(
            SessionExpiredError, match=r"^say 'unsent': not applied; the session ended: expired$"
        ) as caught:
            await unsent
        assert caught.value.outcome is Outcome.NOT_APPLIED
        cluster.a.drop = lambda frame: False
        cluster.model.leader = "a"
        cluster.a.announce()
        assert await asked == 2
        assert list(cluster.model.executed) == ["sent", "cancelled"]


# -- what gives something back -----------------------------------------------------------------------------------------


@virtual
async def test_lock_release_is_resent_when_refused_together_with_another_command() -> None:
    """Otherwise, the lock would stay held because another command in the batch was refused for low memory."""
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.is_mute = True
        put, release = say(client, "put"), say(client, "remove")
        assert isinstance(release, CopycatFuture)
        release.is_late = True
        await turns()  # one copy has left, and may yet arrive
        cluster.a.is_mute, cluster.model.is_short = False, True
        cluster.a.hang_up()

        with pytest.raises(OverloadedError, match="certainly not applied: no memory"):
            await put
        await release

        assert "remove" in cluster.model.executed
        assert "put" not in cluster.model.executed


# -- futures -----------------------------------------------------------------------------------------------------------
#
# What the future of an operation is to a task that awaits it, and what happens when no task does.


Begin = Callable[[], "CopycatFuture[str]"]


@pytest.fixture
async def new() -> Begin:
    """Makes the future of one put."""
    loop = asyncio.get_running_loop()

    def begin() -> CopycatFuture[str]:
        future = CopycatFuture[str](loop=loop)
        future.what = "map 'users'.put"
        return future

    return begin


@pytest.mark.parametrize("other", [1, True, 0.5, "a", b"a", [], (), {}])
async def test_comparing_an_unawaited_future_with_a_value_warns(new: Begin, other: object) -> None:
    future = new()
    with pytest.warns(RuntimeWarning, match=r"^map 'users'\.put was compared without await; write: await"):
        assert future != other
    assert [new(), future].index(future) == 1
    assert future in {future}


async def test_using_a_future_as_a_boolean_raises_type_error_suggesting_await(new: Begin) -> None:
    with pytest.raises(TypeError, match=r"^map 'users'\.put was used as true or false without await; write: if await"):
        bool(new())
    done = new()
    done.set_result("anything")
    with pytest.raises(TypeError, match="without await"):
        bool(done)


async def test_copycat_future_works_with_asyncio_wait_gather_and_shield(new: Begin) -> None:
    first, second, third = new(), new(), new()
    asyncio.get_running_loop().call_soon(first.set_result, "a")
    assert await asyncio.wait_for(first, 10) == "a"
    second.set_result("b")
    assert [*await asyncio.gather(first, second, asyncio.shield(second))] == ["a", "b", "b"]
    done, pending = await asyncio.wait([first, third], return_when=asyncio.FIRST_COMPLETED)
    assert (done, pending) == ({first}, {third})
    assert [await each for each in asyncio.as_completed([first, second])]


@pytest.mark.long
async def test_unawaited_failure_is_logged_once_with_its_operation_and_outcome(
    new: Begin, caplog: pytest.LogCaptureFixture
) -> None:
    future = new()
    future.set_exception(IndeterminateError("the session ended"))
    del future
    gc.collect()
    (record,) = caplog.records
    assert (record.name, record.levelno) == ("copycat.raft.client.submitter", logging.ERROR)
    assert record.getMessage() == (
        "map 'users'.put failed and nobody awaited it: IndeterminateError: the session ended (outcome: unknown)"
    )
    assert (vars(record)["operation"], vars(record)["outcome"]) == ("map 'users'.put", "unknown")


@pytest.mark.long
async def test_unawaited_non_copycat_exception_is_logged_with_unknown_outcome(
    new: Begin, caplog: pytest.LogCaptureFixture
) -> None:
    future = new()
    future.set_exception(KeyError("k"))
    del future
    gc.collect()
    assert [record.getMessage() for record in caplog.records] == [
        "map 'users'.put failed and nobody awaited it: KeyError: 'k' (outcome: unknown)"
    ]


@pytest.mark.long
async def test_retrieved_successful_and_cancelled_futures_log_nothing(
    new: Begin, caplog: pytest.LogCaptureFixture
) -> None:
    awaited, looked_at, well, cancelled, pending = new(), new(), new(), new(), new()
    awaited.set_exception(IndeterminateError("x"))
    with pytest.raises(IndeterminateError):
        await awaited
    looked_at.set_exception(IndeterminateError("x"))
    assert looked_at.exception()
    well.set_result("x")
    cancelled.cancel()
    del awaited, looked_at, well, cancelled, pending
    gc.collect()
    assert caplog.records == []


# -- as a client makes them --------------------------------------------------------------------------------------------


@virtual
async def test_operation_starts_without_being_awaited() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        say(client, "unawaited")
        await turns()
        assert list(cluster.model.executed) == ["unawaited"]


@virtual
async def test_cancelled_command_is_still_executed() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        before, cancelled, after = say(client, "a"), say(client, "b"), say(client, "c")
        question = ask(client)
        cancelled.cancel()
        question.cancel()
        assert await before < await after
        assert await ask(client) == 3
        assert list(cluster.model.executed) == ["a", "b", "c"]


@virtual
async def test_cancelling_a_task_does_not_withdraw_its_sent_command() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.is_mute = True

        async def work() -> None:
            await say(client, "a")

        task = asyncio.get_running_loop().create_task(work())
        await turns()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        cluster.a.is_mute = False
        cluster.a.announce()
        assert await say(client, "b")
        assert list(cluster.model.executed) == ["a", "b"]

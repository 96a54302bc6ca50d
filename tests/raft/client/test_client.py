"""Tests of the `RaftClient` API: opening, closing, thread and process checks, and properties."""

import asyncio
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import pytest

from copycat.errors import (
    ClosedError,
    ConfigurationError,
    ConnectError,
    CopycatError,
    DecodeError,
    ForkedError,
    NoLeaderError,
    Outcome,
    SerializationError,
    ThreadError,
    TooLargeError,
)
from copycat.raft.client.client import RaftClient
from copycat.raft.client.in_flight import ENTRY_BYTES_MAX, encode_operation, join_operations
from copycat.raft.client.options import ClientState, Recovery
from copycat.raft.protocol.members import Member
from copycat.raft.protocol.operations import Command, ConsistencyLevel, Query
from copycat.raft.protocol.wire import DEPTH_MAX, HEADER_QUERY, Tag, decode_operations
from tests.raft.client.loops import Cluster, ask, now, say, turn, virtual

# -- life --------------------------------------------------------------------------------------------------------------


@virtual
async def test_a_client_is_opened_by_with_by_await_or_by_open_and_only_once() -> None:
    async with Cluster() as cluster:
        async with cluster.new_client() as client:
            session = client.session_id
            assert await client is client
            assert await client.open() is client
            assert client.session_id == session > 0
        assert client.state is ClientState.CLOSED
        with pytest.raises(ClosedError, match="the client is closed"):
            await client.open()


@virtual
async def test_two_that_open_it_at_once_get_the_same_session() -> None:
    async with Cluster() as cluster:
        client = cluster.new_client()
        await asyncio.gather(client.open(), client.open())
        assert len(cluster.model.sessions) == 1


@virtual
async def test_an_opening_that_is_cancelled_leaves_nothing_behind() -> None:
    async with Cluster() as cluster:
        cluster.a.is_mute = True
        client = cluster.new_client()
        opening = asyncio.create_task(client.open(timeout=None))
        await turn()
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening
        await turn()
        assert client.state is ClientState.CLOSED
        assert cluster.a.connections == []


@virtual
async def test_closing_what_was_never_opened_does_nothing_and_it_stays_closed() -> None:
    client = RaftClient("a:1")
    await client.close()
    assert client.state is ClientState.CLOSED
    with pytest.raises(ClosedError, match="the client is closed"):
        await client.open()


@virtual
async def test_a_transport_that_was_given_stays_open() -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        transport = client._given_transport
        await client.close()
        again = await cluster.client(transport=transport)
        assert await say(again, "a")


def test_repr_and_properties_before_it_is_open() -> None:
    client = RaftClient("a:1")
    assert repr(client) == "<RaftClient CLOSED session=None leader=None>"
    assert (client.session_id, client.floor, client.leader, client.connected_to) == (0, 0, None, None)


@virtual
async def test_repr_and_properties_while_it_is_open() -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        index = await say(client, "a")
        assert repr(client) == f"<RaftClient CONNECTED session={client.session_id} leader=a>"
        assert (client.floor, client.leader, client.connected_to) == (index, "a", "a")
        await client.close()
        assert client.connected_to is None


# -- mistakes ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"members": ""}, "the member list is empty: name at least one member as id=host:port"),
        ({"members": []}, "the member list is empty"),
        ({"members": "localhost"}, "member 'localhost' is not of the form id=host:port or host:port"),
        ({"members": "a:1,a:1"}, "two members have the id 'a:1': every id must be listed once"),
        ({"members": "a=h:1,b=h:1"}, "two members have the address 'h:1': every address must be listed once"),
        ({"members": "a:0"}, "has no usable address"),
        ({"session_timeout": 0}, "session_timeout is a positive number of seconds, not 0"),
        ({"session_timeout": 5_000_000}, "session_timeout is a positive number of seconds, not 5000000"),
        ({"session_timeout": "5"}, "session_timeout is a positive number of seconds, not '5'"),
        ({"timeout": -1}, "timeout is a positive number of seconds, not -1"),
        ({"timeout": True}, "timeout is a positive number of seconds, not True"),
        ({"timeout": float("nan")}, "timeout is a positive number of seconds, not nan"),
    ],
)
def test_what_cannot_be_is_refused_when_it_is_made(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        RaftClient(**{"members": "a:1", **arguments})


def test_what_can_be_is_taken() -> None:
    client = RaftClient([Member("a", "h", 1), "h:2"], session_timeout=1, timeout=None, recovery=Recovery("CLOSE"))
    assert [member.address for member in client.members] == ["h:1", "h:2"]
    assert RaftClient.builder("a:1").set(timeout=3).build().timeout == 3


CALLS: list[Callable[[RaftClient], Any]] = [lambda client: say(client, "a"), ask]


@pytest.mark.parametrize("call", CALLS)
def test_an_operation_before_open_says_what_to_do(call: Callable[[RaftClient], Any]) -> None:
    with pytest.raises(ClosedError, match=r"^the client is not open: await its open\(\)$"):
        call(RaftClient("a:1"))


@pytest.mark.parametrize("call", CALLS)
@virtual
async def test_an_operation_after_close_says_so(call: Callable[[RaftClient], Any]) -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        await client.close()
        with pytest.raises(ClosedError, match=r"^the client is closed: open another$") as caught:
            call(client)
        assert caught.value.outcome is Outcome.NOT_APPLIED
        assert isinstance(caught.value, RuntimeError)


def raised_in_a_thread(work: Callable[[], object]) -> BaseException:
    """What `work` raises in a thread of its own, called foreign."""
    raised: list[BaseException] = []

    def run() -> None:
        try:
            work()
        except BaseException as error:
            raised.append(error)

    thread = threading.Thread(target=run, name="foreign")
    thread.start()
    thread.join()
    (error,) = raised
    return error


@virtual
async def test_a_foreign_thread_is_refused_and_both_threads_are_named() -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        works: list[Callable[[], object]] = [
            lambda: say(client, "a"),
            lambda: ask(client),
            lambda: asyncio.run(client.open()),
            lambda: asyncio.run(client.close()),
            lambda: asyncio.run(client.status()),
        ]
        for work in works:
            error = raised_in_a_thread(work)
            assert isinstance(error, ThreadError)
            assert str(error) == (
                "used from thread 'foreign', but it belongs to the event loop of thread 'MainThread'; "
                "call it inside a coroutine, and run that with asyncio.run_coroutine_threadsafe(coroutine(), loop)"
                "; for threads there is copycat.blocking"
            )
        assert await say(client, "b")
        assert list(cluster.model.executed) == ["b"]


def test_another_loop_of_the_same_thread_is_refused() -> None:
    async def begin() -> None:
        client._start()

    client = RaftClient("127.0.0.1:1")
    with asyncio.Runner() as first:
        first.run(begin())

        async def use() -> None:
            with pytest.raises(ThreadError, match="the client belongs to another event loop, that it was opened on"):
                say(client, "a")
            with pytest.raises(ThreadError, match="another event loop"):
                await client.close()

        def elsewhere() -> None:
            with asyncio.Runner() as second:
                second.run(use())

        elsewhere()
        first.run(client.close())


@virtual
async def test_a_forked_child_is_refused_and_told_to_open_another() -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        parent = os.getpid()
        reader, writer = os.pipe()
        child = os.fork()
        if not child:
            try:
                asyncio.events._set_running_loop(None)  # as in any child: the loop is the parent's
                asyncio.run(client.close())
                say(client, "a")
            except ForkedError as error:
                os.write(writer, str(error).encode())
            finally:
                os._exit(0)
        os.close(writer)
        with os.fdopen(reader) as words:
            told = words.read()
        os.waitpid(child, 0)
        assert told == f"opened in process {parent} and used in its child {child}: open another after the fork"
        assert await say(client, "b")
        assert list(cluster.model.executed) == ["b"]


def nested(depth: int) -> Any:
    """An argument so many levels deep, long enough to be looked at."""
    value: Any = "x" * 100
    for _ in range(depth):
        value = [value]
    return value


@pytest.mark.parametrize("call", ["command", "query"])
@pytest.mark.parametrize(
    ("argument", "error", "message"),
    [
        (object(), SerializationError, "^put: the arguments cannot be sent: "),
        (1 << 64, SerializationError, "^put: the arguments cannot be sent: "),
        ("\ud800", SerializationError, "^put: the arguments cannot be sent: "),
        (nested(DEPTH_MAX + 1), SerializationError, "^put: the arguments cannot be sent: .* deeper than 64 levels$"),
        (nested(5000), SerializationError, "^put: the arguments cannot be sent: "),
        ("x" * ENTRY_BYTES_MAX, TooLargeError, r"^put: an operation of 10485\d\d bytes exceeds the limit of 1048576: "),
    ],
)
@virtual
async def test_arguments_that_cannot_be_sent_raise_at_the_call_and_send_nothing(
    call: str, argument: Any, error: type[CopycatError], message: str
) -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        with pytest.raises(error, match=message) as caught:
            getattr(client, call)(0, 0, 1, (argument,), what="put")
        assert caught.value.outcome is Outcome.NOT_APPLIED
        if isinstance(caught.value, TooLargeError):
            assert caught.value.size_bytes > caught.value.limit_bytes == ENTRY_BYTES_MAX
        await say(client, "b")
        assert list(cluster.model.executed) == ["b"]


def test_what_servers_take_is_sent() -> None:
    for arguments in ([nested(DEPTH_MAX)], [[["x"]] * 100, {"x": [b"\x91" * 100]}], [b"\x91" * 100]):
        data = encode_operation(0, 0, 1, arguments, "put")
        assert decode_operations(join_operations([data])) == [[0, 0, 1, *arguments]]


@virtual
async def test_arguments_nested_without_end_raise_at_the_call() -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        endless: list[Any] = []
        endless.append(endless)
        with pytest.raises(SerializationError, match="the arguments cannot be sent"):
            client.command(0, 0, 1, endless)


# -- operations of classes ---------------------------------------------------------------------------------------------


@dataclass
class Deposit(Command[int], id=1):
    amount: int


@dataclass
class Balance(Query[int], id=2):
    pass


class Stale(Query[int], id=3):
    consistency = ConsistencyLevel.SERIALIZABLE

    def arguments(self) -> tuple[Any, ...]:
        return ()


@virtual
async def test_a_mistaken_operation_is_refused_at_the_call() -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        wrong: Any
        for wrong in ("deposit", Deposit):
            with pytest.raises(ConfigurationError, match="only a Command or a Query can be submitted, not"):
                client.submit(wrong)
        with pytest.raises(ConfigurationError, match="Deposit is a command: commands are always linearizable and take"):
            client.submit(Deposit(1), consistency=ConsistencyLevel.SERIALIZABLE)
        wrong = Deposit(object())  # type: ignore[arg-type]  # the mistake
        with pytest.raises(SerializationError):
            client.submit(wrong)


@virtual
async def test_the_level_of_a_query_is_the_calls_or_that_of_its_class() -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        cluster.a.is_mute = True
        for query, level in (
            (Balance(), None),
            (Stale(), None),
            (Stale(), ConsistencyLevel.LINEARIZABLE_LEASE),
        ):
            client.submit(query, consistency=level)
            await turn()
        levels = [HEADER_QUERY.unpack_from(frame)[5] for frame in cluster.a.frames if frame[0] == Tag.QUERY]
        assert levels == [3, 1, 2]


@virtual
async def test_a_result_that_is_not_of_the_promised_type_names_the_operation() -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        with pytest.raises(DecodeError, match="the state machine: the result of Balance is no int: "):
            await client.submit(Balance())  # the model answers with a number, where bytes are due


# -- times, as they were told ------------------------------------------------------------------------------------------


@virtual
async def test_opening_and_status_take_no_longer_than_they_are_told() -> None:
    async with Cluster("ab") as cluster:
        client = await cluster.client()
        for host in cluster.hosts.values():
            host.is_mute = True
        started = now()
        with pytest.raises(ConnectError, match="no answer within"):
            await client.status(within=3)
        assert now() - started == 3
        with pytest.raises(NoLeaderError, match="no session within 3 s"):
            await cluster.new_client().open(3)
        assert now() - started == 6


# -- its end -----------------------------------------------------------------------------------------------------------


@virtual
async def test_callbacks_under_way_are_cancelled_while_what_they_use_is_open(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        ends: list[Any] = []

        async def tidies_up(_state: ClientState) -> None:
            try:
                await asyncio.Event().wait()
            finally:
                ends.append(await say(client, "bye"))

        client.on_state_change(tidies_up)
        cluster.a.hang_up()
        await turn()
        await client.close()
        assert len(ends) >= 1
        assert all(isinstance(each, int) for each in ends)
        assert not [record for record in caplog.records if record.levelname == "ERROR"]


@virtual
async def test_callbacks_that_hear_of_the_end_may_find_the_client_closed(caplog: pytest.LogCaptureFixture) -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        heard: list[ClientState] = []

        async def uses_it(state: ClientState) -> None:
            heard.append(state)
            await say(client, "still there?")

        client.on_state_change(uses_it)
        await client.close()
        assert heard == [ClientState.CLOSED]
        assert not caplog.records


@virtual
async def test_a_callback_that_does_not_end_keeps_nobody_from_closing(caplog: pytest.LogCaptureFixture) -> None:
    async with Cluster() as cluster:
        client = await cluster.client()

        async def never_ends(_state: ClientState) -> None:
            while True:
                with suppress(asyncio.CancelledError):
                    await asyncio.sleep(100)
                    return

        client.on_state_change(never_ends)
        cluster.a.hang_up()
        await turn()
        started = now()
        await client.close()
        assert now() - started <= 4
        assert "cancelled, but going on after 1 s" in caplog.text


@pytest.mark.parametrize("times", [1, 2, 100])
@virtual
async def test_a_closing_that_is_cancelled_leaves_nothing_open(times: int) -> None:
    async with Cluster() as cluster:
        client = await cluster.client()
        cluster.a.is_mute = True
        closing = asyncio.ensure_future(client.close())
        await turn(times % 3)
        for _ in range(times):
            closing.cancel()
            await asyncio.sleep(0)
        with pytest.raises(asyncio.CancelledError):
            await closing
        await turn()
        assert (client.state, cluster.a.connections) == (ClientState.CLOSED, [])

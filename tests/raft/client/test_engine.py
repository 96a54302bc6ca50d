"""Tests of an open client: state changes, response timeouts, session expiry and closing."""

import asyncio
import itertools
from collections.abc import Callable
from random import Random
from typing import Any, Self

import pytest

from copycat.errors import (
    ClosedError,
    ConfigurationError,
    IndeterminateError,
    SessionExpiredError,
)
from copycat.io.transport import LocalTransport
from copycat.raft.client.client import RaftClient
from copycat.raft.client.connections import TrafficCounters
from copycat.raft.client.engine import (
    CLOSE_TIMEOUT_SECONDS,
    RESPONSE_TIMEOUT_SECONDS_MAX,
    RESPONSE_TIMEOUT_SECONDS_MIN,
    ResponseTimeout,
)
from copycat.raft.client.options import ClientState, Recovery
from copycat.raft.protocol.wire import Tag, encode_events, encode_msgpack
from tests.raft.client.frames import names
from tests.raft.client.loops import ModelCluster, ask, reach, say
from tests.support.virtual_time import now, virtual
from tests.support.waiting import turns

CONNECTED, SUSPENDED, EXPIRED, CLOSED = ClientState


def states_of(client: RaftClient) -> list[ClientState]:
    """Every state from now on, as it is told to listeners."""
    heard: list[ClientState] = []
    client.on_state_change(heard.append)
    return heard


# -- states ------------------------------------------------------------------------------------------------------------


@virtual
async def test_client_state_goes_from_suspended_to_connected_to_closed() -> None:
    async with ModelCluster() as cluster:
        client = cluster.new_client()
        heard = states_of(client)
        assert client.state is CLOSED
        await client.open()
        assert client.state is CONNECTED
        await client.close()
        assert heard == [SUSPENDED, CONNECTED, CLOSED]


@virtual
async def test_client_is_suspended_on_disconnect_and_resumes_the_same_session() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        heard, session = states_of(client), client.session_id
        cluster.host_of(client).hang_up()
        await reach(client, SUSPENDED)
        assert client.connected_to is None
        await reach(client, CONNECTED)
        assert heard == [SUSPENDED, CONNECTED]
        assert client.session_id == session


@virtual
async def test_client_is_suspended_while_its_server_has_no_leader() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.model.leader = ""
        cluster.a.announce()
        await reach(client, SUSPENDED)
        assert (client.connected_to, client.leader) == ("a", None)
        cluster.model.leader, cluster.model.term = "b", 2
        cluster.a.announce()
        await reach(client, CONNECTED)
        assert client.leader == "b"


@virtual
async def test_closed_state_listener_receives_no_more_changes() -> None:
    async with ModelCluster() as cluster:
        client = cluster.new_client()
        heard: list[ClientState] = []
        listener = client.on_state_change(heard.append)
        await client.open()
        listener.close()
        await client.close()
        assert heard == [SUSPENDED, CONNECTED]


# -- the session ends --------------------------------------------------------------------------------------------------


@virtual
async def test_client_registers_a_new_session_after_expiry(caplog: pytest.LogCaptureFixture) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        await say(client, "a")
        heard, before, floor = states_of(client), client.session_id, client.floor
        cluster.a.tell(cluster.model.end(before))
        await reach(client, EXPIRED)
        await reach(client, CONNECTED)
        assert heard == [EXPIRED, CONNECTED]
        assert client.session_id != before
        assert client.floor == floor
        assert [record.getMessage() for record in caplog.records] == ["the session was lost: expired"]
        assert await say(client, "b") > client.session_id


@virtual
async def test_session_that_expired_while_disconnected_is_replaced() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        heard, before = states_of(client), client.session_id
        cluster.host_of(client).hang_up()
        cluster.model.end(before)
        await reach(client, EXPIRED)
        await reach(client, CONNECTED)
        assert heard == [SUSPENDED, EXPIRED, CONNECTED]
        assert client.session_id != before


@virtual
async def test_events_are_delivered_before_a_session_end_read_at_the_same_time() -> None:
    """After a pause, the process reads both frames at once. The events do not belong to the next session."""
    async with ModelCluster() as cluster:
        client = await cluster.client()
        heard: list[str] = []
        client.listen(0, 0, lambda *_: heard.append("event"))
        client.on_loss(lambda loss: heard.append("end" if loss.is_over else "doubt"))
        event, end = encode_events(client.session_id, 0, [Batch(5)]), cluster.model.end(client.session_id)
        cluster.a.tell(event, end)
        await reach(client, EXPIRED)
        await reach(client, CONNECTED)
        assert heard == ["event", "end"]


@virtual
async def test_recovery_close_fails_pending_calls_and_closes_the_client_on_expiry() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client(recovery=Recovery.CLOSE)
        heard = states_of(client)
        cluster.a.drop = lambda frame: frame[0] in (Tag.RESULTS, Tag.ANSWER)
        sent, asked = say(client, "a"), ask(client, "q")
        await turns()
        cluster.a.tell(cluster.model.end(client.session_id))
        with pytest.raises(IndeterminateError, match=r"^say 'a': sent, but the session ended \(expired\)"):
            await sent
        with pytest.raises(SessionExpiredError, match=r"^ask 'q': the session ended: expired$"):
            await asked
        await reach(client, CLOSED)
        assert heard == [EXPIRED, CLOSED]
        for call in (say, ask):
            with pytest.raises(ClosedError, match="the client is closed"):
                call(client, "late")
        await client.close()
        await turns()
        assert cluster.a.connections == []


@virtual
async def test_open_raises_configuration_error_when_registration_is_refused() -> None:
    async with ModelCluster() as cluster:
        cluster.model.registration_refusal = "5000 ms is outside this server's limits"
        client = cluster.new_client()
        with pytest.raises(ConfigurationError, match="the servers refuse the session: 5000 ms is outside this"):
            await client.open()
        assert client.state is CLOSED


@virtual
async def test_client_closes_when_its_replacement_session_is_refused(caplog: pytest.LogCaptureFixture) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.model.registration_refusal = "the limits are others now"
        cluster.a.tell(cluster.model.end(client.session_id))
        await reach(client, CLOSED)
        assert caplog.records[-1].getMessage() == (
            "the client has stopped: the servers refuse the session: the limits are others now"
        )
        with pytest.raises(ClosedError, match="the client is closed"):
            say(client, "a")


# -- patience ----------------------------------------------------------------------------------------------------------


@virtual
async def test_client_fails_over_from_an_unresponsive_server() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        mute = cluster.host_of(client)
        mute.is_mute = True
        started = now()
        assert await say(client, "a")
        assert cluster.host_of(client) is not mute
        assert RESPONSE_TIMEOUT_SECONDS_MIN <= now() - started < RESPONSE_TIMEOUT_SECONDS_MIN + 0.1
        assert client._engine is not None
        assert client._engine.connector.failure_by_address[mute.address] == "no answer for 1 s"


@virtual
@pytest.mark.parametrize("session_timeout", [0.2, 1, 3])
async def test_client_leaves_a_silent_server_before_its_session_expires(
    session_timeout: float,
) -> None:
    async with ModelCluster("ab") as cluster:
        cluster.model.timeout_ms = round(session_timeout * 1000)
        client = await cluster.client(session_timeout=session_timeout)
        for _ in range(5):
            await asyncio.sleep(session_timeout)
            mute = cluster.host_of(client)
            mute.is_mute = True
            silent_since = now()
            await reach(client, SUSPENDED)
            await reach(client, CONNECTED)
            mute.is_mute = False
            assert cluster.host_of(client) is not mute
            assert now() - silent_since < session_timeout


def delay_responses(cluster: ModelCluster, seconds: Callable[[], float]) -> None:
    """Delay all responses, as a follower does that is far from its leader."""
    for host in cluster.hosts.values():

        def drop(frame: bytes, host: Any = host) -> bool:
            for connection in host.connections:
                asyncio.get_running_loop().call_later(seconds(), send_if_open, connection, frame)
            return True

        host.drop = drop


def send_if_open(connection: Any, frame: bytes) -> None:
    if not connection.is_closed:
        connection.send(frame)


@pytest.mark.parametrize("latency", [1.1, 1.5])
@pytest.mark.parametrize(
    "call",
    [lambda _: asyncio.sleep(1), lambda client: say(client, f"at {now()}"), ask],
    ids=["idle", "commands", "queries"],
)
@virtual
async def test_client_stays_with_a_server_whose_responses_always_take_over_a_second(latency: float, call: Any) -> None:
    async with ModelCluster("ab") as cluster:
        cluster.model.timeout_ms = 5000
        client = await cluster.client(session_timeout=5)
        delay_responses(cluster, lambda: latency)

        async def use_for(seconds: float) -> None:
            end = now() + seconds
            while now() < end:
                await call(client)

        await use_for(15)
        states = states_of(client)
        await use_for(30)
        assert states == []


@pytest.mark.parametrize(("latencies", "is_longer"), [([0.9], False), ([0.9, 0.9], True), ([0.9, 0.9, 0], False)])
@virtual
async def test_response_timeout_is_longer_only_after_two_slow_keep_alives_in_a_row(
    latencies: list[float], is_longer: bool
) -> None:
    async with ModelCluster() as cluster:
        cluster.model.timeout_ms = 6000
        client = await cluster.client(session_timeout=6)
        pending = iter(latencies)
        delay_responses(cluster, lambda: next(pending, 0))
        await asyncio.sleep(2 * len(latencies) + 1.5)
        assert (client._engine._response_timeout.seconds > RESPONSE_TIMEOUT_SECONDS_MIN) is is_longer


@virtual
async def test_client_leaves_a_server_that_answers_keep_alives_but_not_commands() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        lossy = cluster.host_of(client)
        lossy.drop = lambda frame: frame[0] == Tag.RESULTS
        started = now()
        assert await say(client, "a")
        assert cluster.host_of(client) is not lossy
        assert now() - started < RESPONSE_TIMEOUT_SECONDS_MIN + 0.1


@virtual
@pytest.mark.parametrize("call", [say, ask])
async def test_response_timeout_starts_at_the_unanswered_call(call: Any) -> None:
    async with ModelCluster("ab") as cluster:
        cluster.model.timeout_ms = 60_000
        client = await cluster.client()
        await call(client, "a")
        await asyncio.sleep(RESPONSE_TIMEOUT_SECONDS_MIN / 2 - 0.1)
        cluster.host_of(client).is_mute = True
        started = now()
        await call(client, "b")
        assert RESPONSE_TIMEOUT_SECONDS_MIN <= now() - started < RESPONSE_TIMEOUT_SECONDS_MIN + 0.1


@virtual
async def test_client_stays_with_a_responsive_or_idle_server() -> None:
    async with ModelCluster("ab") as cluster:
        cluster.model.timeout_ms = 60_000
        client = await cluster.client()
        host = cluster.host_of(client)
        for number in range(10):
            await say(client, f"a{number}")
            await asyncio.sleep(RESPONSE_TIMEOUT_SECONDS_MIN + 0.5)
        assert cluster.host_of(client) is host
        assert host.callers == 1


@virtual
async def test_idle_client_gives_its_server_time_to_find_a_new_leader() -> None:
    async with ModelCluster("ab") as cluster:
        cluster.model.timeout_ms = 60_000
        client = await cluster.client()
        host = cluster.host_of(client)
        await asyncio.sleep(10)
        cluster.model.leader = ""
        cluster.a.announce()
        cluster.hosts["b"].announce()
        await reach(client, SUSPENDED)
        await asyncio.sleep(RESPONSE_TIMEOUT_SECONDS_MIN - 0.1)
        cluster.model.leader = "b"
        host.announce()
        await reach(client, CONNECTED)
        assert host.callers == 1
        assert cluster.host_of(client) is host


@virtual
async def test_response_timeout_doubles_while_no_server_responds() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        for host in cluster.hosts.values():
            host.is_mute = True
        called = say(client, "a", timeout=None)
        lost: list[float] = []
        assert client._engine is not None
        connector = client._engine.connector
        on_lost = connector._on_lost

        def note_when() -> None:
            lost.append(now())
            on_lost()

        connector._on_lost = note_when
        await asyncio.sleep(60)
        pauses = [later - earlier for earlier, later in itertools.pairwise(lost)]
        assert [round(pause) for pause in pauses[:3]] == [2, 4, 8]
        assert all(RESPONSE_TIMEOUT_SECONDS_MAX <= pause < RESPONSE_TIMEOUT_SECONDS_MAX + 2 for pause in pauses[2:])
        for host in cluster.hosts.values():
            host.is_mute = False
        assert await called
        assert client._engine._response_timeout.is_at_initial_value


@virtual
async def test_client_redials_its_only_server_after_a_long_time_without_a_leader() -> None:
    """The connection may be half-open, and the client sends nothing that would reveal this."""
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.model.leader = ""
        cluster.a.announce()
        await asyncio.sleep(60)
        assert 5 <= cluster.a.callers <= 15  # at most after every 8 seconds, and at first after 2
        cluster.model.leader = "a"
        cluster.a.announce()
        await reach(client, CONNECTED)
        assert client.connected_to == "a"


@virtual
async def test_client_leaves_a_leaderless_server_for_another_server() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        lonely = cluster.host_of(client)
        lonely.knows_leader = False
        cluster.model.leader = ""
        lonely.announce()
        cluster.model.leader = "a"
        await reach(client, SUSPENDED)
        await reach(client, CONNECTED)
        assert cluster.host_of(client) is not lonely


@virtual
async def test_client_fails_over_without_losing_calls_after_a_malformed_frame() -> None:
    async with ModelCluster("ab") as cluster:
        client = await cluster.client()
        broken = cluster.host_of(client)
        broken.is_mute = True
        called = say(client, "a")
        await turns()
        broken.tell(b"\xff?")
        assert await called
        assert cluster.host_of(client) is not broken
        assert client._engine is not None
        assert "tag ff, unknown to clients" in client._engine.connector.failure_by_address[broken.address]


@virtual
async def test_an_idle_session_is_kept_alive() -> None:
    async with ModelCluster() as cluster:
        await cluster.client()
        cluster.a.frames.clear()
        await asyncio.sleep(10.5)
        assert names(cluster.a.frames) == ["KEEP_ALIVE"] * 10


@virtual
async def test_client_holds_back_commands_while_the_connection_is_not_writable() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        (connection,) = cluster.a.connections
        connection.pause_reading()
        calls = [say(client, f"{number}" + "x" * 500_000) for number in range(10)]
        await turns()
        assert client._engine is not None
        near = client._engine.connector.connection
        assert near is not None
        assert not near.writable
        late = say(client, "late")
        await turns()
        assert client._engine.session.unsent_tokens == [late]
        connection.resume_reading()
        await asyncio.gather(*calls, late)
        assert list(cluster.model.executed)[-1] == "late"


@virtual
async def test_client_discovers_other_servers_unless_discovery_is_disabled() -> None:
    async with ModelCluster("ab") as cluster:
        cluster.model.members = {"a": "a:1", "b": "b:1"}
        free, bound = await cluster.client(["a:1"]), await cluster.client(["a:1"], discover=False)
        await cluster.a.close()
        await reach(bound, SUSPENDED)
        await reach(free, CONNECTED)
        assert (free.connected_to, bound.connected_to) == ("b", None)


# -- what leaves, and when ---------------------------------------------------------------------------------------------


class SuspendedClock:
    """The clock of a machine that has slept for so many seconds."""

    slept = 0.0

    def monotonic(self) -> float:
        return now()

    def boottime_ms(self) -> int:
        return int((now() + self.slept) * 1000)

    def wall_ms(self) -> int:
        return 0


class Sent(list[Any]):
    """Frames, each with the time at which it came."""

    def __iadd__(self, frames: Any) -> Self:  # type: ignore[override,misc]  # of frames alone
        self.extend((now(), frame) for frame in frames)
        return self


class Batch:
    def __init__(self, index: int) -> None:
        self.index, self.events = index, [encode_msgpack([0, 0, 1])]


async def live(seed: int, sent: Sent, *, thorough: bool) -> None:
    """Call much, in bad times. `thorough`: look through all that may be due whenever a turn ends."""
    random, clock, event = Random(seed), SuspendedClock(), 0
    async with ModelCluster() as cluster:
        model, host = cluster.model, cluster.a
        client = await cluster.client(clock=clock, nonces=Random(seed).randbytes, session_timeout=3.0, timeout=20.0)
        engine = client._engine
        assert engine is not None
        if thorough:
            engine.submitter._on_send = engine._flush
        host.frames = sent
        calls: list[asyncio.Future[Any]] = []
        for number in range(300):
            match random.choices(range(10), [60, 8, 3, 6, 2, 2, 3, 3, 2, 1])[0]:
                case 0:
                    calls.append(say(client, str(number), timeout=random.choice([0.01, 0.3, 20.0, 20.0, 20.0])))
                    await turns()
                case 1:
                    calls.append(ask(client, str(number)))
                case 2:
                    host.is_mute = not host.is_mute
                case 3:
                    await asyncio.sleep(random.choice([0.001, 0.1, 1.0]) * random.uniform(0.9, 1.1))  # no two at once
                case 4:
                    model.is_full = not model.is_full
                case 5:
                    model.is_overloaded = not model.is_overloaded
                case 6:
                    keeps_all = host.drop(b"")
                    host.drop = lambda frame, keeps_all=keeps_all: not keeps_all and frame[:1] != bytes([Tag.KEPT])
                case 7:
                    event, previous = model.index, event
                    host.tell(encode_events(client.session_id, previous, [Batch(event)]))
                case 8:
                    clock.slept += random.choice([0.02, 0.5, 2.0])
                case 9:
                    host.hang_up()
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        sent += map(repr, outcomes)


@pytest.mark.nightly_after(3)
@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
def test_engine_fast_path_sends_the_same_frames_as_the_full_path(seed: int) -> None:
    hurried, thorough = Sent(), Sent()
    virtual(live)(seed, hurried, thorough=False)
    virtual(live)(seed, thorough, thorough=True)
    assert hurried == thorough


# -- its own end -------------------------------------------------------------------------------------------------------
#
# How a client ends: in order, without a majority, or because it cannot go on.


def is_done(future: "asyncio.Future[Any]") -> bool:
    return future.done()


@virtual
async def test_close_sends_and_completes_earlier_calls() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        session = client.session_id
        called = say(client, "a")
        await client.close()
        assert await called
        assert session not in cluster.model.sessions
        await turns()
        assert cluster.a.connections == []


@virtual
async def test_close_without_a_quorum_times_out_and_fails_pending_calls() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.is_mute = True
        sent, asked = say(client, "a"), ask(client, "q")
        await turns()
        started = now()
        await client.close()
        assert now() - started == CLOSE_TIMEOUT_SECONDS
        with pytest.raises(IndeterminateError, match=r"^say 'a': sent, but the session ended \(the client was c"):
            await sent
        with pytest.raises(ClosedError, match=r"^ask 'q': unanswered; the client was closed$"):
            await asked


@virtual
async def test_close_without_a_leader_is_immediate_and_fails_unsent_commands() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.model.leader = ""
        cluster.a.announce()
        await reach(client, SUSPENDED)
        unsent, started = say(client, "a"), now()
        await client.close()
        assert now() == started
        with pytest.raises(ClosedError, match=r"^say 'a': the client was closed before it was sent$"):
            await unsent
        assert cluster.model.executed == {}


@virtual
async def test_close_is_idempotent_and_concurrent_callers_all_wait() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.is_mute = True
        say(client, "a").cancel()
        await turns()
        first, second = asyncio.create_task(client.close()), asyncio.create_task(client.close())
        await turns()
        assert {first.done(), second.done()} == {False}
        await asyncio.gather(first, second)
        await client.close()


@virtual
async def test_cancelled_close_still_fails_pending_calls_and_disconnects() -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        cluster.a.is_mute = True
        sent = say(client, "a")
        await turns()
        closing = asyncio.create_task(client.close())
        await turns()
        closing.cancel()
        with pytest.raises(asyncio.CancelledError):
            await closing
        assert is_done(sent)
        assert sent.exception()
        await turns()
        assert cluster.a.connections == []


@virtual
async def test_client_stops_and_logs_when_its_transport_is_closed(caplog: pytest.LogCaptureFixture) -> None:
    async with ModelCluster() as cluster:
        client = await cluster.client()
        called = say(client, "a")
        await called
        await client.transport.close()
        await reach(client, CLOSED)
        assert "the client has stopped: the transport is closed" in [record.getMessage() for record in caplog.records]
        with pytest.raises(ClosedError, match="the client is closed"):
            say(client, "b")


@virtual
async def test_open_with_a_closed_transport_raises_closed_error() -> None:
    async with ModelCluster() as cluster:
        client = cluster.new_client()
        await client._user_transport.close()  # type: ignore[union-attr]  # one was given
        with pytest.raises(ClosedError, match="the transport is closed"):
            await client.open()


@virtual
async def test_client_reports_pending_results_and_whether_unregistration_was_confirmed() -> None:
    async with ModelCluster() as cluster:
        heard, unheard = await cluster.client(), await cluster.client()
        assert (heard.has_left, heard.is_owed) == (False, False)
        await heard.close()
        assert heard.has_left
        cluster.a.is_mute = True
        said = say(unheard, "a")
        await turns()
        assert unheard.is_owed
        await unheard.close()
        assert not unheard.has_left
        with pytest.raises(IndeterminateError):
            await said


@virtual
async def test_close_session_frame_works_from_another_clients_connection() -> None:
    async with ModelCluster() as cluster:
        gone, other = await cluster.client(), await cluster.client()
        assert gone.session_id in cluster.model.sessions
        cluster.model.serve(gone.farewell, cluster.a.connections[1])
        assert gone.session_id not in cluster.model.sessions
        assert other.session_id in cluster.model.sessions
        assert cluster.new_client().farewell == b""


@virtual
async def test_close_returns_early_when_the_transport_closes() -> None:
    async with ModelCluster() as cluster:
        transport = LocalTransport(cluster.registry)
        client = await cluster.client(transport=transport)
        cluster.a.is_mute = True
        closing, started = asyncio.create_task(client.close()), now()
        await turns()
        await transport.close()
        await closing
        assert now() - started < CLOSE_TIMEOUT_SECONDS / 2


# -- patience alone ----------------------------------------------------------------------------------------------------
#
# When a client turns to another server, and when it waits on because data moves.


def waits(patience: ResponseTimeout, flows: list[TrafficCounters]) -> float | None:
    """Look whenever it is due, at these flows in turn; returns when it runs out."""
    for flow in flows:
        now = patience.next_check_at
        if patience.check_expired(flow, now):
            return now
    return None


def test_response_timeout_starts_at_one_second_and_doubles_up_to_a_cap() -> None:
    patience = ResponseTimeout(5, 0)
    assert waits(patience, [TrafficCounters()] * 9) == RESPONSE_TIMEOUT_SECONDS_MIN
    assert patience.back_off(1.0) == RESPONSE_TIMEOUT_SECONDS_MIN
    assert not patience.is_at_initial_value
    assert waits(patience, [TrafficCounters()] * 9) == 3 * RESPONSE_TIMEOUT_SECONDS_MIN
    for _ in range(9):
        patience.back_off(3.0)
    assert patience.seconds == RESPONSE_TIMEOUT_SECONDS_MAX
    patience.restart_without_backoff(4.0)
    assert patience.is_at_initial_value


def test_response_timeout_is_at_most_half_the_session_timeout() -> None:
    assert waits(ResponseTimeout(0.5, 0), [TrafficCounters()] * 9) == 0.25
    adapted = ResponseTimeout(5, 0)
    adapted.adapt_to(4.0)
    assert waits(adapted, [TrafficCounters()] * 9) == 2.5


def test_response_timeout_does_not_expire_while_a_frame_is_in_transit() -> None:
    coming = [TrafficCounters(received_bytes=at, is_receiving=True) for at in range(100)]
    assert waits(ResponseTimeout(5, 0), coming) is None
    assert (
        waits(ResponseTimeout(5, 0), [TrafficCounters(acknowledged_bytes=at, is_sending=True) for at in range(100)])
        is None
    )


def test_stalled_transfers_and_unrelated_frames_do_not_extend_the_response_timeout() -> None:
    assert (
        waits(ResponseTimeout(5, 0), [TrafficCounters(received_bytes=7, is_receiving=True, is_sending=True)] * 9)
        == RESPONSE_TIMEOUT_SECONDS_MIN
    )
    assert (
        waits(ResponseTimeout(5, 0), [TrafficCounters(received_bytes=at, acknowledged_bytes=at) for at in range(9)])
        == RESPONSE_TIMEOUT_SECONDS_MIN
    )


def test_response_timeout_includes_the_round_trip_time() -> None:
    assert (
        waits(ResponseTimeout(5, 0), [TrafficCounters(round_trip_seconds=1.5)] * 9)
        == RESPONSE_TIMEOUT_SECONDS_MIN + 1.5
    )


def test_response_timeout_expires_at_its_deadline_despite_float_rounding() -> None:
    chooser = Random(1)
    for _ in range(1000):
        patience = ResponseTimeout(5, chooser.uniform(0, 1e5))
        flow = TrafficCounters(round_trip_seconds=chooser.uniform(0, 1))
        assert not patience.check_expired(flow, patience.next_check_at)
        assert patience.check_expired(flow, patience.next_check_at)

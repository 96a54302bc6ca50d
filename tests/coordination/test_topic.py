"""Tests of DistributedTopic: ordered, once-only delivery to every listener, and the closing of listeners."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from copycat.coordination import DistributedTopic, topic
from copycat.errors import (
    ApplicationError,
    ClosedError,
    OverloadedError,
    SerializationError,
    TooLargeError,
    UnknownResourceError,
)
from tests.support.claims import PATH, client, handles, listening_sessions
from tests.support.replicas import Replicas, connect
from tests.support.waiting import turns


@dataclass
class News:
    title: str


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedTopic, count=2)


@pytest.fixture
async def topics(replicas: Replicas) -> list[DistributedTopic[Any]]:
    """Three programs on one topic."""
    return await handles(replicas, DistributedTopic, 3)


async def collected(handle: DistributedTopic[Any], heard: list[Any]) -> None:
    async for message in handle.messages():
        heard.append(message)  # noqa: PERF401  # as they come


async def collecting(handle: DistributedTopic[Any], heard: list[Any]) -> asyncio.Task[None]:
    task = asyncio.ensure_future(collected(handle, heard))
    await turns()
    return task


# -- publishing --------------------------------------------------------------------------------------------------------


async def test_all_listeners_receive_all_messages_in_same_order(topics: list[DistributedTopic[Any]]) -> None:
    heard: list[list[Any]] = [[] for _ in topics]
    for each, ear in zip(topics, heard, strict=True):
        await each.on_message(ear.append)
    told = await asyncio.gather(*(topics[number % 3].publish(number) for number in range(9)))
    await turns()

    assert told == [3] * 9
    assert heard[0] == heard[1] == heard[2]
    assert sorted(heard[0]) == list(range(9))


async def test_message_published_without_listeners_is_dropped(topics: list[DistributedTopic[Any]]) -> None:
    heard: list[Any] = []

    assert await topics[0].publish("early") == 0
    assert await topics[0].query(topic.COUNT_LISTENERS) == 0
    await topics[1].on_message(heard.append)
    assert await topics[0].query(topic.COUNT_LISTENERS) == 1
    await topics[0].publish("late")
    await turns()
    assert heard == ["late"]


async def test_each_listener_of_a_handle_receives_message_once(
    topics: list[DistributedTopic[Any]], replicas: Replicas
) -> None:
    heard: list[tuple[int, Any]] = []
    for number in range(2):
        await topics[0].on_message(lambda message, number=number: heard.append((number, message)))  # type: ignore[misc]  # mypy cannot infer a default

    assert await topics[1].publish("one") == 1
    await turns()
    assert heard == [(0, "one"), (1, "one")]


async def test_each_handle_of_a_client_receives_message_once(replicas: Replicas) -> None:
    cc = await connect(replicas)
    heard: list[Any] = []
    for _ in range(2):
        await (await cc.create(PATH, DistributedTopic)).on_message(heard.append)

    assert await (await cc.create(PATH, DistributedTopic)).publish("one") == 2
    await turns()
    assert heard == ["one", "one"]


async def test_publisher_receives_own_message_before_publish_returns(
    topics: list[DistributedTopic[Any]],
) -> None:
    heard: list[Any] = []
    await topics[0].on_message(heard.append)

    await topics[0].publish("mine")
    assert heard == ["mine"]


async def test_messages_are_decoded_as_the_handles_type_argument(
    replicas: Replicas, caplog: pytest.LogCaptureFixture
) -> None:
    cc = await connect(replicas)
    cc.serializer.register(News)
    news = await cc.create(PATH, DistributedTopic[News])
    other = await cc.create(PATH, DistributedTopic)
    heard: list[Any] = []
    await news.on_message(heard.append)
    await news.publish(News("one"))
    await turns()

    assert heard == [News("one")]
    assert await other.publish("not news") == 1
    await turns()
    assert "a message is not of type News" in caplog.text
    await news.publish(News("two"))
    await turns()
    assert heard == [News("one"), News("two")]


async def test_publish_rejects_none_unserializable_and_oversized_messages(topics: list[DistributedTopic[Any]]) -> None:
    for message, error in (
        (None, SerializationError),
        (object(), SerializationError),
        (b"x" * (1 << 20), TooLargeError),
    ):
        with pytest.raises(error):
            topics[0].publish(message)


async def test_server_rejects_message_that_is_not_bytes(topics: list[DistributedTopic[Any]]) -> None:
    with pytest.raises(ApplicationError, match="canonical bytes"):
        await topics[0].command(topic.PUBLISH, "text", what="publish")


# -- listening ---------------------------------------------------------------------------------------------------------


async def test_closed_listener_stops_receiving_and_last_close_deregisters(
    topics: list[DistributedTopic[Any]], replicas: Replicas
) -> None:
    heard: list[Any] = []
    first, second = await topics[0].on_message(heard.append), await topics[0].on_message(heard.append)
    first.close()
    await topics[1].publish("one")
    await turns()
    assert heard == ["one"]

    second.close()
    second.close()
    assert listening_sessions(replicas) == []
    assert await topics[1].publish("two") == 0


async def test_listener_can_publish_or_close_itself_from_callback(topics: list[DistributedTopic[Any]]) -> None:
    heard: list[Any] = []

    async def answer(message: Any) -> None:
        heard.append((message, await topics[0].publish(f"re: {message}") if message == "one" else None))

    listener = await topics[0].on_message(answer)
    await topics[1].publish("one")
    await turns()
    assert heard == [("one", 1), ("re: one", None)] or heard == [("re: one", None), ("one", 1)]

    listener.close()
    closing = await topics[0].on_message(lambda _: closing.close())
    await topics[1].publish("two")
    await turns()
    assert await topics[1].publish("three") == 0


async def test_listener_exception_does_not_affect_other_listeners(
    topics: list[DistributedTopic[Any]], caplog: pytest.LogCaptureFixture
) -> None:
    heard: list[Any] = []

    def broken(message: Any) -> None:
        raise RuntimeError("of the listener")

    await topics[0].on_message(broken)
    await topics[0].on_message(heard.append)
    await topics[0].publish("one")
    await turns()

    assert heard == ["one"]
    assert "RuntimeError: of the listener" in caplog.text


async def test_on_message_rejects_non_callable_listener(
    topics: list[DistributedTopic[Any]], replicas: Replicas
) -> None:
    nothing: Any = 1
    for arguments in ({"callback": nothing}, {"callback": print, "on_gap": nothing}):
        with pytest.raises(TypeError, match="must be callable"):
            topics[0].on_message(**arguments)
    assert listening_sessions(replicas) == []


async def test_session_loss_calls_on_gap_and_listener_resumes(
    topics: list[DistributedTopic[Any]], replicas: Replicas
) -> None:
    heard: list[Any] = []
    await topics[0].on_message(heard.append, on_gap=lambda: heard.append("gap"))
    await topics[1].publish("one")
    client(topics[0]).expire()
    await topics[1].publish("two")
    await turns()

    assert heard == ["one", "gap", "two"]
    assert listening_sessions(replicas) == [client(topics[0]).session]


async def test_on_gap_is_not_called_if_session_survives_disconnection(topics: list[DistributedTopic[Any]]) -> None:
    heard: list[Any] = []
    await topics[0].on_message(heard.append, on_gap=lambda: heard.append("gap"))
    client(topics[0]).lose()
    await topics[1].publish("one")
    client(topics[0]).resume()
    await turns()

    assert heard == ["one"]


# -- messages ----------------------------------------------------------------------------------------------------------


async def test_messages_iterator_yields_messages_until_cancelled(
    topics: list[DistributedTopic[Any]], replicas: Replicas
) -> None:
    heard: list[Any] = []
    task = await collecting(topics[0], heard)
    for number in range(3):
        await topics[1].publish(number)
    await turns()
    assert heard == [0, 1, 2]

    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert listening_sessions(replicas) == []


async def test_leaving_messages_loop_unsubscribes(topics: list[DistributedTopic[Any]], replicas: Replicas) -> None:
    async def first() -> Any:
        async for message in topics[0].messages():
            return message
        return None

    task = asyncio.ensure_future(first())
    await turns()
    await topics[1].publish("one")
    assert await task == "one"
    await turns()
    assert listening_sessions(replicas) == []


@pytest.mark.parametrize("end", ["handle", "client"])
async def test_messages_iterator_drains_buffer_before_raising_closed_error(
    topics: list[DistributedTopic[Any]], replicas: Replicas, end: str
) -> None:
    heard: list[Any] = []
    task = await collecting(topics[0], heard)
    await topics[1].publish("the last")
    await (topics[0].close() if end == "handle" else client(topics[0]).close())

    with pytest.raises(ClosedError):
        await task
    assert heard == ["the last"]
    assert listening_sessions(replicas) == []


async def test_messages_iterator_raises_when_topic_is_deleted(topics: list[DistributedTopic[Any]]) -> None:
    task = await collecting(topics[0], [])
    await topics[1].delete()

    with pytest.raises(UnknownResourceError, match="was deleted"):
        await task


async def test_deleting_topic_closes_listener_and_logs_the_deletion(
    topics: list[DistributedTopic[Any]], caplog: pytest.LogCaptureFixture
) -> None:
    listener = await topics[0].on_message(print)
    await topics[1].delete()
    await turns()

    assert listener.is_closed
    assert "hear nothing more" in caplog.text
    with pytest.raises(UnknownResourceError):
        await topics[0].on_message(print)


async def test_messages_iterator_raises_overloaded_error_when_backlog_exceeds_limit(
    topics: list[DistributedTopic[Any]], replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic, "UNREAD_MESSAGES_MAX", 3)
    heard: list[Any] = []
    task = await collecting(topics[0], heard)
    await asyncio.gather(*(topics[1].publish(number) for number in range(4)))

    with pytest.raises(OverloadedError, match="3 messages behind"):
        await task
    assert heard == []
    assert listening_sessions(replicas) == []


async def test_messages_iterator_loses_nothing_when_backlog_is_at_limit(
    topics: list[DistributedTopic[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(topic, "UNREAD_MESSAGES_MAX", 3)
    heard: list[Any] = []
    task = await collecting(topics[0], heard)
    for start in (0, 3):
        await asyncio.gather(*(topics[1].publish(number) for number in range(start, start + 3)))
        await turns()
    task.cancel()

    assert heard == [0, 1, 2, 3, 4, 5]


# -- the end of a handle -----------------------------------------------------------------------------------------------


async def test_closing_handle_closes_listeners_and_cancels_their_tasks(
    topics: list[DistributedTopic[Any]], replicas: Replicas
) -> None:
    ended: list[bool] = []

    async def endless(message: Any) -> None:
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            ended.append(True)

    listener = await topics[0].on_message(endless)
    await topics[1].publish("one")
    await turns()
    twin = topics[0].with_timeout(1)
    await topics[0].close()

    assert (ended, listener.is_closed, listening_sessions(replicas)) == ([True], True, [])
    for handle in (topics[0], twin):
        with pytest.raises(ClosedError):
            handle.on_message(print)


async def test_a_listener_may_close_its_handle(topics: list[DistributedTopic[Any]], replicas: Replicas) -> None:
    done: list[bool] = []

    async def close(message: Any) -> None:
        await topics[0].close()
        done.append(True)

    await topics[0].on_message(close)
    await topics[1].publish("one")
    await turns()

    assert done == [True]
    assert listening_sessions(replicas) == []


async def test_on_message_raises_closed_error_while_handle_is_closing(
    topics: list[DistributedTopic[Any]], replicas: Replicas
) -> None:
    """Closing waits for running listeners. A listener that was added meanwhile would never be called."""

    async def slow(message: Any) -> None:
        try:
            await asyncio.get_running_loop().create_future()
        finally:
            await turns()

    await topics[0].on_message(slow)
    await topics[1].publish("one")
    await turns()
    closing = asyncio.ensure_future(topics[0].close())
    await asyncio.sleep(0)

    with pytest.raises(ClosedError):
        topics[0].on_message(print)
    await closing
    assert listening_sessions(replicas) == []


async def test_log_replay_restores_listener_registrations(
    topics: list[DistributedTopic[Any]], replicas: Replicas
) -> None:
    first = await topics[0].on_message(print)
    await topics[1].on_message(print)
    await topics[2].on_message(print)
    first.close()
    client(topics[1]).expire()

    again = replicas.replay().machine(3)._audience._topics_by_session
    assert list(again) == listening_sessions(replicas)
    assert len(again) == 2


async def test_key_listener_receives_only_messages_with_its_key(topics: list[DistributedTopic[Any]]) -> None:
    all_of_it, about_1, about_true = list[Any](), list[Any](), list[Any]()
    await topics[0].on_message(all_of_it.append)
    listener = await topics[0].on_message(about_1.append, key=1)
    await topics[1].on_message(about_true.append, key=True)
    task = asyncio.create_task(anext(topics[1].messages(key=("order", 5))))
    await turns()

    sent = [await topics[1].publish(number, key=key) for number, key in enumerate((None, 1, True, ("order", 5), "x"))]

    assert sent == [1, 1, 2, 2, 1]  # a handle hears it once, however many listeners it has
    assert (all_of_it, about_1, about_true, await task) == ([0, 1, 2, 3, 4], [1], [2], 3)
    client(topics[0]).expire()
    await turns()
    await topics[1].publish(5, key=1)
    listener.close()
    await topics[1].publish(6, key=1)
    await turns()
    assert about_1 == [1, 5]

    await topics[1].delete()
    await turns()
    assert (topics[1]._subscriptions_by_key, topics[1]._subscriptions) == ({}, {})


async def test_invalid_key_is_rejected_before_sending(topics: list[DistributedTopic[Any]]) -> None:
    for call in (lambda: topics[0].publish("x", key=1.5), lambda: topics[0].on_message(print, key=[1])):
        with pytest.raises(SerializationError):
            call()

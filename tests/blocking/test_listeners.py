"""Tests that blocking listeners run in order on a dedicated thread, and can make further calls."""

import threading
from typing import Any

import pytest

from copycat import blocking
from copycat.blocking import DistributedAtomicValue, DistributedMap, DistributedSet, DistributedTopic


def test_listener_receives_events_in_order_and_can_call_other_resources(cc: blocking.Copycat) -> None:
    users = cc.create("users", DistributedMap[str, int])
    sums = cc.create("sums", DistributedAtomicValue[int])
    heard: list[Any] = []

    def add(change: Any) -> None:
        heard.append((change.key, sums.update(lambda total: (total or 0) + change.new)))

    with users.on_add(add):
        for number in range(10):
            users.put(str(number), number)
        cc._bridge.callbacks.drain(60)

    assert heard == [(str(number), sum(range(number + 1))) for number in range(10)]
    users.put("after", 1)
    cc._bridge.callbacks.drain()
    assert len(heard) == 10


def test_listener_that_closes_itself_receives_no_further_events(cc: blocking.Copycat) -> None:
    tags = cc.create("tags", DistributedSet[str])
    heard: list[str] = []

    def hear(tag: str) -> None:
        heard.append(tag)
        listener.close()

    listener = tags.on_add(hear)
    for tag in ("one", "two", "three"):
        tags.add(tag)
    cc._bridge.callbacks.drain()

    assert heard == ["one"]
    assert listener.is_closed


def test_listener_exception_is_logged_and_other_listeners_still_run(
    cc: blocking.Copycat, caplog: pytest.LogCaptureFixture
) -> None:
    news = cc.create("news", DistributedTopic[str])
    heard: list[str] = []
    news.on_message(lambda message: int(message))
    news.on_message(heard.append)

    assert news.publish("one") == 1
    cc._bridge.callbacks.drain()

    assert heard == ["one"]
    assert "a listener failed: ValueError" in caplog.text


def test_close_delivers_pending_events_and_then_the_closed_state() -> None:
    heard: list[Any] = []
    with blocking.open() as cc:
        cc.on_state_change(lambda state: heard.append(str(state)))
        news = cc.create("news", DistributedTopic[str])
        listener = news.on_message(lambda message: heard.append((message, cc.exists("news"))))
        news.publish("one")

    assert heard[0] == ("one", True)
    assert heard[-1] == "CLOSED"
    assert listener.is_closed
    listener.close()


@pytest.mark.long
def test_topic_iterator_yields_messages_and_unsubscribes_when_loop_exits(cc: blocking.Copycat) -> None:
    news = cc.create("news", DistributedTopic[int])
    is_heard = threading.Event()

    def publish() -> None:
        number = 0
        while not is_heard.is_set():
            news.publish(number)
            number += 1

    publisher = threading.Thread(target=publish)
    publisher.start()
    heard = []
    for message in news.messages():
        heard.append(message)
        if len(heard) == 10:
            break
    is_heard.set()
    publisher.join()

    assert heard == list(range(heard[0], heard[0] + 10))
    while news.publish(0):  # until it is known to be left
        pass


@pytest.mark.parametrize("wrong", [None, "a name", pytest.param(lambda: 0, id="a coroutine")])
def test_listener_must_be_a_synchronous_callable(cc: blocking.Copycat, wrong: Any) -> None:
    async def hear(message: str) -> None: ...

    with pytest.raises(TypeError, match=r"copycat\.blocking needs a plain function, not"):
        cc.create("news", DistributedTopic[str]).on_message(wrong if not callable(wrong) else hear)

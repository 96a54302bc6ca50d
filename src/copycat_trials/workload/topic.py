"""A topic workload: every listener must receive each message once, and all listeners in the same order."""

from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from random import Random
from typing import Any

from copycat.coordination import DistributedTopic
from copycat.handle import Copycat
from copycat.testing.delivery import Hearing, check_delivery
from copycat.testing.history import OK, History
from copycat.util.listeners import Listener
from copycat_trials.workload.work import CALL_SECONDS, JUDGE, Check, Site, Work, checked

BURST_MAX = 3
LAST = "the last"  # sent again if a client had no session the first time
LAST_SECONDS = 20.0


class TopicWork(Work):
    """A workload in which every client publishes bursts of messages to a topic, and listens throughout the run."""

    path = "topic"

    def __init__(self, site: Site) -> None:
        super().__init__(site)
        self._have_heard_all: set[str] = set()
        self._publish_last: Callable[[], Coroutine[Any, Any, None]] | None = None  # set by `send_final_messages`
        self._last_at = 0.0

    async def use(self, name: str, client: Copycat, chooser: Random) -> None:
        topic: DistributedTopic[str] = await self.create(client, self.path, DistributedTopic[str])
        callers = [self.recorder.caller(self.path) for _ in range(BURST_MAX)]
        number = 0

        async def act(count: int) -> None:
            nonlocal number
            calls = []
            for caller in callers[:count]:
                number += 1
                message = f"{name}-{number}"
                publish = partial(topic.publish, message, timeout=CALL_SECONDS)
                record = partial(caller.record, "publish", publish, value=message)
                calls.append(partial(self.counted, record))
            await self.together(calls)

        await self._listen(name, topic)
        await self.repeat(chooser, act, bursts=(1, 1, 2, BURST_MAX))

    async def _listen(self, name: str, topic: DistributedTopic[str]) -> None:
        """Listen to the topic, and start again after each gap. Each session is a separate process in the history."""
        hearing = self.hearings[name] = Hearing(self.recorder, self.path)

        def hear(message: str) -> None:
            hearing.take(message)
            if message.startswith(LAST):
                self._have_heard_all.add(name)

        def again() -> None:
            hearing.close()
            listener.close()
            self.ground.run_on(name, self._listen(name, topic))

        listener: Listener[str] = await hearing.open(
            partial(topic.on_message, hear, on_gap=again), result=lambda _: None
        )

    async def say_last(self, client: Copycat) -> None:
        topic: DistributedTopic[str] = await client.create(self.path, DistributedTopic[str])
        caller = self.recorder.caller(self.path)
        number = 0

        async def publish_last() -> None:
            nonlocal number
            number += 1
            self._last_at = self.ground.now
            last = f"{LAST}, {number}"
            await caller.record("publish", partial(topic.publish, last), value=last)

        await publish_last()
        self._publish_last = publish_last

    def is_settled(self) -> bool:
        """Return whether every live client has received a final message. If not, periodically publish another."""
        if all(name in self._have_heard_all or self.ground.is_dead(name) for name in self.hearings):
            return True
        if self._publish_last is not None and self.ground.now >= self._last_at + LAST_SECONDS:
            self._last_at = self.ground.now
            self.ground.run_on(JUDGE, self._publish_last())
        return False

    @classmethod
    def judge(cls, history: History) -> Iterator[Check]:
        """Check invariant 16 for messages: each is delivered exactly once, in the same order to all listeners."""
        topic = history.only(cls.path)
        received = [event for event in topic.events if event.f == "receive" and event.type == OK]
        yield checked(
            f"{cls.path}: messages once, in one order, none missing",
            len(received),
            (f"16: {violation}" for violation in check_delivery(topic)),
            parts=len({event.process for event in received}),
        )

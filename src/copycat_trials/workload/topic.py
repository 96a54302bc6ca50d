"""A topic workload: every listener must receive each message once, and all listeners in the same order."""

from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import TYPE_CHECKING

from copycat.coordination import DistributedTopic
from copycat.handle import Copycat
from copycat.testing.delivery import ListenerRecorder, check_delivery
from copycat.testing.history import OK, History
from copycat.util.listeners import Listener
from copycat_trials.workload.work import (
    CALL_TIMEOUT_SECONDS,
    FINAL_READER_CLIENT_NAME,
    CheckResult,
    ResourceWorkload,
    WorkloadContext,
    make_check_result,
)

if TYPE_CHECKING:
    from copycat.util.typedefs import CoroutineOf

MESSAGES_PER_BURST_MAX = 3
FINAL_MESSAGE = "the last"  # sent again if a client had no session the first time
FINAL_MESSAGE_RETRY_SECONDS = 20.0


class TopicWorkload(ResourceWorkload):
    """A workload in which every client publishes bursts of messages to a topic, and listens throughout the run."""

    path = "topic"

    def __init__(self, context: WorkloadContext) -> None:
        super().__init__(context)
        self._clients_with_final_message: set[str] = set()
        # `send_final_messages` sets this function.
        self._publish_final_message: Callable[[], CoroutineOf[None]] | None = None
        self._final_message_sent_at = 0.0

    async def run_client(self, name: str, client: Copycat, rng: Random) -> None:
        topic: DistributedTopic[str] = await self.create(client, self.path, DistributedTopic[str])
        callers = [self.recorder.caller(self.path) for _ in range(MESSAGES_PER_BURST_MAX)]
        number = 0

        async def run_step(count: int) -> None:
            nonlocal number
            calls = []
            for caller in callers[:count]:
                number += 1
                message = f"{name}-{number}"
                publish = partial(topic.publish, message, timeout=CALL_TIMEOUT_SECONDS)
                record = partial(caller.record, "publish", publish, value=message)
                calls.append(partial(self.call_and_count_outcome, record))
            await self.run_concurrently(calls)

        await self._listen(name, topic)
        await self.repeat(rng, run_step, bursts=(1, 1, 2, MESSAGES_PER_BURST_MAX))

    async def _listen(self, name: str, topic: DistributedTopic[str]) -> None:
        """Listen to the topic, and start again after each gap. Each session is a separate process in the history."""
        listener_recorder = self.listener_recorders[name] = ListenerRecorder(self.recorder, self.path)

        def on_message(message: str) -> None:
            listener_recorder.on_value(message)
            if message.startswith(FINAL_MESSAGE):
                self._clients_with_final_message.add(name)

        def listen_again() -> None:
            listener_recorder.close()
            listener.close()
            self.environment.run_on(name, self._listen(name, topic))

        listener: Listener[str] = await listener_recorder.open(
            partial(topic.on_message, on_message, on_gap=listen_again), result=lambda _: None
        )

    async def send_final_messages(self, client: Copycat) -> None:
        topic: DistributedTopic[str] = await client.create(self.path, DistributedTopic[str])
        caller = self.recorder.caller(self.path)
        number = 0

        async def publish_last() -> None:
            nonlocal number
            number += 1
            self._final_message_sent_at = self.environment.now
            last = f"{FINAL_MESSAGE}, {number}"
            await caller.record("publish", partial(topic.publish, last), value=last)

        await publish_last()
        self._publish_final_message = publish_last

    def have_all_events_arrived(self) -> bool:
        """Return whether every live client has received the end-of-run message.

        If a client has not, the message is published again at intervals.
        """
        if all(
            name in self._clients_with_final_message or self.environment.is_dead(name)
            for name in self.listener_recorders
        ):
            return True
        if (
            self._publish_final_message is not None
            and self.environment.now >= self._final_message_sent_at + FINAL_MESSAGE_RETRY_SECONDS
        ):
            self._final_message_sent_at = self.environment.now
            self.environment.run_on(FINAL_READER_CLIENT_NAME, self._publish_final_message())
        return False

    @classmethod
    def check_history(cls, history: History) -> Iterator[CheckResult]:
        """Check invariant 16 for messages: each is delivered exactly once, in the same order to all listeners."""
        topic = history.only(cls.path)
        received = [event for event in topic.events if event.f == "receive" and event.type == OK]
        yield make_check_result(
            f"{cls.path}: messages once, in one order, none missing",
            len(received),
            (f"16: {violation}" for violation in check_delivery(topic)),
            parts=len({event.process for event in received}),
        )

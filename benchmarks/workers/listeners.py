"""A helper process that subscribes to a topic with many sessions, and reports the delivery latency.

Its only argument is the JSON array `[ADDRESSES, COUNT]`.
"""

import asyncio
import json
import sys
import time
from contextlib import AsyncExitStack

from benchmarks.cases.cluster.topics import STOP_MESSAGE, TOPIC_PATH
from copycat.cli.measuring import READY_MESSAGE, Measurements, summarize_latencies
from copycat.client import CopycatClient
from copycat.coordination import DistributedTopic
from copycat.util.loop_thread import new_event_loop


class Listener:
    """Records the latency of the messages that one session receives."""

    def __init__(self) -> None:
        self.latencies: list[float] = []
        self.first_received_at = self.last_received_at = 0.0
        self.stopped = asyncio.Event()

    def on_message(self, message: int) -> None:
        """Record the latency of a message, whose value is the monotonic time at which it was published.

        All processes of a host share the same monotonic clock.
        """
        now = time.monotonic_ns()
        if message == STOP_MESSAGE:
            self.stopped.set()
            return
        self.first_received_at = self.first_received_at or now / 1e9
        self.last_received_at = now / 1e9
        self.latencies.append((now - message) / 1e9)


async def main(addresses: list[str], count: int) -> Measurements:
    """Subscribe with `count` sessions, spread round-robin over the servers, and listen until the stop message."""
    listeners = [Listener() for _ in range(count)]
    async with AsyncExitStack() as stack:
        for number, listener in enumerate(listeners):
            client = await stack.enter_async_context(CopycatClient(addresses[number % len(addresses)]))
            topic = await client.create(TOPIC_PATH, DistributedTopic[int])
            await topic.on_message(listener.on_message)
        print(READY_MESSAGE, flush=True)
        cpu = time.process_time()
        await asyncio.gather(*(listener.stopped.wait() for listener in listeners))
        cpu = time.process_time() - cpu
    heard = [latency for listener in listeners for latency in listener.latencies]
    began = min(each.first_received_at for each in listeners)
    ended = max(each.last_received_at for each in listeners)
    return {"seconds": ended - began, "cpu_seconds": cpu, **summarize_latencies(heard)}


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=new_event_loop) as runner:
        print(json.dumps(runner.run(main(*json.loads(sys.argv[1])))), flush=True)

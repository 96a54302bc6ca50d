"""Lets a test wait until threads have joined the next round of a `Combiner`."""

import time


def wait_for_requests(combiner, count):
    while sum(len(waiting.requests) for queue in combiner._queues.values() if (waiting := queue.next_round)) < count:
        time.sleep(0.001)

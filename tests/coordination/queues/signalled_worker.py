"""A blocking worker that a signal handler interrupts at random moments: `signalled_worker.py CALL COUNT SEED`."""

import signal
import sys
import time
from contextlib import suppress
from random import Random

from copycat import blocking

ITEMS = range(6)


def get(queue, received):
    for _ in ITEMS:
        item = queue.get()
        received.append(item)


def take(queue, received):
    for _ in ITEMS:
        with queue.take() as job:
            received.append(job.item)


def take_many(queue, received):
    for _ in ITEMS[::2]:
        with queue.take_many(2) as jobs:
            received += [job.item for job in jobs]


def fill(queue):
    for put in [queue.start.put(each, id=each) for each in ITEMS]:
        assert put.get()


def check_and_clear(queue, call, received):
    """Check that each item was received, or waits in its place with its id. Only `take` may have done both."""
    deadline = time.monotonic() + 30
    while queue.taken():
        assert time.monotonic() < deadline, "an item stays taken"
    waiting = queue.waiting()
    left = [each.item for each in waiting]
    assert (received + left if call is get else sorted({*received, *left})) == list(ITEMS), (received, left)
    assert not any(each.attempts for each in waiting)
    assert not any(put.get() for put in [queue.start.put(each, id=each) for each in left]), "an id is lost"
    queue.clear()


def main(call, count, random):
    swallowed = []  # Python ignores the exception of a handler that runs inside a finalizer
    sys.unraisablehook = lambda unraisable: swallowed.append(unraisable.object.__qualname__)
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    interruptions, seconds = 0, 0.01
    with blocking.open() as cc:
        queue = cc.create("jobs", blocking.DistributedQueue[int])
        while interruptions < count:
            fill(queue)
            received, began = [], time.monotonic()
            interruptions += 1
            with suppress(KeyboardInterrupt):
                signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, seconds))
                call(queue, received)
                signal.setitimer(signal.ITIMER_REAL, 0)
                interruptions, seconds = interruptions - 1, 1.1 * (time.monotonic() - began)
            check_and_clear(queue, call, received)
    sys.stdout.write(f"{interruptions} interruptions, and {len(swallowed)} signals in {sorted(set(swallowed))}\n")


if __name__ == "__main__":
    main(globals()[sys.argv[1]], int(sys.argv[2]), Random(int(sys.argv[3])))

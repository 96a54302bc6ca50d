"""A bad item uses up its own attempts, and no other item's last attempt."""

import signal
import sys
from contextlib import suppress

import pytest

from copycat.coordination import DistributedQueue, Retry
from tests.support.replicas import Replicas, connect


@pytest.fixture
async def queue():
    return await (await connect(Replicas(DistributedQueue))).create("rows", DistributedQueue[int])


@pytest.mark.parametrize(
    ("attempts", "expected", "dead"),
    [(1, [[1, 2, 3]], [1, 2, 3]), (3, [[1, 2, 3], [1, 2, 3], [1], [2], [3]], [2])],
)
async def test_last_of_several_attempts_has_its_own_batch(queue, attempts, expected, dead):
    await queue.put_all([1, 2, 3])
    batches = []
    while await queue.size():
        with suppress(ValueError):
            async with queue.take_many(5, retry=Retry(attempts=attempts, pause=0)) as jobs:
                batches.append([job.item for job in jobs])
                if 2 in batches[-1]:
                    raise ValueError
    assert (batches, [each.item async for each in queue.dead()]) == (expected, dead)


@pytest.mark.parametrize("failures", [1, 3], ids=["last attempt", "beyond a lowered limit"])
async def test_last_attempt_has_left_another_batch_before_its_body_starts(queue, failures):
    await queue.put_all([1, 2, 3])
    async with queue.take() as first:
        for _ in range(failures):
            async with queue.take() as second:
                await queue.put_back(second, counts=True)
        await queue.put_back(first)
    async with queue.take_many(3, attempts=2) as jobs:
        assert [job.item for job in jobs] == [1, 3]
        assert [(each.item, each.attempts) for each in await queue.waiting()] == [(2, failures)]


def exit_in_signal_handler():
    previous = signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    try:
        signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGTERM, previous)


def exit_after_ctrl_c():
    raise SystemExit(130) from KeyboardInterrupt()


@pytest.mark.parametrize(
    ("leave", "attempts"),
    [
        (lambda: sys.exit(2), 1),
        (lambda: sys.exit("usage"), 1),
        (sys.exit, 0),
        (lambda: sys.exit(0), 0),
        (exit_in_signal_handler, 0),
        (exit_after_ctrl_c, 0),
    ],
)
async def test_only_a_failing_exit_of_the_body_uses_an_attempt(queue, leave, attempts):
    await queue.put(1)
    with pytest.raises(SystemExit):
        async with queue.take():
            leave()
    assert [each.attempts for each in await queue.waiting()] == [attempts]

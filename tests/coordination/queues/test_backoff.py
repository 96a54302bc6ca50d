"""An item that keeps failing blamelessly backs off by itself, and an outage of all items ends as soon as before."""

import asyncio
from itertools import pairwise

import pytest

from copycat.coordination import DistributedQueue, Retry
from copycat.coordination.queue_machine import CLEAR, DONE, PUT, PUT_BACK, REVIVE, QueueMachine
from copycat.coordination.wait_queue import ACQUIRE
from copycat.testing import StateMachineHarness, simulate
from tests.support.claims import cancel_and_wait, handles
from tests.support.replicas import Replicas
from tests.support.waiting import turns


def pauses_of_bad_item(*, worker_count, do_others_succeed):
    async def scenario(cluster):
        async def deliver(job):
            if job.item == "bad":
                assert job.attempt == 1
                tries.append(cluster.now)
                raise ConnectionRefusedError

        tries = []
        for name in map(str, range(worker_count)):
            hooks = await (await cluster.client(name)).create("hooks", DistributedQueue[str])
            cluster.run_on(name, hooks.run(deliver, retry=Retry(attempts=2, pause_max=8)))
        await hooks.put("bad")
        while len(tries) < 7:
            await asyncio.sleep(0.7)
            if do_others_succeed:
                await hooks.put("good")
        return [round(later - earlier) for earlier, later in pairwise(tries[:7])]

    return simulate(scenario, 1)


@pytest.mark.slow
@pytest.mark.parametrize("worker_count", [1, 3])
def test_pause_doubles_although_other_items_succeed(worker_count):
    assert pauses_of_bad_item(worker_count=worker_count, do_others_succeed=True) == [1, 2, 4, 8, 8, 8]


@pytest.mark.slow
def test_pause_is_only_the_length_of_the_outage_while_nothing_succeeds():
    assert pauses_of_bad_item(worker_count=1, do_others_succeed=False) == [1, 1, 2, 4, 8, 8]


def fail_once_beside_a_success(queue, reason):
    queue.apply(PUT, b"bad", 0, 0)
    queue.apply(PUT_BACK, queue.apply(ACQUIRE, 1, 0, 0, 1)[0], 1000, False, reason)
    queue.apply(PUT, b"good", 0, 0)
    queue.apply(DONE, queue.apply(ACQUIRE, 2, 0, 0, 1)[0])
    queue.advance(1)


@pytest.mark.parametrize(
    ("version", "request_id", "reason", "doublings"),
    [(7, -3, "refused", [1]), (7, -3, "", []), (7, 3, "refused", []), (6, -3, "refused", [])],
)
def test_explicit_put_back_and_earlier_releases_get_no_doublings(version, request_id, reason, doublings):
    queue = StateMachineHarness(QueueMachine, version=version)
    fail_once_beside_a_success(queue, reason)
    assert queue.apply(ACQUIRE, request_id, 0, 0, 1)[3:] == [b"bad", *doublings]
    queue.check_replay()


def test_put_back_between_failures_does_not_double_the_pause():
    queue = StateMachineHarness(QueueMachine)
    fail_once_beside_a_success(queue, "refused")
    for request in range(3, 9):
        token, *_, doublings = queue.apply(ACQUIRE, -request, 0, 0, 1)
        assert doublings == 1
        queue.apply(PUT_BACK, token, 1000, False, "")
        queue.apply(PUT, b"good", 0, 0)
        queue.apply(DONE, queue.apply(ACQUIRE, request, 0, 0, 1)[0])
        queue.advance(1)


@pytest.mark.parametrize("end", ["done", "cleared", "revived"])
def test_backoff_ends_with_its_item(end):
    queue = StateMachineHarness(QueueMachine)
    fail_once_beside_a_success(queue, "refused")
    assert "backoffs" in dict(queue.machine.snapshot())
    if end == "cleared":
        queue.apply(CLEAR)
    elif end == "done":
        queue.apply(DONE, queue.apply(ACQUIRE, -3, 0, 0, 1)[0])
    else:
        queue.apply(PUT_BACK, queue.apply(ACQUIRE, -3, 0, 0, 1)[0], 0, True, "wrong")
        assert queue.apply(REVIVE, 0) == 1
    assert "backoffs" not in dict(queue.machine.snapshot())


@pytest.mark.parametrize(("error", "is_blameless"), [(ConnectionError, True), (ValueError, False)])
async def test_log_says_when_an_error_did_not_count(caplog, error, is_blameless):
    async def deliver(job):
        raise error

    (hooks,) = await handles(Replicas(DistributedQueue), DistributedQueue, 1)
    await hooks.put("bad")
    worker = asyncio.create_task(hooks.run(deliver))
    await turns()
    await cancel_and_wait(worker)
    assert "is retried in 1 s" in caplog.text
    assert ("did not count" in caplog.text) == ("Retry(blameless=())" in caplog.text) == is_blameless

"""Workers that died while they waited do not set an item aside, but an item that kills its workers is set aside."""

import asyncio

import pytest

from copycat.coordination import DistributedQueue
from copycat.coordination.queue_machine import ACCEPT_OFFERS, CLEAR, LENGTHS, OFFERED, PUT, QueueMachine
from copycat.coordination.wait_queue import ACQUIRE, GRANTED, RELEASE, WITHDRAW
from copycat.errors import OverloadedError
from copycat.testing import StateMachineHarness, simulate
from tests.support.claims import client, handles
from tests.support.replicas import Replicas
from tests.support.virtual_time import virtual

FOREVER = -1


async def start_worker(cluster, name, function, *, has_two_queues=False, **options):
    cc = await cluster.client(name)
    mail = await cc.create("mail", DistributedQueue[str])
    then = [await cc.create("bulk", DistributedQueue[str])] if has_two_queues else []
    cluster.run_on(name, mail.run(function, then=then, **options))
    await asyncio.sleep(0.1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dead_count", "attempts", "is_held", "has_two_queues"),
    [(1, 1, False, False), (4, 1, False, True), (6, 5, False, False), (4, 2, False, True), (4, 2, True, False)],
)
def test_item_reaches_a_live_worker_after_idle_workers_died(dead_count, attempts, is_held, has_two_queues):
    async def scenario(cluster):
        async def hang_on_letter(job):
            await asyncio.sleep(3600 if job.item == "letter" else 0.5)

        async def send(job):
            sent.append((job.item, job.attempt))

        sent = []
        mail = await (await cluster.client("sender")).create("mail", DistributedQueue[str])
        names = [f"worker {number}" for number in range(dead_count)]
        options = {"attempts": attempts, "has_two_queues": has_two_queues}
        for name in names:
            await start_worker(cluster, name, hang_on_letter, **options)
        for _ in names:  # a worker of several queues waits in line only at a queue that has given it an item
            await mail.put("earlier")
            await asyncio.sleep(0.05)
        await mail.join()
        if is_held:
            await mail.put("letter")
            await asyncio.sleep(0.1)
        cluster.crash(*names)
        await start_worker(cluster, "survivor", send, **options)
        if not is_held:
            await mail.put("letter")
        await mail.join(timeout=6)  # the sessions of the dead workers last 5 s
        assert sent == [("letter", min(attempts, 2))]

    simulate(scenario, 1)


@pytest.mark.slow
@pytest.mark.parametrize("attempts", [1, 2, 3])
def test_item_that_kills_its_workers_runs_exactly_as_often_as_it_has_attempts(attempts):
    async def scenario(cluster):
        def killer_of(name):
            async def kill(job):
                runs.append(job.attempt)
                cluster.crash(name)
                await asyncio.sleep(3600)

            return kill

        runs = []
        for name in "wxyz":
            await start_worker(cluster, name, killer_of(name), attempts=attempts)
        mail = await (await cluster.client("sender")).create("mail", DistributedQueue[str])
        await mail.put("damaged")
        await mail.join(timeout=60)
        assert runs == [*range(1, attempts + 1)]
        assert [each.attempts async for each in mail.dead()] == [attempts]

    simulate(scenario, 1)


def event_ids(queue, session):
    return [event.id for event in queue.events(session)]


@pytest.mark.parametrize(
    ("version", "request_id", "attempts", "event"),
    [(7, -1, 1, OFFERED), (7, -1, 2, GRANTED), (7, 1, 1, GRANTED), (6, -1, 1, GRANTED)],
)
def test_first_of_several_attempts_and_earlier_releases_get_no_offer(version, request_id, attempts, event):
    queue = StateMachineHarness(QueueMachine, version=version)
    worker = queue.session()
    queue.apply(ACQUIRE, request_id, FOREVER, 0, attempts, session=worker)
    queue.apply(PUT, b"a", 0, 0)
    assert event_ids(queue, worker) == [event]
    queue.check_replay()


@pytest.mark.slow
@pytest.mark.parametrize("attempts", [1, 3])
@pytest.mark.parametrize(("ttl", "next_worker_after", "is_sent"), [(2, 20, False), (15, 20, False), (30, 20, True)])
def test_item_keeps_its_ttl_if_its_worker_had_died_before_the_put(attempts, ttl, next_worker_after, is_sent):
    async def scenario(cluster):
        async def send(job):
            sent.append((job.item, job.attempt))

        sent = []
        mail = await (await cluster.client("sender")).create("mail", DistributedQueue[str])
        await start_worker(cluster, "dead", send, attempts=attempts)
        cluster.crash("dead", power=True)
        await mail.put("code", ttl=ttl)
        await asyncio.sleep(next_worker_after)
        await start_worker(cluster, "next", send, attempts=attempts)
        await mail.join(timeout=1)
        assert sent == [("code", 1)] * is_sent

    simulate(scenario, 1)


@pytest.mark.parametrize("end", ["expire", "close", "withdraw"])
def test_offer_that_is_not_accepted_neither_counts_nor_sets_the_item_aside(end):
    queue = StateMachineHarness(QueueMachine)
    patient, strict = queue.session(), queue.session()
    queue.apply(PUT, b"a", 0, 0)
    token, *_ = queue.apply(ACQUIRE, -1, 0, 0, 5, session=patient)
    queue.apply(ACQUIRE, -1, FOREVER, 0, 1, session=strict)
    queue.apply(RELEASE, token, session=patient)
    assert event_ids(queue, strict) == [OFFERED]

    if end == "withdraw":
        queue.apply(WITHDRAW, -1, session=strict)
        queue.apply(ACCEPT_OFFERS, session=strict)
        assert event_ids(queue, strict) == [OFFERED]
    else:
        getattr(queue, end)(strict)

    assert queue.query(LENGTHS) == [1, 0]
    assert queue.apply(ACQUIRE, -2, 0, 0, 5, session=patient)[1] == 2
    queue.check_replay()


@pytest.mark.parametrize(("version", "receivers"), [(7, {"patient", "newest"}), (6, {"patient"})])
def test_withdrawn_item_goes_to_the_oldest_or_the_newest_request_so_that_neither_starves(version, receivers):
    found = set()
    for earlier_commands in range(4):
        queue = StateMachineHarness(QueueMachine, version=version)
        workers = {name: queue.session() for name in ("impatient", "patient", "middle", "newest")}
        for _ in range(earlier_commands):
            queue.apply(CLEAR)
        for worker in workers.values():
            queue.apply(ACQUIRE, -1, 1000, 0, 1, session=worker)
        queue.apply(PUT, b"a", 0, 0)
        queue.apply(WITHDRAW, -1, session=workers.pop("impatient"))
        found |= {name for name, worker in workers.items() if event_ids(queue, worker)}
        queue.check_replay()
    assert found == receivers


@pytest.mark.slow
def test_offer_of_an_urgent_queue_wins_against_a_simultaneous_grant_of_a_later_queue():
    async def scenario(cluster):
        async def work(job):
            done.append(job.item)
            await asyncio.sleep(0.1)

        async def fill(transaction):
            for queue in (bulk, mail):
                transaction.use(queue).put(queue.path)

        done = []
        await start_worker(cluster, "worker", work, has_two_queues=True, attempts=1)
        cc = await cluster.client("sender")
        mail, bulk = [await cc.create(path, DistributedQueue[str]) for path in ("mail", "bulk")]
        for number in range(20):
            await (mail if number % 2 else bulk).put("earlier")  # so that the worker waits in line there
            await asyncio.sleep(0.5)
            done.clear()
            await cc.transaction(fill)
            await asyncio.sleep(0.5)
            assert done == ["mail", "bulk"]

    simulate(scenario, 3)


def test_later_items_do_not_overtake_an_offered_item():
    queue = StateMachineHarness(QueueMachine)
    worker = queue.session()
    queue.apply(ACQUIRE, -1, FOREVER, 0, 1, session=worker)
    queue.apply(ACQUIRE, -2, FOREVER, 0, 5, session=worker)
    for item in b"a", b"b", b"c":
        queue.apply(PUT, item, 0, 0)
    assert event_ids(queue, worker) == [OFFERED, OFFERED]

    assert queue.apply(ACQUIRE, -3, 0, 0, 5, session=worker)[3] == b"c"
    assert [event.arguments[4] for event in queue.events(worker) if event.id == GRANTED] == [b"a", b"b"]
    queue.check_replay()


@virtual
async def test_worker_accepts_again_if_its_command_is_refused(monkeypatch):
    sender, worker = await handles(Replicas(DistributedQueue, count=2), DistributedQueue, 2)
    refusals = [OverloadedError("too many calls are waiting")]
    command = worker.command

    def refuse_once(operation, *arguments, **options):
        if operation != ACCEPT_OFFERS or not refusals:
            return command(operation, *arguments, **options)
        refused = asyncio.get_running_loop().create_future()
        refused.set_exception(refusals.pop())
        return refused

    monkeypatch.setattr(worker, "command", refuse_once)
    asyncio.get_running_loop().call_later(1, lambda: sender.put("letter").add_done_callback(asyncio.Future.result))
    async with worker.take(attempts=1, timeout=10) as job:
        assert (job.item, refusals) == ("letter", [])


@virtual
async def test_request_continues_in_the_next_session_if_its_offer_was_lost():
    sender, worker = await handles(Replicas(DistributedQueue, count=2), DistributedQueue, 2)

    async def lose_offer():
        await asyncio.sleep(1)
        worker.on_event(OFFERED, lambda _: None)  # the event never arrives
        await sender.put("letter")
        client(worker).expire()

    losing = asyncio.create_task(lose_offer())
    async with worker.take(attempts=1, timeout=10) as job:
        assert (job.item, job.attempt) == ("letter", 1)
    await losing

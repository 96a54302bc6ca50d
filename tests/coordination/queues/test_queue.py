"""DistributedQueue does what its docstrings say, for those who put and those who take."""

import asyncio
from dataclasses import dataclass
from typing import Any

import pytest

from copycat.coordination import DeadItem, DistributedQueue, HeldItem, Retry, queue_delivery
from copycat.coordination.claims import ACQUIRE_ATTEMPTS_MAX
from copycat.coordination.queue_machine import LIST_DEAD, RESTORE
from copycat.coordination.wait_queue import RELEASE
from copycat.errors import (
    ClosedError,
    ConfigurationError,
    CopycatError,
    DecodeError,
    IndeterminateError,
    LockLostError,
    LockTimeoutError,
    NotYetSupportedError,
    Outcome,
    OverloadedError,
    SerializationError,
    SessionExpiredError,
    TooLargeError,
    UnknownResourceError,
)
from copycat.opening import open as open_copycat
from copycat.raft.protocol.levels import CORE_LEVEL_NAME, NEWEST_LEVEL
from copycat.raft.protocol.wire import encode_results
from tests.support.claims import PATH, cancel_and_wait, client, handles, machine
from tests.support.replicas import LocalClient, Replicas, connect
from tests.support.virtual_time import virtual
from tests.support.waiting import turns

NOTHING = encode_results([None], with_outcomes=True)


@dataclass
class Letter:
    to: str


@pytest.fixture
def replicas() -> Replicas:
    return Replicas(DistributedQueue, count=2)


@pytest.fixture
async def mail(replicas: Replicas) -> list[DistributedQueue[Any]]:
    """Three programs on one queue."""
    return await handles(replicas, DistributedQueue, 3)


async def fail(queue: DistributedQueue[Any], **options: Any) -> None:
    """Take an item, and fail."""
    with pytest.raises(ZeroDivisionError):
        async with queue.take(**options):
            raise ZeroDivisionError


@pytest.mark.slow
async def test_each_item_is_processed_exactly_once_by_concurrent_workers(mail: list[DistributedQueue[Any]]) -> None:
    done: list[int] = []

    async def work(queue: DistributedQueue[Any]) -> None:
        for _ in range(10):
            async with queue.take() as job:
                assert job.attempt == 1
                done.append(job.item)
                await asyncio.sleep(0)

    workers = [asyncio.ensure_future(work(queue)) for queue in mail]
    for number in range(30):
        await mail[number % 3].put(number)
    await asyncio.gather(*workers)

    assert sorted(done) == [*range(30)]
    assert await mail[0].size() == 0


async def test_failed_item_is_retried_first_after_backoff(
    mail: list[DistributedQueue[Any]], replicas: Replicas
) -> None:
    ann, bob, _ = mail
    for number in (1, 2, 3):
        await ann.put(number)

    await fail(ann)

    assert await bob.get() == 2  # meanwhile
    replicas.advance(1)
    async with bob.take() as job:
        assert (job.item, job.attempt) == (1, 2)
    assert await bob.get() == 3


async def _work_for_ever(queue: DistributedQueue[Any]) -> None:
    async with queue.take(attempts=1, timeout=0):
        await asyncio.get_running_loop().create_future()


async def test_cancelling_worker_does_not_count_as_an_attempt(mail: list[DistributedQueue[Any]]) -> None:
    ann, bob, _ = mail
    await ann.put("a long film")
    for _ in range(3):
        working = asyncio.ensure_future(_work_for_ever(ann))
        await turns()
        await cancel_and_wait(working)

    async with bob.take(timeout=0) as job:
        assert job.attempt == 1


async def test_connection_error_delays_item_without_counting_an_attempt(
    mail: list[DistributedQueue[Any]], replicas: Replicas
) -> None:
    ann, bob, _ = mail
    await ann.put("letter")
    for _ in range(10):
        with pytest.raises(ConnectionError):
            async with ann.take(retry=Retry(attempts=1, pause=5), timeout=0):
                raise ConnectionRefusedError
        with pytest.raises(LockTimeoutError):
            await bob.get(timeout=0)
        replicas.advance(5)
    async with bob.take(timeout=0) as job:
        assert job.attempt == 1


async def test_put_back_delays_item_and_optionally_counts_the_attempt(
    mail: list[DistributedQueue[Any]], replicas: Replicas
) -> None:
    ann, bob, _ = mail
    await ann.put("letter")
    for counts, attempt in ((False, 1), (True, 1), (False, 2), (True, 2)):
        async with ann.take(timeout=0, attempts=2) as job:
            assert job.attempt == attempt
            assert await ann.put_back(job, delay=60, counts=counts)
            with pytest.raises(LockLostError, match="was released"):
                await ann.put_back(job)
        with pytest.raises(LockTimeoutError):
            await bob.get(timeout=0)
        replicas.advance(60)
    assert [(dead.item, dead.attempts) async for dead in bob.dead()] == [("letter", 2)]


async def test_dead_letter_keeps_failure_reason_even_if_item_is_undecodable(replicas: Replicas) -> None:
    cc = await connect(replicas)
    before, now = await cc.create(PATH, DistributedQueue[str]), await cc.create(PATH, DistributedQueue[int])
    await before.put("seven")
    await now.put(8)
    with pytest.raises(DecodeError):
        async with now.take(attempts=1) as job:
            assert job.item
    with pytest.raises(ValueError, match="8 is odd"):
        async with now.take(attempts=1):
            raise ValueError("8 is odd")

    unreadable, odd = [each async for each in now.dead()]
    with pytest.raises(DecodeError):
        assert unreadable.item
    assert (odd.item, odd.why) == (8, "ValueError: 8 is odd")
    assert unreadable.why.startswith("DecodeError: ")
    assert "item=8" in repr(odd)
    assert "not of type int" in repr(unreadable)
    assert await now.discard(unreadable.id) == 1


async def test_clear_removes_all_items_except_those_in_progress(
    mail: list[DistributedQueue[Any]], replicas: Replicas
) -> None:
    ann, bob, _ = mail
    for delay in (0, 0, 60):
        await ann.put("letter", delay=delay)
    async with ann.take():
        assert await bob.clear() == 2
        replicas.advance(60)
        assert await bob.size() == 0
        await bob.put("later")
    assert await bob.get(timeout=0) == "later"


@virtual
async def test_version_1_counts_released_attempts_and_keeps_no_reason() -> None:
    replicas = Replicas(DistributedQueue, count=1, levels={CORE_LEVEL_NAME: NEWEST_LEVEL, "copycat.queue": 1})
    (ann,) = await handles(replicas, DistributedQueue, 1)
    await ann.put("letter")
    for attempt in (1, 2):
        async with ann.take(retry=Retry(attempts=2)) as job:
            assert job.attempt == attempt
            assert await ann.command(RELEASE, job.token)  # how old logs record a failed attempt
            job._mark_done()
    with pytest.raises(NotYetSupportedError):
        await ann.clear()
    _, *dead = await ann.query(LIST_DEAD, 0)
    assert dead == [ann._encode_item("letter"), 2]


async def test_item_is_redelivered_immediately_when_workers_session_expires(mail: list[DistributedQueue[Any]]) -> None:
    ann, bob, _ = mail
    await ann.put("letter")
    entered = asyncio.Event()

    async def work() -> None:
        async with ann.take():
            entered.set()
            await asyncio.sleep(3600)

    working = asyncio.ensure_future(work())
    await entered.wait()
    client(ann).expire()

    async with bob.take(timeout=5) as job:
        assert job.item == "letter"
    with pytest.raises(LockLostError, match=r"queue 'the one' \(token \d+\) was lost"):
        await working


async def test_lease_expiry_cancels_worker_before_item_is_redelivered(
    mail: list[DistributedQueue[Any]], replicas: Replicas
) -> None:
    ann, bob, _ = mail
    await ann.put("letter")

    async def work() -> None:
        async with ann.take(lease=0.01):
            replicas.advance(0.9)
            with pytest.raises(LockTimeoutError, match="there is nothing to take"):
                await bob.get(timeout=0)
            await asyncio.sleep(3600)

    with pytest.raises(LockLostError, match="its lease has expired"):
        await work()
    assert await bob.get(timeout=5) == "letter"


async def test_server_redelivers_item_of_hung_worker_after_lease_expires(
    mail: list[DistributedQueue[Any]], replicas: Replicas
) -> None:
    ann, bob, _ = mail
    await ann.put("letter")

    async def work() -> None:
        async with ann.take(lease=60):
            replicas.advance(61)
            assert await bob.get(timeout=5) == "letter"

    with pytest.raises(LockLostError, match="it was no longer held"):
        await work()


async def test_dead_lettered_items_can_be_listed_revived_and_discarded(mail: list[DistributedQueue[Any]]) -> None:
    ann, bob, _ = mail
    for letter in ("a", "b", "c"):
        await ann.put(letter)
        await fail(bob, attempts=1)

    first, second, third = [each async for each in ann.dead()]
    assert (second.item, second.attempts) == ("b", 1)
    with pytest.raises(LockTimeoutError):
        await bob.get(timeout=0)

    assert await ann.revive(second.id) == 1
    assert await ann.revive(second.id) == 0
    assert await bob.get() == "b"
    assert await ann.discard(first.id) == 1
    assert [each async for each in ann.dead()] == [DeadItem(third.id, "c", 1)]
    assert await ann.revive() == 1
    async with bob.take() as job:
        assert job.attempt == 1


async def test_delayed_item_becomes_available_after_its_delay(
    mail: list[DistributedQueue[Any]], replicas: Replicas
) -> None:
    await mail[0].put("later", delay=60)
    await mail[0].put("now")

    assert await mail[1].get() == "now"
    assert await mail[1].size() == 1
    replicas.advance(59)
    with pytest.raises(LockTimeoutError):
        await mail[1].get(timeout=0)
    replicas.advance(1)
    assert await mail[1].get() == "later"


async def test_put_raises_overloaded_error_when_queue_is_at_limit(mail: list[DistributedQueue[Any]]) -> None:
    for number in range(2):
        await mail[0].put(number, limit=2)

    with pytest.raises(OverloadedError, match="put on 'the one': 2 items are already waiting; retry later"):
        await mail[0].put(2, limit=2)
    assert await mail[0].get() == 0
    await mail[0].put(2, limit=2)


async def test_items_are_checked_against_the_handles_type_argument(replicas: Replicas) -> None:
    cc = await connect(replicas)
    letters, anything = await cc.create(PATH, DistributedQueue[Letter]), await cc.create(PATH, DistributedQueue)
    await letters.put(Letter("ann"))

    assert await letters.get() == Letter("ann")
    with pytest.raises(SerializationError):
        letters.put("ann")  # type: ignore[arg-type]  # for once
    await anything.put("ann")
    with pytest.raises(DecodeError, match="the item is not of type Letter"):
        await letters.get()
    replicas.advance(1)  # for which it rests
    assert await anything.get() == "ann"


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda mail: mail.put(1, delay=-1), "a delay must be from 0 to"),
        (lambda mail: mail.put(1, delay="1"), "a delay must be from 0 to"),
        (lambda mail: mail.put(1, limit=0), "limit must be a positive int or None, not 0"),
        (lambda mail: mail.take(lease=0), "a lease must be longer than 0 seconds"),
        (lambda mail: mail.take(lease=True), "a lease must be from 0 to"),
        (lambda mail: mail.take(attempts=0), "attempts must be a positive int, not 0"),
        (lambda mail: mail.take(retry=3), "retry must be a Retry, not 3"),
        (lambda mail: mail.take(attempts=3, retry=Retry()), "give attempts= or retry="),
        (lambda _: Retry(attempts=0), "attempts must be a positive int, not 0"),
        (lambda _: Retry(pause=-1), "pause .* from 0 to"),
        (lambda _: Retry(pause=float("nan")), "pause .* from 0 to"),
        (lambda _: Retry(pause=61), "pause must be at most pause_max, 60 s, not 61 s"),
        (lambda _: Retry(blameless=OSError), "blameless must be a tuple of exception classes"),
        (lambda _: Retry(blameless=(OSError())), "blameless must be a tuple of exception classes"),
        (lambda mail: mail.put_back("job"), "expected an item that `take` returned, not 'job'"),
        (lambda mail: mail.revive("1"), r"id must be the id of an item from dead\(\)"),
        (lambda mail: mail.discard(0), r"id must be the id of an item from dead\(\)"),
    ],
)
async def test_invalid_arguments_are_rejected_before_sending(
    mail: list[DistributedQueue[Any]], call: Any, message: str
) -> None:
    with pytest.raises(ConfigurationError, match=message):
        call(mail[0])


# -- run ---------------------------------------------------------------------------------------------------------------


async def test_run_processes_items_with_bounded_concurrency_until_handle_closes(
    mail: list[DistributedQueue[Any]],
) -> None:
    ann, bob, _ = mail
    under_way, most, done = 0, 0, list[int]()

    async def send(job: HeldItem[int]) -> None:
        nonlocal under_way, most
        under_way += 1
        most = max(most, under_way)
        await turns(5)
        under_way -= 1
        done.append(job.item)

    running = asyncio.ensure_future(ann.run(send, at_once=3))
    for number in range(20):
        await bob.put(number)
    while len(done) < 20:
        await turns()
    await ann.close()
    await running

    assert (sorted(done), most) == ([*range(20)], 3)
    await bob.put(20)
    assert await bob.get(timeout=0) == 20  # nobody waits for it


async def test_run_dead_letters_failing_item_without_blocking_other_items(
    mail: list[DistributedQueue[Any]], replicas: Replicas, caplog: pytest.LogCaptureFixture
) -> None:
    ann, bob, _ = mail
    attempts: list[int] = []
    done: list[str] = []

    async def send(job: HeldItem[str]) -> None:
        if job.item == "bad":
            attempts.append(job.attempt)
            raise ZeroDivisionError
        done.append(job.item)

    for letter in ("bad", "good", "better"):
        await bob.put(letter)
    running = asyncio.ensure_future(ann.run(send, attempts=3))
    for seconds in (1, 2, 4):
        while len(attempts) < seconds.bit_length() or len(done) < 2:
            await turns()
        replicas.advance(seconds - 0.1)
        await turns()
        assert len(attempts) == seconds.bit_length()
        replicas.advance(0.1)

    assert [(dead.item, dead.attempts) async for dead in bob.dead()] == [("bad", 3)]
    assert (attempts, done) == ([1, 2, 3], ["good", "better"])
    assert "attempt 2 at an item failed; the item is retried in 2 s" in caplog.text
    assert "attempt 3 at an item failed; the item is set aside" in caplog.text
    await cancel_and_wait(running)


async def test_run_survives_session_loss_and_requeues_item_on_cancellation(
    mail: list[DistributedQueue[Any]], replicas: Replicas
) -> None:
    ann, bob, _ = mail
    attempts: list[int] = []

    async def send(job: HeldItem[str]) -> None:
        attempts.append(job.attempt)
        await asyncio.sleep(3600)

    await bob.put("letter")
    running = asyncio.ensure_future(ann.run(send, at_once=2))
    while len(attempts) < 1:
        await turns()
    client(ann).expire()
    while len(attempts) < 2:
        await turns()
    await cancel_and_wait(running)

    async with bob.take(timeout=5) as job:
        assert (job.item, job.attempt, attempts) == ("letter", 2, [1, 2])


async def test_run_raises_on_deleted_queue_or_invalid_arguments(mail: list[DistributedQueue[Any]]) -> None:
    async def send(job: HeldItem[str]) -> None: ...

    running = asyncio.ensure_future(mail[0].run(send, at_once=2))
    await turns()
    await mail[1].delete()
    with pytest.raises(UnknownResourceError, match="it was deleted"):
        await running
    for options in ({"at_once": 0}, {"at_once": True}, {"attempts": 0}, {"lease": -1}):
        with pytest.raises(ConfigurationError):
            await mail[0].run(send, **options)
    with pytest.raises(TypeError, match="a function that processes items, not 'send'"):
        await mail[0].run("send")  # type: ignore[arg-type]  # as programs without types may


async def test_run_rejects_non_async_function_and_requeues_item(mail: list[DistributedQueue[Any]]) -> None:
    def send(job: HeldItem[str]) -> Any:
        """Returns nothing to be awaited."""

    await mail[0].put("letter")
    with pytest.raises(TypeError, match="expected an `async def` function, not"):
        await mail[0].run(send, at_once=2)

    assert await mail[1].get(timeout=0) == "letter"


async def test_cancelling_get_at_any_point_loses_no_item(mail: list[DistributedQueue[Any]]) -> None:
    """`asyncio.Queue` gives the same guarantee under `wait_for`."""
    for moment in range(25):
        await mail[0].put("letter")
        getting = asyncio.ensure_future(mail[1].get())
        await turns(moment)
        if getting.done():
            break
        getting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await getting
        assert await mail[2].get(timeout=0) == "letter"
        assert await mail[2].size() == 0
    assert getting.done()
    assert moment > 2


@pytest.mark.long
@pytest.mark.parametrize("what", ["handle", "client"])
async def test_cancelling_get_while_handle_or_client_closes_loses_no_item(replicas: Replicas, what: str) -> None:
    """At the end of a program, `asyncio.run` cancels the tasks that still wait."""
    for moment in range(40):
        cc, others = await connect(replicas), await connect(replicas)
        mail, other = await cc.create(PATH, DistributedQueue), await others.create(PATH, DistributedQueue)
        await other.put("letter")
        getting = asyncio.ensure_future(mail.get())
        await turns(moment % 8)
        closing = asyncio.ensure_future(mail.close() if what == "handle" else cc.close())
        await turns(moment // 8)
        getting.cancel()
        await asyncio.wait([getting])
        await closing
        has_it = not getting.cancelled() and getting.exception() is None
        assert await other.size() == (0 if has_it else 1)
        if not has_it:
            assert await other.get(timeout=0) == "letter"
        await others.close()


@pytest.mark.parametrize("failure", [SessionExpiredError, IndeterminateError, OverloadedError])
async def test_cancelled_get_retries_requeueing_until_it_succeeds(
    mail: list[DistributedQueue[Any]], monkeypatch: pytest.MonkeyPatch, failure: type[CopycatError]
) -> None:
    """Requeueing can fail if the session ends between the two commands, or if the cluster is low on memory."""
    monkeypatch.setattr(queue_delivery, "REFUSAL_RETRY_SECONDS", 0.01)
    session, refused = client(mail[0]), 0

    def command(target: int, instance: int, operation_id: int, *arguments: Any, **options: Any) -> asyncio.Future[Any]:
        nonlocal refused
        if operation_id != RESTORE or refused == 2:
            return LocalClient.command(session, target, instance, operation_id, *arguments, **options)
        refused += 1
        future = asyncio.get_running_loop().create_future()
        future.set_exception(failure("not now"))
        return future

    await mail[1].put("letter")
    monkeypatch.setattr(mail[0], "_submit_command", command)
    getting = asyncio.ensure_future(mail[0].get())
    await turns(4)
    getting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await getting

    assert await mail[1].get(timeout=10) == "letter"
    assert (refused, await mail[1].size()) == (2, 0)


@pytest.mark.long
async def test_concurrent_workers_all_receive_large_items() -> None:
    """Together, the items exceed the size limit of one response."""
    large = bytes(1_000_000)

    async def work(queue: DistributedQueue[bytes]) -> tuple[int, int]:
        async with queue.take(timeout=10) as job:
            return len(job.item), job.attempt

    async with open_copycat() as cc:
        mail = await cc.create("mail", DistributedQueue[bytes])
        for _ in range(20):
            await mail.put(large)

        assert await asyncio.gather(*(work(mail) for _ in range(20))) == [(len(large), 1)] * 20
        assert await mail.size() == 0


async def test_item_too_large_for_a_response_stays_in_queue(
    mail: list[DistributedQueue[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    await mail[0].put("letter")
    answers = 0

    def answer(*arguments: Any) -> Any:
        nonlocal answers
        answers += 1
        raise TooLargeError("applied, but the result was too large to be sent", outcome=Outcome.APPLIED)

    with monkeypatch.context() as patch:
        patch.setattr("copycat.testing.local.decode_single_result", lambda data: answer() if data != NOTHING else None)
        with pytest.raises(TooLargeError):
            await mail[0].get(timeout=5)
    assert answers == ACQUIRE_ATTEMPTS_MAX

    assert await mail[1].get(timeout=0) == "letter"


async def test_get_of_large_item_raises_closed_error_when_handle_closes(
    mail: list[DistributedQueue[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The item does not fit in a batch response. The call uses a copy of the handle from `with_timeout`."""
    await mail[0].put("letter")

    def answer(data: bytes) -> Any:
        if data != NOTHING:
            raise TooLargeError("applied, but the result was too large to be sent", outcome=Outcome.APPLIED)

    twin = mail[0].with_timeout(5)
    with monkeypatch.context() as patch:
        patch.setattr("copycat.testing.local.decode_single_result", answer)
        getting = asyncio.ensure_future(twin.get())
        await asyncio.sleep(0)
        await twin.close()
        await turns()
        assert getting.done()
        with pytest.raises(ClosedError):
            getting.result()

    assert await mail[1].get(timeout=0) == "letter"


async def test_processed_item_leaks_no_client_or_server_state(
    mail: list[DistributedQueue[Any]], replicas: Replicas
) -> None:
    await mail[0].put(1)
    await fail(mail[0], lease=60)
    replicas.advance(1)
    assert await mail[0].get() == 1
    await turns()

    state = machine(replicas)
    assert (state._items, state._dead_items, state._ready_ids, state._grants_by_token, state._wait_queue) == (
        {},
        {},
        [],
        {},
        {},
    )
    assert len(replicas.replicas[0].context.timers) == 0
    assert (mail[0]._pending_requests, mail[0]._grants, mail[0]._session_listeners) == ({}, {}, [])

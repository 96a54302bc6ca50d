"""The consumer of a kombu channel, which reserves messages up to a prefetch limit until they are acknowledged.

A reserved message is an item that was taken from a DistributedQueue. It returns to its position in the queue, for
another worker, as soon as this process dies.

A task that has run but is not yet acknowledged runs again if its worker dies. To limit such repeats, a message is
dispatched to the worker only when its pool has capacity, and a finished task counts against that capacity until its
acknowledgement is stored.

A worker of an earlier release cannot read the queue item of a large message, and leaves it to other workers.
"""

import enum
import logging
from asyncio import Future, Lock, Task, current_task, get_running_loop, to_thread, wait
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Final, cast

from celery.app.task import Context

from copycat.celery.messages import Message
from copycat.celery.queues import Item, Queue
from copycat.celery.role import has_queues_option
from copycat.coordination import HeldItem
from copycat.errors import (
    ClosedError,
    CopycatError,
    LockTimeoutError,
    LostError,
    RetryableError,
    SessionExpiredError,
)
from copycat.plugins import TROUBLE, Parts, next_scope
from copycat.util.tasks import TaskOwner
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

ClearUp = Callable[[], Awaitable[None]]

UNLIMITED: Final = 64
"""The number of messages that a worker reserves at once if it has no prefetch limit."""
PARTING_SECONDS: Final = 5.0
"""How long closing waits for acknowledgements to be stored. Tasks whose acknowledgement is lost run again."""
ASIDE_SECONDS: Final = 3.0
"""The interval at which a worker checks for dead-lettered messages."""
TAKEN_SECONDS: Final = 30 * 86400.0
"""How long a large message body is kept after a worker last took the message.

The message may be dead-lettered, or its worker may be killed before it removes the body.
"""
PARALLEL: Final = 2
"""The number of tasks that are dispatched per process or thread, if the pool has more than one.

With two, a process can run one task while the acknowledgement of the previous task is being stored.
"""


class Settled(enum.Enum):
    """The outcome of a reserved message: it is either removed from its queue or requeued."""

    DONE = enum.auto()
    REFUSED = enum.auto()  # requeued, and the delivery counts as an attempt
    RETURNED = enum.auto()  # requeued, as if it had never been taken


class Consumer:
    """Takes messages from distributed queues for one kombu channel, and holds each until it is acknowledged.

    It runs on Copycat's event loop.

    Args:
        on_message: Called with the queue name and the message, for each message that is dispatched.
        on_error: Called with an error that stops the consumer.
        attempts: How many times a message is delivered before it is dead-lettered.
        get_capacity: Returns how many messages may be dispatched at once, including finished messages whose
            acknowledgement is not stored yet.
        claim_report: Takes the queue path and id of a dead-lettered message, and returns whether this worker is the
            first to report it.
        get_parts: Returns the store of large bodies for the queue at a path, or None if there is none.
        on_lost_body: Called in a thread with a message whose large body is no longer stored.
    """

    def __init__(
        self,
        arrive: Callable[[str, Message], object],
        fail: Callable[[CopycatError], object],
        *,
        attempts: int,
        room: Callable[[], float],
        is_first: Callable[[str, int], Awaitable[bool]],
        parts: Callable[[str], Awaitable[Parts | None]],
        lose: Callable[[Message], object],
    ) -> None:
        self._arrive = arrive
        self._fail = fail
        self._attempts = attempts
        self._room = room
        self._limit = 0
        self._is_requested = False  # whether to take messages; without a limit: whether to take one more
        self._queues: dict[str, Sequence[Queue]] = {}  # the priority levels of each, by name
        self._order: Any = None  # a cycle of `kombu.utils.scheduling`, of the names
        self._waiting: set[Task[Any] | None] = set()  # tasks that wait for a message
        self._held: dict[str, tuple[Future[Settled], Task[Any]]] = {}  # by delivery tag, with the task that holds it
        self._undelivered: dict[str, str] = {}  # queue name by tag, for messages that the application has not seen
        self._returning: set[Task[Any]] = set()
        # The queue name and message of each task whose message is held but not yet dispatched.
        self._next: dict[Task[Any] | None, tuple[str, Message]] = {}
        self._begun: set[Task[Any] | None] = set()  # tasks whose message is dispatched, until its outcome is stored
        self._pauses = Backoff(1.0)  # used after the servers refuse a request
        self._is_first = is_first
        self._parts = parts
        self._lose = lose
        self._in_order = Lock()  # keeps messages from overtaking one whose large body is being read
        self._is_watching = False
        self._watching = TaskOwner("messages set aside")
        self._tasks = TaskOwner("messages")  # one for each message that is waited for, held or settled

    def set_limit(self, limit: int) -> None:
        """Set the prefetch limit. With 0 there is no limit, and each `request_messages` call takes one message."""
        self._limit = limit
        self._fill()
        self._hand_over()  # the pool's capacity changes with the limit

    def consume(self, name: str, queues: Sequence[Queue], order: Any) -> None:
        """Add a queue to consume from. No messages are taken until the next `request_messages` call.

        Args:
            name: The name of the queue.
            queues: Its priority levels, highest priority first.
            order: A cycle from `kombu.utils.scheduling`, which decides from which queue to take next.
        """
        self._queues[name] = queues
        self._order = order
        self._is_requested = False
        self._begin_again()

    def request(self) -> None:
        """Start taking messages up to the prefetch limit, or take one message if there is no limit."""
        self._is_requested = True
        self._fill()

    def claim(self, tag: str) -> bool:
        """Mark a message as delivered. Return False if it was already requeued or lost. Any thread may call this."""
        return self._undelivered.pop(tag, None) is not None

    def watch(self, tell: Callable[[str, Message, int], object]) -> None:
        """Start polling for dead-lettered messages. Only one of all workers reports each message.

        Args:
            report: Called in a thread with the queue path, the message, and its number of delivery attempts.
        """
        if not self._is_watching:
            self._is_watching = True
            self._watching.start(self._look_aside(tell))

    async def _look_aside(self, tell: Callable[[str, Message, int], object]) -> None:
        pauses = Backoff(ASIDE_SECONDS)
        seen = set[tuple[str, int]]()
        while True:
            await pauses.pause()
            for queue in [queue for levels in self._queues.values() for queue in levels]:
                try:
                    async for dead in queue.dead():
                        if (queue.path, dead.id) not in seen and await self._is_first(queue.path, dead.id):
                            await to_thread(tell, queue.path, await self._whole(queue.path, dead.item), dead.attempts)
                        seen.add((queue.path, dead.id))
                except ClosedError:
                    return
                except Exception as error:
                    _log.info("cannot check for tasks that were set aside, will retry: %s", error)

    def cancel(self, name: str) -> None:
        """Stop consuming a queue, and requeue its undelivered messages. Delivered messages stay reserved."""
        if self._queues.pop(name, None) is not None:
            self._begin_again()
        self._next = {task: lined_up for task, lined_up in self._next.items() if lined_up[0] != name}
        for tag, queue in self._undelivered.copy().items():
            if queue == name and self.claim(tag):
                self.settle(tag, Settled.RETURNED)

    def settle(self, tag: str, settled: Settled) -> None:
        """Acknowledge or requeue a reserved message. Do nothing if the message is no longer reserved."""
        outcome, task = self._held.pop(tag, (None, None))
        if outcome is not None and task is not None and not outcome.done():
            outcome.set_result(settled)
            if settled is not Settled.DONE:
                self._returning.add(task)
                task.add_done_callback(self._returning.discard)
            self._fill()  # in the same iteration, so that both commands are sent together

    def requeue_delivered(self) -> None:
        """Requeue all messages that were delivered but not yet acknowledged."""
        for tag in [tag for tag in self._held if tag not in self._undelivered]:
            self.settle(tag, Settled.REFUSED)

    async def wait_for_returns(self, seconds: float) -> None:
        """Wait at most `seconds` until all requeued messages are back in their queues."""
        if self._returning:
            await wait(self._returning, timeout=seconds)

    async def get(self, queue: Queue) -> Message | None:
        """Reserve and return the next message of `queue` without waiting, or return None if the queue is empty."""
        arrived: Future[Message | None] = get_running_loop().create_future()

        async def hold() -> None:
            try:
                async with queue.take(attempts=self._attempts, timeout=0) as job:
                    done = await self._hold(queue, job, None, arrived.set_result)
                if done is not None:
                    await done()
            except LockTimeoutError:
                pass
            except CopycatError as error:
                if not arrived.done():
                    arrived.set_exception(error)
            if not arrived.done():
                arrived.set_result(None)

        self._tasks.start(hold())
        return await arrived

    async def close(self) -> None:
        """Requeue all unacknowledged messages, and wait until the cluster has stored every outcome."""
        self._queues.clear()
        self._next.clear()
        self._begin_again()
        for tag in list(self._held):
            self.settle(tag, Settled.RETURNED)
        await self._tasks.wait_for_all(PARTING_SECONDS)
        await self._tasks.close()
        await self._watching.close()

    # -- holding -------------------------------------------------------------------------------------------------------

    def _begin_again(self) -> None:
        """Cancel the tasks that wait for a message, and start new tasks, because the set of queues has changed."""
        for task in self._waiting:
            if task is not None:
                task.cancel()
        self._waiting.clear()
        if self._order is not None:
            self._order.update(list(self._queues))
        self._fill()

    def _fill(self) -> None:
        while self._queues and self._is_requested and self._has_capacity():
            names = self._order.consume(len(self._queues))
            self._order.rotate(names[0])  # so that concurrent requests begin with different queues
            self._waiting.add(self._tasks.start(self._take({name: self._queues[name] for name in names})))

    def _has_capacity(self) -> bool:
        if self._limit:
            return len(self._waiting) + len(self._held) < self._limit
        return not self._waiting and not self._undelivered

    async def _take(self, queues: dict[str, Sequence[Queue]]) -> None:
        """Wait for a message from the first non-empty queue in `queues`, and hold it until it is settled."""
        found = {queue.path: (name, queue) for name, levels in queues.items() for queue in levels}
        job: HeldItem[Item] | None = None
        done: ClearUp | None = None
        try:
            async with await next_scope([queue for _, queue in found.values()], self._scope) as job:
                self._waiting.discard(current_task())
                name, queue = found[job.path]
                self._order.rotate(name)
                ending = await self._hold(queue, job, name, partial(self._line_up, name))
            done = ending  # not reached if the reservation was lost
        except (LostError, SessionExpiredError) as error:
            _log.warning("a message of %s goes to another worker: %s", ", ".join(queues), error)
        except RetryableError as error:
            if job is None:
                _log.info("cannot take messages, retrying in a moment: %s", error)
                await self._pauses.pause()
        except ClosedError:
            return
        except CopycatError as error:
            if job is None:
                self._fail(error)
                return
            _log.exception("a message in %s is not a valid Celery message", ", ".join(queues))
        finally:
            self._waiting.discard(current_task())
            self._next.pop(current_task(), None)
            self._begun.discard(current_task())
            self._hand_over()
        self._fill()
        if done is not None:
            await done()

    def _line_up(self, name: str, message: Message) -> None:
        """Queue a reserved message, to be dispatched as soon as the worker's pool has capacity."""
        if not self._limit:
            self._is_requested = False
        self._next[current_task()] = name, message
        self._hand_over()

    def _hand_over(self) -> None:
        while self._next and len(self._begun) < self._room():
            task = next(iter(self._next))
            self._begun.add(task)
            self._arrive(*self._next.pop(task))

    def _scope(self, queue: Queue, timeout: float | None) -> Any:
        return queue.take(attempts=self._attempts, timeout=timeout)

    async def _hold(
        self, queue: Queue, job: HeldItem[Item], name: str | None, arrive: Callable[[Message], object]
    ) -> ClearUp | None:
        """Hold a reserved message until it is acknowledged, requeued or lost.

        Args:
            name: The name of the consumed queue, or None if `on_message` delivers the message immediately.

        Returns:
            A callback that removes the message's large body, to run after the item is released, or None.
        """
        item = job.item
        tag = f"{job.path}/{job.token}"
        session_id = queue.session.session_id
        held: Future[Settled] = get_running_loop().create_future()
        self._held[tag] = held, cast("Task[Any]", current_task())
        if name is not None:
            self._undelivered[tag] = name
            if name not in self._queues:  # it was cancelled just now
                self.settle(tag, Settled.RETURNED)
        try:
            async with self._in_order:
                message = await self._whole(job.path, item)
            if isinstance(item, tuple) and message["body"] is None:
                await to_thread(self._lose, message)
                return partial(self._clear_up, queue, item[0], session_id)
            message["properties"]["delivery_tag"] = tag
            message["properties"]["delivery_info"]["redelivered"] = job.attempt > 1
            if not held.done():  # it is done if the consumer was cancelled or closed in the meantime
                arrive(message)
            settled = await held
        finally:
            self._held.pop(tag, None)
            self._undelivered.pop(tag, None)
        if settled is not Settled.DONE:
            await queue.put_back(job, counts=settled is Settled.REFUSED)
            return None
        return partial(self._clear_up, queue, item[0], session_id) if isinstance(item, tuple) else None

    # -- large bodies --------------------------------------------------------------------------------------------------

    async def _whole(self, path: str, item: Item) -> Message:
        """Return the message in a queue item, and load its body if that is stored in parts. A lost body is None."""
        if not isinstance(item, tuple):
            return item
        name, message = item
        if (parts := await self._parts(path)) is None:
            return message
        self._tasks.start(self._keep(parts, name))
        return {**message, "body": await parts.read(name)}

    async def _keep(self, parts: Parts, name: str) -> None:
        # Full servers refuse this command. Continue anyway, because running tasks is what frees space.
        with suppress(CopycatError):
            await parts.keep(name, TAKEN_SECONDS)

    async def _clear_up(self, queue: Queue, name: str, session_id: int) -> None:
        """Remove the large body of a finished message, but only if the acknowledgement was certainly stored.

        That is certain once the cluster has responded to a later call in the same session.
        """
        with suppress(ClosedError, *TROUBLE):
            parts = await self._parts(queue.path)
            if parts is not None and queue.session.session_id == session_id:
                await parts.remove(name)


class Pool:
    """A view of the execution pool of the Celery worker that owns a kombu message callback.

    Celery submits every message that it receives to its pool, and starts the next task as soon as one finishes. The
    worker therefore receives only as many messages as the pool has capacity for, although more are prefetched. In a
    program that is not a worker, the capacity is unlimited.
    """

    def __init__(self, callback: Any) -> None:
        # This is kombu's Consumer. If a worker created it, the worker is its error handler.
        receiver = getattr(callback, "__self__", None)
        owner = getattr(getattr(receiver, "on_decode_error", None), "__self__", None)
        self._worker: Any = owner if hasattr(owner, "initial_prefetch_count") else None

    @property
    def is_of_worker(self) -> bool:
        """Whether the message callback belongs to a Celery worker, rather than to another kombu consumer."""
        return self._worker is not None

    @property
    def queue_order_strategy(self) -> str:
        """The default order for polling queues: "priority" if the worker has `--queues`, otherwise "round_robin"."""
        worker = self._worker
        is_ordered = False if worker is None else has_queues_option(worker.controller)
        if is_ordered is None:
            # The signal was missed. In older Celery releases, `--exclude-queues` sets this attribute too.
            is_ordered = worker.app.amqp.queues._consume_from is not None
        return "priority" if is_ordered else "round_robin"

    def fail(self, message: Any, why: Exception) -> None:
        """Mark a message's task as failed in the result backend, so that callers who wait for it get `error`."""
        app = self._worker.app
        headers = message.headers
        task = app.tasks.get(headers.get("task"))
        embedded = message.payload[2] if message.body else None
        request = Context({**headers, **(embedded or {})})
        is_kept = not (headers.get("ignore_result") or (task is not None and task.ignore_result))
        backend = app.backend if task is None else task.backend
        backend.mark_as_failure(request.id, why, request=request, store_result=is_kept)

    @property
    def room(self) -> float:
        """The number of tasks that the pool can accept, including those that it already has. Any thread may read it."""
        worker = self._worker
        if worker is None or not worker.initial_prefetch_count:
            return inf  # not a worker, or configured without a prefetch limit
        if any(tuple(worker.task_buckets.values())):
            return inf  # rate-limited tasks wait in the worker without occupying the pool
        processes = worker.controller.max_concurrency or worker.pool.num_processes or 1
        waiting = worker.qos.value - worker.initial_prefetch_count  # tasks that wait in the worker for their ETA
        return float(processes * (PARALLEL if processes > 1 else 1) + waiting)

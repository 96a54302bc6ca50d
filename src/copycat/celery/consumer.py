"""The consumer of one channel of a worker: it holds messages of some queues, up to a limit, until each is settled.

A message that is held is an item of a DistributedQueue that was taken. So it returns to its place, for another worker,
at the moment when this process dies.

What a worker has done and not acknowledged yet would be done again after its death. So a message is handed over to it
only when there is room in its pool, and one that is done has its place there until that is stored.

A worker of an earlier release cannot read the item of a large message, and leaves it to others.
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
"""Messages that a worker without a prefetch limit holds at once."""
PARTING_SECONDS: Final = 5.0
"""So long closing waits until the cluster knows what was done; else that would be done again."""
ASIDE_SECONDS: Final = 3.0
"""How often a worker looks for messages that were set aside."""
TAKEN_SECONDS: Final = 30 * 86400.0
"""So long a large body is kept after a worker took it last: it may be set aside, or its worker killed before it has
removed it."""
PARALLEL: Final = 2
"""Tasks of each process or thread of a pool that has several: it does one while the end of another is stored."""


class Settled(enum.Enum):
    """The end of a message: done, returned or dropped."""

    DONE = enum.auto()
    REFUSED = enum.auto()  # it returns to its place, and that was an attempt
    RETURNED = enum.auto()  # likewise, as if it had never been taken


class Consumer:
    """Lives on the loop of the Copycat whose queues it consumes.

    Args:
        arrive: called with the name of a queue and a message, as each arrives.
        fail: called with what ends the consuming.
        attempts: how often a message is delivered before it is set aside.
        room: for how many there is room where they arrive, counting those that are done until that is stored.
        is_first: whether no other worker has told of what was set aside, by its path and id.
        parts: finds those of the queue at a path, if it has any.
        lose: called, on a thread, with a message whose body has gone.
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
        self._undelivered: dict[str, str] = {}  # the queues of held messages that the application has not seen, by tag
        self._returning: set[Task[Any]] = set()  # tasks that put their message back
        self._next: dict[Task[Any] | None, tuple[str, Message]] = {}  # held and not handed over yet, and its queue
        self._begun: set[Task[Any] | None] = set()  # handed over, and not known to the cluster to be done
        self._pauses = Backoff(1.0)  # after the servers have refused
        self._is_first = is_first
        self._parts = parts
        self._lose = lose
        self._in_order = Lock()  # no message overtakes one whose body is being read
        self._is_watching = False
        self._watching = TaskOwner("messages set aside")
        self._tasks = TaskOwner("messages")  # one for each message that is waited for, held or settled

    def set_limit(self, limit: int) -> None:
        """Hold up to `limit` messages. With 0 there is no limit, and each `request` takes one message."""
        self._limit = limit
        self._fill()
        self._hand_over()  # the room changes with the limit

    def consume(self, name: str, queues: Sequence[Queue], order: Any) -> None:
        """Add a queue. The consumer takes no messages until the next `request`.

        Args: name: The name of the queue.

        Args:
            queues: Its priority levels, the most urgent first.
            order: A cycle of `kombu.utils.scheduling`, which decides from which queue to take next.
        """
        self._queues[name] = queues
        self._order = order
        self._is_requested = False
        self._begin_again()

    def request(self) -> None:
        """Take messages up to the limit, or one message if there is no limit."""
        self._is_requested = True
        self._fill()

    def claim(self, tag: str) -> bool:
        """Mark a message as delivered. Return False if it was returned or lost before. Any thread may call this."""
        return self._undelivered.pop(tag, None) is not None

    def watch(self, tell: Callable[[str, Message, int], object]) -> None:
        """Have `tell` called, on a thread, with what was set aside: its path, the message, and its attempts. Of all
        workers, one does that."""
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
                    _log.info("what was set aside is looked for again: %s", error)

    def cancel(self, name: str) -> None:
        """Take no more messages of a queue. What was delivered stays held."""
        if self._queues.pop(name, None) is not None:
            self._begin_again()
        self._next = {task: lined_up for task, lined_up in self._next.items() if lined_up[0] != name}
        for tag, queue in self._undelivered.copy().items():
            if queue == name and self.claim(tag):
                self.settle(tag, Settled.RETURNED)

    def settle(self, tag: str, settled: Settled) -> None:
        """A message was dealt with. Nothing happens if it is held no longer."""
        outcome, task = self._held.pop(tag, (None, None))
        if outcome is not None and task is not None and not outcome.done():
            outcome.set_result(settled)
            if settled is not Settled.DONE:
                self._returning.add(task)
                task.add_done_callback(self._returning.discard)
            self._fill()  # in the same turn, so that both are sent together

    def requeue_delivered(self) -> None:
        """Return all messages that were delivered and are not settled."""
        for tag in [tag for tag in self._held if tag not in self._undelivered]:
            self.settle(tag, Settled.REFUSED)

    async def wait_for_returns(self, seconds: float) -> None:
        """Wait until the returned messages are back in their queues, for at most `seconds`."""
        if self._returning:
            await wait(self._returning, timeout=seconds)

    async def get(self, queue: Queue) -> Message | None:
        """A message that is there now, which is held then; or None."""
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
        """Return what was not dealt with, and wait until all that is known to the cluster."""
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
        """Wait for messages of other queues than before."""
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
        """Wait for a message, and hold it. It comes from the first of these queues that has one."""
        found = {queue.path: (name, queue) for name, levels in queues.items() for queue in levels}
        job: HeldItem[Item] | None = None
        done: ClearUp | None = None
        try:
            async with await next_scope([queue for _, queue in found.values()], self._scope) as job:
                self._waiting.discard(current_task())
                name, queue = found[job.path]
                self._order.rotate(name)
                ending = await self._hold(queue, job, name, partial(self._line_up, name))
            done = ending  # unless it was lost
        except (LostError, SessionExpiredError) as error:
            _log.warning("a message of %s goes to another worker: %s", ", ".join(queues), error)
        except RetryableError as error:
            if job is None:
                _log.info("asking for messages again in a moment: %s", error)
                await self._pauses.pause()
        except ClosedError:
            return
        except CopycatError as error:
            if job is None:
                self._fail(error)
                return
            _log.exception("a message of %s is not one of Celery's", ", ".join(queues))
        finally:
            self._waiting.discard(current_task())
            self._next.pop(current_task(), None)
            self._begun.discard(current_task())
            self._hand_over()
        self._fill()
        if done is not None:
            await done()

    def _line_up(self, name: str, message: Message) -> None:
        """Hand over a message as soon as there is room."""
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
        """Hold a message until it is settled, or lost. Returns what is left to do when its scope has ended.

        `name` is that of the consumed queue, or None if `arrive` delivers the message at once.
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
            if not held.done():  # as it is when this was cancelled or closed meanwhile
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
        """The message of an item, with its body; that is None if it has gone."""
        if not isinstance(item, tuple):
            return item
        name, message = item
        if (parts := await self._parts(path)) is None:
            return message
        self._tasks.start(self._keep(parts, name))
        return {**message, "body": await parts.read(name)}

    async def _keep(self, parts: Parts, name: str) -> None:
        with suppress(CopycatError):  # servers without room refuse that, and workers are what makes room
            await parts.keep(name, TAKEN_SECONDS)

    async def _clear_up(self, queue: Queue, name: str, session_id: int) -> None:
        """Remove the large body of a message that is done, unless the cluster may not know that. It does when it has
        answered a later call of the same session."""
        with suppress(ClosedError, *TROUBLE):
            parts = await self._parts(queue.path)
            if parts is not None and queue.session.session_id == session_id:
                await parts.remove(name)


class Pool:
    """The pool of the worker that gets its messages by this callback of kombu's. Other programs have none.

    Celery puts every message that it gets into its pool, and begins the next as soon as one is done. So it gets no more
    than there is room for, though more are fetched in advance.
    """

    def __init__(self, callback: Any) -> None:
        receiver = getattr(callback, "__self__", None)  # kombu's Consumer; a worker made it, and handles its errors
        owner = getattr(getattr(receiver, "on_decode_error", None), "__self__", None)
        self._worker: Any = owner if hasattr(owner, "initial_prefetch_count") else None

    @property
    def is_of_worker(self) -> bool:
        """Whether it is one of Celery's."""
        return self._worker is not None

    @property
    def queue_order_strategy(self) -> str:
        """The default order of queues: that of `--queues` if the worker has this option, and otherwise in turn."""
        worker = self._worker
        is_ordered = False if worker is None else has_queues_option(worker.controller)
        if is_ordered is None:
            # The signal was missed. In older Celery releases, `--exclude-queues` sets this attribute too.
            is_ordered = worker.app.amqp.queues._consume_from is not None
        return "priority" if is_ordered else "round_robin"

    def fail(self, message: Any, why: Exception) -> None:
        """The task of this message has failed, for those who wait for it."""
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
        """The number of tasks for which there is room, those included that are in it. Any thread may ask."""
        worker = self._worker
        if worker is None or not worker.initial_prefetch_count:
            return inf  # as was asked for
        if any(tuple(worker.task_buckets.values())):
            return inf  # some wait in the worker until their rate limit lets them begin
        processes = worker.controller.max_concurrency or worker.pool.num_processes or 1
        waiting = worker.qos.value - worker.initial_prefetch_count  # in the worker for their time
        return float(processes * (PARALLEL if processes > 1 else 1) + waiting)

"""Combines the concurrent requests of several threads into one call, as a group commit combines writes."""

import os
import threading
from collections.abc import Callable, Hashable, Sequence
from concurrent.futures import Future
from typing import Generic, TypeVar
from weakref import WeakValueDictionary

from copycat.util.interruptions import is_interruption

T = TypeVar("T")
R = TypeVar("R")


class _Round(Generic[T, R]):
    def __init__(self) -> None:
        self.requests: list[T] = []
        self.results: Future[Sequence[R] | None] = Future()  # None if the thread that ran the round was interrupted


class _Queue(Generic[T, R]):
    def __init__(self) -> None:
        self.running = threading.Lock()  # held during a round
        self.joining = threading.Lock()  # protects `next_round`
        self.next_round: _Round[T, R] | None = None
        self.threads: set[int] = set()

    def call(self, request: T, handle: Callable[[list[T]], Sequence[R]]) -> R:
        while True:
            own = _Round[T, R]()
            try:
                with self.joining:
                    joined = self.next_round = self.next_round or own
                    position = len(joined.requests)
                    joined.requests.append(request)
                if joined is own:
                    with self.running:
                        self._close(own)
                        own.results.set_result(handle(own.requests))
            except BaseException as error:
                self._close(own)
                if not own.results.done():
                    if isinstance(error, Exception) and not is_interruption(error):
                        own.results.set_exception(error)
                    else:
                        own.results.set_result(None)
                raise
            if (results := joined.results.result()) is not None:
                return results[position]

    def _close(self, round_: _Round[T, R]) -> None:
        with self.joining:
            if self.next_round is round_:
                self.next_round = None


class Combiner(Generic[T, R]):
    """Handles the requests for each key in rounds. A round takes all requests that arrived during the previous one.

    The first thread of a round runs it, so the combiner needs no thread of its own. A round begins after all of its
    requests were made, and so sees every write that was complete before any of them.
    """

    def __init__(self) -> None:
        self._queues: WeakValueDictionary[Hashable, _Queue[T, R]] = WeakValueDictionary()

    def call(self, key: Hashable, request: T, handle: Callable[[list[T]], Sequence[R]]) -> R:
        """Return the result of `request`, from this thread's call of `handle` or from another's with the same key.

        `handle` returns one result for each request, and its exception is raised in all threads of the round. An
        interruption, such as a signal's exception, concerns only its own thread, so the others repeat their requests.
        """
        # A forked child must not wait for a round of its parent's threads.
        queue = self._queues.setdefault((os.getpid(), key), _Queue())
        thread = threading.get_ident()
        if thread in queue.threads:  # a signal handler must not wait for the call that it has interrupted
            return handle([request])[0]
        try:
            queue.threads.add(thread)
            return queue.call(request, handle)
        finally:
            queue.threads.discard(thread)

"""Generators that hold a resource, and the threads on which the garbage collector may finalize them."""

import asyncio
import threading
from contextlib import ExitStack, contextmanager
from functools import partial
from queue import SimpleQueue

from copycat import blocking
from copycat.util.threads import run_in_new_thread

THREADS = ["client", "replica", "disk", "look-up"]


class Process:
    """A Copycat that serves a shared directory, with access to its threads."""

    def __init__(self, open_copycat):
        earlier = threading.enumerate()
        self.cc = open_copycat()
        self.lock = self.cc.create("lock", blocking.DistributedLock)
        self.threads = [each for each in threading.enumerate() if each not in earlier]

    def run_on(self, thread, function):
        """Call `function` on a thread, and return its exception or None."""
        outcomes = SimpleQueue()

        def call():
            try:
                function()
            except Exception as error:
                outcomes.put(error)
            else:
                outcomes.put(None)

        async def call_in_task():
            call()

        match thread:
            case "client":
                self.cc._bridge.tell(call)
            case "replica":
                self._target_of("holder").args[0].call_soon_threadsafe(call)
            case "disk":
                self._target_of("disk").__self__.submit(call, lambda *_: None)
            case "look-up":
                self.cc._bridge.tell(partial(run_in_new_thread, call, "copycat-look-up"))
            case "application's loop":
                asyncio.run(call_in_task())
            case "application":
                threading.Thread(target=call).start()
        return outcomes.get(timeout=20)

    def _target_of(self, name):
        return next(each for each in self.threads if name in each.name)._target


def stream(*scopes):
    """Return a generator that is suspended inside `scopes`."""

    def generate():
        with ExitStack() as stack:
            for scope in scopes:
                stack.enter_context(scope)
            yield

    next(generator := generate())
    return generator


@contextmanager
def acquired(lock):
    lock.acquire()
    try:
        yield
    finally:
        lock.release()


@contextmanager
def finally_calling(function):
    try:
        yield
    finally:
        function()

"""Keeps the application's log handlers off the threads that a session or a member depends on.

A handler may take seconds to send a mail, or may call Copycat and so wait for the very thread that has logged. A filter
on each of Copycat's loggers therefore takes the records of these threads, and another thread passes them to the same
logger again. Levels, filters, handlers and `propagate` apply as usual, and no other logger is changed.

The logging thread waits for its record, but only briefly. With ordinary handlers, a record is thus written before the
call that has caused it returns, in order with the application's own records, and before a crash could lose it.
"""

import atexit
import logging
import sys
import threading
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from enum import Enum
from pathlib import PurePath
from typing import Final

from copycat.util import system
from copycat.util.clock import monotonic
from copycat.util.gate import Gate, get_unpatched_attribute, gevent_hub
from copycat.util.logger_names import LOGGER_NAMES
from copycat.util.waiting import Backoff

_log = logging.getLogger(__name__)

RECORDS_MAX: Final = 10_000
"""How many records may wait for the handlers. They take about 10 MiB, without the frames of their tracebacks."""

WAIT_SECONDS_MAX: Final = 0.1
"""The longest wait of a logging thread. It suffices to write a traceback, and is far below an election timeout."""

WAIT_SHARE_MAX: Final = 0.05
"""The share of its time that a logging thread may spend waiting for handlers, in the long run."""

CRITICAL_WAIT_SECONDS: Final = 1.0
"""The wait for a critical record, and thus for all earlier ones, because `os._exit` may follow it."""

FLUSH_SECONDS: Final = 10.0
"""How long `close` and the interpreter's exit together wait for queued log records."""

_UNCHANGING: Final = (str, int, float, bytes, type(None), BaseException, Enum, PurePath)


class _Entry:
    """A record that waits for its handlers.

    Attributes:
        is_echo: Whether a handler's own call has logged the record.
        handled: Opens when the record has been handled or dropped.
    """

    def __init__(self, record: logging.LogRecord, *, is_echo: bool) -> None:
        self.record = record
        self.is_echo = is_echo
        self.context = copy_context()
        self.handled = Gate()


_cause: Final[ContextVar[Gate | None]] = ContextVar("copycat_handled_record", default=None)
"""While a log handler runs, the gate of its record. Holding the record itself would keep a traceback alive."""


class LogQueue:
    """Passes the records of protected threads to their handlers, in order, on a thread that ends when none is left.

    Args:
        new_thread: Creates that thread from its work and its name.
    """

    def __init__(self, new_thread: Callable[[Callable[[], object], str], threading.Thread]) -> None:
        self._new_thread = new_thread
        self._this_thread = get_unpatched_attribute("_thread", "_local")()
        self._is_installed = False
        self._reset()

    def _reset(self) -> None:
        # Reentrant, because a finalizer may log at any moment. Nothing waits while it holds this lock.
        self._lock: threading.RLock = get_unpatched_attribute("_thread", "RLock")()
        self._entries: deque[_Entry] = deque()
        self._current: _Entry | None = None
        self._thread: threading.Thread | None = None  # the latest one
        self._is_draining = False
        self._dropped_count = 0
        self._flushed_seconds = 0.0

    def install(self) -> None:
        """Add the filter to Copycat's loggers, including those of the modules that are imported later."""
        if self._is_installed:
            return
        for logger in map(logging.getLogger, LOGGER_NAMES):
            # It comes first, so that the application's filters see each record once.
            logger.filters = [self, *(each for each in logger.filters if each is not self)]
        atexit.register(self._flush_at_exit)  # it runs before `logging.shutdown`, which was registered earlier
        system.at_fork(after_in_child=self._reset)  # the parent handles the records that are waiting
        self._is_installed = True

    def protect_current_thread(self) -> None:
        """Keep handlers off the calling thread from now on."""
        self._this_thread.allowance = WAIT_SECONDS_MAX, monotonic()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether the calling thread may run the handlers of `record`. If it may not, queue the record."""
        current = self._current
        if current is not None and current.record is record:
            return True
        if current is not None and _cause.get() is current.handled:
            # If the handler's call logs each time, it would otherwise be called forever.
            if not current.is_echo:
                self._put(_Entry(record, is_echo=True))
            return False
        if not hasattr(self._this_thread, "allowance"):
            return True
        began = monotonic()
        seconds, counted_at = self._this_thread.allowance
        seconds = min(WAIT_SECONDS_MAX, seconds + (began - counted_at) * WAIT_SHARE_MAX)
        self._put(entry := _Entry(record, is_echo=False))
        if record.levelno >= logging.CRITICAL:
            entry.handled.wait(CRITICAL_WAIT_SECONDS)
        elif seconds > 0:
            entry.handled.wait(seconds)
        ended = monotonic()
        # A pause of the whole process must not leave a debt that takes minutes to pay.
        self._this_thread.allowance = max(-WAIT_SECONDS_MAX, seconds - (ended - began)), ended
        return False

    def _put(self, entry: _Entry) -> None:
        _freeze_message(entry.record)
        with self._lock:
            self._entries.append(entry)
            if len(self._entries) > RECORDS_MAX:
                self._entries.popleft().handled.open()
                self._dropped_count += 1
            if self._is_draining:
                return
            self._is_draining = True
        try:
            self._thread = self._new_thread(self._run_thread, "copycat-logging")
            self._thread.start()
        except RuntimeError, MemoryError:  # the record may be the one that explains the shortage
            self._drain()

    def _run_thread(self) -> None:
        with ExitStack() as watchers:
            # Without an active watcher, gevent raises LoopExit in a handler that waits for another thread.
            if (hub := gevent_hub()) is not None:
                watchers.enter_context(hub.loop.async_()).start(bool)
            self._drain()

    def _drain(self) -> None:
        while True:
            with self._lock:
                if not self._entries:
                    self._flushed_seconds = 0.0
                    self._is_draining = False
                    return
                entry = self._entries.popleft()
                dropped_count = self._dropped_count
                self._dropped_count = 0
            if dropped_count and _log.isEnabledFor(logging.WARNING):
                with _printing_errors():
                    Context().run(self._handle, _Entry(_record_of_drop(dropped_count), is_echo=True))
            with _printing_errors():
                Context().run(self._handle, entry)
            entry.handled.open()
            del entry  # a finalizer that this runs may log, and must not do so under the lock

    def _handle(self, entry: _Entry) -> None:
        # Filters read the application's variables, such as a request id. Copycat's own would fence the handler.
        for variable, value in entry.context.items():
            if not variable.name.startswith("copycat_"):
                variable.set(value)
        _cause.set(entry.handled)
        self._current = entry
        try:
            logging.getLogger(entry.record.name).handle(entry.record)
        finally:
            self._current = None

    def flush(self, timeout: float | None = None) -> None:
        """Wait until no record is left, unless the caller is a handler or a protected thread.

        Args:
            timeout: Seconds to wait. FLUSH_SECONDS applies in any case.
        """
        thread = self._thread
        if thread is None or thread is threading.current_thread() or hasattr(self._this_thread, "allowance"):
            return
        began = monotonic()
        earlier = self._flushed_seconds
        seconds = FLUSH_SECONDS - earlier if timeout is None else min(timeout, FLUSH_SECONDS - earlier)
        pauses = Backoff(0.0005, 0.01)
        while self._thread is thread and (self._is_draining or thread.is_alive()):
            if monotonic() - began >= seconds:
                self._flushed_seconds = earlier + seconds
                return
            pauses.sleep_blocking()

    def _flush_at_exit(self) -> None:
        self.flush()
        # `logging.shutdown` is about to close the handlers, and would compete with the backlog for their locks.
        with self._lock:
            count = len(self._entries) + self._dropped_count if self._flushed_seconds else 0
            if count:
                self._entries.clear()
                self._dropped_count = 0
        if count and sys.stderr is not None:
            with suppress(OSError, ValueError):
                sys.stderr.write(f"copycat: {_record_of_drop(count).getMessage()}\n")


@contextmanager
def _printing_errors() -> Iterator[None]:
    """Print the exception of a filter or a handler, as `Handler.handleError` does, and continue."""
    try:
        yield
    except BaseException:
        if logging.raiseExceptions:
            with suppress(Exception):
                traceback.print_exc()


def _freeze_message(record: logging.LogRecord) -> None:
    """Format the message now if an argument may change. Otherwise keep the template, by which some handlers group."""
    arguments = record.args or ()
    if not (isinstance(arguments, tuple) and all(isinstance(each, _UNCHANGING) for each in arguments)):
        with suppress(Exception):  # the handlers report the mistake
            record.msg = record.getMessage()
            record.args = ()


def _record_of_drop(count: int) -> logging.LogRecord:
    message = "dropped %d log records, because a log handler is too slow or does not return"
    facts = {"event": "records_dropped", "count": count}
    return _log.makeRecord(_log.name, logging.WARNING, __file__, 0, message, (count,), None, extra=facts)

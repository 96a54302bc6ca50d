"""Copycat's background threads: how they start, run single jobs, and stop when the process exits.

They remain real operating system threads under gevent, so that a busy greenlet cannot make a session expire. They
cannot avoid gevent's locks, which `logging`, imports and futures use. Such a lock loses wakeups unless every thread
that uses it has a hub and runs it. Each thread therefore gets a hub, which runs whenever the thread waits for a `Gate`
or a `Mailbox`, and once more before the thread exits.
"""

import asyncio
import atexit
import os
import sys
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import ExitStack, suppress
from contextvars import Context, copy_context
from functools import partial
from typing import Final, ParamSpec, TypeVar, TypeVarTuple

from copycat.util.clock import monotonic, running_loop
from copycat.util.gate import Gate, get_unpatched_attribute, gevent_hub, is_gevent_patched, new_acquired_lock
from copycat.util.log_queue import LogQueue
from copycat.util.open_files import ensure_gevent_hub
from copycat.util.waiting import Backoff

P = ParamSpec("P")
T = TypeVar("T")
Ts = TypeVarTuple("Ts")

EXIT_WAIT_SECONDS: Final = 0.5
"""The total time that the process waits at exit for Copycat's threads to stop."""

EXEC_WAIT_SECONDS: Final = 10.0
"""How much longer `prepare_for_exec` waits for event loops and disk threads, which must not lose their descriptors."""

START_POLL_SECONDS: Final = 0.05
"""How often `ManagedThread.start` checks that the new thread has not died, while waiting for it to begin running."""

_threads_awaited_at_exit: set[int] = set()  # ids of application threads; the system reuses ids, which bounds the set
_this_thread: Final = get_unpatched_attribute("_thread", "_local")()  # the greenlets of a thread share it


class ManagedThread(threading.Thread):
    """A daemon thread that exits, or blocks forever at a safe point, before the interpreter shuts down.

    At shutdown, Python stops daemon threads at an arbitrary point. A thread that wakes up just then may use freed
    memory and crash the process, which loses its exit status. At exit, Copycat therefore asks these threads to stop and
    waits for them. It also waits for application threads that it has just woken from a blocking call.

    Args:
        request_stop: A function that another thread calls at exit. It must make this thread exit or call
            `park_forever`. None means that the thread runs a single job and then exits by itself.
    """

    def __init__(self, work: Callable[[], object], name: str, request_stop: Callable[[], object] | None = None) -> None:
        # Without the GIL, a thread inherits the context by default. But these threads outlive the call that happens to
        # start them, and must not keep its fences, its deadlines or the application's variables.
        super().__init__(target=work, name=name, daemon=True, context=Context())
        self.request_stop = request_stop
        self.is_parked = False
        self._exited: Gate | None = None  # set only if the thread was started bypassing gevent
        self.greenlets: GreenletExecutor | None = None  # in that case, runs jobs in the application's thread

    def start(self) -> None:
        """Start the thread.

        Raises:
            RuntimeError: If no thread can be started.
        """
        _install_exit_hook()
        if is_gevent_patched():
            return self._start_bypassing_gevent()
        return self._start_or_raise()

    def _start_or_raise(self) -> None:
        """Start the thread, and raise RuntimeError if it dies for lack of memory before its first instruction.

        `Thread.start` would wait forever in that case. The death is detected through a weak reference to the thread's
        bootstrap function, which is freed when the thread dies. This relies on two private attributes of
        `threading.Thread`.
        """
        started = getattr(self, "_started", None)
        if not isinstance(started, threading.Event) or not hasattr(self, "_bootstrap"):
            return super().start()
        own = vars(self)
        own["_bootstrap"] = partial(getattr(self, "_bootstrap"))  # noqa: B009  # the type stubs lack it
        function = weakref.ref(own["_bootstrap"])
        wait = started.wait

        def wait_until_started() -> None:
            del own["_bootstrap"]
            while not wait(START_POLL_SECONDS):
                if function() is None and not started.is_set():
                    raise RuntimeError("can't start new thread: there is no memory for it")

        vars(started)["wait"] = wait_until_started
        try:
            return super().start()
        finally:
            own.pop("_bootstrap", None)
            del vars(started)["wait"]

    def _start_bypassing_gevent(self) -> None:
        """Start a real thread although gevent has patched `threading`, and add it to the table of active threads."""
        running: dict[int, threading.Thread] = vars(threading)["_active"]
        begun, ended = Gate(), Gate()
        self.greenlets = getattr(threading.current_thread(), "greenlets", None) or GreenletExecutor()

        def run_thread() -> None:
            ident = threading.get_ident()
            vars(self).update(_ident=ident, _native_id=threading.get_native_id())
            for handle in [*vars(self).values()]:  # without this, gevent fails after a fork
                if hasattr(handle, "_set_greenlet"):
                    handle._set_greenlet(sys.modules["gevent"].getcurrent())
            running[ident] = self
            begun.open()
            try:
                with suppress(OSError):  # somebody waits for the work, so it must run even without a hub
                    ensure_gevent_hub()
                self.run()
            finally:
                try:
                    _close_gevent_hub()
                finally:
                    del running[ident]
                    ended.open()

        get_unpatched_attribute("_thread", "start_new_thread")(run_thread, ())
        self._exited = ended
        begun.wait()

    def run(self) -> None:
        """Run the work, and then drop all references to it."""
        try:
            super().run()
        finally:
            # Others may keep an ended thread. For example, gevent keeps all threads that ran during the last fork.
            if self.request_stop is not None:
                self.request_stop = lambda: None

    def join(self, timeout: float | None = None) -> None:
        """Wait up to `timeout` seconds for the thread to exit. None means no limit."""
        if self._exited is None:
            super().join(timeout)
        elif self._exited.wait(timeout):
            pauses = Backoff(0.0001, 0.01)
            while self.is_alive():
                pauses.sleep_blocking()

    def is_alive(self) -> bool:
        """Return whether the thread has been started and has not yet exited."""
        if self._exited is None:
            return super().is_alive()
        # The thread's greenlets are cleaned up after its last line of Python, and the process crashes if the
        # interpreter shuts down during that cleanup.
        return not self._exited.is_open or os.path.exists(f"/proc/self/task/{self.native_id}")

    def park_forever(self) -> None:
        """Block the calling thread forever, without any cleanup.

        A thread that waits for a lock runs no Python code, so it is safe during interpreter shutdown.
        """
        lock = new_acquired_lock()
        self.is_parked = True
        lock.acquire()


class ServingThread(ManagedThread):
    """A thread that runs Copycat's event loop or blocking I/O. It could deadlock if it waited for a Copycat call.

    The handlers of its log records run on another thread.
    """

    def start(self) -> None:
        log_queue.install()
        self._served_loops = (*served_loops(), running_loop())
        super().start()

    def run(self) -> None:
        _this_thread.served_loops = self._served_loops
        log_queue.protect_current_thread()
        super().run()


log_queue: Final = LogQueue(ManagedThread)
"""The records of this process's `ServingThread`s."""


def served_loops() -> tuple[asyncio.AbstractEventLoop | None, ...]:
    """Return the event loops that have started the current `ServingThread`, directly or through other such threads.

    None stands for a starting thread without an event loop. On any other kind of thread, the result is empty.
    """
    return getattr(_this_thread, "served_loops", ())


def _close_gevent_hub() -> None:
    """Let this thread's hub, if any, deliver its pending wakeups and close its pending sockets. Then free the hub."""
    if (hub := gevent_hub()) is not None:
        with hub.loop.timer(0.001) as next_iteration:  # the shortest timer that libuv supports
            hub.wait(next_iteration)
        hub.destroy(destroy_loop=True)
        hub.throw()  # `destroy` leaves the hub's greenlet suspended, which keeps it from ever being collected


def new_daemon_thread(work: Callable[[], object], name: str) -> threading.Thread:
    """Return a plain daemon thread that inherits no context variables. It is not started yet."""
    return threading.Thread(target=work, name=name, daemon=True, context=Context())


def start_application_thread(work: Callable[[], object], name: str) -> None:
    """Start a daemon thread that uses Copycat as the application does, and that the exit does not wait for.

    Under gevent, it is a greenlet of the application's thread. A greenlet of one of Copycat's threads would end with
    that thread, and so would the listeners of any Copycat that it had opened.
    """
    thread = new_daemon_thread(work, name)
    if (greenlets := getattr(threading.current_thread(), "greenlets", None)) is None:
        thread.start()
    else:
        greenlets.submit(thread.start)


def wait_for_thread_at_exit(thread: int) -> None:
    """Make the process wait at exit until the application thread with this id has ended.

    Use this for a daemon thread that is just returning from its last blocking call.
    """
    _threads_awaited_at_exit.add(thread)


exit_callbacks: Final[dict[Callable[[], object], None]] = {}
"""Functions to call after the application's `atexit` handlers and before Copycat's threads stop, newest first."""

early_exit_callbacks: Final[dict[Callable[[], object], None]] = {}
"""Functions to call before `exit_callbacks`, while every Copycat is still open, newest first."""

late_exit_callbacks: Final[dict[Callable[[], object], None]] = {}
"""Functions to call after `exit_callbacks`, for the servers that are still running, newest first."""

final_exit_callbacks: Final[dict[Callable[[], object], None]] = {}
"""Functions to call after `late_exit_callbacks`, while Copycat's threads still run, newest first."""

_exit_hook_pid = 0
_exiting_pid = 0


def mark_process_exiting() -> None:
    """Record that this process is running its `atexit` handlers, after which its blocking clients will be closed."""
    global _exiting_pid
    _exiting_pid = os.getpid()


def is_exiting() -> bool:
    """Return whether this process has started running its `atexit` handlers, as recorded by `mark_process_exiting`."""
    return _exiting_pid == os.getpid()


class _ExitHook:
    """Stops Copycat's threads after all `atexit` handlers have run, so that every handler can still use Copycat.

    An ordinary handler cannot do this, because it cannot arrange to run last: handlers run in reverse order of
    registration, and a handler that is registered during the exit is never called. This object does its work in
    `__del__` instead. `atexit` drops its references to all handlers after the last one has returned, and threads are
    still running at that point.
    """

    def __init__(self) -> None:
        self._process_id = os.getpid()
        self._was_called = False

    def __call__(self) -> None:
        self._was_called = True

    def __del__(self) -> None:
        is_exit = self._was_called or not threading.main_thread().is_alive()  # not `atexit._clear()`
        if is_exit and self._process_id == os.getpid():
            _run_exit_steps()


def _run_exit_steps() -> None:
    with ExitStack() as steps:  # so that Ctrl-C skips only the step that it interrupts
        callbacks = *final_exit_callbacks, *late_exit_callbacks, *exit_callbacks, *early_exit_callbacks
        for step in [_stop_all_threads, log_queue.flush, *callbacks]:
            steps.callback(step)


def prepare_for_exec() -> None:
    """Close the blocking Copycats and stop Copycat's threads, as an exit does, before this process replaces itself."""
    mark_process_exiting()
    _run_exit_steps()
    until = monotonic() + EXEC_WAIT_SECONDS
    pauses = Backoff(0.001, 0.05)
    for thread in threading.enumerate():
        if isinstance(thread, ManagedThread) and thread.request_stop is not None:
            while thread.is_alive() and not thread.is_parked and monotonic() < until:
                pauses.sleep_blocking()


def _install_exit_hook() -> None:
    """Register the exit hook that stops Copycat's threads, once per process."""
    global _exit_hook_pid
    if _exit_hook_pid != os.getpid():
        _exit_hook_pid = os.getpid()
        atexit.register(_ExitHook())


def _stop_all_threads() -> None:
    """Ask Copycat's threads to stop, and wait for them for up to EXIT_WAIT_SECONDS."""
    others = [thread for thread in threading.enumerate() if thread.daemon and thread is not threading.current_thread()]
    own = [thread for thread in others if isinstance(thread, ManagedThread)]
    for thread in own:
        if thread.request_stop is not None:
            thread.request_stop()
    returning = [thread for thread in others if thread.ident in _threads_awaited_at_exit]
    pauses = Backoff(0.001)
    until = monotonic() + EXIT_WAIT_SECONDS
    while monotonic() < until and (
        any(thread.is_alive() and not thread.is_parked for thread in own)
        or any(thread.is_alive() for thread in returning)
    ):
        pauses.sleep_blocking()


def run_in_new_thread(
    job: Callable[[], T], name: str, *, starts_process: bool = False, makes_calls: bool = False
) -> asyncio.Future[T]:
    """Run `job` in a new thread called `name`, and return a future for its result.

    Cancelling the future does not stop the job.

    Use this for jobs that must not queue behind the application's jobs. A loop's default executor, which
    `asyncio.to_thread` and `loop.getaddrinfo` use, has few threads. An application may occupy all of them indefinitely,
    and would lose its connections if a Copycat job had to wait.

    Args:
        starts_process: Whether the job uses `subprocess`, which gevent allows only in the application's greenlets.
        makes_calls: Whether the job may wait for blocking calls. Otherwise those calls may be waiting for the job.
    """
    greenlets = getattr(threading.current_thread(), "greenlets", None) if starts_process else None
    executor = greenlets or ThreadPerJobExecutor(name, ManagedThread if makes_calls else ServingThread)
    return asyncio.get_running_loop().run_in_executor(executor, job)


async def to_thread(job: Callable[[*Ts], T], /, *arguments: *Ts) -> T:
    """Run `job` like `asyncio.to_thread`, even after the main thread has exited and the default executor has closed."""
    work = partial(copy_context().run, job, *arguments)
    try:
        result = asyncio.get_running_loop().run_in_executor(None, work)
    except RuntimeError:
        if threading.main_thread().is_alive():
            raise
        result = run_in_new_thread(work, "copycat-job", makes_calls=True)
    return await result


class ThreadPerJobExecutor(Executor):
    """An executor that starts one thread per job, and so still works after the main thread has exited."""

    def __init__(self, name: str, thread_class: type[ManagedThread] = ManagedThread) -> None:
        self._name = name
        self._thread_class = thread_class

    def submit(self, job: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        done, work = wrap_job_with_future(partial(job, *args, **kwargs))
        self._thread_class(work, self._name).start()
        return done


def wrap_job_with_future(job: Callable[[], T]) -> tuple[Future[T], Callable[[], None]]:
    """Return a non-cancellable future, and a function that runs `job` and stores its outcome in that future."""
    done: Future[T] = Future()
    done.set_running_or_notify_cancel()

    def run_job() -> None:
        try:
            result = job()
        except BaseException as error:  # the future's consumer handles it
            done.set_exception(error)
        else:
            done.set_result(result)

    return done, run_job


class GreenletExecutor(Executor):
    """A gevent executor that runs each job in a new greenlet, in the thread that created the executor.

    Any thread may submit jobs.
    """

    def __init__(self) -> None:
        self._gevent = sys.modules["gevent"]
        self._loop = self._gevent.get_hub().loop
        self._running: set[Gate] = set()

    def submit(self, job: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Start `job` in a new greenlet, and return a future for its result."""
        done, work = wrap_job_with_future(partial(job, *args, **kwargs))
        ended = Gate()

        def run_job() -> None:
            work()
            self._running.discard(ended)
            ended.open()

        self._running.add(ended)
        self._loop.run_callback_threadsafe(self._gevent.spawn, run_job)
        return done

    def shutdown(self, *_: object, **__: object) -> None:
        """Wait for all submitted jobs to finish."""
        for ended in list(self._running):
            ended.wait()

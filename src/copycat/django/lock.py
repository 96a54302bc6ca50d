"""The lock that `cache.lock` returns. It is stored as a map entry whose value is the holder's token.

It is not a `DistributedLock`, because in redis-py's interface a lock with a timeout outlives its process, and another
process may release it. Processes of release 0.18 use the same entries, so their form must not change.
"""

import asyncio
import threading
import time
from asyncio import Future
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from types import SimpleNamespace
from typing import Any, Final, Self, TypeGuard, TypeVar
from uuid import uuid4
from weakref import finalize, ref

from copycat import PersistenceMode
from copycat.collections import DistributedMap
from copycat.errors import (
    ClosedError,
    CommandTimeoutError,
    ConfigurationError,
    CopycatError,
    LockLostError,
    LockTimeoutError,
    Outcome,
    UsageError,
)
from copycat.plugins import TROUBLE, EntryFence, Location, Loop, limit_takeover_wait, stored_key, stored_ttl
from copycat.util.clock import monotonic
from copycat.util.fences import drop_fences, enclosing_fences
from copycat.util.tasks import is_closing_generator, shielded

T = TypeVar("T")

LockMap = DistributedMap[str, str]

RELEASE_RETRY_SECONDS: Final = 0.1
"""The delay before a failed background release of a lock is retried."""

HOLDER_CHECK_SECONDS: Final = 5.0
"""How often a holder in a shared directory checks whether another process has released its lock."""


class CacheLock:
    """A lock that is shared by all processes, with the interface of redis-py's lock.

    A lock without a `timeout` is released when its process's session ends: when the process exits, or when the cluster
    receives nothing from it for 5 seconds, as in a long pause. The holder is not interrupted, but `owned` returns
    False, and `release` raises LockLostError. In a shared directory, a paused holder keeps the lock.

    Once a lock is lost, its holder's writes to the resources of the same Copycat raise LockLostError, as under a
    `DistributedLock`. The cache itself still accepts them.

    If `acquire` raises for any reason, it does not leave the lock held. Calls raise CopycatError while the cluster is
    unreachable, and `acquire` also raises while the cluster's disk is full.

    Args:
        timeout: Seconds after which the lock expires. With None, it is held until it is released or the session ends.
        sleep: Seconds between two attempts to acquire the lock.
        blocking: Whether `acquire` waits for the lock.
        blocking_timeout: Seconds that `acquire` waits. None means no limit.
        thread_local: Whether only the thread that acquired the lock can release it.
    """

    def __init__(
        self,
        location: Location,
        path: str,
        name: str,
        *,
        timeout: float | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: float | None = None,
        thread_local: bool = True,
    ) -> None:
        self._location = location
        self._path = path
        self.name = name
        self.timeout = _validate_seconds("timeout", timeout) or None
        self.sleep = _validate_seconds("sleep", sleep)
        self.blocking = blocking
        self.blocking_timeout = _validate_seconds("blocking_timeout", blocking_timeout)
        # While the lock is held, this also has `until`, `unique_token`, `fence`, and in a `with` block `abandon`.
        self.local: Any = threading.local() if thread_local else SimpleNamespace()
        self.local.token = None
        # The garbage collector closes an abandoned generator on any thread, where `local` has no token.
        self._open_blocks: list[Callable[[], object]] = []  # the `abandon` of each `with` block, oldest first
        self._only_thread: int | None = None  # the thread that has made all attempts to acquire; 0 after a second one
        self._oldest_unreleased: _Acquisition | None = None

    @property
    def _locks(self) -> LockMap:
        return self._location.handle(self._path, LockMap)

    def _locks_until(self, deadline: float) -> LockMap:
        """Return a handle whose calls do not wait for a takeover beyond `deadline`, which may be infinite."""
        return limit_takeover_wait(None if deadline == inf else deadline - monotonic(), lambda: self._locks)

    def __enter__(self) -> Self:
        """Acquire the lock.

        Raises:
            LockTimeoutError: If the lock did not become free in time.
        """
        if not self._acquire(self.sleep, self.blocking, self.blocking_timeout, None, is_scoped=True):
            raise LockTimeoutError(f"the lock {self.name!r} has another holder")
        return self

    def __exit__(self, *_: object) -> None:
        abandon = self._pop_block()
        try:
            own = getattr(self.local, "abandon", None)
            is_held_by_caller = own is not None and own.alive
            unreleased = self._oldest_unreleased  # the block may have called `release` and then `acquire`
            is_reacquired = unreleased is not None and unreleased.token == getattr(self.local, "token", None)
            if is_held_by_caller or is_reacquired or not is_closing_generator():
                self.release()
        finally:
            abandon()  # does nothing if `release` has sent its command

    def _pop_block(self) -> Callable[[], object]:
        """Forget the `with` block that is ending, and return the function that releases its lock."""
        with suppress(AttributeError, ValueError):
            own: Callable[[], object] = self.local.abandon
            self._open_blocks.remove(own)
            return own
        # Another thread has entered the block. The newest block may be the next holder's, whose lock must stay held.
        return self._open_blocks.pop(0) if self._open_blocks else lambda: None

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: str | bytes | None = None,
    ) -> bool:
        """Acquire the lock, and return whether that succeeded in time.

        Args:
            token: The value that identifies the holder. Another process can pass it to `do_release`. The default is
                random.
        """
        pause = self.sleep if sleep is None else _validate_seconds("sleep", sleep)
        seconds = (
            self.blocking_timeout
            if blocking_timeout is None
            else _validate_seconds("blocking_timeout", blocking_timeout)
        )
        is_blocking = self.blocking if blocking is None else blocking
        return self._acquire(pause, is_blocking, seconds, _stored_token(token) if token else None, is_scoped=False)

    def _acquire(
        self, pause: float, is_blocking: bool, seconds: float | None, token: str | None, *, is_scoped: bool
    ) -> bool:
        deadline = inf if seconds is None else monotonic() + seconds
        acquisition = _Acquisition(self._location.loop, self.name, token, self.timeout)
        thread = threading.get_ident()
        self._only_thread = thread if self._only_thread in (None, thread) else 0
        try:
            while True:
                began = monotonic()
                if acquisition.insert(locks := self._locks_until(deadline)):
                    break
                if not (is_blocking and self._wait_until_free(pause, deadline)):
                    drop_fences(lambda fence: _is_fence_of_acquire(fence) and fence.lock() is self)
                    return False
            self.local.token = acquisition.token
            self.local.unique_token = acquisition.token if token is None else None
            self.local.until = began + (self.timeout or inf)
            self.local.fence = fence = acquisition.fence = _LockFence(locks, self, acquisition.token, self.local.until)
            fence.is_scoped = is_scoped
            if token is None:  # a chosen token is meant for another process, which may release at any time
                fence.enter()
            if is_scoped:  # a signal may arrive before the first line of `__exit__` has run
                self.local.abandon = finalize(self, acquisition.abandon)
                self.local.abandon.atexit = False
                self._open_blocks.append(self.local.abandon)
            else:
                self._oldest_unreleased = self._oldest_unreleased or acquisition
        except BaseException:
            acquisition.abandon()
            raise
        return True

    def _wait_until_free(self, pause: float, deadline: float) -> bool:
        """Poll until the lock is free, using queries to avoid writes. Return False if the deadline passes first."""
        while (rest := deadline - monotonic()) > 0:
            time.sleep(min(pause, rest))
            if not self._location.loop.call(self._locks_until(deadline).contains_key, self.name):
                return True
        return False

    def release(self) -> None:
        """Release the lock.

        Raises:
            LockLostError: If this object does not hold the lock, for example because its `timeout` has expired.
        """
        if acquisition := self._acquisition_of_closing_generator():
            acquisition.abandon()
            self._oldest_unreleased = None
            return
        fence = getattr(self.local, "fence", None)
        # Without `thread_local`, the caller's own fence may be older than the stored one.
        for each in (*enclosing_fences.get(), fence):
            if isinstance(each, _LockFence) and each.lock() is self:
                each.leave()
        token = self._require_token()
        self._oldest_unreleased = None
        abandon = getattr(self.local, "abandon", None)
        held = self.local.token
        is_token_unique = token == getattr(self.local, "unique_token", None)
        released = self._location.loop.start(_release, self._locks, self.name, token, is_token_unique)
        if self.local.token is held:  # without `thread_local`, the next holder may have stored its token already
            self.local.token = None
        if abandon is not None:
            abandon.detach()
        try:
            if not released.get():
                raise self._lock_lost_error()
            if fence is not None:
                fence.end()  # the lock may have outlasted this process's estimate
        except UsageError:  # this thread cannot wait, and the release continues
            if not is_closing_generator():
                raise

    def _acquisition_of_closing_generator(self) -> "_Acquisition | None":
        """If the caller closes a generator that has called `acquire` on another thread, return that acquisition."""
        # If threads share this object, the generator may never have got the lock that another thread holds.
        is_on_behalf_of_holder = self._only_thread and not getattr(self.local, "token", None) and is_closing_generator()
        return self._oldest_unreleased if is_on_behalf_of_holder else None

    def do_release(self, token: str | bytes) -> None:
        """Release the lock if it was acquired with `token`. During an outage, the release is retried in the background.

        Raises:
            LockLostError: If the lock is not held with this token.
        """
        for each in (*enclosing_fences.get(), getattr(self.local, "fence", None)):
            if isinstance(each, _LockFence) and each.token == _stored_token(token):  # also of another lock object
                each.leave()
        released = self._location.loop.start(_release, self._locks, self.name, _stored_token(token), False)
        if not released.get():
            raise self._lock_lost_error()

    def locked(self) -> bool:
        """Return whether any process holds the lock."""
        return self._location.loop.call(self._locks.contains_key, self.name)

    def owned(self) -> bool:
        """Return whether this object holds the lock."""
        if acquisition := self._acquisition_of_closing_generator():
            try:
                return bool(self._location.loop.call(self._locks.get, self.name) == acquisition.token)
            except UsageError:  # this thread cannot wait, and False would make the caller skip its release
                return True
        if getattr(self.local, "token", None) is None:
            return False
        holder: str | None = self._location.loop.call(self._locks.get, self.name)
        return holder == self._require_token()

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        """Add seconds to the lock's remaining time, or replace the remaining time if `replace_ttl` is true.

        Raises:
            LockLostError: If this object does not hold the lock.
        """
        if self.timeout is None:
            raise ConfigurationError(f"the lock {self.name!r} has no timeout that could be extended")
        token = self._require_token()
        now = monotonic()
        rest = 0 if replace_ttl else max(0, getattr(self.local, "until", now) - now)
        seconds = stored_ttl(rest + _validate_seconds("additional_time", additional_time))
        if seconds == 0:  # redis-py leaves the expiry as it is
            if not self.owned():
                raise self._lock_lost_error()
            return True
        if not self._location.loop.call(self._locks.replace, self.name, token, token, ttl=seconds):
            raise self._lock_lost_error()
        self.local.until = now + seconds
        if hasattr(self.local, "fence"):
            self.local.fence.until = now + seconds
        return True

    def reacquire(self) -> bool:
        """Reset the lock's remaining time to its full `timeout`."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    def _require_token(self) -> str:
        token = getattr(self.local, "token", None)
        if token is None:
            raise self._lock_lost_error()
        return _stored_token(token)

    def _lock_lost_error(self) -> LockLostError:
        return LockLostError(
            f"the caller does not hold the lock {self.name!r}: it was not acquired, or its timeout or session expired"
        )


class _LockFence(EntryFence):
    """The fence of one hold of a `CacheLock`.

    A caller of `acquire` may leave the lock to its timeout or to another process, and go on to unrelated work. So it
    also loses the fence when it drops the lock object, fails to acquire it again, or finishes its request or task.

    Attributes:
        until: The monotonic time before which the lock cannot expire.
        is_scoped: Whether a `with` statement holds the lock.
    """

    is_scoped = False

    def __init__(self, locks: LockMap, lock: CacheLock, token: str, until: float) -> None:
        super().__init__(locks, lock.name, token)
        self.lock = ref(lock)
        self.token = token
        self.until = until
        self._session_id = self.client.session_id

    @property
    def has_ended(self) -> bool:
        return self._has_ended or (self.lock() is None and not self.has_outlived_block)

    def _may_be_lost(self) -> bool:
        if self.until == inf:
            return self.is_lost or self.client.session_id != self._session_id or self.client.is_lost
        return self.is_lost or monotonic() >= self.until

    def _error(self, what: str, keys: str) -> CopycatError:
        return LockLostError(
            f"{what}: not applied, because the lock {keys} is no longer held", outcome=Outcome.NOT_APPLIED
        )


def _is_fence_of_acquire(fence: object) -> TypeGuard[_LockFence]:
    return isinstance(fence, _LockFence) and not fence.is_scoped


def forget_unreleased_locks(**_: object) -> None:
    """Remove the fences that `acquire` has left on the current thread, because its request or task has finished."""
    if enclosing_fences.get():
        drop_fences(_is_fence_of_acquire)


class _Acquisition:
    """The state of one `CacheLock.acquire` call. If the caller is interrupted, `abandon` undoes the last attempt."""

    _check_timer: asyncio.TimerHandle  # set by `_begin_work`
    fence: _LockFence | None = None  # set once the lock is acquired

    def __init__(self, loop: Loop, name: str, token: str | None, timeout: float | None) -> None:
        self.token = token or uuid4().hex
        self._is_token_unique = token is None
        self._loop = loop
        self._name = name
        self._timeout = timeout
        self._last_attempt: tuple[LockMap, Future[bool]] | None = None
        self._is_abandoned = False
        self._is_stale = False  # whether the last attempt has succeeded in a session that is about to expire

    def insert(self, locks: LockMap) -> bool:
        """Try to take the lock, and return whether that succeeded."""
        while (is_inserted := self._loop.wait(self._insert_lock_entry, locks)) and self._is_stale:
            self._loop.wait(_release, locks, self._name, self.token, self._is_token_unique)
        return is_inserted

    def abandon(self) -> None:
        """Release the lock in the background if the last attempt has acquired it, or acquires it later."""
        self._loop.tell(self._undo_last_attempt)
        if self.fence is not None:
            self.fence.end()  # a finalizer may run in any context

    def _insert_lock_entry(self, locks: LockMap) -> Future[bool]:
        EntryFence.ask_for_support(locks)
        if self._timeout is None:
            inserted = locks.insert(self._name, self.token, mode=PersistenceMode.EPHEMERAL)
            inserted.add_done_callback(partial(self._begin_work, locks))
        else:
            inserted = locks.insert(self._name, self.token, ttl=stored_ttl(self._timeout))
        self._last_attempt = locks, inserted
        return shielded(inserted)  # `_undo_last_attempt` needs the result after the caller has given up

    def _begin_work(self, locks: LockMap, inserted: Future[bool]) -> None:
        """In a shared directory, keep the session until the lock is released."""
        holders = locks.session.holders
        if holders.work_marker is None or self._is_abandoned or inserted.cancelled() or inserted.exception():
            return
        if inserted.result():
            key = locks.path, self._name
            self._is_stale = not holders.work_marker.begin(key)
            holders.explicit_locks[key] = self
            self._schedule_check(locks)

    def _schedule_check(self, locks: LockMap) -> None:
        self._check_timer = asyncio.get_running_loop().call_later(HOLDER_CHECK_SECONDS, self._check_holder, locks)

    def _check_holder(self, locks: LockMap) -> None:
        """Stop protecting the session if another process has released the lock, which no event reports."""

        def on_answer(holder: Future[str | None]) -> None:
            if holder.cancelled() or holder.exception() or holder.result() == self.token:
                self._schedule_check(locks)
            else:
                self.end_work(locks)

        if self._is_working(locks):
            with suppress(CopycatError):  # the client has closed
                locks.get(self._name).add_done_callback(on_answer)

    def _is_working(self, locks: LockMap) -> bool:
        return locks.session.holders.explicit_locks.get((locks.path, self._name)) is self

    def end_work(self, locks: LockMap) -> None:
        """Stop protecting the session from expiry for this lock, unless the lock has been acquired again since."""
        holders = locks.session.holders
        if holders.work_marker is not None and self._is_working(locks):
            key = locks.path, self._name
            del holders.explicit_locks[key]
            holders.work_marker.end(key)
            self._check_timer.cancel()

    def _undo_last_attempt(self) -> None:
        self._is_abandoned = True
        if self._last_attempt is None:
            return
        locks, inserted = self._last_attempt
        if inserted.done() and isinstance(error := inserted.exception(), CommandTimeoutError):
            inserted = error.operation
        if inserted.done():
            error = inserted.exception()
            has_failed = getattr(error, "outcome", None) is Outcome.NOT_APPLIED if error else not inserted.result()
            # If the outcome is unknown, an entry with a chosen token may belong to another process.
            if has_failed or (error and not self._is_token_unique):
                return
        # The current holder may have the same token, so wait for the result to see whether this attempt succeeded.
        elif not self._is_token_unique:
            inserted.add_done_callback(lambda _: self._undo_last_attempt())
            return
        _release_in_background(locks, self._name, self.token, self._is_token_unique)


def _release(locks: LockMap, name: str, token: str, is_token_unique: bool) -> Future[bool]:
    """Remove a lock's entry, and keep retrying in the background after an outage. This runs on the event loop.

    The next holder may use the same token if the program chose it. A removal that may have taken effect is then not
    repeated, so at worst the lock lasts until its timeout.
    """
    repeat = partial(_release_in_background, locks, name, token, is_token_unique)

    def repeat_after_failure(removed: Future[bool]) -> None:
        # Retry after a lost session too, because a lock with a timeout outlives its session.
        if removed.cancelled() or not isinstance(error := removed.exception(), TROUBLE):
            return
        if isinstance(error, CommandTimeoutError):
            error.operation.add_done_callback(repeat_after_failure)
        elif error.outcome is not Outcome.NOT_APPLIED and not is_token_unique:
            return
        elif locks.default_timeout is None:  # delay, because an overloaded client would fail in a tight loop
            asyncio.get_running_loop().call_later(RELEASE_RETRY_SECONDS, repeat)
        else:
            repeat()

    working = locks.session.holders.explicit_locks.get((locks.path, name))
    if isinstance(working, _Acquisition) and working.token == token:
        working.end_work(locks)
    removal = locks.remove(name, token)
    removal.add_done_callback(repeat_after_failure)
    return removal


def _release_in_background(locks: LockMap, name: str, token: str, is_token_unique: bool) -> None:
    with suppress(ClosedError):
        _release(locks.with_timeout(None), name, token, is_token_unique)


def _stored_token(token: str | bytes) -> str:
    return stored_key(token, 1 << 20)  # stored locks hold a long token as it is, not its digest


def _validate_seconds(name: str, seconds: T) -> T:
    if seconds is not None and not (isinstance(seconds, int | float) and 0 <= seconds < inf):
        raise ConfigurationError(f"{name} of a lock must be a non-negative number of seconds, not {seconds!r}")
    return seconds

"""The base class of the built-in state machines whose entries can expire. See `copycat.resource.entries`.

Source: protocol §4.3.
"""

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from typing import Any, ClassVar, Final

from copycat.raft.protocol.operations import CallArguments
from copycat.raft.protocol.state_machine import Commit, Executor, Session, StateMachine, found_sessions
from copycat.resource.entries import (
    DUE_TIMES_SECTION,
    RESTORE_BATCH_SIZE,
    RESTORE_WINDOW_MS,
    Lifetimes,
    lifetime_sections,
)
from copycat.resource.state import Audience, FlatRows, Section, iter_parts, rows, section

NO_EXPIRY_TTL_MS_MIN: Final = 40 * 365 * 86_400_000
"""A time to live of at least this length stands for "never", so no downtime shortens it.

See `copycat.plugins.NO_EXPIRY_TTL_SECONDS`. All members must use the same value.
"""

_PART_KEY_PREFIX: Final = b"sparts-"

_PART_KEY_PATTERN: Final = re.compile(_PART_KEY_PREFIX + rb"[0-9a-f]{32}-[tb]-[0-9]+/[0-9]+")
"""Matches the encoded key of a part of a large value: see `copycat.plugins.Parts`.

A part's time to live only cleans up after a client. The user's deadline belongs to the entry that refers to the parts.
"""

INCREMENTAL_CLEANUP_VERSION: Final = 4
"""The first state machine version that removes and restores an ended session's ephemeral entries in batches."""

REMOVE_AT_ONCE_MAX, REMOVALS_PER_MS = 100, 10
"""The most ephemeral entries of one session that a resource removes immediately when the session ends.

If there are more, the resource removes REMOVALS_PER_MS of them per millisecond of log time. All members must use the
same values.
"""

GET_QUERY: Final = 32
"""The id of the query that reads one entry. It is the same for maps, caches, sets, values and counters."""

MORE_TO_RESTORE: Final = -1
"""The result of a restore command that has restored only some entries, so that the client must repeat it."""


class EntriesMachine(StateMachine):
    """The base class of state machines that store entries. It manages their expiry, listeners and snapshots.

    A subclass stores the entries. It implements `_remove_expired_entry` and `_clear_entries` to remove entries, and
    `_snapshot_entries` and `_restore_section` to save and load them.

    If a session ends with very many ephemeral entries, the entries are hidden from clients immediately. A timer then
    removes them gradually.

    Attributes:
        deleted_event_id: The id of the event that all listeners receive when the resource is deleted.
    """

    deleted_event_id: ClassVar[int]
    _grace_period_methods: ClassVar[tuple[str, ...]] = ("_forget",)
    _executor: Executor

    def __init__(self) -> None:
        self._lifetimes = Lifetimes()
        self._audience = Audience(may_miss=True)

    def _remove_expired_entry(self, key: bytes) -> object:
        """Remove the entry at `key`, whose time to live has elapsed or whose session has ended."""
        raise NotImplementedError

    def _clear_entries(self) -> None:
        """Remove all entries."""
        raise NotImplementedError

    def _value_for_later_restore(self, key: bytes) -> bytes:
        """Return the current value of an ephemeral entry, so that it can be restored after its session expires.

        The default is b"", for resources whose entries have no values.
        """
        return b""

    def _snapshot_entries(self) -> Iterator[Section]:
        """Return the stored entries for a snapshot, in chunks of the form (section name, rows).

        Subclasses must implement this method. The base class adds the expiry times and the listeners to the snapshot.
        """
        raise NotImplementedError

    def _restore_section(self, name: str, part: FlatRows) -> None:
        """Load one chunk of the snapshot data that `_snapshot_entries` produced.

        This is called once per chunk, in the order in which the chunks were produced.

        Args:
            name: The name of the snapshot section that the chunk belongs to.

        Raises:
            ValueError: If the subclass has no section with that name.
        """
        raise ValueError(f"a {type(self).type_name} has no {name!r}")

    @found_sessions
    def expire(self, session: Session) -> None:
        """Keep a copy of an expired session's ephemeral entries, so that its client can restore them later."""
        if self._start_incremental_removal(session, is_lost=True):
            self._executor.schedule(RESTORE_WINDOW_MS, self._forget, session.id)
        else:
            self._lifetimes.depart(self._executor, self._forget, session, self._value_for_later_restore)

    @found_sessions
    def close(self, session: Session) -> None:
        """Remove the session's listeners and its ephemeral entries."""
        self._audience.leave(session)
        if not self._start_incremental_removal(session, is_lost=False):
            for key in self._lifetimes.leave(session):
                self._remove_expired_entry(key)

    def _start_incremental_removal(self, session: Session, *, is_lost: bool) -> bool:
        """Start removing an ended session's entries in batches, if there are too many to remove at once.

        Returns:
            Whether removal in batches has started. If not, the caller must remove the entries itself.
        """
        lifetimes = self._lifetimes
        if (
            len(lifetimes._keys_by_session.get(session.id, ())) <= REMOVE_AT_ONCE_MAX
            or self._executor.version < INCREMENTAL_CLEANUP_VERSION
        ):
            return False
        if not lifetimes._sessions_pending_cleanup:
            self._executor.schedule(1, self._remove_some, interval_ms=1)
        lifetimes._sessions_pending_cleanup.setdefault(session.id, is_lost)
        return True

    def _remove_some(self) -> None:
        """Remove the next few entries of ended sessions. A timer calls this every millisecond of log time."""
        leaving = self._lifetimes._sessions_pending_cleanup
        if leaving:
            self._remove_session_entries(next(iter(leaving)), REMOVALS_PER_MS)
        if not leaving:
            self._executor.cancel_all(self._remove_some)

    def _remove_session_entries(self, session_id: int, count: int) -> None:
        """Remove up to `count` of the remaining entries of an ended session."""
        lifetimes = self._lifetimes
        while count and session_id in lifetimes._sessions_pending_cleanup:
            self._remove_if_expired(lifetimes._pop_key_pending_cleanup(session_id))
            count -= 1

    def _restore_session_entries(
        self, commit: Commit, session_id: int, excluded_keys: list[bytes], put: Callable[[bytes, bytes], bool]
    ) -> int:
        """Write back the ephemeral entries that were saved when a session expired, except for `excluded_keys`.

        If there are many entries, one call restores only some of them. The client then repeats its restore command.

        Args:
            put: Writes one key and value, and returns whether the entry was written.

        Returns:
            The number of entries written, or MORE_TO_RESTORE if the client must repeat the command.
        """
        lifetimes = self._lifetimes
        # An old log can hold sessions whose clients did not repeat the command. Their entries are restored at once.
        client_repeats = commit.session._retries_partial_restore
        if (
            self._executor.version >= INCREMENTAL_CLEANUP_VERSION
            and client_repeats
            and lifetimes._restore_needs_multiple_batches(session_id)
        ):
            self._remove_session_entries(session_id, RESTORE_BATCH_SIZE)
            left_out = frozenset(excluded_keys)
            entries = [each for each in lifetimes._pop_entries_to_restore(session_id) if each[0] not in left_out]
            is_complete = False
        else:
            self._remove_session_entries(session_id, len(lifetimes.by_key))
            entries = lifetimes.take_back(session_id, excluded_keys)
            is_complete = True
        count = 0
        for key, value in entries:
            if lifetimes._sessions_pending_cleanup:
                # A later session that is being cleaned up may own this key. That session's value then takes precedence.
                self._remove_if_expired(key)
            count += key not in lifetimes.away and put(key, value)
        return count if is_complete else MORE_TO_RESTORE

    def delete(self) -> None:
        self._audience.end(self._executor, self.deleted_event_id)
        self._lifetimes.clear(self._executor, self._expire)
        self._clear_entries()

    def snapshot(self) -> Iterator[Section]:
        return chain(
            self._snapshot_entries(),
            lifetime_sections(self._executor.copy(self._lifetimes.by_key)),
            self._lifetimes.snapshot_away(self._executor),
            section("leaving", iter_parts(self._lifetimes._sessions_pending_cleanup.copy().items())),
            section("audience", self._audience.snapshot()),
        )

    def _is_exempt_from_quotas(self, part: Section) -> bool:
        return part[0] == DUE_TIMES_SECTION

    def restore(self, parts: Iterable[Section]) -> None:
        due_times: list[int] = []
        for name, part in parts:
            if name == DUE_TIMES_SECTION:
                due_times = part
            elif name == "lifetimes" and due_times:
                self._lifetimes._restore_with_due_times(self._executor, self._expire, part, due_times)
                due_times = []
            elif name == "lifetimes":
                self._lifetimes.restore(self._executor, part)
            elif name == "returning":
                self._lifetimes.restore_returning(part)
            elif name == "away":
                self._lifetimes.restore_away(part)
            elif name == "leaving":
                self._lifetimes._sessions_pending_cleanup.update(rows(part, 2))
            elif name == "audience":
                self._audience.restore(self._executor, part)
            else:
                self._restore_section(name, part)

    def _expire(self, key: bytes, index: int) -> None:
        if self._lifetimes.expires(key, index):
            self._remove_expired_entry(key)

    def _is_grace_period(self, method: str, arguments: CallArguments, remaining_ms: int) -> bool:
        if method != "_expire":
            return method in self._grace_period_methods
        key = arguments[0] if arguments else None
        return remaining_ms >= NO_EXPIRY_TTL_MS_MIN or (
            isinstance(key, bytes) and key.startswith(_PART_KEY_PREFIX) and bool(_PART_KEY_PATTERN.fullmatch(key))
        )

    def _is_expired(self, key: bytes) -> bool:
        """Return whether the entry has expired but is not yet removed. Reads, listings and counts must skip it."""
        return self._lifetimes.is_over(key, self._executor.time)

    def _may_have_expired_entries(self) -> bool:
        """Return False if `_is_expired` is false for all keys, so that a read of many keys need not ask for each."""
        return bool(self._lifetimes._sessions_pending_cleanup) or self._executor._has_due_timer()

    def _remove_if_expired(self, key: bytes) -> None:
        """Remove the entry at `key` if it has expired. Commands call this before they write the key."""
        if self._lifetimes.is_over(key, self._executor.time):
            self._lifetimes._untrack_expired_entry(key, self._value_for_later_restore(key))
            self._remove_expired_entry(key)

    def _check_transaction_lifetimes(self, writes: FlatRows, checked_keys: list[bytes]) -> None:
        """Refuse a transaction if its write of one of `checked_keys` would end the lifetime of the entry."""
        if self._lifetimes.by_key.keys().isdisjoint(checked_keys):  # the usual case
            return
        checked = frozenset(checked_keys)
        for key, value, ttl_ms, mode in rows(writes, 4):
            if value is not None and key in checked and not self._is_expired(key):
                self._lifetimes._check_not_ended(key, ttl_ms, mode)

    def _count_expired_but_stored(self) -> int:
        """Count the entries that have expired but are not yet removed."""
        overdue = self._executor.overdue(self._expire)
        if not self._lifetimes._sessions_pending_cleanup:
            return overdue
        return overdue + self._lifetimes._count_entries_pending_cleanup(self._executor.time if overdue else None)

    def _get_query(self, _key: bytes) -> tuple[Any, ...]:
        return (GET_QUERY,)

    def _count_expired_entries(self) -> int:
        return self._count_expired_but_stored()

    def _forget(self, session_id: int) -> None:
        """Discard the copies of an expired session's ephemeral entries, which its client did not restore in time.

        A timer calls this.
        """
        if self._executor.version >= INCREMENTAL_CLEANUP_VERSION and self._lifetimes._restore_needs_multiple_batches(
            session_id
        ):
            self._lifetimes._pop_entries_to_restore(session_id)
            self._executor.schedule(1, self._forget, session_id)
        else:
            self._lifetimes.forget(session_id)

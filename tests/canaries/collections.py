"""Canaries of the collections: what a map promises of one key, and who follows it."""

from tests.canaries.canary import Canary

COLLECTIONS: tuple[Canary, ...] = (
    Canary(
        name="A value is replaced whatever it was",
        module="copycat.collections.map_machine",
        before="if record is None or record[_VALUE] != old:",
        after="if record is None:",
        danger="of two who compare and set both believe that they were first",
        judges=("10",),
    ),
    Canary(
        name="A value is put although there is one",
        module="copycat.collections.map_machine",
        before="return self._put(commit, key, value, ttl_ms, mode) if existing is None else existing",
        after="return self._put(commit, key, value, ttl_ms, mode) and existing",
        danger="what was there is gone, and whoever put it was told that it stays",
        judges=("10",),
    ),
    Canary(
        name="An addition to a key forgets what was there",
        module="copycat.collections.map_machine",
        before="current = 0 if record is None else decode_number(record[_VALUE])",
        after="current = 0",
        danger="a rate limit lets everybody through",
        judges=("10",),
    ),
    Canary(
        name="A cache drops what was used last",
        module="copycat.collections.cache",
        before="key, value = self._entries.popitem(last=False)",
        after="key, value = self._entries.popitem()",
        danger="nothing new stays in a full cache",
        judges=("10",),
    ),
    Canary(
        name="Live copies of a cache keep what has made room",
        module="copycat.collections.cache",
        before="""
            self._key_order.on_key_removed(key, self._executor)
            if self._history is not None:
                self.record_change(self._history, key, value, None)
        """,
        after="""
            self._key_order.on_key_removed(key, self._executor)
        """,
        danger="a worker serves pages that no other has, and its memory grows",
        judges=("38",),
    ),
    Canary(
        name="A cache writes over what is there, and says that it did not",
        module="copycat.collections.cache",
        before="if self._has_live_entry(key) or not self._put(commit, key, value, ttl_ms):",
        after="if self._put(commit, key, value, ttl_ms):",
        danger="of two who compute a page, the slower one replaces the page that all others have seen",
        judges=("10",),
    ),
    Canary(
        name="Whatever its cluster, a handle is taken",
        module="copycat.resource.guard",
        before="if owner is not user and owner.cluster_id != user.cluster_id:",
        after="if owner is not user and not owner.cluster_id:",
        danger="a transaction writes to a resource that nobody named",
        judges=("41",),
    ),
    Canary(
        name="Only the latest of what a process wrote returns",
        module="copycat.resource.entries",
        before="keys = [key for key in self._keys_by_session.get(session.id, ()) if key in self._restorable_keys]",
        after="keys = [key for key in self._keys_by_session.get(session.id, ()) if key in self._restorable_keys][1:]",
        danger="a service that lost its session for a moment is never found again",
        judges=("42",),
    ),
    Canary(
        name="A watch that begins again skips what it has missed",
        module="copycat.resource.event_stream",
        before="""
            else:
                self.version = after
        """,
        after="""
            else:
                await self.skip_to_latest(...)
        """,
        danger="a program that was started again never hears of what happened meanwhile",
        judges=("38",),
    ),
    Canary(
        name="A watch waits for a notification although more pages follow",
        module="copycat.resource.event_stream",
        before="""
            if self.has_more:
                self._wakeup_event.set()
        """,
        after="",
        danger="a watcher that has fallen behind gets only one page for each poll, and takes minutes to catch up",
        judges=("for all events to be received",),
    ),
    Canary(
        name="The pages of a copy are taken for those of one moment",
        module="copycat.collections.watching",
        before="await self._replay_changes(fresh, timeout)",
        after="await self._feed.skip_to_latest(timeout)",
        danger="a copy lacks what was written while it was read, until somebody writes it again",
        judges=("38",),
    ),
    Canary(
        name="All timers that are due fire with one block",
        module="copycat.raft.machine.executor",
        before="if context.has_level(Level.TIMERS_IN_PARTS):",
        after="if False:",
        danger="when the entries of a day end at midnight, a client that has nothing to do with them loses its lock",
        judges=("47",),
        simulation="masses",
    ),
    Canary(
        name="All entries of a session are removed at its end",
        module="copycat.resource.entries_machine",
        before="or self._executor.version < INCREMENTAL_CLEANUP_VERSION",
        after="or True",
        danger="a process with very many entries dies, and all others wait for seconds",
        judges=("47",),
        simulation="masses",
    ),
    Canary(
        name="A write with keep_ttl makes its entry permanent",
        module="copycat.resource.entries",
        before="if ttl_ms is KEPT_TTL:",
        after="if ttl_ms is KEPT_TTL and not self.end(key):",
        danger="a login never expires once its basket has changed",
        judges=("24",),
    ),
)

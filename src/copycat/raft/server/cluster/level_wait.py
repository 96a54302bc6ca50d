"""Adds up the wait for a feature level across orderly restarts.

A level rises only after `level_after`, so that a bad release can be rolled back. Web servers replace their workers more
often than that, so the wait must outlast a restart. A release that keeps crashing must never complete it, though.

While a level is pending, each member counts the time in which it is connected to all members, and the types and levels
that they have in common stay the same. It stores the sum when it closes in order, and every start removes the sum from
the disk. A crash therefore loses the sum. Each hello lowers the receiver's sum to the sender's, so that the other
members then start again, too.

Source: protocol §7.3.
"""

from collections.abc import Callable, Mapping
from zlib import crc32

from copycat.io.storage.metadata import StoredLevelWait
from copycat.raft.protocol.levels import Level, cap_levels
from copycat.raft.protocol.members import Hello
from copycat.raft.server.identity import Identity


class LevelWait:
    """One member's sum of the time that counts towards `level_after`.

    Attributes:
        required_ms: This member's `level_after`.
        reset_by: The member whose start has last reset the sum, by joining, by having other code or by following a
            crash. It is empty if another change of the membership has.
    """

    def __init__(
        self,
        identity: Identity,
        is_up: Callable[[str], bool],
        now_ms: Callable[[], int],
        required_ms: int,
        stored: StoredLevelWait | None,
    ) -> None:
        self.required_ms = required_ms
        self._identity = identity
        self._is_up = is_up
        self._now_ms = now_ms
        self._common_digest, self._sum_ms, self.reset_by = stored or (0, 0, identity.member.id)
        self._member_ids = identity.ids
        self._heard_from = set[str]()
        self._counted_until_ms: int | None = None  # None while the time does not count

    @property
    def sum_ms(self) -> int:
        """The sum for the status. Reading it changes nothing, so any thread may."""
        identity = self._identity
        if len(identity.ids) > 1:
            since_ms = self._counted_until_ms
            return self._sum_ms + (0 if since_ms is None else self._now_ms() - since_ms)
        # A sole member has its own rule, because its process may be a script that runs for a moment.
        is_pending = self._has_pending_level(cap_levels(identity.levels, identity.level_max))
        return self._now_ms() - identity.levels_stable_since_ms if is_pending else 0

    def update(self) -> int:
        """Count the time since the last call, and return the sum. Call this every second, and when a link changes."""
        identity = self._identity
        now_ms = self._now_ms()
        others = [name for name in identity.ids if name != identity.member.id]
        if self._counted_until_ms is not None:
            self._sum_ms += now_ms - self._counted_until_ms
            self._counted_until_ms = None
        has_other_members = identity.ids != self._member_ids
        self._member_ids = identity.ids
        common_levels = identity.common_levels()
        if not common_levels or any(name not in identity.announced_types for name in others):
            return self._sum_ms  # some member has not said what it runs since this process started
        if not others or not self._has_pending_level(common_levels):
            self._sum_ms = 0
            return 0
        common_types = {*identity.types}.intersection(*(identity.announced_types[name] for name in others))
        digest = crc32(repr((common_levels, sorted(common_types))).encode())
        if digest != self._common_digest:
            self._common_digest = digest
            self.reset_by = "" if has_other_members else self.reset_by
            self._sum_ms = 0
        if all(map(self._is_up, others)):
            self._counted_until_ms = now_ms
        return self._sum_ms

    def record_hello(self, hello: Hello) -> None:
        """Lower the sum to the sender's. Call this before the identity learns the sender's start from `hello`."""
        sender = hello.member_id
        earlier_ms = self.sum_ms
        earlier_digest = self._common_digest
        self.update()
        peer_ms, reset_by = hello.level_wait or (0, sender)
        has_restarted = self._identity.starts.get(sender) != hello.lives.get(sender)
        if peer_ms < earlier_ms or (has_restarted and (peer_ms, reset_by) == (0, sender)):
            self._sum_ms = min(self._sum_ms, peer_ms)
            self.reset_by = reset_by
        # After an orderly restart with other code, the sender still reports its stored sum, and who had reset that.
        if has_restarted and sender in self._heard_from and self._common_digest != earlier_digest:
            self.reset_by = sender
        self._heard_from.add(sender)

    def report(self) -> tuple[int, str] | None:
        """Return the value for `Hello.level_wait`."""
        return None if (stored := self.to_store()) is None else stored[1:]

    def to_store(self) -> StoredLevelWait | None:
        """Return what the next start needs to continue the wait, or None if this member waits for no level."""
        identity = self._identity
        if len(identity.ids) < 2 or not self._has_pending_level(cap_levels(identity.levels, identity.level_max)):
            return None
        self.update()
        return self._common_digest, self._sum_ms, self.reset_by

    def _has_pending_level(self, levels: Mapping[str, int]) -> bool:
        return any(level > self._identity.active_levels.get(name, Level.FIRST) for name, level in levels.items())

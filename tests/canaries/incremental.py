"""Canaries in incremental work. Most need a seed with tiny bounds or long scans."""

from tests.canaries.canary import Canary

INCREMENTAL = (
    Canary(
        name="A snapshot that falls due is queued behind another scan",
        module="copycat.raft.server.driver",
        before="is_due = not self._pending_scans and self.snapshots.taker.is_due(now, self.executor.applied_index)",
        after="is_due = self.snapshots.taker.is_due(now, self.executor.applied_index)",
        danger="a snapshot or a backup during a state check or a quota count halts the member",
        judges=("one snapshot is written at a time",),
        simulation="scans",
    ),
    Canary(
        name="A claim skips a limited number of expired items, and remembers that outside the snapshot",
        module="copycat.coordination.queue_machine",
        before="if expires_at and self._executor.version >= 5:",
        after="if False:",
        danger="a member that was restored during a mass expiry diverges, and finished items come back",
        judges=("6", "21", "28", "30"),
    ),
    Canary(
        name="A snapshot lists the feature levels in an order that differs between members",
        module="copycat.raft.machine.snapshot",
        before="levels = [[SnapshotRecordKind.LEVELS, sorted(context.levels.items())]] if context.levels else []",
        # A state check passes no marks. It keeps the right order, so that only invariant 28 can find this bug.
        after="""
        pairs = sorted(context.levels.items(), key=lambda pair: hash((id(context), pair)))
        levels = [[SnapshotRecordKind.LEVELS, pairs if marks != () else sorted(pairs)]] if pairs else []
        """,
        danger="members with the same state write different snapshots",
        judges=("28",),
    ),
    Canary(
        name="A quota refuses a batch by its estimate",
        module="copycat.raft.server.requests.usage",
        before="if self.counted + amount > limit and self._is_valid_for(ticket, now_ms):",
        after="if True:",
        danger="a team that only overwrites its entries is refused",
        judges=("43",),
    ),
)

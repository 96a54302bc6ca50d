"""Writes a running member's metadata: its term and vote, its peers' acknowledgements, and what it has learned."""

from collections.abc import Callable
from functools import partial

from copycat.raft.core.config import NEVER
from copycat.raft.core.effects import Persist
from copycat.raft.core.events import Event, Persisted
from copycat.raft.core.raft import Raft
from copycat.raft.core.recovering import latest_peer_acknowledgements
from copycat.raft.server.storage.directory import Directory
from copycat.raft.server.storage.disk import DiskWorker, Job, RetryingWorker

ACK_SAVE_INTERVAL_MS = 1000
ACK_SAVE_DELAY_MULTIPLIER = 100
"""The pause between two saves of the peers' acknowledgements, as a multiple of the time that the last save took.

With a value of 100, saving takes at most 1 % of the time. The pause is never shorter than `ACK_SAVE_INTERVAL_MS`.
"""


class MetadataWriter:
    """Runs the writes of the metadata on a disk worker, in order. Use this class only on the event-loop thread.

    Args:
        fail: Halts the member after a write has failed for good.

    Attributes:
        next_ack_save_ms: When to call `save_peer_acks` next.
        data_bytes_at_shortage: The latest argument of `save_shortage`, in this run or in an earlier run.
    """

    def __init__(
        self,
        directory: Directory,
        disk: DiskWorker,
        raft: Raft,
        now_ms: Callable[[], int],
        fail: Callable[[BaseException], None],
    ) -> None:
        self.next_ack_save_ms = 0
        self.data_bytes_at_shortage = directory.data_bytes_at_shortage
        self._directory = directory
        self._worker = RetryingWorker(disk)
        self._raft = raft
        self._now_ms = now_ms
        self._fail = fail
        self._saved_peer_acks = dict(raft.peer_acknowledgements)  # already saved, or being saved

    def save(self, job: Job, on_saved: Callable[[], object] = lambda: None) -> None:
        """Queue a write, in order with the writes of term and vote, and call `on_saved` once it is durable."""

        def done(error: BaseException | None) -> None:
            if error is not None:
                self._fail(error)
            else:
                on_saved()

        self._worker.submit(job, done)

    def save_vote(self, effect: Persist, post: Callable[[Event], None]) -> None:
        """Save the term and the vote, and then report that to the Raft core through `post`."""
        fields = effect.term, effect.vote, effect.lease_ms
        self.save(partial(self._directory.save_vote, *fields), partial(post, Persisted(*fields)))

    def clear_rolled_back_flag(self, on_cleared: Callable[[], None]) -> None:
        self.save(self._directory.clear_rolled_back_flag, on_cleared)

    def save_shortage(self, data_bytes: int | None) -> None:
        """Save the size of the data at the beginning of a shortage of memory, or None at its end."""
        if data_bytes != self.data_bytes_at_shortage:
            self.data_bytes_at_shortage = data_bytes
            self.save(self._directory.make_save_shortage_job(data_bytes))

    def save_peer_acks(self, now: int) -> None:
        """Save the latest acknowledgement from each other member to disk.

        If a member later lacks data that it acknowledged, its data directory must have been rolled back. The saved
        acknowledgements reveal such a rollback even after a restart of the whole cluster.
        """
        found = latest_peer_acknowledgements(self._raft)
        if found == self._saved_peer_acks:
            self.next_ack_save_ms = now + ACK_SAVE_INTERVAL_MS
            return
        self._saved_peer_acks = found
        self.next_ack_save_ms = NEVER

        def on_saved() -> None:
            # Limit the rate of saves, because they delay log flushes on the same disk.
            ended = self._now_ms()
            self.next_ack_save_ms = ended + max(ACK_SAVE_INTERVAL_MS, ACK_SAVE_DELAY_MULTIPLIER * (ended - now))

        self.save(self._directory.make_save_peer_acks_job(found), on_saved)

    def close(self) -> None:
        """Pass the queued writes to the disk worker, which the caller closes afterwards."""
        self._worker.close()

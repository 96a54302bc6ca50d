"""The progress of one other member, as the leader knows it, and what it therefore sends.

The leader *probes* a member until it has accepted one append: one request at a time, where the logs may agree. Then it
*pipelines* requests: `next_index` advances when blocks are sent, not when they are answered. One limit holds for the
bytes in flight, another for the time they need (`Flow`). After a refusal, a broken link or a lost request, it probes
again.

Source: Raft dissertation §10.2.2; protocol §3.9; reliability §5 (9, 11, 16).
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from msgspec import Struct, field

from copycat.errors import broken
from copycat.raft.core.config import RaftConfig
from copycat.raft.core.effects import Replicate
from copycat.raft.core.snapshot_transfer import OutgoingSnapshot

if TYPE_CHECKING:
    from copycat.raft.core.leader import Leader
    from copycat.raft.core.raft import Raft


PACE_FIRST = 1250.0
"""Bytes a millisecond, 10 Mbit/s: the assumed speed of a link until it has shown more, within a round trip."""

WINDOW_FIRST = 125_000  # bytes: 100 ms of that

PACE_LEAST = 1.0
SMALL_BYTES = 4096  # so little delays no other message: it takes as long as on an idle link
REMEMBERED_MS = 1000  # how long a pace counts that has not been reached again: longer than slow disks take
FRAME_BYTES = 100  # of an append without blocks, about


class Flow(Struct):
    """The flow of blocks to one member: how much may be under way. Times in milliseconds.

    Heartbeats use the same connection as blocks, and wait behind them. Eight megabytes are nothing on one link, and an
    election timeout on another. So *time* limits what is under way: as much as the link carries within a fraction of
    the election timeout, beyond the time that it needs when idle.

    Answers show how fast a link is. A member that is asked to confirm a round answers at once, before its disk has
    written. Only such answers lower the estimate, so that a slow disk does not look like a slow link; any answer may
    raise it. An estimate that nothing has confirmed for a while is forgotten, because the link may have become slower,
    or quick again.

    Attributes:
        pace: bytes a millisecond.
        window: how many bytes may be under way.
        under_way: how many were sent, and no answer has shown that they arrived; only appends that ask for one count.
        usual_ms: how long a small message and its answer take.
    """

    pace: float = PACE_FIRST
    window: int = WINDOW_FIRST
    under_way: int = 0
    usual_ms: int = 0
    answered_round: int = 0
    _transit_ms: int = 100
    _unasked: int = 0  # bytes under way behind the last append that asked
    _arrived: int = 0  # bytes, in all ...
    _arrived_ms: int = 0  # ... by then; or since when more is under way, if nothing was
    _reached_ms: int = 0  # when the pace was last seen
    _latest: float = 0.0  # the pace when something arrived last, be it that there was no more to carry
    _asked: deque[tuple[int, int, int, int]] = field(default_factory=deque)
    """Of each append that asks: its round, the bytes up to it, and what had arrived when it left, by when."""

    def asks(self, size: int) -> bool:
        """Whether an append with `size` bytes of blocks is to ask for an answer at once: half a window needs one."""
        return 2 * (self._unasked + size) >= self.window

    def send(self, size: int, round: int, now: int, *, asked: bool) -> None:
        """An append with `size` bytes of blocks leaves, the only one of its round."""
        if now - self._reached_ms > REMEMBERED_MS and (self.pace > PACE_FIRST or not self.under_way):
            self._take_for(max(PACE_FIRST, self._latest))
        if not self.under_way:
            self._arrived_ms = now
        size += FRAME_BYTES
        self.under_way += size
        self._unasked += size
        if asked:
            self._asked.append((round, self._unasked, self._arrived, self._arrived_ms))
            self._unasked = 0

    def send_beside(self, size: int) -> None:
        """Something else leaves on the same link. It has arrived when the next append that asks has."""
        self.under_way += size
        self._unasked += size

    def answer(self, round: int, delay_ms: int, now: int, transit_ms: int) -> None:
        """`round` is answered, after so long: it has arrived, and with it all that was sent before.

        Args:
            transit_ms: how long what is under way may delay the next message.
        """
        self.answered_round = round
        while self._asked and self._asked[0][0] <= round:
            number, size, arrived, since_ms = self._asked.popleft()
            self.under_way -= size
            self._arrived += size
            if not self._asked or self._asked[0][0] > round:
                self._learn(
                    self._arrived - arrived, now - since_ms, delay_ms if number == round else 0, transit_ms, now
                )

    def _learn(self, carried: int, took_ms: int, delay_ms: int, transit_ms: int, now: int) -> None:
        """Learn that so many bytes arrived in so long.

        Args:
            delay_ms: from asking to the answer; 0 if another append was answered.
        """
        self._arrived_ms = now
        if delay_ms and (delay_ms < self.usual_ms or not self.usual_ms):
            self.usual_ms = delay_ms
        elif carried <= SMALL_BYTES and delay_ms > self.usual_ms:  # the link may have become slower
            self.usual_ms += (delay_ms - self.usual_ms + 7) // 8
        self._latest = pace = max(carried / max(took_ms, 1), PACE_LEAST)
        self._transit_ms = transit_ms
        is_late = delay_ms > transit_ms + self.usual_ms
        self._take_for(pace if is_late else max(pace, self.pace))
        if is_late or (carried > SMALL_BYTES and 2 * pace >= self.pace):
            self._reached_ms = now

    def _take_for(self, pace: float) -> None:
        self.pace = pace
        self.window = max(int(pace * (self._transit_ms + self.usual_ms)), SMALL_BYTES)

    @property
    def room(self) -> int:
        """Return how many bytes may follow, so that nothing behind them waits for long; 0: none."""
        return max(0, self.window - self.under_way)


class Progress(Struct, kw_only=True):
    """`match_index` is verified and durable at the member; `next_index` is always above it.

    It only grows, but for a member whose disk has lost what it once acknowledged (`refilling`).
    """

    next_index: int
    contact_ms: int  # send time of the latest round it acknowledged (never the time of the answer)
    match_index: int = 0
    probing: bool = True
    probe_sent: bool = False
    reachable: bool = True
    refilling: bool = False
    acknowledged_round: int = 0
    told_commit: int = 0
    echo_ms: int = 0  # the member's latest clock reading; below 0 it says that it was put back
    proven_by: int = 0  # an answer of a majority to this round proves to a member that was put back who leads
    inflight_bytes: int = 0
    transfer: OutgoingSnapshot | None = None  # of a snapshot, to a member that lacks what the log no longer holds
    inflight: deque[tuple[int, int]] = field(default_factory=deque)  # (last index, bytes) of each append on the way
    flow: Flow = field(default_factory=Flow)
    heard_ms: int = 0  # when it answered last, or gave a sign of life; for reads and leases this proves nothing

    @property
    def under_way(self) -> int:
        """The number of bytes that may not have arrived yet. Blocks that are on its disk have, so where disks are fast,
        members are not asked for that."""
        return self.flow.under_way if self.transfer is not None else min(self.inflight_bytes, self.flow.under_way)

    @property
    def is_put_back(self) -> bool:
        """Whether the member may have forgotten what it said, so that its answers prove nothing."""
        return self.echo_ms < 0

    def room_bytes(self, config: RaftConfig) -> int:
        """Return how many bytes of blocks may be sent now without keeping a heartbeat behind them waiting; 0: none. A
        block too large for that goes when nothing else is under way."""
        if not self.inflight_bytes and self.transfer is None:
            return self.flow.window
        return max(0, self.flow.window - self.under_way) if self.inflight_bytes < config.inflight_bytes_max else 0

    def sent_beside(self, size: int) -> None:
        """Note that so many bytes that are no append left on the same link."""
        self.flow.send_beside(size)

    def sent(self, last_index: int, size: int) -> None:
        """Blocks up to `last_index` are on the way."""
        self.inflight.append((last_index, size))
        self.inflight_bytes += size
        if self.probing:
            self.probe_sent = True
        else:
            self.next_index = last_index + 1

    def matched(self, index: int) -> None:
        """The member holds everything up to `index`, durably. Late answers change nothing."""
        self.match_index = max(self.match_index, index)
        self.next_index = max(self.next_index, self.match_index + 1)
        while self.inflight and self.inflight[0][0] <= self.match_index:
            self.inflight_bytes -= self.inflight.popleft()[1]

    def lost(self, index: int) -> None:
        """The member holds nothing beyond `index` any more, whatever it said before."""
        self.match_index = min(self.match_index, index)

    def pipeline(self) -> None:
        """The member agrees with the log at the position last sent: stream from there."""
        if self.probing:
            self.probing = self.probe_sent = False
            if self.inflight:
                self.next_index = max(self.next_index, self.inflight[-1][0] + 1)

    def probe(self, next_index: int) -> None:
        """Go back to one request at a time from `next_index`, never to or below what is known to match."""
        self.probing = True
        self.probe_sent = False
        self.next_index = max(next_index, self.match_index + 1)
        self.inflight.clear()
        self.inflight_bytes = 0


# -- what is sent ----------------------------------------------------------------------------------------------------


def to_be_told(raft: Raft, role: Leader) -> list[str]:
    """The members for which there is something."""
    last = raft.log.last_index
    notice = raft.now >= role.notice_ms
    return [
        member
        for member, progress in role.members.items()
        if (notice or progress.next_index <= last) and progress.reachable and has_news(raft, progress, notice)
    ]


def all_are_told(raft: Raft, role: Leader) -> bool:
    """Whether all members that can be reached know what is committed."""
    for progress in role.members.values():
        if progress.reachable and progress.told_commit < raft.commit_index:
            return False
    return True


def has_news(raft: Raft, progress: Progress, notice: bool) -> bool:
    """Whether there are blocks to send, or it is time for a commit index that the member was not sent."""
    if progress.transfer is not None or (progress.probing and progress.probe_sent):
        return False
    if progress.next_index <= raft.log.last_index:
        return progress.room_bytes(raft.config) > 0
    return notice and progress.told_commit < raft.commit_index


def replicate(raft: Raft, role: Leader, member: str, *, confirm: bool, due: bool, is_fresh: bool) -> None:
    """Send one member what fits in flight, in appends of bounded size; or a heartbeat, if there is nothing.

    Args:
        is_fresh: whether this leader is in contact with a majority; else what it says is no news.
    """
    progress = role.members[member]
    config = raft.config
    log = raft.log
    room = progress.room_bytes(config)
    if progress.probing and due and 2 * progress.flow.under_way < progress.flow.window:
        progress.probe(progress.next_index)  # the last probe has arrived, or is lost
        room = progress.room_bytes(config)
    if progress.transfer is not None or (progress.probing and progress.probe_sent):
        room = 0
    first = progress.next_index
    while True:
        previous = last = first - 1
        size = 0
        if room and first <= log.last_index:
            last, size = log.run(first, min(config.append_bytes_max, room))
            progress.sent(last, size)
        # It is answered when it has arrived, not when it is on disk: more may follow then.
        asks = confirm or (2 * progress.inflight_bytes >= progress.flow.window and progress.flow.asks(size))
        boundary = log.boundary_at(previous)
        if boundary is None:
            raise broken("an append must follow a block", previous)
        progress.flow.send(size, role.round, raft.now, asked=asks)
        raft.effects.append(
            Replicate(
                member=member,
                term=raft.term,
                previous_index=previous,
                previous_term=boundary[0],
                previous_chain=boundary[1],
                first_index=first,
                last_index=last,
                commit_index=raft.commit_index,
                log_index=log.last_index,
                round=role.round,
                lease_ms=config.lease_ms if role.round >= role.lease_round else 0,
                echo_ms=progress.echo_ms if is_fresh else 0,
                confirm=asks,
                settled=raft.commit_index >= role.first_index,
                held_index=raft.durable_index,
            )
        )
        first = last + 1
        if last == previous or first > log.last_index or progress.probing or not (room := progress.room_bytes(config)):
            break
        role.round += 1  # one for each, so that an answer says how much has arrived
    progress.told_commit = raft.commit_index


def probe(raft: Raft, progress: Progress, next_index: int) -> None:
    """Ask at `next_index`, or where the log begins: a member that refuses there is sent a snapshot."""
    progress.probe(max(next_index, raft.log.base_index + 1))
